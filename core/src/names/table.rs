//! Everything one session holds, in the order in which it said so: what is after a point is what
//! somebody lacks who has come that far.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::message::{Change, Held, batch};
use super::record::{Meta, Record};
use crate::ids::Name;
use crate::lease::Epoch;

/// Names that a session has let go of are remembered for those who have not heard of it, up to so many or as many as it
/// holds: who is further behind gets everything anew, which takes less time than as many others need to go.
const MAX_DROPPED: usize = 10_000;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Table {
    held: BTreeMap<u64, Arc<Record>>,
    dropped: BTreeMap<u64, Dropped>,
    /// All up to here is known.
    pub(super) head: u64,
    /// What was dropped up to here is not known here.
    forgotten: u64,
    /// Nothing of that had a higher epoch.
    outdone: Epoch,
    /// How far it was when its beginning was read: what had been dropped by then was never in it.
    pub(super) begun: u64,
}

/// A name that the session holds no more.
#[derive(Debug)]
struct Dropped {
    name: Name,
    /// Its last one.
    epoch: Epoch,
    /// Somebody else turned out to hold it.
    lost: bool,
}

/// What follows a point of a table.
#[derive(Debug)]
pub(super) struct Next {
    /// Whoever is at an earlier point than this one has to begin anew.
    pub(super) after: u64,
    pub(super) upto: u64,
    pub(super) begun: u64,
    /// What was dropped up to here is not told of,
    pub(super) forgotten: u64,
    /// and had no higher epoch.
    pub(super) outdone: Epoch,
    pub(super) changes: Vec<Change>,
}

impl Table {
    /// Of a session that may have had one before, which ended before this point.
    pub(super) fn beginning(at: u64) -> Self {
        Self { head: at, forgotten: at, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.held.len()
    }

    #[cfg(test)]
    pub(super) fn dropped(&self) -> usize {
        self.dropped.len()
    }

    /// The session holds this from now on.
    pub(super) fn put(&mut self, record: Arc<Record>) {
        self.head = self.head.max(record.seq);
        self.held.insert(record.seq, record);
    }

    /// It has said something newer of the same name.
    pub(super) fn replace(&mut self, old: &Record) {
        self.held.remove(&old.seq);
    }

    /// It does not hold this any more.
    pub(super) fn drop(&mut self, seq: u64, name: Name, epoch: Epoch, lost: bool) {
        self.head = self.head.max(seq);
        self.dropped.insert(seq, Dropped { name, epoch, lost });
        while self.dropped.len() > MAX_DROPPED.max(self.held.len())
            && let Some((seq, dropped)) = self.dropped.pop_first()
        {
            self.forgotten = self.forgotten.max(seq);
            self.outdone = self.outdone.max(dropped.epoch);
        }
    }

    /// Its beginning was read when it had come so far: what was dropped before is not known.
    pub(super) fn begin(&mut self, begun: u64, outdone: Epoch) {
        (self.begun, self.forgotten) = (begun, self.forgotten.max(begun));
        self.outdone = outdone;
    }

    /// What is held under such an epoch, or a lower one.
    pub(super) fn names_upto(&self, epoch: Epoch) -> Vec<Name> {
        let held = self.held.values().filter(|record| record.epoch <= epoch);
        held.map(|record| record.name.clone()).collect()
    }

    /// What is after a point, as far as a message holds it, for who has begun to read when the table was at `begun`.
    pub(super) fn after(&self, point: u64, begun: u64) -> Next {
        // Who lacks what nobody knows any more begins anew: a beginner has nothing that could have been dropped.
        let anew = point == 0 || point.max(begun) < self.forgotten;
        let (after, begun) = if anew { (0, self.head) } else { (point, begun) };
        let range = (Bound::Excluded(after), Bound::Unbounded);
        let held = self.held.range(range);
        let held = held.map(|(seq, record)| (*seq, Entry::Held(record)));
        let dropped = self.dropped.range(range);
        let dropped = dropped.map(|(seq, dropped)| (*seq, Entry::Dropped(dropped)));
        let changes = merge(held, dropped).map(|(seq, entry)| match entry {
            Entry::Held(record) => Change(seq, record.name.clone(), Held::of(record), None),
            Entry::Dropped(Dropped { name, epoch, lost }) => {
                Change(seq, name.clone(), Held(0, epoch.0, Meta::default()), Some(*lost))
            }
        });
        let mut rest = changes.peekable();
        let changes = batch(&mut rest, |Change(_, name, held, _)| {
            name.as_str().len() + held.2.as_ref().len()
        });
        let last = changes.last().filter(|_| rest.peek().is_some()).map(|Change(seq, ..)| *seq);
        let (forgotten, outdone) = match point < self.forgotten {
            true => (self.forgotten, self.outdone),
            false => (0, Epoch(0)),
        };
        Next { after, upto: last.unwrap_or(self.head), begun, forgotten, outdone, changes }
    }

    /// Everything, in order; nothing is left.
    pub(super) fn take(&mut self) -> BTreeMap<u64, Arc<Record>> {
        std::mem::take(self).held
    }
}

enum Entry<'a> {
    Held(&'a Record),
    Dropped(&'a Dropped),
}

type Item<'a> = (u64, Entry<'a>);

/// Two ascending sequences as one.
fn merge<'a>(
    one: impl Iterator<Item = Item<'a>>,
    other: impl Iterator<Item = Item<'a>>,
) -> impl Iterator<Item = Item<'a>> {
    let (mut one, mut other) = (one.peekable(), other.peekable());
    std::iter::from_fn(move || match (one.peek(), other.peek()) {
        (Some(a), Some(b)) if b.0 < a.0 => other.next(),
        (Some(_), _) => one.next(),
        (None, _) => other.next(),
    })
}
