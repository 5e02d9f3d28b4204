//! The messages that nodes exchange over links.
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

use super::archive::Tombstone;
use super::branch::{Header, Position};
use super::claim::{Claim, DesiredState, Spec};
use super::compat::Feature;
use super::deaths::Deaths;
use super::forward_compat::{self, OrFallback, grows};
use super::ids::{Kind, Name, RunId, SessionId};
use super::interface::{Cause, Gone};
use super::lease::Epoch;
use super::limits;
use super::record::NodeState;
use super::restart::RestartStatus;
use super::roster::RosterReport;
use super::time::Time;
use super::timeline::FlowRecord;
use super::votes::{Ballot, Denial};

/// A message from one session to another. A broken link loses messages, so every exchange is repeated or times out.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "a message is boxed or encoded at once")]
pub enum Message {
    /// Carries a message through a third node when there is no direct link. It travels one hop only.
    Relay {
        from: SessionId,
        to: SessionId,
        message: Box<Message>,
    },
    /// Announces the sender's state at once, without waiting for the next round of gossip.
    State {
        #[serde(deserialize_with = "forward_compat::known")]
        state: NodeState,
        /// The version of the datagram header with this state, because an older datagram may arrive later.
        #[serde(default)]
        version: u64,
        /// The sender's tasks whose code did not stop on request, each with its epoch.
        #[serde(
            default,
            skip_serializing_if = "Vec::is_empty",
            deserialize_with = "limits::rows::<_, _, { limits::PER_MESSAGE }>"
        )]
        unstoppable: Vec<(Name, Epoch)>,
        /// The sender's tasks that block its runtime. If the process dies, its other tasks are not blamed.
        #[serde(
            default,
            skip_serializing_if = "Vec::is_empty",
            deserialize_with = "limits::list::<_, _, { limits::PER_MESSAGE }>"
        )]
        blocking: Vec<Name>,
        /// The sender is overloaded, and answers late (Rule 37).
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        overloaded: bool,
    },
    /// Asks a peer for the latest datagram headers of sessions that the sender cannot reach (Rule 2).
    #[serde(rename = "Unheard")]
    AskHeaders {
        #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_MESSAGE }>")]
        sessions: Vec<SessionId>,
    },
    #[serde(rename = "Hearsay")]
    RelayedHeaders {
        /// The requested headers that the sender has received recently, directly or through other nodes.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_MESSAGE }>")]
        #[serde(rename = "said")]
        headers: Vec<RelayedHeader>,
    },
    /// The sender's goodbye: all its tasks have stopped, and it leaves.
    Leave,
    #[serde(rename = "LeaveHeard")]
    LeaveAck,
    /// Reports that the sender's link to `session` broke, and that its address refuses connections (Rule 5).
    Dead {
        session: SessionId,
    },
    /// Lists sessions that have left or were superseded, for a node that may have missed that.
    Gone {
        #[serde(deserialize_with = "gone")]
        sessions: Vec<(SessionId, Gone)>,
    },
    /// Tells a joining node which dead sessions the sender has forgotten (Rule 24).
    #[serde(rename = "Buried")]
    Forgotten {
        /// The claims of these sessions no longer count.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_MESSAGE }>")]
        sessions: Vec<SessionId>,
    },
    /// Tells a replica to drop its copy, because a newer checkpoint descends from it and has other replicas.
    Obsolete {
        /// The header of that newer checkpoint.
        header: Header,
    },
    /// Asks the recipient to start a task. Sent by the node on which `run` was called.
    Start {
        /// Repeated in the reply.
        call: u64,
        spec: Spec,
    },
    StartReply {
        call: u64,
        /// The run that has the name, or the reason why nothing was started.
        result: Result<RunId, Refusal>,
    },
    /// Asks whether the sender may start these tasks (Rule 13).
    Ask {
        #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_MESSAGE }>")]
        asks: Vec<Question>,
    },
    /// Answers [`Message::Ask`], with one entry for each question.
    Answers {
        #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_MESSAGE }>")]
        answers: Vec<Answer>,
    },
    /// Asks the recipient to accept the handover of a task (Rule 18).
    Offer {
        /// The claim of the source, which is the sender.
        claim: Claim,
        /// The epoch under which the target would run the task.
        epoch: Epoch,
        spec: Spec,
        desired: Option<DesiredState>,
        /// The task is not running on the source: it has stopped, or never started under `claim`.
        idle: bool,
        /// The format version of the task's newest state, if it has a state.
        #[serde(default)]
        #[serde(rename = "version")]
        state_version: Option<u32>,
        #[serde(default, deserialize_with = "forward_compat::known")]
        cause: Cause,
    },
    OfferReply {
        name: Name,
        epoch: Epoch,
        /// `Ok` if the sender has accepted the task, and has published a claim in the phase `Incoming`.
        result: Result<(), Refusal>,
    },
    /// Asks a task's owner to hand the task over to the session `to`.
    Move {
        name: Name,
        run: RunId,
        to: SessionId,
    },
    Withdraw {
        name: Name,
        epoch: Epoch,
    },
    /// Asks a replica to keep a copy of a checkpoint.
    Checkpoint {
        /// The claim under which the checkpoint was written.
        claim: Claim,
        /// Included so that the replica can resume the task without any other node.
        spec: Spec,
        header: Header,
        #[serde(deserialize_with = "limits::bytes::<_, _, { limits::STATE }>")]
        state: Bytes,
        /// In a repeated message, how long the task has been in its current step.
        #[serde(default, skip_serializing_if = "Duration::is_zero")]
        #[serde(rename = "in_step")]
        time_in_step: Duration,
    },
    CheckpointReply {
        name: Name,
        run: RunId,
        position: Position,
        /// `Ok` if the replica has kept the copy.
        result: Result<(), Rejection>,
    },
    /// Completes a handover: the source has stopped for good, and the recipient owns the task (Rule 18).
    Transferred {
        name: Name,
        run: RunId,
        /// The target's epoch.
        epoch: Epoch,
        /// The header of the source's final checkpoint. `None` if the task never committed.
        #[serde(rename = "sealed")]
        final_checkpoint: Option<Header>,
        /// The other replicas that have the final checkpoint.
        #[serde(
            default,
            skip_serializing_if = "Vec::is_empty",
            deserialize_with = "limits::list::<_, _, { limits::PER_NAME }>"
        )]
        holders: Vec<SessionId>,
    },
    /// Confirms that the target of a handover runs the task, so the source may forget it.
    Taken {
        name: Name,
        epoch: Epoch,
    },
    /// Asks which checkpoints of a run the recipient has.
    FindState {
        name: Name,
        run: RunId,
    },
    /// Answers [`Message::FindState`].
    States {
        name: Name,
        run: RunId,
        /// The sender's newest checkpoint of each branch.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_NAME }>")]
        headers: Vec<Header>,
    },
    /// Asks for the state of one checkpoint.
    GetState {
        name: Name,
        run: RunId,
        position: Position,
        writer: SessionId,
    },
    /// Answers [`Message::GetState`]. The state is `None` if it is missing or unreadable.
    StateData {
        header: Header,
        #[serde(deserialize_with = "limits::optional_bytes::<_, { limits::STATE }>")]
        state: Option<Bytes>,
    },
    /// Asks a replica to replace a run's checkpoints by the record of its end (Rule 12).
    Ended {
        claim: Claim,
        spec: Spec,
        /// The output, if the run finished.
        #[serde(deserialize_with = "limits::optional_bytes::<_, { limits::OUTPUT }>")]
        output: Option<Bytes>,
        /// The last state of a failed run, if it exceeds the limit for outputs.
        #[serde(
            default,
            skip_serializing_if = "Option::is_none",
            deserialize_with = "limits::optional_bytes::<_, { limits::STATE }>"
        )]
        #[serde(rename = "last")]
        last_state: Option<Bytes>,
        /// The time since the run ended, so that the replica does not count the retention period from zero again.
        #[serde(default)]
        age: Duration,
        #[serde(
            default,
            skip_serializing_if = "Option::is_none",
            deserialize_with = "limits::optional_bytes::<_, { FlowRecord::MAX_BYTES }>"
        )]
        record: Option<Bytes>,
    },
    EndedReply {
        name: Name,
        run: RunId,
    },
    /// Delivers a pause, resume or cancel (Rule 23).
    #[serde(rename = "Desire")]
    Command {
        desired: DesiredState,
    },
    #[serde(rename = "Desired")]
    CommandReply {
        /// The desired state that the sender has after applying the command.
        desired: DesiredState,
    },
    /// Asks a voter for its votes (Rule 25). Sent only to nodes that publish the same set of voters, so never to a
    /// build without voting.
    Vote {
        /// The names for which the sender requests a vote.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_MESSAGE }>")]
        ballots: Vec<Ballot>,
        /// The names that the sender no longer runs, under this epoch or any lower one.
        #[serde(deserialize_with = "limits::rows::<_, _, { limits::PER_MESSAGE }>")]
        stopped: Vec<(Name, Epoch)>,
    },
    /// Answers [`Message::Vote`], with one entry for each ballot.
    Votes {
        #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_MESSAGE }>")]
        votes: Vec<Vote>,
    },
    /// Lists the runs that a starting node has found in its data directory (Rule 14).
    #[serde(rename = "Found")]
    FoundOnDisk {
        /// For each run, the position of its best checkpoint, if it has one.
        #[serde(deserialize_with = "limits::rows::<_, _, { limits::FOUND_RUNS }>")]
        #[serde(rename = "offers")]
        runs: Vec<(Name, RunId, Option<Position>)>,
    },
    /// The sender's status for a stop or restart of all nodes (Rule 14).
    Restart {
        /// Replaces the sender's last status.
        status: Box<RestartStatus>,
    },
    /// Asks for the recipient's roster (Rule 51). This message and the next go only to nodes with `Feature::Rosters`.
    AskRoster {
        /// The [age](RosterReport::age) of the sender's roster, if it has one. Only a newer roster is sent.
        age: Option<Duration>,
    },
    /// Answers [`Message::AskRoster`].
    Roster {
        /// `None` if neither node has a roster.
        roster: Option<RosterReport>,
    },
    /// Asks the recipient to keep only a short record (a tombstone) of each of these runs (Rule 32).
    Retired {
        #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_MESSAGE }>")]
        tombstones: Vec<Tombstone>,
    },
    /// Announces that the sender's archive may have tombstones that the recipient lacks.
    ArchiveOffer,
    /// Asks for the tombstones in those hash buckets of the archive whose digests differ from the sender's. A `from`
    /// past the last bucket confirms that the sender has them all.
    ArchivePull {
        /// The first bucket.
        from: u32,
        /// The sender's digests of that bucket and the following ones.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_MESSAGE }>")]
        digests: Vec<u32>,
        /// The digests leave out tombstones of this age or older.
        #[serde(rename = "up_to")]
        max_age: Option<Duration>,
    },
    /// Answers [`Message::ArchivePull`].
    ArchivePage {
        /// Repeats `from` of the request.
        from: u32,
        /// The bucket to continue with.
        next: u32,
        /// The contents of the buckets that differ.
        #[serde(deserialize_with = "limits::list::<_, _, { limits::ARCHIVE_PAGE }>")]
        tombstones: Vec<Tombstone>,
    },
}

/// Why a decoded message is invalid, whichever node sent it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessage {
    /// The message was relayed, although only its author may send it, over a direct link.
    #[error("a message of this kind is never relayed")]
    NotRelayable,
    #[error("its state has {found} bytes, but its header declares {declared}")]
    LengthMismatch { declared: u64, found: usize },
}

impl Message {
    /// Checks the constraints that decoding does not check.
    ///
    /// # Errors
    /// See [`InvalidMessage`].
    pub fn check(&self) -> Result<(), InvalidMessage> {
        let (header, state) = match self {
            Self::Relay { message, .. } if message.may_be_relayed() => return message.check(),
            Self::Relay { .. } => return Err(InvalidMessage::NotRelayable),
            Self::Checkpoint { header, state, .. }
            | Self::StateData { header, state: Some(state) } => (header, state),
            _ => return Ok(()),
        };
        if header.len == state.len() as u64 {
            return Ok(());
        }
        Err(InvalidMessage::LengthMismatch { declared: header.len, found: state.len() })
    }

    pub const fn may_reveal_route(&self) -> bool {
        matches!(self, Self::Relay { .. } | Self::RelayedHeaders { .. })
    }

    /// The feature that a node needs in order to receive or relay this message.
    pub(crate) const fn needed_feature(&self) -> Option<Feature> {
        match self {
            Self::AskRoster { .. } | Self::Roster { .. } => Some(Feature::Rosters),
            _ => None,
        }
    }

    /// Whether a third node may relay the message. A relay could forge the author, so evidence of which nodes are alive
    /// is never relayed: one node could pose as two observers of a death.
    pub const fn may_be_relayed(&self) -> bool {
        !matches!(
            self,
            Self::Relay { .. }
                | Self::State { .. }
                | Self::AskHeaders { .. }
                | Self::RelayedHeaders { .. }
                | Self::Dead { .. }
                | Self::Gone { .. }
                | Self::Forgotten { .. }
                | Self::Vote { .. }
                | Self::Votes { .. }
        )
    }
}

fn gone<'de, D: Deserializer<'de>>(reader: D) -> Result<Vec<(SessionId, Gone)>, D::Error> {
    let sessions =
        limits::rows::<_, (SessionId, OrFallback<Gone>), { limits::PER_MESSAGE }>(reader)?;
    Ok(sessions.into_iter().map(|(session, OrFallback(why))| (session, why)).collect())
}

/// A session's datagram header, passed on by another node (Rule 2).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RelayedHeader {
    pub session: SessionId,
    /// A higher version is a later header.
    pub version: u64,
    #[serde(deserialize_with = "forward_compat::known")]
    pub state: NodeState,
    /// The session's claims whose `Claim::number` is at most this value have stopped.
    pub watermark: u64,
    /// The numbers of stopped claims above the watermark.
    #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_NAME }>")]
    pub released: Vec<u64>,
    /// The node that passes the header on has a link to the session, and can relay messages to it.
    pub linked: bool,
}

/// A voter's answer to one ballot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Vote {
    pub name: Name,
    pub epoch: Epoch,
    /// When the ballot was sent, copied from the ballot.
    #[serde(rename = "sent")]
    pub sent_at: Time,
    /// `Ok` if the voter grants the name to the requester.
    pub result: Result<(), Denial>,
}

/// A claimant's request for permission to start one task (Rule 13).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Question {
    pub claim: Claim,
    /// Included so that every peer that is asked keeps the spec.
    pub spec: Spec,
    /// For a takeover, the previous owner, which the claimant considers gone.
    #[serde(default)]
    #[serde(rename = "from")]
    pub previous_owner: Option<SessionId>,
    /// Asks for the task's crash count ([`CrashReport`]), because the claimant never saw it run on the previous owner.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "unseen")]
    pub needs_crash_report: bool,
}

/// A peer's answer to one `Question` (Rule 13).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Answer {
    pub name: Name,
    /// The epoch of the claim that was asked about.
    pub epoch: Epoch,
    pub verdict: Verdict,
    /// Other sessions that asked this peer about the name. The claimant must ask them too.
    #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_NAME }>")]
    pub askers: Vec<SessionId>,
    /// Known claims that do not block the start, but whose epochs the claimant must exceed.
    #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_NAME }>")]
    #[serde(rename = "known")]
    pub known_claims: Vec<Claim>,
    /// The position of the peer's newest checkpoint of the run. It is reported because the owner may have died before
    /// it could publish that a checkpoint exists.
    #[serde(default)]
    #[serde(rename = "held")]
    pub newest_copy: Option<Position>,
    /// Whether the peer would know of a run of this name from before a restart of all nodes (Rule 14).
    #[serde(default)]
    #[serde(rename = "past")]
    pub history: NameHistory,
    /// The crashes that the peer's disk records for the run, if no node has started the run again yet.
    #[serde(default, skip_serializing_if = "Deaths::is_empty")]
    pub deaths: Deaths,
    /// The [short hash](Header::short_hash) of the peer's checkpoint, if it has stored exactly one of the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "only")]
    pub only_copy_hash: Option<u64>,
    /// Answers [`Question::needs_crash_report`], if the peer saw the task run on the previous owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "testimony")]
    pub crash_report: Option<Box<CrashReport>>,
}

impl Answer {
    pub fn ok(name: Name, epoch: Epoch) -> Self {
        Self {
            name,
            epoch,
            verdict: Verdict::Ok,
            askers: Vec::new(),
            known_claims: Vec::new(),
            newest_copy: None,
            only_copy_hash: None,
            crash_report: None,
            history: NameHistory::Unknown,
            deaths: Deaths::default(),
        }
    }
}

/// The crashes that a peer would count against a task if it took the task over itself (Rule 28).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CrashReport {
    pub strikes: u8,
    pub deaths: Deaths,
}

/// How much a node knows of the task names that existed before it started (Rule 14). If peers answer differently, the
/// variant that is declared last wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum NameHistory {
    /// The node knows nothing and waits for no other node. It may be the cluster's first.
    Unknown,
    /// Earlier members have not returned yet, and may have further names on their disks.
    Awaited,
    /// The node has been up for long enough to know all names.
    #[default]
    Known,
}

grows!(NameHistory, "Awaited");

/// Whether a peer objects to the claim that it was asked about.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Verdict {
    Ok,
    /// The peer has a lower claim that still waits for answers, and withdraws it.
    Yields,
    /// The peer runs the task, or has a higher claim. Carries the peer's claim.
    Held(Box<Claim>),
    /// The peer has forgotten the dead session from which the task would be taken over (Rule 24).
    #[serde(rename = "Buried")]
    Forgotten,
    /// This run was found on some node's disk, and has no owner yet (Rule 14). Carries the position of the peer's best
    /// checkpoint.
    Found(Box<Spec>, Option<Position>),
    /// A verdict of a later build, which counts as an objection. Never sent.
    #[serde(skip_serializing)]
    Later,
}

grows!(Verdict, "Later");

/// Why a node refuses to start or accept a task. The sender chose that node by gossip, which may be out of date.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(remote = "Self")]
pub enum Refusal {
    /// The node does not register the kind, or cannot read the state's version.
    #[error("the node cannot run this kind of task, or cannot read its state's version")]
    Incompatible,
    #[error("the node is not among those that may run the task")]
    Excluded,
    #[error("the node is full (`max_running`)")]
    Full,
    /// The node is joining, cordoned, draining or leaving.
    #[error("the node accepts no new tasks now")]
    NotUp,
    /// The name has a claim whose epoch is not below the offered one.
    #[error("the name is already held under epoch {0}")]
    Held(Epoch),
    #[error("the node did not answer in time")]
    NoAnswer,
    #[error("the node has reached its limit of task names (`max_names`)")]
    TooManyNames,
    #[error("the name belongs to a task of kind {0}")]
    OtherKind(Kind),
    /// A reason that only a later build knows. It is passed on as `NotUp`, which is temporary.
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
    /// The name has a claim with a higher epoch. This also tells an outdated owner that it has lost the task (Rule 20).
    Superseded(Box<Claim>),
    /// The replica's checkpoint store has failed or is full.
    Unavailable(#[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")] String),
}

grows!(Rejection, "Unavailable");
