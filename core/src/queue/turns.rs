//! The order in which queued tasks start. Each operation takes logarithmic time, however many tasks wait for their
//! start time, their limit or a node of their kind.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::Waiter;
use crate::family;
use crate::ids::{Kind, Name};

/// A task's position in the queue. The lowest starts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Turn {
    priority: Reverse<i32>,
    /// Children start first, because finishing begun work frees more resources than beginning new work does.
    ancestors: Reverse<usize>,
    arrival: u64,
}

impl Turn {
    pub(super) fn of(arrival: u64, waiter: &Waiter) -> Self {
        let ancestors = family::ancestors(&waiter.spec.name).count();
        Self { priority: Reverse(waiter.priority), ancestors: Reverse(ancestors), arrival }
    }
}

/// Tasks in the order of their turns.
type Lane = BTreeMap<Turn, Name>;

/// The tasks with one limit key, or with none.
#[derive(Clone, Debug, Default)]
struct Group {
    /// The number of runs that count against the key.
    taken: usize,
    /// The key is paused, or waits for its rate.
    is_closed: bool,
    /// The kinds that start no task for now, because many of their started tasks already wait for the key's rate.
    held_back: BTreeSet<Kind>,
    /// The due tasks, in one subqueue for each kind and concurrency limit. If a subqueue's first task cannot start,
    /// none of its tasks can.
    lanes: BTreeMap<(Kind, usize), Lane>,
}

impl Group {
    /// The first task of each subqueue that is not blocked.
    fn heads(&self) -> impl Iterator<Item = (&Kind, &Turn, &Name)> {
        let open = self.lanes.iter().filter(|((kind, max), _)| {
            !self.is_closed && self.taken < *max && !self.held_back.contains(kind)
        });
        open.filter_map(|((kind, _), lane)| lane.first_key_value().map(|it| (kind, it.0, it.1)))
    }
}

/// An index of the queued tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct Turns {
    /// Tasks with a start time up to this one are due.
    now_ms: u64,
    /// The tasks that are not due, by start time and arrival.
    later: BTreeMap<(u64, u64), Name>,
    groups: BTreeMap<Option<Name>, Group>,
    /// The [heads](Group::heads) of all groups.
    heads: BTreeMap<Kind, Lane>,
}

impl Turns {
    /// Adds a task. Adding it again changes nothing.
    pub(super) fn insert(&mut self, arrival: u64, waiter: &Waiter) {
        self.remove(arrival, waiter);
        let name = waiter.spec.name.clone();
        if waiter.not_before_ms > self.now_ms {
            self.later.insert((waiter.not_before_ms, arrival), name);
            return;
        }
        let (key, lane) = lane_of(waiter);
        self.edit(key, |group| {
            group.lanes.entry(lane).or_default().insert(Turn::of(arrival, waiter), name);
        });
    }

    /// Removes a task, if it is there.
    pub(super) fn remove(&mut self, arrival: u64, waiter: &Waiter) {
        self.later.remove(&(waiter.not_before_ms, arrival));
        let ((key, lane), turn) = (lane_of(waiter), Turn::of(arrival, waiter));
        let tasks = self.groups.get(&key).and_then(|group| group.lanes.get(&lane));
        if tasks.is_some_and(|tasks| tasks.contains_key(&turn)) {
            self.edit(key, |group| remove_from(&mut group.lanes, &lane, &turn));
        }
    }

    /// Sets the time, and removes one task that has become due. The caller inserts it again.
    pub(super) fn pop_due(&mut self, now_ms: u64) -> Option<Name> {
        self.now_ms = now_ms;
        self.later.first_entry().filter(|first| first.key().0 <= now_ms).map(|it| it.remove())
    }

    pub(super) fn next_time(&self) -> Option<u64> {
        self.later.first_key_value().map(|((at, _), _)| *at)
    }

    /// The first task that is due, not blocked, and not of a `refused` kind.
    pub(super) fn first(&self, refused: &BTreeSet<Kind>) -> Option<(Turn, &Name)> {
        let lanes = self.heads.iter().filter(|(kind, _)| !refused.contains(*kind));
        lanes.filter_map(|(_, lane)| lane.first_key_value()).map(|(turn, name)| (*turn, name)).min()
    }

    /// The number of runs that count against a key.
    pub(super) fn taken(&self, key: &Name) -> usize {
        self.groups.get(&Some(key.clone())).map_or(0, |group| group.taken)
    }

    pub(super) fn take_slot(&mut self, key: &Name) {
        self.edit(Some(key.clone()), |group| group.taken += 1);
    }

    pub(super) fn free_slot(&mut self, key: &Name) {
        self.edit(Some(key.clone()), |group| group.taken -= 1);
    }

    pub(super) fn set_closed(&mut self, key: &Name, is_closed: bool) {
        self.edit(Some(key.clone()), |group| group.is_closed = is_closed);
    }

    pub(super) fn set_held_back(&mut self, kind: &Kind, key: &Name, is_held_back: bool) {
        self.edit(Some(key.clone()), |group| match is_held_back {
            true => _ = group.held_back.insert(kind.clone()),
            false => _ = group.held_back.remove(kind),
        });
    }

    /// Applies `change` to a group, and updates the index of heads.
    fn edit(&mut self, key: Option<Name>, change: impl FnOnce(&mut Group)) {
        let group = self.groups.entry(key.clone()).or_default();
        group.heads().for_each(|(kind, turn, _)| remove_from(&mut self.heads, kind, turn));
        change(group);
        for (kind, turn, name) in group.heads() {
            self.heads.entry(kind.clone()).or_default().insert(*turn, name.clone());
        }
        if group.taken == 0
            && !group.is_closed
            && group.held_back.is_empty()
            && group.lanes.is_empty()
        {
            self.groups.remove(&key);
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.later.is_empty() && self.groups.is_empty() && self.heads.is_empty()
    }
}

fn lane_of(waiter: &Waiter) -> (Option<Name>, (Kind, usize)) {
    let (key, max) = waiter.limit.clone().unzip();
    (key, (waiter.spec.kind.clone(), max.map_or(usize::MAX, |max| max as usize)))
}

fn remove_from<K: Ord>(lanes: &mut BTreeMap<K, Lane>, key: &K, turn: &Turn) {
    if lanes.get_mut(key).is_some_and(|lane| lane.remove(turn).is_some() && lane.is_empty()) {
        lanes.remove(key);
    }
}
