//! The record of one registered name, and the state of the session that holds it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering as Memory};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smallvec::SmallVec;

use crate::ids::{Name, SessionId};
use crate::lease::Epoch;
use crate::limits;
use crate::time::Time;

/// A session that holds names. All its records share this value, so one write changes the reachability of them all.
#[derive(Debug)]
pub struct Holder {
    pub session: SessionId,
    reachability: AtomicU8,
    /// Since when this node's copy of the holder's table may be incomplete, in microseconds. 0 while it is complete.
    behind_since: AtomicU64,
    /// The number of the holder's records in the `NameIndex`.
    pub(super) indexed_count: AtomicUsize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reachability {
    Linked,
    /// This node has no link to the holder. The holder may be alive, so its names are not free.
    Unlinked,
    /// The holder has left or was declared dead, so it holds no names.
    Gone,
}

impl Holder {
    /// Creates a holder that counts as linked and up to date, as this node itself always is.
    pub fn new(session: SessionId) -> Arc<Self> {
        let (reachability, behind_since, indexed) = Default::default();
        Arc::new(Self { session, reachability, behind_since, indexed_count: indexed })
    }

    pub(super) fn new_unlinked(session: SessionId, now: Time) -> Arc<Self> {
        let holder = Self::new(session);
        holder.mark_unreachable(Reachability::Unlinked, now);
        holder
    }

    pub fn reachability(&self) -> Reachability {
        match self.reachability.load(Memory::Relaxed) {
            0 => Reachability::Linked,
            1 => Reachability::Unlinked,
            _ => Reachability::Gone,
        }
    }

    /// Since when this node may have missed the holder's changes: since its link broke, or it first became known.
    pub fn behind_since(&self) -> Option<Time> {
        let behind = self.behind_since.load(Memory::Relaxed);
        (behind > 0).then_some(Time::from_micros(behind))
    }

    pub(super) fn mark_linked(&self) {
        self.reachability.store(Reachability::Linked as u8, Memory::Relaxed);
    }

    /// Records that the holder has confirmed over its link that this node has its whole table.
    pub(super) fn mark_up_to_date(&self) {
        if self.reachability() == Reachability::Linked {
            self.behind_since.store(0, Memory::Relaxed);
        }
    }

    pub(super) fn mark_unreachable(&self, reachability: Reachability, now: Time) {
        if self.behind_since().is_none() {
            self.behind_since.store(now.as_micros().max(1), Memory::Relaxed);
        }
        self.reachability.store(reachability as u8, Memory::Relaxed);
    }

    pub fn is_gone(&self) -> bool {
        self.reachability() == Reachability::Gone
    }
}

/// One registration of a name. There may be millions, so check the struct's size before adding a field.
#[derive(Debug)]
pub struct Record {
    pub name: Name,
    pub holder: Arc<Holder>,
    /// The registration time in microseconds, on a hybrid logical clock (see `Registrar::wall_offset`).
    pub registered_at: u64,
    /// The fencing epoch. It exceeds those of all known earlier holders. Except for a lock, it is raised if another
    /// holder is found.
    pub epoch: Epoch,
    /// The record's sequence number in the holder's table.
    pub seq: u64,
    pub meta: Meta,
    pub kind: Kind,
}

/// How a name was registered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Plain,
    Lock,
    /// The registration takes the name from its present holder.
    Replacing,
}

/// The encoded metadata of a registration. Only 16 bytes are stored inline, because most names have none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta(SmallVec<u8, 16>);

impl Meta {
    /// The longest metadata, in bytes (Rule 26).
    pub const MAX_LEN: usize = 1 << 10;
}

impl AsRef<[u8]> for Meta {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl limits::Copied for Meta {
    fn copied(bytes: &[u8]) -> Self {
        Self(SmallVec::from(bytes))
    }
}

impl Serialize for Meta {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Meta {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        limits::bytes::<_, _, { Self::MAX_LEN }>(deserializer)
    }
}

impl Record {
    /// The key that sorts the holders of a name, the winner first: the latest lock or replacing registration, and
    /// without one the earliest plain one. In a tie, the older session wins.
    pub(super) fn precedence(&self) -> (bool, u64, &SessionId) {
        let (is_plain, rank) = match self.kind {
            Kind::Plain => (true, self.registered_at),
            Kind::Lock => (false, u64::MAX - self.epoch.0),
            Kind::Replacing => (false, u64::MAX - self.registered_at),
        };
        (is_plain, rank, &self.holder.session)
    }
}
