//! The inputs and outputs of a `Registrar`.

use std::sync::Arc;
use std::time::Duration;

use super::message::Message;
use super::record::{Meta, Record};
use super::view::ClusterView;
use crate::ids::{Name, SessionId};
use crate::interface::Gone;

#[derive(Clone, Copy, Debug)]
pub struct RegistrarTiming {
    /// The time between two reports of table positions to peers, and between repetitions of an unanswered request.
    pub interval: Duration,
    /// How long a request waits for the peers' answers.
    pub timeout: Duration,
}

/// Whether other nodes are consulted before a name is registered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consent {
    /// All live nodes are consulted. In a connected cluster, no other node then holds the name.
    Arbitrated,
    /// No node is consulted. If another node also holds the name, one of the two nodes will lose
    /// it.
    Local,
}

/// Why a name could not be registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The given session holds the name, or asked for it first.
    Taken(SessionId),
    /// The given session held the name when it was last reachable.
    Unreachable(SessionId),
    /// The local session has reached its limit of names.
    Full,
    /// Peers are alive, but too few of them have answered.
    Unanswered,
}

#[derive(Debug)]
pub enum Event {
    Register {
        call: u64,
        names: Vec<(Name, Meta)>,
        consent: Consent,
    },
    /// Takes these names from their present holders, without asking.
    Replace {
        call: u64,
        names: Vec<(Name, Meta)>,
    },
    /// A caller waits for a lock, until `Action::Registered`. The ids of these calls must ascend.
    Lock {
        call: u64,
        name: Name,
    },
    /// The caller of an `Event::Lock` has stopped waiting.
    StopWaiting {
        call: u64,
        name: Name,
    },
    /// A caller waits until a peer has said whether another session has acquired a lock. A lost lock is released first.
    Confirm {
        call: u64,
        name: Name,
    },
    /// Replaces a name's metadata, unless the name was released or registered again since `registered_at`.
    UpdateMeta {
        name: Name,
        registered_at: u64,
        meta: Meta,
    },
    /// Releases these registrations, each given by its name and its registration time.
    Release {
        names: Vec<(Name, u64)>,
    },
    /// A caller waits until this many peers have received all of this node's present registrations.
    AwaitPeers {
        call: u64,
        peers: usize,
    },
    /// Like `Event::AwaitPeers`, for all linked peers that are not silent.
    AwaitLinkedPeers {
        call: u64,
    },
    /// Like `Event::AwaitPeers`, for as many peers as must agree to a lock in this node's mode.
    AwaitLockWitnesses {
        call: u64,
    },
    /// A caller waits until this node has received the whole table of every reachable peer.
    AwaitAllNames {
        call: u64,
    },
    View(Arc<ClusterView>),
    /// A peer has joined the scope.
    PeerUp(SessionId),
    Linked(SessionId),
    Unlinked(SessionId),
    /// A peer has left, or was declared dead.
    PeerGone(SessionId, Gone),
    Message {
        from: SessionId,
        message: Message,
    },
}

/// An output of the registrar, for the node to carry out.
#[derive(Debug)]
pub enum Action {
    Send {
        to: Vec<SessionId>,
        message: Box<Message>,
    },
    /// Answers a call that registers: this node holds all names of the call, except the refused ones.
    Registered {
        call: u64,
        registered_at: u64,
        refused: Vec<(Name, Refusal)>,
    },
    /// Ends the wait of an `Event::Confirm`, or of one of the events that await something.
    WaitEnded {
        call: u64,
    },
    Notify(Change),
    /// This node has released or lost a name. If other sessions hold the name too, watchers may see no change.
    Released(Name),
    /// A name is in a conflict. Lookups may return another record, of which watchers learn only when the conflict ends.
    Contested(Name),
    /// The session `by` has acquired a lock while this node held it, at about the wall time `at`, in microseconds.
    LockTaken {
        lock: Arc<Record>,
        by: SessionId,
        at: u64,
    },
    /// A peer holds more names than this node's limit for one session, so this many were ignored.
    OverLimit {
        of: SessionId,
        ignored: usize,
    },
}

/// A change of a name's winning record, as this node sees it. At least one of the two records is present.
#[derive(Clone, Debug)]
pub struct Change {
    pub before: Option<Arc<Record>>,
    pub after: Option<Arc<Record>>,
    pub cause: ChangeCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeCause {
    /// The holder has registered, updated or released the name.
    ByHolder,
    /// Two sessions held the name, and one of them has lost it.
    Conflict,
    /// The holder has left, or was declared dead.
    HolderGone(Gone),
}
