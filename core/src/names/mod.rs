//! Registered names, groups and locks: names that a session holds without running a task (Rule 27).
//!
//! Each session is the only writer of an ordered *table* of its names, and every node has a copy of every table. Copies
//! need no merging, because a copy can only lack a suffix. Changes are pushed over links. A node that has missed some
//! reports its position, to the writer or to any peer that reaches the writer (anti-entropy; A. Demers et al., 1987).
//!
//! A name is *requested* while the peers are asked for it (`requests.rs`, Rule 13; `Consent::Local` skips this), and
//! then *held*. If several sessions hold it, the name is *contested* until only the *winner* is left (`conflicts.rs`).
//! `registrar/push.rs` sends the tables, `registrar/copies.rs` reads them, and `index.rs` serves lookups. A lock is a
//! name with a queue (`waiters.rs`) and a fixed epoch (`locks.rs`). Start at `Registrar::handle`, then `turn`.

mod clock;
mod conflicts;
mod index;
mod io;
mod locks;
mod message;
mod record;
mod registrar;
mod requests;
mod table;
#[cfg(test)]
mod tests;
mod view;
mod waiters;

use serde::{Deserialize, Serialize};

use super::forward_compat::grows;
use super::ids::Name;

/// A namespace. Equal names in different scopes are unrelated.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Scope {
    /// The scope to which all nodes belong.
    #[serde(rename = "a")]
    All,
    /// A named scope, which only some nodes have joined.
    #[serde(rename = "j")]
    Joined(Name),
    /// The names of tasks. `Machine` decides their owners, so this scope has only their mailboxes.
    #[serde(rename = "t")]
    Tasks,
}

// A scope that only a later release knows is decoded as a named scope, which this node has not joined.
grows!(Scope, "j");

pub use clock::{TokenClock, TokenMark};
pub use conflicts::Resolver;
pub use index::{MEMBER_SEPARATOR, NameIndex};
pub use io::{Action, Change, ChangeCause, Consent, Event, Refusal, RegistrarTiming};
pub use message::WireRecord;
pub use message::{Change as Written, Kinds, MAX_NAMES, Message};
pub use record::{Kind, Meta, Reachability, Record};
pub use registrar::{MAX_TURN_INTERVAL, Registrar};
pub use view::ClusterView;
pub(crate) use view::{LockConsent, PeerView};
pub use waiters::Waiters;
