//! Durable signals: a run's inbox, and a checkpoint's record of the signals that the task has read (Rule 33).

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::Name;
use crate::limits;
use crate::trace::TraceContext;

/// The maximum size of a signal's encoded value: 48 KiB.
pub const MAX_SIGNAL_BYTES: usize = 48 << 10;
/// The maximum number of unread signals of one run. As many read signals are remembered, to detect duplicates.
pub const MAX_SIGNALS: usize = 1000;
/// The maximum size of the values of a run's unread signals: 4 MiB.
pub const MAX_INBOX_BYTES: usize = 4 << 20;
/// The maximum number of signal names that one wait can have.
pub const MAX_AWAITED: usize = 64;

/// How far, in signals and in bytes, a full inbox may exceed its limits for a name that has no unread signal yet.
const NEW_NAME_RESERVE: (usize, usize) = (64, 1 << 20);
/// How many read signals keep their values, in case another copy of the task survives that has not read them.
const MAX_RETAINED: usize = 32;
/// How many ids of consumed signals a checkpoint still lists. This exceeds [`MAX_RETAINED`], so that a task never
/// fetches a retained signal that it has already read.
const MAX_LISTED_IDS: usize = 2 * MAX_RETAINED;

/// A signal in an inbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoredSignal {
    /// A hash of the signal's name and key, or a random number if the signal has no key.
    pub id: i64,
    /// The signal's name.
    pub name: Name,
    /// The value as MessagePack with field names.
    pub value: Bytes,
    /// The span that sent the signal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<TraceContext>,
}

impl StoredSignal {
    /// Creates a signal from its stored parts.
    pub const fn new(id: i64, name: Name, value: Bytes) -> Self {
        Self { id, name, value, trace: None }
    }
}

/// The signals of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inbox {
    /// In the order of arrival.
    unread: Vec<StoredSignal>,
    /// The most recently consumed signals, with their values.
    retained: VecDeque<StoredSignal>,
    /// The ids of consumed signals, the oldest first.
    consumed: VecDeque<i64>,
}

impl Inbox {
    /// Adds a signal, unless its id is known. Returns false if the inbox is full.
    pub fn push(&mut self, signal: StoredSignal) -> bool {
        if self.ids().any(|id| id == signal.id) {
            return true;
        }
        let fits = has_capacity(&self.unread, &signal);
        self.unread.extend(fits.then_some(signal));
        fits
    }

    pub fn unread(&self) -> &[StoredSignal] {
        &self.unread
    }

    /// The inbox of the name's next run, with the unread signals that `is_forwarded` selects.
    #[must_use]
    pub fn for_next_run(&self, is_forwarded: impl Fn(&StoredSignal) -> bool) -> Self {
        let unread = self.unread.iter().filter(|it| is_forwarded(it)).cloned().collect();
        Self { unread, ..Self::default() }
    }

    /// The ids of all known signals. A further signal with one of these ids is a duplicate.
    pub fn ids(&self) -> impl Iterator<Item = i64> {
        self.consumed.iter().copied().chain(self.unread.iter().map(|signal| signal.id))
    }

    /// The signals that a reader lacks, the oldest first.
    pub fn missing_signals<'a>(
        &'a self,
        filter: &'a SignalFilter,
    ) -> impl Iterator<Item = &'a StoredSignal> {
        let again = self.retained.iter().filter(|signal| filter.redeliver.contains(&signal.id));
        again.chain(&self.unread).filter(|signal| !filter.known.contains(&signal.id))
    }

    pub fn has_unread(&self, names: &[Name]) -> bool {
        self.unread.iter().any(|signal| names.contains(&signal.name))
    }

    /// Removes signals from the unread list, once a durable checkpoint has recorded that they were read.
    pub fn consume(&mut self, ids: &[i64]) {
        for signal in self.unread.extract_if(.., |signal| ids.contains(&signal.id)) {
            self.consumed.push_back(signal.id);
            self.retained.push_back(signal);
        }
        self.trim();
    }

    /// Merges the inbox from the other side of a partition. The result may exceed the limits.
    pub fn merge(&mut self, mut other: Self) {
        let (mine, theirs) = (self.consumed.clone(), other.consumed.clone());
        self.unread.retain(|signal| !theirs.contains(&signal.id));
        let known: BTreeSet<i64> = self.ids().collect();
        other.unread.retain(|signal| !known.contains(&signal.id));
        self.unread.append(&mut other.unread);
        // Drop values that the other side has consumed and discarded: its task may not remember that it read them.
        self.retained.retain(|it| !theirs.contains(&it.id) || other.retained.contains(it));
        // Not trimmed, because the surviving branch of the task may need these signals.
        self.retained.extend(other.retained.into_iter().filter(|it| !mine.contains(&it.id)));
        self.consumed.extend(theirs.into_iter().filter(|id| !mine.contains(id)));
    }

    fn trim(&mut self) {
        self.retained.drain(..self.retained.len().saturating_sub(MAX_RETAINED));
        self.consumed.drain(..self.consumed.len().saturating_sub(MAX_SIGNALS));
    }
}

/// Whether a signal fits beside the unread ones. The first signal of a name may use a reserve, so that signals which
/// the run ignores cannot crowd out the one that it waits for.
pub fn has_capacity<'a>(
    unread: impl IntoIterator<Item = &'a StoredSignal>,
    new: &StoredSignal,
) -> bool {
    let (mut count, mut bytes, mut reserve) = (0, new.value.len(), NEW_NAME_RESERVE);
    for signal in unread {
        (count, bytes) = (count + 1, bytes + signal.value.len());
        reserve = if signal.name == new.name { (0, 0) } else { reserve };
    }
    count < MAX_SIGNALS + reserve.0 && bytes <= MAX_INBOX_BYTES + reserve.1
}

/// Selects the signals that a reader fetches.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SignalFilter {
    /// The signals that the reader has already.
    pub known: BTreeSet<i64>,
    /// See [`SignalMarks::redeliver`].
    #[serde(rename = "again")]
    pub redeliver: Vec<i64>,
}

/// A checkpoint's record of signals.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SignalMarks {
    /// The ids of the signals that the task has read, the oldest first. Lists all that the inbox could deliver again.
    #[serde(rename = "r", deserialize_with = "limits::list::<_, _, { SignalMarks::MAX_READ }>")]
    pub read: Vec<i64>,
    /// The signals that only a discarded branch has read. They are delivered again.
    #[serde(rename = "a", deserialize_with = "limits::list::<_, _, MAX_LISTED_IDS>")]
    pub redeliver: Vec<i64>,
    /// The names of the signals that end the checkpoint's wait.
    #[serde(rename = "w", deserialize_with = "limits::list::<_, _, MAX_AWAITED>")]
    pub awaited: Vec<Name>,
}

impl SignalMarks {
    /// The most entries of `read`: enough for three full inboxes that are merged after a partition.
    const MAX_READ: usize = 3500;

    /// Records a read. Forgets old reads, except those that the inbox has not consumed.
    pub fn record_read(&mut self, id: i64, is_unconsumed: impl Fn(i64) -> bool) {
        self.redeliver.retain(|other| *other != id);
        self.read.push(id);
        let old = &self.read[..self.read.len().saturating_sub(MAX_LISTED_IDS)];
        let consumed = old.iter().take_while(|id| !is_unconsumed(**id)).count();
        self.read.drain(..consumed);
        keep_last(&mut self.read, Self::MAX_READ);
    }

    /// Adds the marks of another branch, whose state is either merged or discarded.
    pub fn absorb(&mut self, other: &Self, is_merged: bool) {
        if is_merged {
            add_missing(&mut self.read, &other.read);
            add_missing(&mut self.awaited, &other.awaited);
        }
        add_missing(&mut self.redeliver, &other.redeliver);
        add_missing(&mut self.redeliver, &other.read);
        self.redeliver.retain(|id| !self.read.contains(id));
        keep_last(&mut self.read, Self::MAX_READ);
        keep_last(&mut self.redeliver, MAX_LISTED_IDS);
        keep_last(&mut self.awaited, MAX_AWAITED);
    }
}

fn add_missing<T: Clone + PartialEq>(list: &mut Vec<T>, more: &[T]) {
    for item in more {
        if !list.contains(item) {
            list.push(item.clone());
        }
    }
}

fn keep_last<T>(list: &mut Vec<T>, most: usize) {
    list.drain(..list.len().saturating_sub(most));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;

    fn signal(id: i64, len: usize) -> StoredSignal {
        StoredSignal::new(id, Name::new("s").unwrap(), vec![0; len].into())
    }

    /// A task and its inbox, on one side of a partition.
    #[derive(Clone, Default)]
    struct Side {
        inbox: Inbox,
        marks: SignalMarks,
        seen: Vec<i64>,
    }

    impl Side {
        fn send(&mut self, ids: std::ops::Range<i64>) {
            ids.for_each(|id| assert!(self.inbox.push(signal(id, 1))));
        }

        fn read(&mut self, most: usize) {
            let known = self.marks.read.iter().copied().collect();
            let filter = SignalFilter { known, redeliver: self.marks.redeliver.clone() };
            for id in
                self.inbox.missing_signals(&filter).take(most).map(|it| it.id).collect::<Vec<_>>()
            {
                self.marks.record_read(id, |_| false);
                self.inbox.consume(&[id]);
                self.seen.push(id);
            }
        }
    }

    #[test]
    fn full_inbox_refuses_new_signals_and_accepts_repeated_ones() {
        let mut inbox = Inbox::default();
        assert!((0..MAX_SIGNALS as i64).all(|id| inbox.push(signal(id, 1))));
        assert!(!inbox.push(signal(-1, 1)));
        assert!(inbox.push(signal(7, 1)));
        inbox.consume(&[7]);
        assert!(!inbox.push(signal(-1, MAX_INBOX_BYTES)));
        assert!(inbox.push(signal(7, 1)) && inbox.push(signal(-1, 1)));
        assert!(inbox.missing_signals(&SignalFilter::default()).all(|signal| signal.id != 7));
    }

    #[test]
    fn full_inbox_takes_the_first_signal_of_a_bounded_number_of_other_names() {
        let mut inbox = Inbox::default();
        assert!((0..MAX_SIGNALS as i64).all(|id| inbox.push(signal(id, 1))));
        let named = |id, name: i64| StoredSignal {
            name: Name::new(name.to_string()).unwrap(),
            ..signal(id, 1)
        };
        assert!(inbox.push(named(-1, 0)) && !inbox.push(named(-2, 0)));
        assert_eq!(
            (2000..3000).filter(|id| inbox.push(named(*id, *id))).count(),
            NEW_NAME_RESERVE.0 - 1
        );
    }

    #[test]
    fn inbox_and_marks_stop_growing() {
        let mut side = Side::default();
        for id in 0..3000 {
            side.send(id..id + 1);
            side.read(1);
        }
        assert_eq!(
            (side.inbox.ids().count(), side.inbox.retained.len()),
            (MAX_SIGNALS, MAX_RETAINED)
        );
        assert_eq!(side.marks.read.len(), MAX_LISTED_IDS);
    }

    proptest! {
        #[test]
        fn surviving_branch_reads_each_signal_of_both_sides_once(
            (shared, read_before) in (0..150_i64, 0..150_usize),
            sent in [0..40_i64, 0..40],
            read in [0..=4 * MAX_RETAINED, 0..=MAX_RETAINED],
            swaps_inboxes: bool,
        ) {
            let mut winner = Side::default();
            winner.send(0..shared);
            winner.read(read_before);
            let mut loser = winner.clone();
            winner.send(1000..1000 + sent[0]);
            loser.send(2000..2000 + sent[1]);
            winner.read(read[0]);
            loser.read(read[1]);
            if swaps_inboxes {
                std::mem::swap(&mut winner.inbox, &mut loser.inbox);
            }
            winner.inbox.merge(loser.inbox);
            winner.marks.absorb(&loser.marks, false);
            winner.read(usize::MAX);
            winner.seen.sort_unstable();
            let all = (0..shared).chain(1000..1000 + sent[0]).chain(2000..2000 + sent[1]);
            prop_assert_eq!(winner.seen, all.collect::<Vec<_>>());
        }
    }
}
