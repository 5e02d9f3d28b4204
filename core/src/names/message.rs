//! The messages that registrars exchange over links.
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

use std::fmt;
use std::iter::Peekable;

use serde::{Deserialize, Serialize};

use super::record::{Kind, Meta, Record};
use crate::forward_compat::grows;
use crate::ids::{Name, SessionId};
use crate::limits;

/// The most names in one message.
pub const MAX_NAMES: usize = 4096;
/// The most bytes of names and metadata in one message. A larger message would delay the others on its link.
const MAX_BYTES: usize = 256 << 10;

/// A message between two registrars. It may be lost when a link breaks, so unanswered messages are sent again.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Message {
    /// Reports how far the sender has read a session's table. That session, or a relay, replies with the later entries.
    #[serde(rename = "h")]
    Position {
        /// The session that writes the table.
        of: SessionId,
        /// The sender has all entries up to this sequence number.
        #[serde(deserialize_with = "limits::count")]
        upto: u64,
        /// The table's last sequence number when the sender began to read it, copied from the first [`Message::Delta`].
        #[serde(deserialize_with = "limits::count")]
        #[serde(rename = "begun")]
        start_head: u64,
        /// The table's writer must reply even if the sender lacks nothing.
        #[serde(rename = "ask")]
        wants_reply: bool,
    },
    /// The entries of a table that follow a position.
    #[serde(rename = "d")]
    Delta {
        /// The session that writes the table.
        of: SessionId,
        /// The position that a reader must have reached to apply the delta. 0 replaces the reader's whole copy.
        #[serde(deserialize_with = "limits::count")]
        after: u64,
        /// The reader's position after it has applied the delta.
        #[serde(deserialize_with = "limits::count")]
        upto: u64,
        /// The table's last sequence number when the reader began to read it.
        #[serde(deserialize_with = "limits::count")]
        #[serde(rename = "begun")]
        start_head: u64,
        /// The releases up to this position were pruned, and cannot be sent. 0 if the reader has missed none of them.
        #[serde(default, deserialize_with = "limits::count", skip_serializing_if = "is_zero")]
        #[serde(rename = "forgotten")]
        pruned_upto: u64,
        /// The highest epoch among the pruned releases.
        #[serde(default, deserialize_with = "limits::count", skip_serializing_if = "is_zero")]
        #[serde(rename = "outdone")]
        pruned_epoch: u64,
        /// The reader must acknowledge the delta with a `Message::Position`.
        ack: bool,
        /// The table has further entries after `upto`.
        more: bool,
        #[serde(deserialize_with = "limits::list::<_, _, { MAX_NAMES }>")]
        changes: Vec<Change>,
        #[serde(default, skip_serializing_if = "Kinds::is_empty")]
        kinds: Kinds,
    },
    /// Asks whether the sender may register these names (Rule 13). Without names, it asks for `Message::Successors`.
    #[serde(rename = "q")]
    Ask {
        /// The request's id, which the answer repeats.
        #[serde(rename = "ask")]
        id: u64,
        /// The registration time that the new records would have. The earlier of two requests wins.
        #[serde(deserialize_with = "limits::count")]
        #[serde(rename = "born")]
        registered_at: u64,
        #[serde(deserialize_with = "limits::list::<_, _, { MAX_NAMES }>")]
        names: Vec<Name>,
    },
    /// Allows all names of a `Message::Ask`, except the refused ones.
    #[serde(rename = "r")]
    Answer {
        #[serde(rename = "ask")]
        id: u64,
        /// The sender's logical clock, which the receiver's new epochs must exceed.
        #[serde(deserialize_with = "limits::count")]
        clock: u64,
        /// Each refused name's index in the request, and a session that holds the name or asked earlier. An index
        /// may occur several times.
        #[serde(deserialize_with = "limits::rows::<_, _, { MAX_NAMES }>")]
        refused: Vec<(u32, SessionId)>,
    },
    /// Withdraws the sender's request for these names, so that peers drop their reservations.
    #[serde(rename = "w")]
    Withdraw {
        #[serde(deserialize_with = "limits::list::<_, _, { MAX_NAMES }>")]
        names: Vec<Name>,
    },
    /// Tells the winner of a conflict that the sender holds these names too, and will release them on `Message::Kept`.
    #[serde(rename = "y")]
    Concede {
        #[serde(deserialize_with = "limits::list::<_, _, { MAX_NAMES }>")]
        names: Vec<Name>,
    },
    /// Tells a returning peer that departed sessions have held names in its absence, possibly the peer's own names.
    #[serde(rename = "p")]
    DepartedEpoch {
        /// The highest epoch of those sessions' names. The peer raises its own epochs above it.
        #[serde(deserialize_with = "limits::count")]
        epoch: u64,
    },
    /// Answers `Message::Concede`: the sender keeps these names.
    #[serde(rename = "k")]
    Kept {
        #[serde(deserialize_with = "limits::list::<_, _, { MAX_NAMES }>")]
        names: Vec<Name>,
    },
    /// Announces the sender's waiters.
    #[serde(rename = "l")]
    Waiting {
        /// Each lock, the arrival time of its longest waiter, and the number of waiters, which is 0 if none is left.
        #[serde(deserialize_with = "limits::rows::<_, _, { MAX_NAMES }>")]
        locks: Vec<(Name, u64, u32)>,
    },
    /// Lists locks whose holders were declared dead.
    #[serde(rename = "s")]
    Successors {
        /// Each lock, with the highest epoch under which it is known to have been held, and that holder.
        #[serde(deserialize_with = "limits::rows::<_, _, { MAX_NAMES }>")]
        locks: Vec<(Name, u64, SessionId)>,
    },
}

/// The ascending sequence numbers of a delta's entries that are not `Kind::Plain`. They are listed apart,
/// because a [`Change`] is a tuple, which cannot grow.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Kinds {
    #[serde(rename = "l", deserialize_with = "limits::list::<_, _, { MAX_NAMES }>")]
    locks: Vec<u64>,
    #[serde(rename = "r", deserialize_with = "limits::list::<_, _, { MAX_NAMES }>")]
    replacing: Vec<u64>,
}

impl Kinds {
    const fn is_empty(&self) -> bool {
        self.locks.is_empty() && self.replacing.is_empty()
    }

    pub(super) fn push(&mut self, seq: u64, kind: Kind) {
        match kind {
            Kind::Plain => {}
            Kind::Lock => self.locks.push(seq),
            Kind::Replacing => self.replacing.push(seq),
        }
    }

    pub(super) fn of(&self, seq: u64) -> Kind {
        match (self.locks.binary_search(&seq), self.replacing.binary_search(&seq)) {
            (Ok(_), _) => Kind::Lock,
            (_, Ok(_)) => Kind::Replacing,
            _ => Kind::Plain,
        }
    }
}

/// One entry of a table: its sequence number, the name and the record. The last field is `None` for a registration. For
/// a release, it says whether the name was lost in a conflict.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Change(
    #[serde(deserialize_with = "limits::count")] pub u64,
    pub Name,
    pub WireRecord,
    pub Option<bool>,
);

grows!(Change);

/// A `Record` without its name, holder and sequence number. It is a tuple to save bytes, because there may be millions.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct WireRecord(
    /// The registration time. In a release it is 0, unless the registration was `Kind::Replacing`.
    #[serde(deserialize_with = "limits::count")]
    pub u64,
    /// The epoch, for fencing.
    #[serde(deserialize_with = "limits::count")]
    pub u64,
    pub Meta,
);

grows!(WireRecord);

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde gives it so")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl WireRecord {
    pub(super) fn of(record: &Record) -> Self {
        Self(record.registered_at, record.epoch.0, record.meta.clone())
    }
}

/// Takes as many items as fit into one message, but at least one.
pub(super) fn take_batch<T>(
    items: &mut Peekable<impl Iterator<Item = T>>,
    len: impl Fn(&T) -> usize,
) -> Vec<T> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while let Some(item) = items.next_if(|item| {
        bytes += len(item);
        batch.is_empty() || (batch.len() < MAX_NAMES && bytes <= MAX_BYTES)
    }) {
        batch.push(item);
    }
    batch
}

impl fmt::Debug for WireRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}, {} bytes", self.0, self.1, self.2.as_ref().len())
    }
}
