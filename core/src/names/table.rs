//! One session's registrations and releases, ordered by sequence number. A reader's *position* is the last number that
//! it has, so the reader lacks exactly the entries after that position.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::message::{Change, Kinds, WireRecord, take_batch};
use super::record::{Meta, Record};
use crate::ids::Name;
use crate::lease::Epoch;

/// A table remembers this many releases for readers that lag, or as many as it has names if that is more. A reader that
/// is further behind gets the whole table again, which is cheaper than sending it more releases.
const MAX_RELEASES: usize = 10_000;

/// The names that one session holds or has recently released, by sequence number.
#[derive(Debug, Default)]
pub(super) struct Table {
    held: BTreeMap<u64, Arc<Record>>,
    releases: BTreeMap<u64, Release>,
    /// The position up to which this copy is complete.
    pub(super) head: u64,
    /// This copy does not have the releases up to this position.
    pruned_upto: u64,
    pruned_epoch: Epoch,
    /// The writer's last position when this node began to read the table. This copy may lack the releases before it.
    pub(super) start_head: u64,
}

/// A name that the session has released or lost.
#[derive(Debug)]
pub(super) struct Release {
    pub(super) name: Name,
    /// The last epoch under which the session held the name.
    pub(super) epoch: Epoch,
    /// The registration time of a `Kind::Replacing`, which ends all earlier registrations. 0 for other kinds.
    pub(super) replaced_at: u64,
    /// The session lost the name in a conflict, and did not release it voluntarily.
    pub(super) was_lost: bool,
}

/// The entries that follow a position, as many as fit into one `Message::Delta`.
#[derive(Debug)]
pub(super) struct TableDelta {
    /// The position that the entries follow. It is 0 if the reader has to start over.
    pub(super) after: u64,
    pub(super) upto: u64,
    pub(super) start_head: u64,
    /// The releases up to this position were pruned. 0 if the reader has missed none of them.
    pub(super) pruned_upto: u64,
    pub(super) pruned_epoch: Epoch,
    pub(super) changes: Vec<Change>,
    pub(super) kinds: Kinds,
}

impl Table {
    /// Creates an empty table at position `at`, which must exceed all positions in the session's earlier tables.
    pub(super) fn starting_at(at: u64) -> Self {
        Self { head: at, pruned_upto: at, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.held.len()
    }

    #[cfg(test)]
    pub(super) fn releases(&self) -> usize {
        self.releases.len()
    }

    pub(super) fn put(&mut self, record: Arc<Record>) {
        self.head = self.head.max(record.seq);
        self.held.insert(record.seq, record);
    }

    /// Removes a record that an update or a release of the same name has superseded.
    pub(super) fn remove(&mut self, old: &Record) {
        self.held.remove(&old.seq);
    }

    /// Adds a release, and prunes the oldest releases beyond the limit.
    pub(super) fn add_release(&mut self, seq: u64, release: Release) {
        self.head = self.head.max(seq);
        self.releases.insert(seq, release);
        while self.releases.len() > MAX_RELEASES.max(self.held.len())
            && let Some((seq, dropped)) = self.releases.pop_first()
        {
            self.pruned_upto = self.pruned_upto.max(seq);
            self.pruned_epoch = self.pruned_epoch.max(dropped.epoch);
        }
    }

    /// Notes the writer's last position when this copy was started, because the copy may lack the releases before it.
    pub(super) fn start_copy(&mut self, start_head: u64, pruned_epoch: Epoch) {
        (self.start_head, self.pruned_upto) = (start_head, self.pruned_upto.max(start_head));
        self.pruned_epoch = pruned_epoch;
    }

    pub(super) fn names_upto_epoch(&self, epoch: Epoch) -> Vec<Name> {
        let held = self.held.values().filter(|record| record.epoch <= epoch);
        held.map(|record| record.name.clone()).collect()
    }

    /// Returns the entries after `position` that fit into one message, for a reader with this `Table::start_head`.
    pub(super) fn delta_after(&self, position: u64, start_head: u64) -> TableDelta {
        // A reader that has missed a pruned release starts over. Releases from before its start do not matter, because
        // it never had those records.
        let starts_over = position == 0 || position.max(start_head) < self.pruned_upto;
        let (after, start_head) = if starts_over { (0, self.head) } else { (position, start_head) };
        let range = (Bound::Excluded(after), Bound::Unbounded);
        let held = self.held.range(range);
        let held = held.map(|(seq, record)| (*seq, Entry::Held(record)));
        let dropped = self.releases.range(range);
        let dropped = dropped.map(|(seq, dropped)| (*seq, Entry::Released(dropped)));
        let mut rest = merge(held, dropped).peekable();
        let entries = take_batch(&mut rest, |(_, entry)| match entry {
            Entry::Held(record) => record.name.as_str().len() + record.meta.as_ref().len(),
            Entry::Released(release) => release.name.as_str().len(),
        });
        let last = entries.last().filter(|_| rest.peek().is_some()).map(|(seq, _)| *seq);
        let mut kinds = Kinds::default();
        let changes = entries.into_iter().map(|(seq, entry)| match entry {
            Entry::Held(record) => {
                kinds.push(seq, record.kind);
                Change(seq, record.name.clone(), WireRecord::of(record), None)
            }
            Entry::Released(Release { name, epoch, replaced_at, was_lost }) => {
                let record = WireRecord(*replaced_at, epoch.0, Meta::default());
                Change(seq, name.clone(), record, Some(*was_lost))
            }
        });
        let changes = changes.collect();
        let (pruned_upto, pruned_epoch) = match position < self.pruned_upto {
            true => (self.pruned_upto, self.pruned_epoch),
            false => (0, Epoch(0)),
        };
        TableDelta {
            after,
            upto: last.unwrap_or(self.head),
            start_head,
            pruned_upto,
            pruned_epoch,
            changes,
            kinds,
        }
    }

    pub(super) fn take_records(&mut self) -> BTreeMap<u64, Arc<Record>> {
        std::mem::take(self).held
    }
}

enum Entry<'a> {
    Held(&'a Record),
    Released(&'a Release),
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
