//! The queue of a cluster without a store: the state of the task `handover.queue`, and which queued task
//! starts next.

pub mod admission;
pub mod gates;
mod order;
mod stored;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::order::{QueueOrder, QueuePosition};
use super::claim::Spec;
use super::family::{self, Bond, Parent};
use super::ids::{Kind, Name, RunId};

/// The name of the queue's task, and of its kind.
pub const KIND: &str = "handover.queue";
/// The number of tasks, and the bytes of arguments, at which the queue is full.
pub const CAPACITY: (usize, usize) = (50_000, 16 << 20);
/// Extra tasks and bytes beyond `CAPACITY` for child tasks, so that a queue full of parents still accepts children.
const CHILD_RESERVE: (usize, usize) = (10_000, 4 << 20);
const MAX_CANCELLED: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedTask {
    /// The run that the task will have. While it is queued, the run's number serves as a flag: 1 for
    /// [`Self::joins_any_run`], 2 for [`Self::mark_as_first_run`], and otherwise 0.
    #[serde(rename = "s")]
    pub spec: Spec,
    /// A task with a higher priority starts first.
    #[serde(rename = "p")]
    pub priority: i32,
    /// The earliest start, in Unix milliseconds.
    #[serde(rename = "t")]
    pub not_before_ms: u64,
    /// A limit key, and the most tasks with that key that may run at once.
    #[serde(rename = "l")]
    pub limit: Option<(Name, u32)>,
}

impl QueuedTask {
    pub fn key(&self) -> Option<&Name> {
        self.limit.as_ref().map(|(key, _)| key)
    }

    /// The time from which the task may start, in Unix milliseconds.
    pub fn due_ms(&self) -> u64 {
        self.spec.run.started_unix_ms().unwrap_or(0).max(self.not_before_ms)
    }

    /// Marks the spec of a child: see [`Self::joins_any_run`].
    pub const fn child_spec(mut spec: Spec) -> Spec {
        spec.run.number = 1;
        spec
    }

    /// Whether the task is dropped if its name has any run, even an expired or cancelled one. True for child tasks.
    pub const fn joins_any_run(&self) -> bool {
        self.spec.run.number == 1
    }

    /// Marks a task that was accepted because its name seemed to have no run. If a retained run
    /// turns up after all, the task does not start.
    pub const fn mark_as_first_run(&mut self) {
        self.spec.run.number = 2;
    }

    /// Whether the task is dropped if its name has a run that has ended and is still retained.
    pub const fn joins_retained_run(&self) -> bool {
        self.spec.run.number != 0
    }
}

/// The run that the cluster has for a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObservedRun {
    Live(Uuid),
    /// The run has finished or failed.
    Ended(Uuid),
    /// The run has finished or failed, and its retention has passed.
    Expired(Uuid),
    Cancelled(Uuid),
}

impl ObservedRun {
    const fn run(self) -> Uuid {
        let (Self::Live(run) | Self::Ended(run) | Self::Expired(run) | Self::Cancelled(run)) = self;
        run
    }
}

/// A run that has left the queue and not ended. Only runs with a limit or a priority are tracked.
#[derive(Clone, Debug)]
struct StartedRun {
    run: Uuid,
    key: Option<Name>,
    /// The priority that the run's children inherit.
    priority: i32,
}

/// The queued tasks, the limits of those that have started, and recent cancellations.
#[derive(Clone, Debug, Default)]
pub struct Queue {
    /// The queued tasks, each with its number of arrival.
    queued: BTreeMap<Name, (u64, QueuedTask)>,
    arrivals: u64,
    args_bytes: usize,
    started: BTreeMap<Name, StartedRun>,
    /// The queued tasks that wait for the end of their name's live run. The value is the run whose cancellation also
    /// cancels the queued task, or the nil uuid.
    follow_ups: BTreeMap<Name, Uuid>,
    cancelled: VecDeque<(Name, Uuid, Kind)>,
    /// The order in which the queued tasks start. Omits tasks that wait for the end of their name's live run.
    order: QueueOrder,
    /// An index of the attached children in `Queue::queued`.
    children: BTreeMap<Parent, BTreeSet<Name>>,
}

impl Queue {
    pub fn queued(&self) -> usize {
        self.queued.len()
    }

    pub fn get(&self, name: &Name) -> Option<&QueuedTask> {
        self.queued.get(name).map(|(_, task)| task)
    }

    pub fn queued_tasks(&self) -> impl Iterator<Item = &QueuedTask> {
        self.queued.values().map(|(_, task)| task)
    }

    pub fn in_order_of_arrival(&self) -> Vec<&QueuedTask> {
        let mut all = Vec::from_iter(self.queued.values());
        all.sort_unstable_by_key(|(arrival, _)| *arrival);
        all.into_iter().map(|(_, task)| task).collect()
    }

    /// Drops a task that has been imported into a store.
    pub fn forget(&mut self, name: &Name) {
        self.remove(name);
    }

    /// Drops the cancellations of the kinds that have been imported into a store.
    pub fn forget_cancellations(&mut self, is_stored: impl Fn(&Kind) -> bool) {
        self.cancelled.retain(|(.., kind)| !is_stored(kind));
    }

    pub fn is_follow_up(&self, name: &Name) -> bool {
        self.follow_ups.contains_key(name)
    }

    /// The id of the run that is queued to start after `run`, if cancelling `run` also cancels the queued run.
    pub fn follow_up_of(&self, name: &Name, run: Uuid) -> Option<Uuid> {
        self.follow_ups.get(name).filter(|of| **of == run)?;
        self.get(name).map(|task| task.spec.run.uuid)
    }

    /// The last run of a name that was cancelled while it was queued.
    pub fn cancelled(&self, name: &Name) -> Option<(Uuid, &Kind)> {
        self.cancelled.iter().rfind(|(of, ..)| of == name).map(|(_, run, kind)| (*run, kind))
    }

    /// The runs that were cancelled while they were queued, oldest first.
    pub fn cancelled_runs(&self) -> impl DoubleEndedIterator<Item = (&Name, Uuid, &Kind)> {
        self.cancelled.iter().map(|(name, run, kind)| (name, *run, kind))
    }

    pub fn is_limited(&self, task: &QueuedTask) -> bool {
        task.limit.as_ref().is_some_and(|(key, max)| self.is_at_limit(key, *max))
    }

    /// Whether at least `max` runs count against a key's concurrency limit.
    pub fn is_at_limit(&self, key: &Name, max: u32) -> bool {
        self.order.used_slots(key) >= max as usize
    }

    /// Whether a run counts against its key's concurrency limit.
    pub fn is_counted(&self, name: &Name, run: Uuid) -> bool {
        self.started.get(name).is_some_and(|it| it.run == run && it.key.is_some())
    }

    /// Counts a retried run against its key again, until the run ends.
    pub fn count_retry(&mut self, name: Name, run: Uuid, key: Name) {
        self.track(name, StartedRun { run, key: Some(key), priority: 0 });
    }

    pub fn has_capacity_for(&self, task: &QueuedTask) -> bool {
        let (tasks, bytes) = if task.joins_any_run() { CHILD_RESERVE } else { (0, 0) };
        self.queued.len() < CAPACITY.0 + tasks && self.args_bytes < CAPACITY.1 + bytes
    }

    /// Builds the queue's entry for a child without a limit.
    pub fn child_task(&self, spec: Spec) -> QueuedTask {
        let priority = self.inherited_priority(&spec.name);
        QueuedTask { spec: QueuedTask::child_spec(spec), priority, not_before_ms: 0, limit: None }
    }

    /// The priority of a child's nearest ancestor that has one.
    pub fn inherited_priority(&self, child: &Name) -> i32 {
        let priority = family::ancestors(child).find_map(|(parent, _)| {
            let started = self.started.get(&parent.name)?;
            (tag(started.run) == parent.run_tag).then_some(started.priority)
        });
        priority.unwrap_or(0)
    }

    /// Adds a task, unless its name is queued already.
    pub fn add(&mut self, task: QueuedTask) {
        if !self.queued.contains_key(&task.spec.name) {
            self.arrivals += 1;
            self.insert(self.arrivals, task);
        }
    }

    /// Adds a task that starts after the live run of its name, if there is one. Cancelling the run
    /// `dropped_with` cancels the task too.
    ///
    /// If the name already has a follow-up of the same kind, that keeps its id and position, and takes the new
    /// arguments and options. Any other queued task of the name becomes the follow-up unchanged.
    pub fn add_follow_up(&mut self, mut task: QueuedTask, dropped_with: Option<Uuid>) {
        let name = task.spec.name.clone();
        let replaces = self.is_follow_up(&name)
            && self.get(&name).is_some_and(|old| old.spec.kind == task.spec.kind);
        match replaces.then(|| self.remove(&name)).flatten() {
            Some((arrival, old)) => {
                task.spec.run = old.spec.run;
                self.insert(arrival, task);
            }
            None => self.add(task),
        }
        self.follow_ups.insert(name, dropped_with.unwrap_or_default());
    }

    pub fn cancel(&mut self, name: &Name, run: Uuid) {
        if let Some(QueuedTask { spec, .. }) = self.remove_run(name, run) {
            self.cancelled.push_back((spec.name, run, spec.kind));
            self.trim_cancelled();
        }
    }

    /// Cancels the queued, attached children of those runs of a task whose [tags](family::tag) match.
    pub fn cancel_children(&mut self, name: &Name, matches: impl Fn(u32) -> bool) {
        let of = |run| Parent { name: name.clone(), run_tag: run };
        let families =
            self.children.range(of(0)..=of(u32::MAX)).filter(|(of, _)| matches(of.run_tag));
        let children = families.flat_map(|(_, children)| children);
        let runs = children.filter_map(|child| Some((child.clone(), self.get(child)?.spec.run)));
        for (child, run) in runs.collect::<Vec<_>>() {
            self.cancel(&child, run.uuid);
        }
    }

    /// Updates the queue with the cluster's run of a name: a queued task may have started, and a started task may have
    /// ended. Returns whether the stored state has changed.
    pub fn observe(&mut self, name: &Name, seen: Option<ObservedRun>) -> bool {
        let size = |queue: &Self| (queue.queued.len(), queue.started.len());
        let before = size(self);
        if self.started.get(name).is_some_and(|it| seen != Some(ObservedRun::Live(it.run))) {
            self.untrack(name);
        }
        if let Some(ObservedRun::Cancelled(run)) = seen {
            self.cancel_children(name, |of| of == tag(run));
        }
        if let Some((arrival, task)) = self.queued.get(name) {
            let (own, follows) = (task.spec.run.uuid, self.follow_ups.get(name));
            match (seen, follows) {
                (Some(seen), _) if seen.run() == own => self.mark_started(name, seen),
                (Some(ObservedRun::Cancelled(run)), Some(of)) if run == *of => {
                    self.cancel(name, own);
                }
                (Some(ObservedRun::Live(_)), Some(_)) => self.order.remove(*arrival, task),
                (_, Some(_)) => self.order.insert(*arrival, task),
                (Some(seen @ ObservedRun::Live(_)), None) => self.mark_started(name, seen),
                (Some(seen), None) if task.joins_any_run() => self.mark_started(name, seen),
                (Some(seen @ ObservedRun::Ended(_)), None) if task.joins_retained_run() => {
                    self.mark_started(name, seen);
                }
                (_, None) => {}
            }
        }
        size(self) != before
    }

    /// The started runs that the queue tracks, because they have a limit or a priority.
    pub fn counted_runs(&self) -> impl Iterator<Item = (&Name, Uuid)> {
        self.started.iter().map(|(name, it)| (name, it.run))
    }

    /// Calls [`Self::observe`] for every name that the queue knows. Needed after the queue has missed changes, and
    /// because its last checkpoint may predate the start of a task.
    pub fn catch_up(&mut self, seen: impl Fn(&Name) -> Option<ObservedRun>) -> bool {
        let tracked = self.started.keys().chain(self.follow_ups.keys());
        let tracked = tracked.chain(self.children.keys().map(|parent| &parent.name));
        let known = self.queued.keys().filter(|name| seen(name).is_some());
        let names: Vec<Name> = tracked.chain(known).cloned().collect();
        names.iter().fold(false, |has_changed, name| self.observe(name, seen(name)) | has_changed)
    }

    /// Makes the tasks whose start time has come eligible to start. Returns the next start time.
    pub fn release_due(&mut self, now_ms: u64) -> Option<u64> {
        while let Some(name) = self.order.pop_due(now_ms) {
            if let Some((arrival, task)) = self.queued.get(&name) {
                self.order.insert(*arrival, task);
            }
        }
        self.order.next_due_ms()
    }

    /// Blocks or unblocks the start of all tasks with a key. The block is not saved in checkpoints.
    pub fn set_key_closed(&mut self, key: &Name, is_closed: bool) {
        self.order.set_closed(key, is_closed);
    }

    /// Like [`Self::set_key_closed`], for the tasks of one kind with the key.
    pub fn set_deferred(&mut self, kind: &Kind, key: &Name, is_deferred: bool) {
        self.order.set_deferred(kind, key, is_deferred);
    }

    /// Returns the task that starts next, apart from tasks of the `refused` kinds.
    pub fn next(&self, refused: &BTreeSet<Kind>) -> Option<&QueuedTask> {
        self.get(self.order.first_ready(refused)?.1)
    }

    /// Whether a task that arrives now would be the next to start.
    pub fn would_be_next(&self, task: &QueuedTask) -> bool {
        let position = QueuePosition::of(u64::MAX, task);
        self.order.first_ready(&BTreeSet::new()).is_none_or(|(first, _)| position < first)
    }

    /// Merges the other side's copy after a partition. Keeps the tasks and the cancellations of both.
    pub fn merge(&mut self, mut other: Self) {
        let mut theirs: Vec<_> = other.queued.into_values().collect();
        theirs.sort_by_key(|(arrival, _)| *arrival);
        theirs.into_iter().for_each(|(_, task)| self.add(task));
        self.follow_ups.append(&mut other.follow_ups);
        self.cancelled.extend(other.cancelled);
        let mut seen = BTreeSet::new();
        self.cancelled.retain(|(name, run, _)| seen.insert((name.clone(), *run)));
        for (name, run) in seen {
            self.remove_run(&name, run);
        }
        self.trim_cancelled();
        other.started.into_iter().for_each(|(name, started)| self.track(name, started));
    }

    fn mark_started(&mut self, name: &Name, seen: ObservedRun) {
        if let (Some((_, task)), ObservedRun::Live(run)) = (self.remove(name), seen) {
            let (key, priority) = (task.limit.map(|(key, _)| key), task.priority);
            if key.is_some() || priority != 0 {
                self.track(name.clone(), StartedRun { run, key, priority });
            }
        }
    }

    fn track(&mut self, name: Name, started: StartedRun) {
        self.untrack(&name);
        started.key.iter().for_each(|key| self.order.take_slot(key));
        self.started.insert(name, started);
    }

    fn untrack(&mut self, name: &Name) {
        if let Some(key) = self.started.remove(name).and_then(|started| started.key) {
            self.order.free_slot(&key);
        }
    }

    fn trim_cancelled(&mut self) {
        self.cancelled.drain(..self.cancelled.len().saturating_sub(MAX_CANCELLED));
    }

    fn insert(&mut self, arrival: u64, task: QueuedTask) {
        let name = task.spec.name.clone();
        self.args_bytes += task.spec.args.len();
        self.order.insert(arrival, &task);
        if let Some((parent, Bond::Attached)) = family::parent_of(&name) {
            self.children.entry(parent).or_default().insert(name.clone());
        }
        self.queued.insert(name, (arrival, task));
    }

    fn remove_run(&mut self, name: &Name, run: Uuid) -> Option<QueuedTask> {
        self.get(name).filter(|task| task.spec.run.uuid == run)?;
        self.remove(name).map(|(_, task)| task)
    }

    fn remove(&mut self, name: &Name) -> Option<(u64, QueuedTask)> {
        let (arrival, task) = self.queued.remove(name)?;
        self.args_bytes -= task.spec.args.len();
        self.order.remove(arrival, &task);
        self.follow_ups.remove(name);
        if let Some((parent, _)) = family::parent_of(name)
            && let Some(children) = self.children.get_mut(&parent)
            && children.remove(name)
            && children.is_empty()
        {
            self.children.remove(&parent);
        }
        Some((arrival, task))
    }
}

const fn tag(uuid: Uuid) -> u32 {
    family::tag(RunId { number: 0, uuid })
}
