//! Names that sessions hold: each session says what it holds, in order, and everybody keeps all of it.
//!
//! A session's table is written by that session alone, so that copies of it need no merging: who lacks
//! something lacks what follows a point. Changes are pushed over links; who was away, or behind a cut, says
//! how far it has come, to the session itself or to anybody who hears it (anti-entropy; A. Demers et al.,
//! 1987). Before a name is held the others are asked, as for tasks (Rule 13), unless its user does without.

mod asking;
mod book;
mod io;
mod message;
mod record;
mod registrar;
mod rivals;
mod table;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use super::ids::Name;
use super::later::grows;

/// Which names are meant: those in one scope have nothing to do with those in another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Scope {
    /// The registry of all nodes.
    #[serde(rename = "a")]
    All,
    /// One that some nodes have joined.
    #[serde(rename = "j")]
    Joined(Name),
    /// Tasks, of which the machine knows who has them: here they have mailboxes only.
    #[serde(rename = "t")]
    Tasks,
}

// A scope of a later build is read as one that this node has not joined.
grows!(Scope, "j");

pub use book::{Book, MEMBER};
pub use io::{Action, Change, Consent, Event, Refusal, Rounds, Why};
pub use message::Held;
pub use message::{Change as Written, LISTED, Message};
pub use record::{Meta, Reach, Record};
pub use registrar::{LOOKS, Registrar};
pub use rivals::Resolver;
