//! The record of one registered name, and the state of the session that holds it.

use std::cmp::Ordering;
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
    reach: AtomicU8,
    /// Since when this node's copy of the holder's table may be incomplete, in microseconds. 0 while it is complete.
    behind: AtomicU64,
    /// The number of the holder's records in the `Book`.
    pub(super) listed: AtomicUsize,
}

/// Whether this node can reach a holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// The link to the holder is up.
    Linked,
    /// This node has no link to the holder. The holder may be alive, so its names are not free.
    Cut,
    /// The holder has left or was declared dead, so it holds no names.
    Gone,
}

impl Holder {
    /// Creates a holder that counts as linked and up to date, as this node itself always is.
    pub fn here(session: SessionId) -> Arc<Self> {
        let (reach, behind, listed) = Default::default();
        Arc::new(Self { session, reach, behind, listed })
    }

    /// Creates the holder for a peer to which there is no link yet.
    pub(super) fn elsewhere(session: SessionId, now: Time) -> Arc<Self> {
        let holder = Self::here(session);
        holder.away(Reach::Cut, now);
        holder
    }

    /// Whether this node can reach the holder at present.
    pub fn reach(&self) -> Reach {
        match self.reach.load(Memory::Relaxed) {
            0 => Reach::Linked,
            1 => Reach::Cut,
            _ => Reach::Gone,
        }
    }

    /// Since when this node may have missed changes: from the link's failure, or from the first news of the holder.
    pub fn behind_since(&self) -> Option<Time> {
        let behind = self.behind.load(Memory::Relaxed);
        (behind > 0).then_some(Time::from_micros(behind))
    }

    pub(super) fn linked(&self) {
        self.reach.store(Reach::Linked as u8, Memory::Relaxed);
    }

    /// Records that the holder has confirmed over its link that this node has its whole table.
    pub(super) fn known(&self) {
        if self.reach() == Reach::Linked {
            self.behind.store(0, Memory::Relaxed);
        }
    }

    pub(super) fn away(&self, reach: Reach, now: Time) {
        if self.behind_since().is_none() {
            self.behind.store(now.as_micros().max(1), Memory::Relaxed);
        }
        self.reach.store(reach as u8, Memory::Relaxed);
    }

    /// Whether the holder has left or was declared dead, which frees its names.
    pub fn is_gone(&self) -> bool {
        self.reach() == Reach::Gone
    }
}

/// One registration of a name. There may be millions, so check the struct's size before adding a field.
#[derive(Debug)]
pub struct Record {
    pub name: Name,
    pub holder: Arc<Holder>,
    /// The registration time, on the logical clock that all nodes advance (L. Lamport, 1978).
    pub born: u64,
    /// The fencing epoch, which exceeds those of the name's earlier holders.
    pub epoch: Epoch,
    /// The record's sequence number in the holder's table.
    pub seq: u64,
    pub meta: Meta,
}

/// The encoded metadata of a registration. Only 16 bytes are stored inline, because most names have none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta(SmallVec<[u8; 16]>);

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
        Self(SmallVec::from_slice(bytes))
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
    /// Orders two registrations of a name, the winner first: the earlier one, or in a tie the older session's.
    pub fn order(&self, other: &Self) -> Ordering {
        self.key().cmp(&other.key())
    }

    pub(super) fn key(&self) -> (u64, &SessionId) {
        (self.born, &self.holder.session)
    }
}
