//! One session's registrations and releases, ordered by sequence number. A reader's *position* is the last number that
//! it has, so the reader lacks exactly the entries after that position.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::message::{Change, Held, batch};
use super::record::{Meta, Record};
use crate::ids::Name;
use crate::lease::Epoch;

/// A table remembers this many releases for readers that lag, or as many as it has names if that is more. A reader that
/// is further behind gets the whole table again, which is cheaper than sending it more releases.
const MAX_DROPPED: usize = 10_000;

/// The names that one session holds or has recently released, by sequence number.
#[derive(Debug, Default)]
pub(super) struct Table {
    held: BTreeMap<u64, Arc<Record>>,
    dropped: BTreeMap<u64, Dropped>,
    /// This copy is complete up to this sequence number.
    pub(super) head: u64,
    /// This copy does not have the releases up to this sequence number.
    forgotten: u64,
    /// The highest epoch among the releases that were pruned.
    outdone: Epoch,
    /// The writer's head when this node began to read the table. This copy may lack the releases before that position.
    pub(super) begun: u64,
}

/// A name that the session has released or lost.
#[derive(Debug)]
struct Dropped {
    name: Name,
    /// The last epoch under which the session held the name.
    epoch: Epoch,
    /// The session lost the name in a conflict.
    lost: bool,
}

/// The entries that follow a position, as many as fit into one `Message::Delta`.
#[derive(Debug)]
pub(super) struct Next {
    /// The position that the entries follow. It is 0 if the reader has to start over.
    pub(super) after: u64,
    pub(super) upto: u64,
    pub(super) begun: u64,
    /// The releases up to this position were pruned. 0 if the reader has missed none of them.
    pub(super) forgotten: u64,
    /// The highest epoch among the pruned releases.
    pub(super) outdone: Epoch,
    pub(super) changes: Vec<Change>,
}

impl Table {
    /// Creates an empty table whose head is `at`, which must exceed the head of any earlier table of the session.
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

    /// Adds a registration.
    pub(super) fn put(&mut self, record: Arc<Record>) {
        self.head = self.head.max(record.seq);
        self.held.insert(record.seq, record);
    }

    /// Removes a record that an update or a release of the same name has superseded.
    pub(super) fn replace(&mut self, old: &Record) {
        self.held.remove(&old.seq);
    }

    /// Adds a release, and prunes the oldest releases beyond the limit.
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

    /// Notes the writer's head when this copy was started, because the copy may lack the releases before that position.
    pub(super) fn begin(&mut self, begun: u64, outdone: Epoch) {
        (self.begun, self.forgotten) = (begun, self.forgotten.max(begun));
        self.outdone = outdone;
    }

    /// Returns the names that are held under `epoch` or a lower one.
    pub(super) fn names_upto(&self, epoch: Epoch) -> Vec<Name> {
        let held = self.held.values().filter(|record| record.epoch <= epoch);
        held.map(|record| record.name.clone()).collect()
    }

    /// Returns one message's worth of entries after `point`, for a reader that started when the head was `begun`.
    pub(super) fn after(&self, point: u64, begun: u64) -> Next {
        // A reader that has missed a pruned release starts over. Releases from before its start do not matter, because
        // it never had those records.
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

    /// Empties the table, and returns its registrations.
    pub(super) fn take(&mut self) -> BTreeMap<u64, Arc<Record>> {
        std::mem::take(self).held
    }
}

enum Entry<'a> {
    Held(&'a Record),
    Dropped(&'a Dropped),
}

type Item<'a> = (u64, Entry<'a>);

/// Merges two sequences that ascend by sequence number.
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
