//! The events of task loops that wait for the control loop. Routine commits go last, and are merged (Rule 37).

use std::collections::{BTreeMap, VecDeque};

use crate::rules::branch::Header;
use crate::rules::ids::Name;
use crate::rules::interface::Event;

/// A queue in which the events of each task stay in order.
#[derive(Debug, Default)]
pub(super) struct TaskEvents {
    urgent: VecDeque<Event>,
    /// The newest routine commit of each task in `order`; none if that has become urgent.
    commits: BTreeMap<Name, Option<Box<Event>>>,
    order: VecDeque<Name>,
}

impl TaskEvents {
    pub(super) fn len(&self) -> usize {
        self.urgent.len() + self.order.len()
    }

    pub(super) fn push(&mut self, event: Event) {
        let earlier = task_of(&event).and_then(|name| self.commits.get_mut(name)?.take());
        let Some(header) = routine_commit(&event) else {
            return self.urgent.extend(earlier.map(|it| *it).into_iter().chain([event]));
        };
        // A rollback may need the last state of an older version.
        let line = |header: &Header| (header.position.epoch, header.state_version);
        let needed = earlier.filter(|it| routine_commit(it).map(line) != Some(line(header)));
        self.urgent.extend(needed.map(|it| *it));
        let name = header.name.clone();
        if self.commits.insert(name.clone(), Some(Box::new(event))).is_none() {
            self.order.push_back(name);
        }
    }

    /// Takes about `max` events. Routine commits get at least a quarter of that.
    pub(super) fn take(&mut self, max: usize) -> Vec<Event> {
        let mut taken: Vec<Event> = self.urgent.drain(..max.min(self.urgent.len())).collect();
        for _ in 0..(max - taken.len()).max(max / 4) {
            let Some(name) = self.order.pop_front() else { break };
            let commit = self.commits.remove(&name).flatten().map(|it| *it);
            // The task may have an earlier event among those that are left.
            match self.urgent.is_empty() {
                true => taken.extend(commit),
                false => self.urgent.extend(commit),
            }
        }
        taken
    }
}

const fn routine_commit(event: &Event) -> Option<&Header> {
    match event {
        Event::Committed { header, is_forced: false, .. } => Some(header),
        _ => None,
    }
}

const fn task_of(event: &Event) -> Option<&Name> {
    match event {
        Event::Committed { header: Header { name, .. }, .. }
        | Event::Stopped { name, .. }
        | Event::FellAsleep { name, .. }
        | Event::Unstoppable { name, .. }
        | Event::RetryDelay { name, .. }
        | Event::Failing { name, .. }
        | Event::BlamedWait { name, .. }
        | Event::EndRequested { name, .. }
        | Event::Ended { name, .. }
        | Event::Stuck { name, .. }
        | Event::Reconciled { name, .. } => Some(name),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::testing::header;

    #[test]
    fn routine_commits_are_merged_and_only_other_tasks_overtake_them() {
        let mut events = TaskEvents::default();
        for (task, seq, forced) in
            [("a", 1, false), ("b", 1, false), ("a", 2, false), ("b", 2, true), ("b", 3, false)]
        {
            let (header, state) = (header(task, 1, seq, "w", b""), bytes::Bytes::new());
            events.push(Event::Committed { header, state, is_forced: forced });
        }
        let show = |event| match event {
            Event::Committed { header, .. } => format!("{}{}", header.name, header.position.seq),
            other => format!("{other:?}"),
        };
        let taken: Vec<String> = events.take(32).into_iter().map(show).collect();
        assert_eq!(taken, ["b1", "b2", "a2", "b3"]);
        assert_eq!(events.len(), 0);
    }
}
