//! The inputs and outputs of a `Registrar`.

use std::sync::Arc;
use std::time::Duration;

use super::message::Message;
use super::record::{Meta, Record};
use crate::ids::{Name, SessionId};
use crate::io::Gone;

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
}

#[derive(Debug)]
pub enum Event {
    Register {
        call: u64,
        names: Vec<(Name, Meta)>,
        consent: Consent,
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
    /// A caller waits until this node has received the whole table of every reachable peer.
    AwaitAllNames {
        call: u64,
    },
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
    /// Answers `Event::Register`: this node holds all names of the call, except the refused ones.
    Registered {
        call: u64,
        registered_at: u64,
        refused: Vec<(Name, Refusal)>,
    },
    /// Ends the wait of an `Event::AwaitPeers` or an `Event::AwaitAllNames`.
    WaitEnded {
        call: u64,
    },
    Notify(Change),
    /// This node has released or lost a name. If other sessions hold the name too, watchers may see no change.
    Released(Name),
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
