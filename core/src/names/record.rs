//! What is known of a name that somebody holds.

use std::cmp::Ordering;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering as Memory};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smallvec::SmallVec;

use crate::ids::{Name, SessionId};
use crate::lease::Epoch;
use crate::limits;
use crate::time::Time;

/// A session that holds names. All its records share it: what becomes of it is known of all of them at
/// once, however many there are.
#[derive(Debug)]
pub struct Holder {
    /// Who.
    pub session: SessionId,
    reach: AtomicU8,
    /// When the last link to it broke, or it was first heard of; 0 once all that it holds is known.
    behind: AtomicU64,
    /// Names for which it stands in the book.
    pub(super) listed: AtomicUsize,
}

/// Whether a holder can be spoken to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// It answers.
    Linked,
    /// No link to it stands. It may well hold what it held: its names are not free.
    Cut,
    /// It has left, or is given up: it holds nothing.
    Gone,
}

impl Holder {
    /// This node.
    pub fn here(session: SessionId) -> Arc<Self> {
        let (reach, behind, listed) = Default::default();
        Arc::new(Self { session, reach, behind, listed })
    }

    /// Another one, to which there is no link yet.
    pub(super) fn elsewhere(session: SessionId, now: Time) -> Arc<Self> {
        let holder = Self::here(session);
        holder.away(Reach::Cut, now);
        holder
    }

    /// Whether it can be spoken to now.
    pub fn reach(&self) -> Reach {
        match self.reach.load(Memory::Relaxed) {
            0 => Reach::Linked,
            1 => Reach::Cut,
            _ => Reach::Gone,
        }
    }

    /// Since when it may hold something else than is known.
    pub fn behind_since(&self) -> Option<Time> {
        let behind = self.behind.load(Memory::Relaxed);
        (behind > 0).then_some(Time::from_micros(behind))
    }

    pub(super) fn linked(&self) {
        self.reach.store(Reach::Linked as u8, Memory::Relaxed);
    }

    /// It has said over a link that this is all.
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

    /// Whether it holds nothing any more.
    pub fn is_gone(&self) -> bool {
        self.reach() == Reach::Gone
    }
}

/// One registration. There may be millions: see the size of it before adding to it.
#[derive(Debug)]
pub struct Record {
    /// The name.
    pub name: Name,
    /// Who holds it.
    pub holder: Arc<Holder>,
    /// When it was registered, on the clock that all nodes advance (L. Lamport, 1978).
    pub born: u64,
    /// For fencing: above that of everybody who held the name before.
    pub epoch: Epoch,
    /// Its place in the holder's table.
    pub seq: u64,
    /// What the holder says of it.
    pub meta: Meta,
}

/// What the holder of a name says of it, encoded. Little is kept where it stands: most names come with nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta(SmallVec<[u8; 16]>);

impl Meta {
    /// The longest allowed, in bytes (Rule 26).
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
    /// Less is what stands where two hold a name: what was registered first, of the older session if that
    /// is a tie.
    pub fn order(&self, other: &Self) -> Ordering {
        self.key().cmp(&other.key())
    }

    pub(super) fn key(&self) -> (u64, &SessionId) {
        (self.born, &self.holder.session)
    }
}
