//! Counts the tasks on this node that wait without a slot for a rate, so that their number has a bound.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::mutex::Mutex;
use crate::rules::ids::{Kind, Name};

/// The longest time for which one request keeps queued tasks from starting.
pub(crate) const MAX_ADMISSION_DELAY: Duration = Duration::from_secs(4);

/// A kind and a limit key.
pub(crate) type Group = (Kind, Name);

#[derive(Debug, Default)]
pub(crate) struct ThrottledTasks(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    groups: BTreeMap<Group, OfGroup>,
    /// The tasks whose number no hold on a key bounds.
    kinds: BTreeMap<Kind, OfKind>,
}

/// The number of waiting calls of each task.
type Calls = BTreeMap<Name, usize>;

#[derive(Debug, Default)]
struct OfGroup {
    calls: Calls,
    /// A background task holds the group's queued tasks back.
    is_deferred: bool,
}

#[derive(Debug, Default)]
struct OfKind {
    calls: Calls,
    /// With this many tasks, the node takes no more of the kind.
    max: usize,
}

/// A call that waits for a rate.
pub(crate) struct Waiter<'a> {
    pub(crate) task: &'a Name,
    pub(crate) kind: &'a Kind,
    /// The task's kind and limit key, if it has a key.
    pub(crate) group: Option<Group>,
    /// The call waits for the rate of that key.
    pub(crate) is_own_rate: bool,
    /// The slots that the kind can hold.
    pub(crate) slots: usize,
    /// The kind has a `run_timeout`, which counts this wait but not the queue's.
    pub(crate) has_deadline: bool,
}

/// Counts one call until it is dropped.
pub(crate) struct Counted<'a> {
    all: &'a ThrottledTasks,
    waiter: Waiter<'a>,
    counts_for_kind: bool,
}

impl ThrottledTasks {
    /// Counts a call. Once its group's tasks would fill all slots, `hold_back` must start the
    /// background task that calls [`Self::excess`].
    pub(crate) fn count<'a>(
        &'a self,
        waiter: Waiter<'a>,
        hold_back: impl FnOnce(Group),
    ) -> Counted<'a> {
        let Waiter { task, kind, slots, .. } = waiter;
        // Far more than the slots, so that tasks which wait for no rate can pass a backlog.
        let many = slots.saturating_mul(4).max(1000);
        let (mut counts, mut counts_for_kind) = (self.0.lock(), !waiter.is_own_rate);
        if let Some(group) = &waiter.group {
            let tasks = counts.groups.entry(group.clone()).or_default();
            // Holding a group back stops only queued tasks, so one that grows all the same counts for its kind.
            counts_for_kind |= tasks.calls.len() >= many;
            *tasks.calls.entry(task.clone()).or_default() += 1;
            if tasks.calls.len() >= slots && !std::mem::replace(&mut tasks.is_deferred, true) {
                hold_back(group.clone());
            }
        }
        if counts_for_kind {
            let tasks = counts.kinds.entry(kind.clone()).or_default();
            *tasks.calls.entry(task.clone()).or_default() += 1;
            tasks.max = if waiter.has_deadline && waiter.group.is_none() { slots } else { many };
        }
        Counted { all: self, waiter, counts_for_kind }
    }

    /// The number of a group's tasks. `None` if they would not fill the slots, and the background
    /// task has to end.
    pub(crate) fn excess(&self, group: &Group, slots: usize) -> Option<usize> {
        self.edit(group, |tasks| {
            tasks.is_deferred = tasks.calls.len() >= slots.max(1);
            tasks.is_deferred.then_some(tasks.calls.len())
        })
    }

    pub(crate) fn is_deferred(&self, group: &Group) -> bool {
        self.0.lock().groups.get(group).is_some_and(|tasks| tasks.is_deferred)
    }

    /// The kinds of which this node is to take no further task.
    pub(crate) fn saturated_kinds(&self) -> BTreeSet<Kind> {
        let counts = self.0.lock();
        let saturated = counts.kinds.iter().filter(|(_, tasks)| tasks.calls.len() >= tasks.max);
        saturated.map(|(kind, _)| kind.clone()).collect()
    }

    /// Changes a group, and removes it if nothing is left.
    fn edit<T>(&self, group: &Group, change: impl FnOnce(&mut OfGroup) -> T) -> T {
        let groups = &mut self.0.lock().groups;
        let tasks = groups.entry(group.clone()).or_default();
        let result = change(tasks);
        if tasks.calls.is_empty() && !tasks.is_deferred {
            groups.remove(group);
        }
        result
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        let Waiter { task, kind, group, .. } = &self.waiter;
        let uncount = |calls: &mut Calls| match calls.get_mut(*task) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = calls.remove(*task),
        };
        if let Some(group) = group {
            self.all.edit(group, |tasks| uncount(&mut tasks.calls));
        }
        let kinds = &mut self.all.0.lock().kinds;
        if let Some(tasks) = kinds.get_mut(*kind).filter(|_| self.counts_for_kind) {
            uncount(&mut tasks.calls);
            if tasks.calls.is_empty() {
                kinds.remove(*kind);
            }
        }
    }
}
