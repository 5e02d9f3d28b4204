//! What travels over a link: the machine's messages, and questions that only the edge can answer.
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

pub(super) mod delta;
pub(super) mod question;
pub(super) mod records;
pub(super) mod salvage;

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::delta::CheckpointDelta;
use self::question::{Question, Reply};
use crate::inspect::log::{Page, Seen};
pub(super) use crate::msgpack::{decode, decode_next, encode};
use crate::rules::archive::Tombstone;
use crate::rules::branch::{Position, Progress};
use crate::rules::forward_compat::grows;
use crate::rules::ids::{Kind, Name, RunId, SessionId};
use crate::rules::limits;
use crate::rules::machine::LastRun;
use crate::rules::message::{InvalidMessage, Message};
use crate::rules::names;

/// One frame.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub(crate) enum Wire {
    /// For the machine.
    #[serde(rename = "c")]
    Core(Box<Message>),
    /// For the registrar of names of that scope. None: the sender has none, since it has not joined it.
    #[serde(rename = "n")]
    Names(names::Scope, Option<names::Message>),
    /// The same, by way of a third node, where no link leads from the writer to the reader; one hop only.
    #[serde(rename = "v")]
    RelayedNames {
        /// The writer.
        from: SessionId,
        /// The reader.
        to: SessionId,
        /// Of the registrar.
        scope: names::Scope,
        /// What it says.
        message: Option<names::Message>,
    },
    /// A question about a task that the sender does not run.
    #[serde(rename = "q")]
    Query {
        /// Matches the answer.
        id: u64,
        /// The question.
        query: Query,
    },
    /// The answer to a [`Wire::Query`].
    #[serde(rename = "a")]
    Answer {
        /// Of the question.
        id: u64,
        /// None: this node does not have it (any more).
        answer: Option<Answer>,
    },
    /// The sender has stopped its copy of a task for another one, and knows for how long both ran.
    #[serde(rename = "x")]
    Conflict {
        /// Matches the confirmation.
        number: u64,
        /// What the sender has numbered lower it does not tell again.
        oldest: u64,
        /// The task.
        name: Name,
        /// The session whose copy continues.
        kept: SessionId,
        /// For how long both ran.
        overlap: Duration,
    },
    /// Acknowledges a [`Wire::Conflict`].
    #[serde(rename = "h")]
    ConflictAck {
        /// Of what it was told.
        number: u64,
    },
    /// Entries of the history. Only to nodes whose record says that they inspect.
    #[serde(rename = "e")]
    Happened(Box<Page>),
    /// Asks for the entries of the history that come after those seen. Only to such nodes.
    #[serde(rename = "m")]
    Missed(Seen),
    /// A checkpoint as a delta. Only to nodes whose record says that they apply deltas.
    #[serde(rename = "d")]
    Delta(Box<CheckpointDelta>),
    /// The sender cannot apply a [`Wire::Delta`], and needs the whole checkpoint.
    #[serde(rename = "w")]
    DeltaRefused {
        /// The task.
        name: Name,
        /// The position of the new checkpoint.
        position: Position,
    },
}

/// What one node asks another about a task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
#[non_exhaustive]
pub(crate) enum Query {
    /// How far is it?
    Progress {
        /// The task.
        name: Name,
        /// Which run.
        run: RunId,
    },
    /// What did it bring?
    Output {
        /// The task.
        name: Name,
        /// Which run.
        run: RunId,
    },
    /// Asks for the last committed state, or for the results of a flow that has ended, as an
    /// [`Answer::Output`]. Only to nodes whose record says that they retire runs.
    State {
        /// The task.
        name: Name,
        /// Which run.
        run: RunId,
    },
    /// Of which kind is it?
    Kind {
        /// The task.
        name: Name,
        /// Which run.
        run: RunId,
    },
    /// The same for whichever run has the name. Only to nodes whose record says that they retire runs.
    CurrentKind {
        /// The task.
        name: Name,
    },
    /// "My copy of it has stopped for yours: for how long has yours been running?"
    Yielded {
        /// The task.
        name: Name,
    },
    /// A question of a person. Only to nodes whose record says that they inspect.
    Inspect(Box<Question>),
    /// Which run did the name have last?
    LastRun {
        /// The task.
        name: Name,
    },
    /// Asks for the events in the last checkpoint, as an [`Answer::Output`].
    Events {
        /// The task.
        name: Name,
        /// Which run.
        run: RunId,
    },
    /// Something that only a later build asks. Its asker is told at once that this node does not know. Never sent.
    #[serde(skip_serializing)]
    Later,
}

grows!(Query, "Later");

impl Query {
    /// Which task is asked about.
    pub(crate) const fn name(&self) -> Option<&Name> {
        match self {
            Self::Progress { name, .. }
            | Self::Output { name, .. }
            | Self::State { name, .. }
            | Self::Events { name, .. }
            | Self::Kind { name, .. }
            | Self::CurrentKind { name }
            | Self::LastRun { name }
            | Self::Yielded { name } => Some(name),
            Self::Inspect(_) | Self::Later => None,
        }
    }
}

/// The answer to a [`Query`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
#[non_exhaustive]
pub(crate) enum Answer {
    /// How far it is.
    Progress(Progress),
    /// What it brought (MessagePack with field names),
    /// or the last state of a run that has failed.
    Output(#[serde(deserialize_with = "limits::bytes::<_, _, { limits::STATE }>")] Bytes),
    /// Its kind.
    Kind(Kind),
    /// It has been running for this long.
    RunsFor(Duration),
    /// The answer to [`Query::Inspect`].
    Inspected(Box<Reply>),
    /// The answer to [`Query::LastRun`].
    LastRun {
        /// `None` if the node knows no run of the name.
        last: Option<LastRun>,
        /// The run's tombstone, if the run has left gossip.
        tombstone: Option<Box<Tombstone>>,
    },
    /// Something that only a later build answers: the asker waits no longer, and asks elsewhere. Never sent.
    #[serde(skip_serializing)]
    Later,
}

grows!(Answer, "Later");

/// Why a peer's frame was not taken.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadFrame {
    /// Perhaps of a later build: its other frames may well be good.
    #[error("it cannot be decoded: {0}")]
    Undecodable(String),
    /// No build sends as much.
    #[error("{0}")]
    OverLimit(String),
    /// No build says that.
    #[error(transparent)]
    Unfit(#[from] InvalidMessage),
}

impl BadFrame {
    /// Whether whoever sends it is not to be listened to any longer.
    pub(crate) const fn is_foul(&self) -> bool {
        matches!(self, Self::OverLimit(_) | Self::Unfit(_))
    }

    pub(crate) const fn reason(&self) -> &'static str {
        match self {
            Self::Undecodable(_) => "undecodable",
            Self::OverLimit(_) => "limit",
            Self::Unfit(_) => "unfit",
        }
    }
}

impl Wire {
    /// Reads a frame of a peer's, held to every limit.
    pub(crate) fn read(bytes: &[u8]) -> Result<Self, BadFrame> {
        let wire = decode(bytes).map_err(|error| match error.to_string() {
            error if error.contains(limits::ERROR_PREFIX) => BadFrame::OverLimit(error),
            error => BadFrame::Undecodable(error),
        })?;
        if let Self::Core(message) = &wire {
            message.check()?;
        }
        Ok(wire)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use uuid::Uuid;

    use super::*;
    use crate::rules::branch::{Ancestor, Header};
    use crate::rules::claim::{Claim, Phase, Spec};
    use crate::rules::deaths::Deaths;
    use crate::rules::ids::{Kind, NodeId, SessionId};
    use crate::rules::interface::Gone;
    use crate::rules::lease::Epoch;
    use crate::rules::message::{
        Answer as Reply, NameHistory, Question, Rejection, RelayedHeader, Verdict,
    };
    use crate::rules::mode::TakeoverTerms;
    use crate::rules::record::NodeState;

    fn question(name: &str) -> Query {
        let run = RunId { number: 1, uuid: Uuid::nil() };
        Query::Progress { name: Name::new(name).unwrap(), run }
    }

    #[test]
    fn every_frame_comes_back_as_it_was_sent() {
        for wire in [
            Wire::Core(Box::new(Message::State {
                state: NodeState::Draining,
                version: 2,
                unstoppable: Vec::new(),
                blocking: Vec::new(),
                overloaded: true,
            })),
            Wire::Query { id: 7, query: question("t") },
            Wire::Answer { id: 7, answer: Some(Answer::Output(Bytes::from_static(b"x"))) },
            Wire::Answer { id: 8, answer: None },
            Wire::Conflict {
                number: 3,
                oldest: 2,
                name: Name::new("t").unwrap(),
                kept: SessionId::new(NodeId::new("n").unwrap(), Uuid::nil()),
                overlap: Duration::from_millis(1_500),
            },
            Wire::ConflictAck { number: 3 },
            Wire::RelayedNames {
                from: session("a"),
                to: session("b"),
                scope: names::Scope::All,
                message: None,
            },
        ] {
            assert_eq!(decode::<Wire>(&encode(&wire).unwrap()).unwrap(), wire);
        }
    }

    #[test]
    fn a_field_of_a_later_version_is_skipped() {
        #[derive(Serialize)]
        enum Later {
            #[serde(rename = "a")]
            Answer { id: u64, answer: Option<()>, since: u64 },
        }
        let bytes = encode(&Later::Answer { id: 3, answer: None, since: 9 }).unwrap();
        assert_eq!(decode::<Wire>(&bytes).unwrap(), Wire::Answer { id: 3, answer: None });
    }

    #[test]
    fn deep_nesting_is_refused_rather_than_followed() {
        let session = SessionId::new(NodeId::new("n").unwrap(), Uuid::nil());
        let mut message = Message::Leave;
        // Deep enough; writing it takes stack as well, in builds that are not optimised.
        for _ in 0..80 {
            message = Message::Relay {
                from: session.clone(),
                to: session.clone(),
                message: Box::new(message),
            };
        }
        let bytes = encode(&Wire::Core(Box::new(message))).unwrap();
        assert!(decode::<Wire>(&bytes).is_err());
    }

    fn session(node: &str) -> SessionId {
        SessionId::new(NodeId::new(node).unwrap(), Uuid::nil())
    }

    fn read(message: Message) -> Result<Wire, BadFrame> {
        Wire::read(&encode(&Wire::Core(Box::new(message))).unwrap())
    }

    fn relayed(message: Message) -> Message {
        let message = Box::new(message);
        Message::Relay { from: session("a"), to: session("b"), message }
    }

    /// The longest that a build sends, and one more of each.
    #[test]
    fn every_list_text_and_blob_of_a_message_has_a_limit() {
        let name = Name::new("t").unwrap();
        let run = RunId { number: 1, uuid: Uuid::nil() };
        let kind = Kind::new("k").unwrap();
        let text = |len| "x".repeat(len);
        let blob = |len: usize| Bytes::from(vec![0; len]);
        let spec = |len| Spec {
            name: name.clone(),
            run,
            kind: kind.clone(),
            args: blob(len),
            nodes: None,
            context: None,
        };
        let claim = |replicas, note| Claim {
            name: name.clone(),
            session: session("a"),
            number: 1,
            version: 0,
            run,
            epoch: Epoch(1),
            phase: Phase::Running,
            terms: TakeoverTerms::available(Duration::from_secs(10)),
            replicas: vec![NodeId::new("c").unwrap(); replicas],
            floor: None,
            checkpointed: true,
            strikes: 0,
            deaths: Deaths::default(),
            note: text(note),
            parked_at_version: 0,
            output_expired: false,
            release_reported: false,
            is_waiting: false,
            mostly_waits: false,
            state_lost: false,
            interrupted_step: None,
            unreadable_by: None,
            failed_attempts: None,
            retried_epoch: None,
            is_declared: false,
        };
        let header = |lineage, revision, note, len| Header {
            name: name.clone(),
            run,
            kind: kind.clone(),
            position: Position { epoch: Epoch(1), seq: 1 },
            writer: session("a"),
            lineage: vec![Ancestor { epoch: Epoch(1), writer: session("a"), seq: 1 }; lineage],
            state_version: 1,
            revision: text(revision),
            wall_ms: 0,
            len,
            hash: 0,
            progress: Some(Progress { done: 1, total: 2, note: text(note) }),
            start: None,
            wait: None,
            ended_wait: None,
            signals: None,
            trail: None,
            children: None,
            more_handled: None,
            declared: None,
            failure: None,
            attachment: None,
        };
        let plain = || header(32, 1024, 1024, 0);
        let sessions = |count| vec![session("a"); count];
        let ended = |claim, spec, len| {
            let output = Some(blob(len));
            Message::Ended {
                claim,
                spec,
                output,
                last_state: None,
                record: None,
                age: Duration::ZERO,
            }
        };
        let reply = |why| Message::CheckpointReply {
            name: name.clone(),
            run,
            position: Position::default(),
            result: Err(Rejection::Unavailable(text(why))),
        };
        let said = |released| Message::RelayedHeaders {
            headers: vec![RelayedHeader {
                session: session("a"),
                version: 1,
                state: NodeState::Up,
                watermark: 0,
                released: vec![1; released],
                linked: true,
            }],
        };
        let answers = |count, askers, known| Message::Answers {
            answers: vec![
                Reply {
                    deaths: Deaths::default(),
                    newest_copy: None,
                    only_copy_hash: None,
                    crash_report: None,
                    history: NameHistory::Known,
                    name: name.clone(),
                    epoch: Epoch(1),
                    verdict: Verdict::Ok,
                    askers: sessions(askers),
                    known_claims: vec![claim(0, 0); known],
                };
                count
            ],
        };
        let asks = |count| Message::Ask {
            asks: vec![
                Question {
                    claim: claim(0, 0),
                    spec: spec(0),
                    previous_owner: None,
                    needs_crash_report: false
                };
                count
            ],
        };
        let state = |header: Header, len: usize| Message::StateData {
            header: Header { len: len as u64, ..header },
            state: Some(blob(len)),
        };
        let found = |count| Message::FoundOnDisk { runs: vec![(name.clone(), run, None); count] };
        let gone = |count| Message::Gone { sessions: vec![(session("a"), Gone::Left); count] };
        let states =
            |count| Message::States { name: name.clone(), run, headers: vec![plain(); count] };
        let cases: Vec<(Message, Message)> = vec![
            (
                Message::AskHeaders { sessions: sessions(256) },
                Message::AskHeaders { sessions: sessions(257) },
            ),
            (
                Message::Forgotten { sessions: sessions(256) },
                Message::Forgotten { sessions: sessions(257) },
            ),
            (gone(256), gone(257)),
            (said(64), said(65)),
            (asks(256), asks(257)),
            (answers(256, 0, 0), answers(257, 0, 0)),
            (answers(1, 64, 64), answers(1, 65, 0)),
            (answers(1, 64, 64), answers(1, 0, 65)),
            (found(1000), found(1001)),
            (states(64), states(65)),
            (ended(claim(64, 512), spec(4096), 64 << 10), ended(claim(65, 0), spec(0), 0)),
            (ended(claim(64, 512), spec(4096), 64 << 10), ended(claim(0, 513), spec(0), 0)),
            (ended(claim(64, 512), spec(4096), 64 << 10), ended(claim(0, 0), spec(4097), 0)),
            (
                ended(claim(64, 512), spec(4096), 64 << 10),
                ended(claim(0, 0), spec(0), (64 << 10) + 1),
            ),
            (state(plain(), 64 << 20), state(plain(), (64 << 20) + 1)),
            (state(plain(), 1), state(header(33, 0, 0, 0), 1)),
            (state(plain(), 1), state(header(0, 1025, 0, 0), 1)),
            (state(plain(), 1), state(header(0, 0, 1025, 0), 1)),
            (reply(1024), reply(1025)),
        ];
        for (longest, over) in cases {
            let read_back = read(longest.clone());
            assert!(read_back.is_ok(), "{:?}", read_back.unwrap_err());
            // What is relayed is held to the same.
            let may_be = longest.may_be_relayed();
            for refused in [over.clone(), relayed(over)] {
                let error = read(refused).unwrap_err();
                assert!(matches!(error, BadFrame::OverLimit(_)), "{error}");
                assert!(error.is_foul());
            }
            assert_eq!(read(relayed(longest)).is_ok(), may_be);
        }
    }

    #[test]
    fn what_is_said_of_names_has_its_limits_too() {
        let name = || Name::new("t").unwrap();
        let ask = |born, count| names::Message::Ask {
            id: 1,
            registered_at: born,
            names: vec![name(); count],
        };
        let said = |message| Wire::Names(names::Scope::All, Some(message));
        let longest = said(ask(1 << 62, 4096));
        assert_eq!(Wire::read(&encode(&longest).unwrap()).unwrap(), longest);
        for over in [ask(1, 4097), ask((1 << 62) + 1, 1)] {
            let error = Wire::read(&encode(&said(over)).unwrap()).unwrap_err();
            assert!(matches!(error, BadFrame::OverLimit(_)), "{error}");
        }
    }

    #[test]
    fn what_nobody_says_is_refused_and_what_a_later_build_may_say_is_not_held_against_it() {
        let twice = relayed(relayed(Message::Leave));
        let dead = relayed(Message::Dead { session: session("c") });
        for message in [twice, dead] {
            assert!(matches!(read(message), Err(BadFrame::Unfit(InvalidMessage::NotRelayable))));
        }
        assert!(read(relayed(Message::Leave)).is_ok());
        #[derive(Serialize)]
        enum Later {
            #[serde(rename = "c")]
            Core(Said),
        }
        #[derive(Serialize)]
        enum Said {
            Anew { list: Vec<u8> },
        }
        let later = encode(&Later::Core(Said::Anew { list: vec![0; 1000] })).unwrap();
        let error = Wire::read(&later).unwrap_err();
        assert!(matches!(error, BadFrame::Undecodable(_)) && !error.is_foul(), "{error}");
    }

    #[test]
    fn no_truncation_of_a_frame_decodes_or_panics() {
        let wire = Wire::Query { id: 1, query: question("a/b") };
        let bytes = encode(&wire).unwrap();
        for end in 0..bytes.len() {
            assert!(decode::<Wire>(&bytes[..end]).is_err());
        }
        let mut longer = bytes.to_vec();
        longer.push(0xc0);
        assert!(decode::<Wire>(&longer).is_err());
    }
}
