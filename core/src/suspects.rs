//! The turns in which a node runs its suspected poison tasks (Rule 28).
//!
//! A crash counts against every task that was in a step. So a node runs few suspects at a time, and the next crash
//! tells them apart. `machine/quarantine` finds the suspects among the claims in gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::rows::BEAT_INTERVAL;
use crate::time::Time;

/// A suspect joins a full group after this time, because its crashes may have had another cause.
pub const GROUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The shares of a node, which its running suspects divide among them.
const SHARES: usize = 16;
/// The lifetime of a suspect whose crashes the store has not timed.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(10);
const MAX_TURN_BY_STORE: Duration = Duration::from_secs(3600);

/// How long a suspect must run to show that it is past a crash that came after `lifetime`.
pub(crate) const fn turn_duration(lifetime: Duration) -> Duration {
    lifetime.saturating_mul(2)
}

/// The turn of a suspect of the store, which measures a lifetime only up to the last heartbeat of the process.
pub fn turn_duration_by_store(lifetime: Option<Duration>) -> Duration {
    let lifetime = lifetime.unwrap_or(DEFAULT_LIFETIME).saturating_add(BEAT_INTERVAL);
    turn_duration(lifetime).min(MAX_TURN_BY_STORE)
}

/// How many suspects may run together with one suspect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    Alone,
    GroupOf4,
    GroupOf16,
}

impl Isolation {
    /// The isolation of a suspect that this many further crashes would quarantine.
    pub const fn before_crashes(crashes_left: u32) -> Self {
        match crashes_left {
            0 | 1 => Self::Alone,
            2 => Self::GroupOf4,
            _ => Self::GroupOf16,
        }
    }

    const fn shares(self) -> usize {
        match self {
            Self::Alone => SHARES,
            Self::GroupOf4 => SHARES / 4,
            Self::GroupOf16 => SHARES / 16,
        }
    }
}

/// The suspects of one node that run or wait. Make the calls in this order:
///
/// 1. [`enqueue`](Self::enqueue) a suspect. [`dequeue`](Self::dequeue) it if it no longer needs a turn.
/// 2. After each change, and [`GROUP_TIMEOUT`] after step 1, call [`pop_due`](Self::pop_due) until it returns `None`.
///    [`start`](Self::start) each of those suspects that can run.
/// 3. [`finish`](Self::finish) the suspect's turn.
///
/// Suspects that run alone go first, because they are the most likely to be poison. Groups follow in the order of `K`.
#[derive(Clone, Debug)]
pub struct SuspectTurns<K> {
    waiting_alone: BTreeSet<K>,
    /// Each with the time from which it joins even a full group.
    waiting_for_group: BTreeMap<K, (Isolation, Time)>,
    running: BTreeMap<K, Isolation>,
}

impl<K> Default for SuspectTurns<K> {
    fn default() -> Self {
        Self {
            waiting_alone: BTreeSet::new(),
            waiting_for_group: BTreeMap::new(),
            running: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone> SuspectTurns<K> {
    pub fn enqueue(&mut self, suspect: K, isolation: Isolation, now: Time) {
        self.dequeue(&suspect);
        if isolation == Isolation::Alone {
            self.waiting_alone.insert(suspect);
        } else {
            self.waiting_for_group.insert(suspect, (isolation, now + GROUP_TIMEOUT));
        }
    }

    pub fn dequeue(&mut self, suspect: &K) {
        self.waiting_alone.remove(suspect);
        self.waiting_for_group.remove(suspect);
    }

    /// Removes and returns the first waiting suspect, if it may start now. No other suspect overtakes it.
    pub fn pop_due<L: Ord>(
        &mut self,
        now: Time,
        lifetime: impl Fn(&K) -> L,
    ) -> Option<(K, Isolation)> {
        let first = self.first(lifetime)?;
        let (isolation, is_due) = match self.waiting_for_group.get(first) {
            None => (Isolation::Alone, self.running.is_empty()),
            Some(&(isolation, joins_at)) => (isolation, self.may_join(isolation, now >= joins_at)),
        };
        let first = is_due.then(|| first.clone())?;
        self.dequeue(&first);
        Some((first, isolation))
    }

    fn may_join(&self, isolation: Isolation, is_overdue: bool) -> bool {
        let used: usize = self.running.values().map(|it| it.shares()).sum();
        !self.running.values().any(|it| *it == Isolation::Alone)
            && (is_overdue || used + isolation.shares() <= SHARES)
    }

    /// The suspect whose turn is next. Of those that run alone, it has the shortest `lifetime`, so that a fast poison
    /// task is found before the long turns.
    pub(crate) fn first<L: Ord>(&self, lifetime: impl Fn(&K) -> L) -> Option<&K> {
        let alone = self.waiting_alone.iter().min_by_key(|suspect| lifetime(suspect));
        alone.or_else(|| self.waiting_for_group.keys().next())
    }

    pub fn start(&mut self, suspect: K, isolation: Isolation) {
        self.running.insert(suspect, isolation);
    }

    pub fn finish(&mut self, suspect: &K) {
        self.running.remove(suspect);
    }

    pub(crate) fn finish_all(&mut self) {
        self.running.clear();
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &K> {
        self.running.keys()
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = &K> {
        self.waiting_alone.iter().chain(self.waiting_for_group.keys())
    }

    pub fn waiting_count(&self) -> usize {
        self.waiting_alone.len() + self.waiting_for_group.len()
    }
}

#[cfg(test)]
mod tests {
    use super::Isolation::{Alone, GroupOf4, GroupOf16};
    use super::*;

    fn queue(isolations: &[Isolation]) -> SuspectTurns<usize> {
        let mut turns = SuspectTurns::default();
        for (suspect, isolation) in isolations.iter().enumerate() {
            turns.enqueue(suspect, *isolation, Time::ZERO);
        }
        turns
    }

    fn start_due(turns: &mut SuspectTurns<usize>, after: Duration) -> Vec<usize> {
        let mut started = Vec::new();
        while let Some((suspect, isolation)) = turns.pop_due(Time::ZERO + after, |_| ()) {
            turns.start(suspect, isolation);
            started.push(suspect);
        }
        started
    }

    #[test]
    fn groups_shrink_with_each_crash_until_a_suspect_runs_alone() {
        let sizes = [4, 3, 2, 1, 0].map(|left| {
            start_due(&mut queue(&[Isolation::before_crashes(left); 20]), Duration::ZERO).len()
        });
        assert_eq!(sizes, [16, 16, 4, 1, 1]);
    }

    #[test]
    fn a_suspect_that_needs_more_shares_is_not_overtaken() {
        let mut turns = queue(&[GroupOf4, GroupOf4, GroupOf4, GroupOf16, GroupOf4, GroupOf16]);
        assert_eq!(start_due(&mut turns, Duration::ZERO), [0, 1, 2, 3]);
        turns.finish(&3);
        assert_eq!(start_due(&mut turns, Duration::ZERO), [4]);
    }

    #[test]
    fn a_group_ends_before_a_suspect_runs_alone_and_takes_no_new_member() {
        let mut turns = queue(&[GroupOf16]);
        assert_eq!(start_due(&mut turns, Duration::ZERO), [0]);
        turns.enqueue(1, GroupOf16, Time::ZERO);
        turns.enqueue(2, Alone, Time::ZERO);
        assert!(start_due(&mut turns, GROUP_TIMEOUT).is_empty());
        turns.finish(&0);
        assert_eq!(start_due(&mut turns, GROUP_TIMEOUT), [2]);
        turns.finish(&2);
        assert_eq!(start_due(&mut turns, GROUP_TIMEOUT), [1]);
    }

    #[test]
    fn a_suspect_joins_a_full_group_after_the_timeout() {
        let mut turns = queue(&[GroupOf4; 6]);
        assert_eq!(start_due(&mut turns, GROUP_TIMEOUT - Duration::from_millis(1)).len(), 4);
        assert_eq!(start_due(&mut turns, GROUP_TIMEOUT), [4, 5]);
    }

    #[test]
    fn a_suspect_that_has_left_the_queue_blocks_no_other() {
        let mut turns = queue(&[Alone, GroupOf4]);
        turns.dequeue(&0);
        assert_eq!((start_due(&mut turns, Duration::ZERO), turns.waiting_count()), (vec![1], 0));
    }

    #[test]
    fn the_suspect_with_the_shortest_lifetime_runs_alone_first() {
        let lifetime = |suspect: &usize| [9, 2, 2][*suspect];
        assert_eq!(queue(&[Alone; 3]).pop_due(Time::ZERO, lifetime), Some((1, Alone)));
    }

    #[test]
    fn a_turn_by_the_store_allows_for_one_heartbeat_and_is_capped() {
        let seconds = [Some(Duration::from_secs(4)), None, Some(Duration::MAX)]
            .map(|lifetime| turn_duration_by_store(lifetime).as_secs());
        assert_eq!(seconds, [10, 22, 3600]);
    }
}
