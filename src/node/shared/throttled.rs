//! Counts the tasks on this node that wait without a slot for the rate of their own key.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::mutex::Mutex;
use crate::rules::ids::{Kind, Name};

/// The longest time for which one request keeps queued tasks from starting.
pub(crate) const MAX_ADMISSION_DELAY: Duration = Duration::from_secs(4);

/// A kind and a limit key.
pub(crate) type Group = (Kind, Name);

#[derive(Debug, Default)]
pub(crate) struct ThrottledTasks(Mutex<BTreeMap<Group, Tasks>>);

#[derive(Debug, Default)]
struct Tasks {
    /// The number of waiting calls of each task.
    calls: BTreeMap<Name, usize>,
    /// A background task holds the group's queued tasks back.
    is_deferred: bool,
}

/// Counts one call until it is dropped.
pub(crate) struct Counted<'a> {
    all: &'a ThrottledTasks,
    group: &'a Group,
    task: &'a Name,
}

impl ThrottledTasks {
    /// Counts a call of a task whose kind has this many slots. Once the group's tasks would fill
    /// them all, `hold_back` must start the background task that calls [`Self::excess`].
    ///
    /// Returns `None` if the call has to keep its slot. That bounds the tasks where deferring has no effect, as with
    /// the queue of an older release.
    pub(crate) fn count<'a>(
        &'a self,
        (group, task): (&'a Group, &'a Name),
        slots: usize,
        hold_back: impl FnOnce(),
    ) -> Option<Counted<'a>> {
        let mut groups = self.0.lock();
        let tasks = groups.entry(group.clone()).or_default();
        if tasks.calls.len() >= slots.saturating_mul(4).max(1000) {
            return None;
        }
        *tasks.calls.entry(task.clone()).or_default() += 1;
        if tasks.calls.len() >= slots && !std::mem::replace(&mut tasks.is_deferred, true) {
            hold_back();
        }
        Some(Counted { all: self, group, task })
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
        self.0.lock().get(group).is_some_and(|tasks| tasks.is_deferred)
    }

    /// Changes a group, and removes it if nothing is left.
    fn edit<T>(&self, group: &Group, change: impl FnOnce(&mut Tasks) -> T) -> T {
        let mut groups = self.0.lock();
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
        self.all.edit(self.group, |Tasks { calls, .. }| match calls.get_mut(self.task) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = calls.remove(self.task),
        });
    }
}
