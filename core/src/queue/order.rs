//! The order in which queued tasks start. Each operation takes logarithmic time, however many tasks wait for their
//! start time, their limit or a node of their kind.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::QueuedTask;
use crate::family;
use crate::ids::{Kind, Name};

/// A task's position in the queue. The lowest starts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueuePosition {
    priority: Reverse<i32>,
    /// Children start first, because finishing begun work frees more resources than beginning new work does.
    ancestors: Reverse<usize>,
    arrival: u64,
}

impl QueuePosition {
    pub(super) fn of(arrival: u64, task: &QueuedTask) -> Self {
        let ancestors = family::ancestors(&task.spec.name).count();
        Self { priority: Reverse(task.priority), ancestors: Reverse(ancestors), arrival }
    }
}

type OrderedTasks = BTreeMap<QueuePosition, Name>;

/// The tasks with one limit key, or with none.
#[derive(Clone, Debug, Default)]
struct LimitGroup {
    /// The number of runs that count against the key.
    used_slots: usize,
    /// No task of the key may start, because the key is paused or its rate limit is used up.
    is_closed: bool,
    /// The kinds that start no task for now, because many of their started tasks already wait for the key's rate limit.
    deferred: BTreeSet<Kind>,
    /// The due tasks, by kind and concurrency limit. If a subqueue's first task cannot start, none of its tasks can.
    subqueues: BTreeMap<(Kind, usize), OrderedTasks>,
}

impl LimitGroup {
    /// The first task of each subqueue that is not blocked.
    fn heads(&self) -> impl Iterator<Item = (&Kind, &QueuePosition, &Name)> {
        let open = self.subqueues.iter().filter(|((kind, max), _)| {
            !self.is_closed && self.used_slots < *max && !self.deferred.contains(kind)
        });
        open.filter_map(|((kind, _), subqueue)| {
            subqueue.first_key_value().map(|it| (kind, it.0, it.1))
        })
    }
}

/// An index of the queued tasks, which finds the next one to start.
#[derive(Clone, Debug, Default)]
pub(super) struct QueueOrder {
    /// The current time in Unix milliseconds. Tasks whose start time is not later are due.
    now_ms: u64,
    /// The tasks that are not due, by start time and arrival.
    not_yet_due: BTreeMap<(u64, u64), Name>,
    groups: BTreeMap<Option<Name>, LimitGroup>,
    /// The first task of each unblocked subqueue of all groups, by kind.
    heads: BTreeMap<Kind, OrderedTasks>,
}

impl QueueOrder {
    /// Adds a task. Adding it again changes nothing.
    pub(super) fn insert(&mut self, arrival: u64, task: &QueuedTask) {
        self.remove(arrival, task);
        let name = task.spec.name.clone();
        if task.not_before_ms > self.now_ms {
            self.not_yet_due.insert((task.not_before_ms, arrival), name);
            return;
        }
        let (key, subqueue) = subqueue_of(task);
        self.edit_group(key, |group| {
            group
                .subqueues
                .entry(subqueue)
                .or_default()
                .insert(QueuePosition::of(arrival, task), name);
        });
    }

    pub(super) fn remove(&mut self, arrival: u64, task: &QueuedTask) {
        self.not_yet_due.remove(&(task.not_before_ms, arrival));
        let ((key, subqueue), position) = (subqueue_of(task), QueuePosition::of(arrival, task));
        let tasks = self.groups.get(&key).and_then(|group| group.subqueues.get(&subqueue));
        if tasks.is_some_and(|tasks| tasks.contains_key(&position)) {
            self.edit_group(key, |group| remove_from(&mut group.subqueues, &subqueue, &position));
        }
    }

    /// Sets the time, and removes one task that has become due. The caller inserts it again.
    pub(super) fn pop_due(&mut self, now_ms: u64) -> Option<Name> {
        self.now_ms = now_ms;
        self.not_yet_due.first_entry().filter(|first| first.key().0 <= now_ms).map(|it| it.remove())
    }

    pub(super) fn next_due_ms(&self) -> Option<u64> {
        self.not_yet_due.first_key_value().map(|((at, _), _)| *at)
    }

    /// The first task that is due, not blocked, and not of a `refused` kind.
    pub(super) fn first_ready(&self, refused: &BTreeSet<Kind>) -> Option<(QueuePosition, &Name)> {
        let subqueues = self.heads.iter().filter(|(kind, _)| !refused.contains(*kind));
        subqueues
            .filter_map(|(_, subqueue)| subqueue.first_key_value())
            .map(|(position, name)| (*position, name))
            .min()
    }

    pub(super) fn used_slots(&self, key: &Name) -> usize {
        self.groups.get(&Some(key.clone())).map_or(0, |group| group.used_slots)
    }

    pub(super) fn take_slot(&mut self, key: &Name) {
        self.edit_group(Some(key.clone()), |group| group.used_slots += 1);
    }

    pub(super) fn free_slot(&mut self, key: &Name) {
        self.edit_group(Some(key.clone()), |group| group.used_slots -= 1);
    }

    pub(super) fn set_closed(&mut self, key: &Name, is_closed: bool) {
        self.edit_group(Some(key.clone()), |group| group.is_closed = is_closed);
    }

    pub(super) fn set_deferred(&mut self, kind: &Kind, key: &Name, is_deferred: bool) {
        self.edit_group(Some(key.clone()), |group| match is_deferred {
            true => _ = group.deferred.insert(kind.clone()),
            false => _ = group.deferred.remove(kind),
        });
    }

    /// Applies `change` to a group, and keeps `QueueOrder::heads` up to date.
    fn edit_group(&mut self, key: Option<Name>, change: impl FnOnce(&mut LimitGroup)) {
        let group = self.groups.entry(key.clone()).or_default();
        group.heads().for_each(|(kind, position, _)| remove_from(&mut self.heads, kind, position));
        change(group);
        for (kind, position, name) in group.heads() {
            self.heads.entry(kind.clone()).or_default().insert(*position, name.clone());
        }
        if group.used_slots == 0
            && !group.is_closed
            && group.deferred.is_empty()
            && group.subqueues.is_empty()
        {
            self.groups.remove(&key);
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.not_yet_due.is_empty() && self.groups.is_empty() && self.heads.is_empty()
    }
}

fn subqueue_of(task: &QueuedTask) -> (Option<Name>, (Kind, usize)) {
    let (key, max) = task.limit.clone().unzip();
    (key, (task.spec.kind.clone(), max.map_or(usize::MAX, |max| max as usize)))
}

fn remove_from<K: Ord>(
    subqueues: &mut BTreeMap<K, OrderedTasks>,
    key: &K,
    position: &QueuePosition,
) {
    if subqueues
        .get_mut(key)
        .is_some_and(|subqueue| subqueue.remove(position).is_some() && subqueue.is_empty())
    {
        subqueues.remove(key);
    }
}
