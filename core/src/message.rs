//! What nodes say to each other over links.
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

use super::archive::Tombstone;
use super::branch::{Header, Position};
use super::claim::{Claim, Desired, Spec};
use super::compat::Feature;
use super::deaths::Deaths;
use super::ids::{Kind, Name, RunId, SessionId};
use super::io::{Cause, Gone};
use super::later::{self, Known, grows};
use super::lease::Epoch;
use super::limits;
use super::record::NodeState;
use super::restart::RestartStatus;
use super::time::Time;
use super::timeline::FlowRecord;
use super::votes::{Ballot, Denial};

/// A message from session to session. Lost with the link; every exchange is repeated or times out.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "a message is boxed or encoded at once")]
pub enum Message {
    /// To a third node whose direct link is cut; one hop only.
    Relay {
        /// The writer.
        from: SessionId,
        /// The reader.
        to: SessionId,
        /// What it says.
        message: Box<Message>,
    },
    /// "I am now …", at once rather than with the next round of gossip.
    State {
        /// The sender's state.
        #[serde(deserialize_with = "later::known")]
        state: NodeState,
        /// That of the header which says so: an earlier datagram may still be under way. 0 from
        /// builds that do not number their headers.
        #[serde(default)]
        version: u64,
        /// Tasks there whose code did not stop when it was told to, with the epoch under which it runs. Builds that do
        /// not know this field say nothing of it.
        #[serde(
            default,
            skip_serializing_if = "Vec::is_empty",
            deserialize_with = "limits::rows::<_, _, { limits::LISTED }>"
        )]
        unstoppable: Vec<(Name, Epoch)>,
        /// Tasks there that keep all others from running: if the process dies, those are innocent. Builds that do not know
        /// this field say nothing of it.
        #[serde(
            default,
            skip_serializing_if = "Vec::is_empty",
            deserialize_with = "limits::list::<_, _, { limits::LISTED }>"
        )]
        blocking: Vec<Name>,
        /// The sender is overloaded, and answers late (Rule 37). Releases before 0.3.0 ignore this.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        overloaded: bool,
    },
    /// "I do not hear these: what do they say?" (Rule 2)
    Unheard {
        /// Whom.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::LISTED }>")]
        sessions: Vec<SessionId>,
    },
    /// To a [`Message::Unheard`].
    Hearsay {
        /// What those say that the sender has heard lately, itself or by others.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::LISTED }>")]
        said: Vec<Said>,
    },
    /// Goodbye: everything here has stopped.
    Leave,
    /// The goodbye was heard.
    LeaveHeard,
    /// "I saw its link break and its address refuse" (Rule 5).
    Dead {
        /// The suspect.
        session: SessionId,
    },
    /// "These have said goodbye, or were superseded", to a node that may not have heard it.
    Gone {
        /// Who, and why.
        #[serde(deserialize_with = "gone")]
        sessions: Vec<(SessionId, Gone)>,
    },
    /// "These sessions are dead and buried here" (Rule 24), to a node that joins.
    Buried {
        /// Whose claims are void.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::LISTED }>")]
        sessions: Vec<SessionId>,
    },
    /// "My checkpoint contains what you keep for me, and others keep it": drop it.
    Obsolete {
        /// The newest checkpoint of the line.
        header: Header,
    },
    /// "Start this there", from the node where `run` was called.
    Start {
        /// Matches the reply.
        call: u64,
        /// What to start.
        spec: Spec,
    },
    /// How a [`Message::Start`] went.
    StartReply {
        /// Of the request.
        call: u64,
        /// The run that now holds the name, or why there is none.
        result: Result<RunId, Refusal>,
    },
    /// "May I start these?" (Rule 13)
    Ask {
        /// One for each name.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::LISTED }>")]
        asks: Vec<Question>,
    },
    /// To an [`Message::Ask`], for each name.
    Answers {
        /// One for each claim asked about.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::LISTED }>")]
        answers: Vec<Answer>,
    },
    /// "Take these over from me" (Rule 18).
    Offer {
        /// The source's claim; the offered epoch is the next one unless stated.
        claim: Claim,
        /// The epoch the target would have.
        epoch: Epoch,
        /// What to run.
        spec: Spec,
        /// What the user wants of it.
        desired: Option<Desired>,
        /// The source never started under `claim`, or has stopped: nothing runs there.
        idle: bool,
        /// The version of its newest state, if it has one.
        #[serde(default)]
        version: Option<u32>,
        /// Why it is offered.
        #[serde(default, deserialize_with = "later::known")]
        cause: Cause,
    },
    /// To an [`Message::Offer`].
    OfferReply {
        /// The task.
        name: Name,
        /// The offered epoch.
        epoch: Epoch,
        /// Accepted (and published as incoming), or why not.
        result: Result<(), Refusal>,
    },
    /// "Somebody wants this to run there."
    Move {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
        /// Where.
        to: SessionId,
    },
    /// "I no longer offer this."
    Withdraw {
        /// The task.
        name: Name,
        /// The offered epoch.
        epoch: Epoch,
    },
    /// "Keep this" (a replica of a checkpoint).
    Checkpoint {
        /// The claim under which it was written.
        claim: Claim,
        /// What to run, so that the replica can be resumed alone.
        spec: Spec,
        /// Its header.
        header: Header,
        /// The state.
        #[serde(deserialize_with = "limits::bytes::<_, _, { limits::STATE }>")]
        state: Bytes,
        /// For how long its writer has had the task in a step, if this is sent again. Builds that do not know this field
        /// say nothing of it.
        #[serde(default, skip_serializing_if = "Duration::is_zero")]
        in_step: Duration,
    },
    /// To a [`Message::Checkpoint`].
    CheckpointReply {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
        /// Which checkpoint.
        position: Position,
        /// Kept, or why not.
        result: Result<(), Rejection>,
    },
    /// "It is yours": the source has stopped for good (Rule 18).
    Transferred {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
        /// The target's epoch.
        epoch: Epoch,
        /// The sealed checkpoint, none if the task never committed.
        sealed: Option<Header>,
        /// The other replicas that have that checkpoint. Releases before 0.3.0 ignore the list, and
        /// send it to them again.
        #[serde(
            default,
            skip_serializing_if = "Vec::is_empty",
            deserialize_with = "limits::list::<_, _, { limits::OF_ONE }>"
        )]
        holders: Vec<SessionId>,
    },
    /// "It runs here now": the source may forget it.
    Taken {
        /// The task.
        name: Name,
        /// The epoch it runs under.
        epoch: Epoch,
    },
    /// "Which checkpoints of this do you hold?"
    FindState {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
    },
    /// To a [`Message::FindState`].
    States {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
        /// The newest of each branch held.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::OF_ONE }>")]
        headers: Vec<Header>,
    },
    /// "Send me that one."
    GetState {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
        /// Which checkpoint.
        position: Position,
        /// Its writer.
        writer: SessionId,
    },
    /// To a [`Message::GetState`]; no state if it is gone or unreadable.
    StateData {
        /// Its header.
        header: Header,
        /// The state.
        #[serde(deserialize_with = "limits::optional_bytes::<_, { limits::STATE }>")]
        state: Option<Bytes>,
    },
    /// "It has ended; keep this instead of the checkpoints" (Rule 12).
    Ended {
        /// The terminal claim.
        claim: Claim,
        /// Its spec.
        spec: Spec,
        /// The output, if it finished.
        #[serde(deserialize_with = "limits::optional_bytes::<_, { limits::OUTPUT }>")]
        output: Option<Bytes>,
        /// The last state of a failed run, where it is longer than an output may be. Builds that do not know this
        /// field keep the end without it.
        #[serde(
            default,
            skip_serializing_if = "Option::is_none",
            deserialize_with = "limits::optional_bytes::<_, { limits::STATE }>"
        )]
        last: Option<Bytes>,
        /// How long ago it ended, as far as the sender knows: a copy is no younger.
        #[serde(default)]
        age: Duration,
        /// The encoded [`FlowRecord`] of a flow.
        #[serde(
            default,
            skip_serializing_if = "Option::is_none",
            deserialize_with = "limits::optional_bytes::<_, { FlowRecord::MAX }>"
        )]
        record: Option<Bytes>,
    },
    /// To a [`Message::Ended`].
    EndedReply {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
    },
    /// Pause, resume, cancel (Rule 23).
    Desire {
        /// The register's new value.
        desired: Desired,
    },
    /// To a [`Message::Desire`].
    Desired {
        /// The register's value here.
        desired: Desired,
    },
    /// To a voter (Rule 25), which is one that has the same set of voters: builds that do not know this get none.
    Vote {
        /// "Give me these."
        #[serde(deserialize_with = "limits::list::<_, _, { limits::LISTED }>")]
        ballots: Vec<Ballot>,
        /// "Of these, nothing runs here under this epoch or a lower one."
        #[serde(deserialize_with = "limits::rows::<_, _, { limits::LISTED }>")]
        stopped: Vec<(Name, Epoch)>,
    },
    /// To a [`Message::Vote`], for each ballot.
    Votes {
        /// One for each.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::LISTED }>")]
        votes: Vec<Vote>,
    },
    /// Files a booting node has found (Rule 14).
    Found {
        /// Name, run, the best branch's position and number of commits.
        #[serde(deserialize_with = "limits::rows::<_, _, { limits::FOUND }>")]
        offers: Vec<(Name, RunId, Option<Position>)>,
    },
    /// The sender's part in a full stop or restart (Rule 14). Goes only to nodes whose record
    /// announces the feature.
    Restart {
        /// Replaces the sender's last status.
        status: Box<RestartStatus>,
    },
    /// "Replace these runs by their tombstones" (Rule 32). This message and the next three go only
    /// to nodes whose record says that they retire.
    Retired {
        /// One for each run.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::LISTED }>")]
        tombstones: Vec<Tombstone>,
    },
    /// "My archive may have tombstones that yours lacks."
    ArchiveOffer,
    /// "Send me those of these buckets that differ." Past the last bucket: "I have them all."
    ArchivePull {
        /// The first bucket.
        from: u32,
        /// The sender's digests of that bucket and the following ones.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::LISTED }>")]
        digests: Vec<u32>,
        /// The digests leave out tombstones of this age or older.
        up_to: Option<Duration>,
    },
    /// To a [`Message::ArchivePull`].
    ArchivePage {
        /// As in the request.
        from: u32,
        /// The bucket to continue with.
        next: u32,
        /// The contents of the buckets that differ.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::PAGE }>")]
        tombstones: Vec<Tombstone>,
    },
}

/// Why a message makes no sense, whoever sends it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    /// What it says is for its writer alone to say, over a link of its own.
    #[error("a message of this kind is never relayed")]
    Relayed,
    /// The state is not the one that its header speaks of.
    #[error("its state has {found} bytes, but its header declares {declared}")]
    OtherState {
        /// By the header.
        declared: u64,
        /// What came.
        found: usize,
    },
}

impl Message {
    /// Checks what decoding alone does not.
    ///
    /// # Errors
    /// See [`Unfit`].
    pub fn check(&self) -> Result<(), Unfit> {
        let (header, state) = match self {
            Self::Relay { message, .. } if message.may_be_relayed() => return message.check(),
            Self::Relay { .. } => return Err(Unfit::Relayed),
            Self::Checkpoint { header, state, .. }
            | Self::StateData { header, state: Some(state) } => (header, state),
            _ => return Ok(()),
        };
        if header.len == state.len() as u64 {
            return Ok(());
        }
        Err(Unfit::OtherState { declared: header.len, found: state.len() })
    }

    /// Whether others may be reached by another way once it is taken in.
    pub const fn may_reroute(&self) -> bool {
        matches!(self, Self::Relay { .. } | Self::Hearsay { .. })
    }

    /// The feature that a node needs to decode the message, also as its relay.
    pub(crate) const fn feature(&self) -> Option<Feature> {
        match self {
            Self::Restart { .. } => Some(Feature::Restarts),
            Self::Retired { .. }
            | Self::ArchiveOffer
            | Self::ArchivePull { .. }
            | Self::ArchivePage { .. } => Some(Feature::Retirement),
            _ => None,
        }
    }

    /// Whether a third node may pass it on. Nothing binds what is relayed to its writer but the word of
    /// who relays it. So what is evidence of who lives is not: two observers of a death would be one.
    pub const fn may_be_relayed(&self) -> bool {
        !matches!(
            self,
            Self::Relay { .. }
                | Self::State { .. }
                | Self::Unheard { .. }
                | Self::Hearsay { .. }
                | Self::Dead { .. }
                | Self::Gone { .. }
                | Self::Buried { .. }
                | Self::Vote { .. }
                | Self::Votes { .. }
        )
    }
}

fn gone<'de, D: Deserializer<'de>>(reader: D) -> Result<Vec<(SessionId, Gone)>, D::Error> {
    let sessions = limits::rows::<_, (SessionId, Known<Gone>), { limits::LISTED }>(reader)?;
    Ok(sessions.into_iter().map(|(session, Known(why))| (session, why)).collect())
}

/// What a session's header says, passed on by another (Rule 2).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Said {
    /// Whose.
    pub session: SessionId,
    /// Of two, the higher is the later one.
    pub version: u64,
    /// Its state.
    #[serde(deserialize_with = "later::known")]
    pub state: NodeState,
    /// Claims numbered at most this have stopped.
    pub watermark: u64,
    /// Later ones that have stopped too.
    #[serde(deserialize_with = "limits::list::<_, _, { limits::OF_ONE }>")]
    pub released: Vec<u64>,
    /// Who passes it on has a link to the session, and can relay.
    pub linked: bool,
}

/// What a voter says to one ballot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Vote {
    /// The name.
    pub name: Name,
    /// The epoch asked for.
    pub epoch: Epoch,
    /// As in the ballot.
    pub sent: Time,
    /// The name is the asker's, or why it is not.
    pub result: Result<(), Denial>,
}

/// "May I start this?" (Rule 13)
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Question {
    /// The claim under which it would start.
    pub claim: Claim,
    /// What, for the asked to keep.
    pub spec: Spec,
    /// The session that it would be taken over from, which is gone as far as the claimant knows.
    #[serde(default)]
    pub from: Option<SessionId>,
    /// The claimant has not seen the task run in that session, and asks for a [`Testimony`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unseen: bool,
}

/// What a peer says of a claim it was asked about (Rule 13).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Answer {
    /// The task.
    pub name: Name,
    /// The epoch asked about.
    pub epoch: Epoch,
    /// The answer proper.
    pub verdict: Verdict,
    /// Other sessions that asked the same peer: the claimant asks them too.
    #[serde(deserialize_with = "limits::list::<_, _, { limits::OF_ONE }>")]
    pub askers: Vec<SessionId>,
    /// Claims the asked knows that are no reason to hold but must be stepped over.
    #[serde(deserialize_with = "limits::list::<_, _, { limits::OF_ONE }>")]
    pub known: Vec<Claim>,
    /// Where the newest checkpoint of the run stands that the asked holds: its owner may have died before
    /// its claim said so.
    #[serde(default)]
    pub held: Option<Position>,
    /// Whether the asked would know if there had been such a run before a restart of all nodes (Rule 14).
    #[serde(default)]
    pub past: Past,
    /// What the asked has on its disk of processes that died with the run, which nobody has begun again yet.
    #[serde(default, skip_serializing_if = "Deaths::is_empty")]
    pub deaths: Deaths,
    /// The [mark](Header::mark) of that checkpoint, if it is stored and the only one of the run that the asked holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only: Option<u64>,
    /// To a [`Question::unseen`], if the asked was there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub testimony: Option<Box<Testimony>>,
}

impl Answer {
    /// No objection to the claim of this epoch, and nothing else to tell.
    pub fn ok(name: Name, epoch: Epoch) -> Self {
        Self {
            name,
            epoch,
            verdict: Verdict::Ok,
            askers: Vec::new(),
            known: Vec::new(),
            held: None,
            only: None,
            testimony: None,
            past: Past::Unknown,
            deaths: Deaths::default(),
        }
    }
}

/// The deaths that a witness would count against a task if it took the task over itself (Rule 28).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Testimony {
    /// As [`Claim::strikes`].
    pub strikes: u8,
    /// As [`Claim::deaths`].
    pub deaths: Deaths,
}

/// What a node can tell of the names that there were before it was up (Rule 14). Of several the greatest counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Past {
    /// Nothing, and nobody is missed: it may be the first there ever was.
    Unknown,
    /// Not all yet: nodes that were there before are not back, and may have some on their disks.
    Awaited,
    /// It has been there for long enough to know them all.
    #[default]
    Known,
}

grows!(Past, "Awaited");

/// The answer proper.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Verdict {
    /// Go ahead, for all I know.
    Ok,
    /// My own claim is lower and not settled: I step back.
    Yields,
    /// I run it, or my own claim is higher. Carries that claim.
    Held(Box<Claim>),
    /// The session it would be taken over from is dead and buried here (Rule 24).
    Buried,
    /// This run of the name was found on a disk, here or elsewhere, and nobody has it yet (Rule 14). With the best
    /// checkpoint of it here.
    Found(Box<Spec>, Option<Position>),
    /// Something that only a later build can say: it is no leave to go ahead. Never sent.
    #[serde(skip_serializing)]
    Later,
}

grows!(Verdict, "Later");

/// Why a node does not take a task. Gossiped capability is never trusted alone: the receiver checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(remote = "Self")]
pub enum Refusal {
    /// It does not register the kind, or cannot read the state's version.
    #[error("the node cannot run this kind of task, or cannot read its state's version")]
    Incompatible,
    /// It is not among the nodes that may run the task.
    #[error("the node is not among those that may run the task")]
    Excluded,
    /// It runs as many as it may.
    #[error("the node is full (`max_running`)")]
    Full,
    /// It is joining, cordoned, draining or leaving.
    #[error("the node accepts no new tasks now")]
    NotUp,
    /// The name is held under a claim that is not below the offer.
    #[error("the name is already held under epoch {0}")]
    Held(Epoch),
    /// It did not answer in time.
    #[error("the node did not answer in time")]
    NoAnswer,
    /// It knows as many names as it may.
    #[error("the node has reached its limit of task names (`max_names`)")]
    TooManyNames,
    /// The name has a run of a task of this other kind.
    #[error("the name belongs to a task of kind {0}")]
    OtherKind(Kind),
    /// A later build has another reason. To others it is one that passes.
    #[error(
        "the node refuses the task for a reason that this build does not know: check that node's \
         log"
    )]
    #[serde(rename(serialize = "NotUp"))]
    Later,
}

grows!(Refusal, "Later");

/// Why a replica did not keep a checkpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Rejection {
    /// The name has gone to a higher epoch: also tells a zombie owner (Rule 20).
    Superseded(Box<Claim>),
    /// The store failed or is full.
    Unavailable(#[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")] String),
}

grows!(Rejection, "Unavailable");
