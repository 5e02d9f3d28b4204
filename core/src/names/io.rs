//! Events and actions of the machine of names.

use std::sync::Arc;
use std::time::Duration;

use super::message::Message;
use super::record::{Meta, Record};
use crate::ids::{Name, SessionId};
use crate::io::Gone;

/// How long things take.
#[derive(Clone, Copy, Debug)]
pub struct Rounds {
    /// Between two rounds of saying who has come how far.
    pub every: Duration,
    /// After that, who has not answered will not.
    pub patience: Duration,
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

/// Why a name was not given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// That session holds it, or was earlier.
    Taken(SessionId),
    /// That session held it when it was last heard.
    Unreachable(SessionId),
    /// This session holds as many names as it may.
    Full,
}

/// What happens.
#[derive(Debug)]
pub enum Event {
    /// Names are wanted, each with what is to be said of it.
    Register { call: u64, names: Vec<(Name, Meta)>, consent: Consent },
    /// Something else is to be said of what is held since `born`.
    Update { name: Name, born: u64, meta: Meta },
    /// These are held no longer.
    Release { names: Vec<(Name, u64)> },
    /// Somebody waits until so many peers know all that is held now.
    Reach { call: u64, peers: usize },
    /// Somebody waits until all is known here that is held by those that can be spoken to.
    Know { call: u64 },
    /// A session is there.
    Up(SessionId),
    /// A link to it stands.
    Linked(SessionId),
    /// The link is broken.
    Cut(SessionId),
    /// It has left, or is given up.
    Gone(SessionId, Gone),
    /// It says something.
    Message { from: SessionId, message: Message },
}

/// What is to be done.
#[derive(Debug)]
pub enum Action {
    /// Say this to each of them.
    Send { to: Vec<SessionId>, message: Box<Message> },
    /// The names of a call are held since `born`, but for these.
    Registered { call: u64, born: u64, refused: Vec<(Name, Refusal)> },
    /// As many as were to know do, or this node does.
    Reached { call: u64 },
    /// For watchers.
    Tell(Change),
    /// This node holds a name no longer that others hold as well: for who waits for that.
    LetGo(Name),
    /// A session holds more names than are kept here of any: so many were left out.
    LeftOut { of: SessionId, names: usize },
}

/// What has become of a name, as this node sees it.
#[derive(Clone, Debug)]
pub struct Change {
    /// Who stood before.
    pub before: Option<Arc<Record>>,
    /// Who stands now. One of the two is there.
    pub after: Option<Arc<Record>>,
    /// By what.
    pub why: Why,
}

/// Why a name is held otherwise than before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// Its holder says so.
    Said,
    /// Two held it, and one of them does no longer.
    Conflict,
    /// Its holder is gone.
    Gone(Gone),
}
