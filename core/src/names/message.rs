//! What registrars say to each other over links.
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

use std::fmt;
use std::iter::Peekable;

use serde::{Deserialize, Serialize};

use super::record::{Meta, Record};
use crate::ids::{Name, SessionId};
use crate::later::grows;
use crate::limits;

/// Names in one message.
pub const LISTED: usize = 4096;
/// Names and what is said of them in one message: others wait for it on their way.
const MAX_BYTES: usize = 256 << 10;

/// A message from session to session. Lost with the link; every exchange is repeated.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Message {
    /// "Of that session's table I have everything up to here": it, or somebody else, sends what follows.
    #[serde(rename = "h")]
    Have {
        /// Whose.
        of: SessionId,
        /// How much.
        #[serde(deserialize_with = "limits::count")]
        upto: u64,
        /// As in the [`Message::Delta`] with which it began to read it.
        #[serde(deserialize_with = "limits::count")]
        begun: u64,
        /// "Say so if that is all": whose table it is answers then, too.
        ask: bool,
    },
    /// What follows a point of a table.
    #[serde(rename = "d")]
    Delta {
        /// Whose.
        of: SessionId,
        /// Who has not come that far cannot use it. At 0 the table begins anew.
        #[serde(deserialize_with = "limits::count")]
        after: u64,
        /// Who has applied it has everything up to here.
        #[serde(deserialize_with = "limits::count")]
        upto: u64,
        /// How far the table was when the reader began with it.
        #[serde(deserialize_with = "limits::count")]
        begun: u64,
        /// What was dropped up to here is not told of; 0 if the reader knows it.
        #[serde(default, deserialize_with = "limits::count", skip_serializing_if = "is_zero")]
        forgotten: u64,
        /// Nothing of that had a higher epoch.
        #[serde(default, deserialize_with = "limits::count", skip_serializing_if = "is_zero")]
        outdone: u64,
        /// The sender wants to know when that is.
        ack: bool,
        /// More follows.
        more: bool,
        /// In order.
        #[serde(deserialize_with = "limits::list::<_, _, { LISTED }>")]
        changes: Vec<Change>,
    },
    /// "May I have these?" (Rule 13)
    #[serde(rename = "q")]
    Ask {
        /// Matches the answer.
        ask: u64,
        /// As in the records that they would have.
        #[serde(deserialize_with = "limits::count")]
        born: u64,
        /// Which.
        #[serde(deserialize_with = "limits::list::<_, _, { LISTED }>")]
        names: Vec<Name>,
    },
    /// "Yes, but for these."
    #[serde(rename = "r")]
    Answer {
        /// Of the question.
        ask: u64,
        /// The latest time at which the sender knows of anything registered: what is held from now on is later.
        #[serde(deserialize_with = "limits::count")]
        clock: u64,
        /// By their place in the question, with who has them.
        #[serde(deserialize_with = "limits::rows::<_, _, { LISTED }>")]
        refused: Vec<(u32, SessionId)>,
    },
    /// "I do not want these any more", from who asked for them.
    #[serde(rename = "w")]
    Withdraw {
        /// Which.
        #[serde(deserialize_with = "limits::list::<_, _, { LISTED }>")]
        names: Vec<Name>,
    },
    /// "We both hold these, and they are yours: do you live?"
    #[serde(rename = "y")]
    Concede {
        /// Which.
        #[serde(deserialize_with = "limits::list::<_, _, { LISTED }>")]
        names: Vec<Name>,
    },
    /// "While you were away names were held, up to this epoch, by some who are gone": any of them may have been yours.
    #[serde(rename = "p")]
    Passed {
        /// The highest.
        #[serde(deserialize_with = "limits::count")]
        epoch: u64,
    },
    /// "I hold these."
    #[serde(rename = "k")]
    Kept {
        /// Which.
        #[serde(deserialize_with = "limits::list::<_, _, { LISTED }>")]
        names: Vec<Name>,
    },
}

/// One change of a table: its place there, the name, and what is held of it, or was; then also whether it was lost to
/// somebody else who turned out to hold it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Change(
    #[serde(deserialize_with = "limits::count")] pub u64,
    pub Name,
    pub Held,
    pub Option<bool>,
);

grows!(Change);

/// A record without what its table says already. Three values in a row: there may be millions.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Held(
    /// When it was registered.
    #[serde(deserialize_with = "limits::count")]
    pub u64,
    /// The epoch, for fencing.
    #[serde(deserialize_with = "limits::count")]
    pub u64,
    /// What the holder says of it.
    pub Meta,
);

grows!(Held);

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde gives it so")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Held {
    pub(super) fn of(record: &Record) -> Self {
        Self(record.born, record.epoch.0, record.meta.clone())
    }
}

/// As many of these as fit into one message, the first in any case.
pub(super) fn batch<T>(
    items: &mut Peekable<impl Iterator<Item = T>>,
    len: impl Fn(&T) -> usize,
) -> Vec<T> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while let Some(item) = items.next_if(|item| {
        bytes += len(item);
        batch.is_empty() || (batch.len() < LISTED && bytes <= MAX_BYTES)
    }) {
        batch.push(item);
    }
    batch
}

impl fmt::Debug for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}, {} bytes", self.0, self.1, self.2.as_ref().len())
    }
}
