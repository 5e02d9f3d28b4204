//! One node's copy of the history, and how two copies become equal.
//!
//! Each process numbers the entries that it records. A copy knows up to which number it has seen the entries of each
//! process, so it can ask for exactly the rest, and an evicted entry never comes back.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::words::ms;
use super::{Happened, History, HistoryQuery, Totals};
use crate::rules::ids::{Name, NodeId};
use crate::rules::limits;

const ENTRY_TTL_MS: u64 = 48 * 3_600_000;
/// Entries, or processes, in one message.
const PAGE: usize = 2000;
/// Bound on the processes that are remembered.
const ORIGINS: usize = 4096;
/// A larger difference between two clocks is corrected. A smaller one may be the message's travel
/// time.
const MAX_SKEW_MS: u64 = 5000;
/// Several nodes record a crash. Entries about one process that are closer than this are the same.
const SAME_CRASH_WINDOW_MS: u64 = 60_000;

/// A process that records.
pub(crate) type Origin = u64;

/// Up to which number the entries of each process have been seen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Seen {
    #[serde(rename = "s", deserialize_with = "limits::rows::<_, _, ORIGINS>")]
    origins: Vec<(Origin, u64)>,
}

/// One entry, as it is kept and travels.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    #[serde(rename = "a")]
    pub(crate) at_ms: u64,
    #[serde(rename = "n")]
    pub(crate) node: NodeId,
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    pub(crate) task: Option<Name>,
    #[serde(rename = "w")]
    pub(crate) what: Happened,
}

/// Entries on their way to another copy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Page {
    /// The sender's clock.
    #[serde(rename = "c")]
    sent_ms: u64,
    /// For each process: this page has all that the sender keeps of it after the first number, up to the second.
    #[serde(rename = "s", deserialize_with = "limits::rows::<_, _, ORIGINS>")]
    stretches: Vec<(Origin, u64, u64)>,
    #[serde(rename = "r", deserialize_with = "limits::rows::<_, _, PAGE>")]
    records: Vec<(Origin, u64, Record)>,
    /// Set in the last page of an answer.
    #[serde(rename = "h", default, skip_serializing_if = "Option::is_none")]
    horizon: Option<Horizon>,
    /// The answer is incomplete, and the caller should ask again.
    #[serde(rename = "m", default)]
    pub(crate) more: bool,
}

/// From when on a copy is complete.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Horizon {
    /// The start of the first process whose copy went into this one.
    began_ms: u64,
    /// For each class, the time of the newest evicted entry.
    #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_NAME }>")]
    evicted_ms: Vec<u64>,
}

/// The outcome of taking a page in.
#[derive(Debug, Default)]
pub(crate) struct Merged {
    /// The entries that were new.
    pub(crate) fresh: Vec<Record>,
    /// This copy has seen more than before.
    pub(crate) advanced: bool,
    /// Entries before those of the page are missing, and the page's were not taken.
    pub(crate) gap: bool,
}

/// Each class has its own capacity, so that a deploy's moves never push a conflict out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    Conflicts,
    Moves,
    Sums,
    Tasks,
    Nodes,
}

impl Class {
    const ALL: [Self; 5] = [Self::Conflicts, Self::Moves, Self::Sums, Self::Tasks, Self::Nodes];

    const fn of(what: &Happened) -> Self {
        match what {
            Happened::Conflict { .. } => Self::Conflicts,
            Happened::Moved { .. } => Self::Moves,
            Happened::Moves { .. } => Self::Sums,
            Happened::Joined { .. }
            | Happened::Draining { .. }
            | Happened::Drained { .. }
            | Happened::Crashed { .. } => Self::Nodes,
            _ => Self::Tasks,
        }
    }

    /// The number of entries that are always kept. Eviction begins at an eighth more.
    const fn capacity(self) -> usize {
        match self {
            Self::Moves => 20_000,
            Self::Conflicts | Self::Sums => 10_000,
            Self::Tasks | Self::Nodes => 5000,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Log {
    me: Origin,
    /// For each process: up to which number it was seen, and when that last rose.
    seen: BTreeMap<Origin, (u64, u64)>,
    records: BTreeMap<(Origin, u64), Record>,
    counts: [usize; Class::ALL.len()],
    /// When each process was last recorded to have crashed.
    crashes: BTreeMap<u32, u64>,
    horizon: Horizon,
}

impl Log {
    pub(crate) fn new(me: Origin, now_ms: u64) -> Self {
        Self {
            me,
            seen: BTreeMap::new(),
            records: BTreeMap::new(),
            counts: [0; Class::ALL.len()],
            crashes: BTreeMap::new(),
            horizon: Horizon { began_ms: now_ms, evicted_ms: vec![0; Class::ALL.len()] },
        }
    }

    /// How many entries this process has recorded.
    pub(crate) fn recorded(&self) -> u64 {
        self.seen_of(self.me)
    }

    fn seen_of(&self, origin: Origin) -> u64 {
        self.seen.get(&origin).map_or(0, |(number, _)| *number)
    }

    pub(crate) fn seen(&self) -> Seen {
        Seen { origins: self.seen.iter().map(|(origin, (number, _))| (*origin, *number)).collect() }
    }

    /// Records an entry of this process. False if it is known already.
    pub(crate) fn record(&mut self, record: Record) -> bool {
        let number = self.recorded() + 1;
        self.advance(self.me, number, record.at_ms);
        self.insert((self.me, number), record)
    }

    /// The next of this process's entries after a number, `limit` at most, and the number that they end with.
    pub(crate) fn own_after(&self, after: u64, limit: u64, now_ms: u64) -> (Page, u64) {
        let upto = self.recorded().min(after + limit);
        let records = self.stretch(self.me, after).take_while(|(_, number, _)| *number <= upto);
        let (stretches, records) = (vec![(self.me, after, upto)], records.collect());
        (Page { sent_ms: now_ms, stretches, records, horizon: None, more: false }, upto)
    }

    /// The next page of what another copy lacks.
    pub(crate) fn missing(&self, theirs: &Seen, now_ms: u64) -> Page {
        let theirs: BTreeMap<Origin, u64> = theirs.origins.iter().copied().collect();
        let (mut stretches, mut records) = (Vec::new(), Vec::new());
        for (&origin, &(upto, _)) in &self.seen {
            let after = theirs.get(&origin).copied().unwrap_or(0);
            // Copies that told each other of processes without entries would never forget them.
            if self.stretch(origin, after).next().is_none() {
                continue;
            }
            records.extend(self.stretch(origin, after).take(PAGE - records.len()));
            if let Some(&(_, last, _)) = records.last().filter(|_| records.len() == PAGE) {
                stretches.push((origin, after, last));
                return Page { sent_ms: now_ms, stretches, records, horizon: None, more: true };
            }
            stretches.push((origin, after, upto));
        }
        let horizon = Some(self.horizon.clone());
        Page { sent_ms: now_ms, stretches, records, horizon, more: false }
    }

    fn stretch(&self, origin: Origin, after: u64) -> impl Iterator<Item = (Origin, u64, Record)> {
        let records = self.records.range((origin, after.saturating_add(1))..=(origin, u64::MAX));
        records.map(|(&(origin, number), record)| (origin, number, record.clone()))
    }

    pub(crate) fn merge(&mut self, page: Page, now_ms: u64) -> Merged {
        let sent_ms = page.sent_ms;
        let here = |at_ms: u64| match now_ms.abs_diff(sent_ms) > MAX_SKEW_MS {
            true => now_ms.saturating_sub(sent_ms.saturating_sub(at_ms)),
            false => at_ms.min(now_ms),
        };
        let (mut merged, mut wanted) = (Merged::default(), BTreeMap::new());
        for (origin, after, upto) in page.stretches {
            let seen = self.seen_of(origin);
            merged.gap |= after > seen;
            if after <= seen && seen < upto && origin != self.me {
                wanted.insert(origin, seen + 1..=upto);
                self.advance(origin, upto, now_ms);
            }
        }
        merged.advanced = !wanted.is_empty();
        for (origin, number, mut record) in page.records {
            record.at_ms = here(record.at_ms);
            let is_wanted = wanted.get(&origin).is_some_and(|numbers| numbers.contains(&number));
            if is_wanted && self.insert((origin, number), record.clone()) {
                merged.fresh.push(record);
            }
        }
        if let Some(theirs) = page.horizon.filter(|_| !merged.gap) {
            self.horizon.began_ms = self.horizon.began_ms.min(here(theirs.began_ms));
            let both = self.horizon.evicted_ms.iter_mut().zip(theirs.evicted_ms);
            both.filter(|(_, theirs)| *theirs > 0)
                .for_each(|(own, theirs)| *own = here(theirs).max(*own));
        }
        merged
    }

    fn advance(&mut self, origin: Origin, upto: u64, now_ms: u64) {
        self.seen.insert(origin, (upto, now_ms));
        if self.seen.len() > ORIGINS {
            let others = self.seen.iter().filter(|(of, _)| **of != self.me && **of != origin);
            if let Some((&oldest, _)) = others.min_by_key(|(_, (_, at_ms))| *at_ms) {
                self.seen.remove(&oldest);
            }
        }
    }

    fn insert(&mut self, key: (Origin, u64), record: Record) -> bool {
        if self.records.contains_key(&key) {
            return false;
        }
        if let Happened::Crashed { process, .. } = record.what {
            let is_same = |known: &u64| known.abs_diff(record.at_ms) < SAME_CRASH_WINDOW_MS;
            if self.crashes.get(&process).is_some_and(is_same) {
                return false;
            }
            if self.crashes.len() >= ORIGINS {
                self.crashes.pop_first();
            }
            self.crashes.insert(process, record.at_ms);
        }
        let class = Class::of(&record.what);
        self.records.insert(key, record);
        self.counts[class as usize] += 1;
        if self.counts[class as usize] > class.capacity() + class.capacity() / 8 {
            self.evict_oldest(class);
        }
        true
    }

    /// Drops the oldest entries of a class, many at once: finding them takes a pass over all.
    fn evict_oldest(&mut self, class: Class) {
        let of_class = self.records.iter().filter(|(_, record)| Class::of(&record.what) == class);
        let mut ages: Vec<_> = of_class.map(|(key, record)| (record.at_ms, *key)).collect();
        let surplus = ages.len() - class.capacity();
        ages.select_nth_unstable(surplus);
        for (at_ms, key) in &ages[..surplus] {
            self.records.remove(key);
            let evicted = &mut self.horizon.evicted_ms[class as usize];
            *evicted = (*evicted).max(*at_ms);
        }
        self.counts[class as usize] = class.capacity();
    }

    /// Forgets what is older than [`ENTRY_TTL_MS`].
    pub(crate) fn expire(&mut self, now_ms: u64) {
        let is_kept = |at_ms: u64| now_ms.saturating_sub(at_ms) <= ENTRY_TTL_MS;
        self.records.retain(|_, record| {
            self.counts[Class::of(&record.what) as usize] -= usize::from(!is_kept(record.at_ms));
            is_kept(record.at_ms)
        });
        self.crashes.retain(|_, at_ms| is_kept(*at_ms));
        let last_of = |origin: Origin| self.records.range((origin, 0)..=(origin, u64::MAX)).next();
        self.seen.retain(|origin, _| *origin == self.me || last_of(*origin).is_some());
    }

    pub(crate) fn read(&self, query: &HistoryQuery, seen_by: NodeId, now_ms: u64) -> History {
        let since_ms = now_ms.saturating_sub(ms(query.since).min(ENTRY_TTL_MS));
        let is_asked = |class: Class| match (query.conflicts, &query.task) {
            (true, _) => class == Class::Conflicts,
            (false, Some(_)) => matches!(class, Class::Conflicts | Class::Moves | Class::Tasks),
            (false, None) => class != Class::Moves,
        };
        let (mut totals, mut found) = (Totals::default(), Vec::new());
        for (key, record) in self.records.iter().filter(|(_, record)| record.at_ms >= since_ms) {
            totals.add(&record.what);
            if is_asked(Class::of(&record.what))
                && (query.task.is_none() || query.task == record.task)
                && query.node.as_ref().is_none_or(|node| record.names(node))
            {
                found.push((record.at_ms, key, record));
            }
        }
        found.sort_unstable_by_key(|(at_ms, key, _)| std::cmp::Reverse((*at_ms, *key)));
        let complete =
            |class: Class| self.horizon.began_ms.max(self.horizon.evicted_ms[class as usize]);
        let asked = Class::ALL.into_iter().filter(|class| is_asked(*class));
        let limit = query.limit.min(HistoryQuery::MAX_LIMIT);
        let young = Some(complete(Class::Conflicts)).filter(|from| *from > since_ms);
        History {
            seen_by,
            complete_since_unix_ms: asked.map(complete).fold(since_ms, u64::max),
            total: found.len(),
            entries: found.iter().take(limit).map(|(_, _, record)| record.tell()).collect(),
            totals: totals.told(young.map(|from| now_ms.saturating_sub(from))),
        }
    }
}

#[cfg(test)]
mod tests;
