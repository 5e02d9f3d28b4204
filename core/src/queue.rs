//! Tasks that wait in a cluster without a store: the state of the task `handover.queue`, and which of them starts next.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::claim::Spec;
use super::ids::{Kind, Name};

/// The queue takes no further task once it has so many, or so many bytes of args. Each change copies all of it.
pub const MOST: (usize, usize) = (50_000, 16 << 20);
/// So many cancelled tasks are remembered.
const CANCELLED: usize = 10_000;

/// A task that waits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiter {
    /// Its run is the one that it will have.
    #[serde(rename = "s")]
    pub spec: Spec,
    /// The higher starts first.
    #[serde(rename = "p")]
    pub priority: i32,
    /// In Unix milliseconds.
    #[serde(rename = "t")]
    pub not_before_ms: u64,
    /// A key, and how many tasks with it may be under way.
    #[serde(rename = "l")]
    pub limit: Option<(Name, u32)>,
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Queue {
    /// Each with its number of arrival.
    waiting: BTreeMap<Name, (u64, Waiter)>,
    arrivals: u64,
    bytes: usize,
    /// Runs with a limit that have started, by their keys.
    under_way: BTreeMap<Name, BTreeMap<Name, Uuid>>,
    cancelled: VecDeque<(Name, Uuid, Kind)>,
}

impl Queue {
    /// How many tasks wait.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The task that waits under a name.
    pub fn get(&self, name: &Name) -> Option<&Waiter> {
        self.waiting.get(name).map(|(_, waiter)| waiter)
    }

    /// The last run of a name that was cancelled while it waited.
    pub fn cancelled(&self, name: &Name) -> Option<(Uuid, &Kind)> {
        self.cancelled.iter().rfind(|(of, ..)| of == name).map(|(_, run, kind)| (*run, kind))
    }

    /// The runs that were cancelled while they waited, oldest first.
    pub fn cancelled_runs(&self) -> impl Iterator<Item = (&Name, Uuid)> {
        self.cancelled.iter().map(|(name, run, _)| (name, *run))
    }

    /// Whether a limit keeps a task waiting.
    pub fn is_blocked(&self, waiter: &Waiter) -> bool {
        let under_way = |key| self.under_way.get(key).map_or(0, BTreeMap::len);
        waiter.limit.as_ref().is_some_and(|(key, max)| under_way(key) >= *max as usize)
    }

    /// Whether it takes no further task.
    pub fn is_full(&self) -> bool {
        self.waiting.len() >= MOST.0 || self.bytes >= MOST.1
    }

    /// Adds a task, unless one waits under its name.
    pub fn add(&mut self, waiter: Waiter) {
        if !self.waiting.contains_key(&waiter.spec.name) {
            self.arrivals += 1;
            self.bytes += waiter.spec.args.len();
            self.waiting.insert(waiter.spec.name.clone(), (self.arrivals, waiter));
        }
    }

    /// Takes a run back that waits.
    pub fn cancel(&mut self, name: &Name, run: Uuid) {
        if let Some(Waiter { spec, .. }) = self.remove_run(name, run) {
            self.cancelled.push_back((spec.name, run, spec.kind));
            self.forget_cancelled();
        }
    }

    /// The name of a waiting task has this run now, which takes a place of its limit.
    pub fn started(&mut self, name: &Name, run: Uuid) {
        if let Some((key, _)) = self.remove(name).and_then(|waiter| waiter.limit) {
            self.under_way.entry(key).or_default().insert(name.clone(), run);
        }
    }

    /// Brings the queue up to date with the cluster, where `run_of` gives a name's run and whether that has ended. A start
    /// may be missing from a checkpoint. Returns whether anything has changed.
    pub fn catch_up(&mut self, run_of: impl Fn(&Name) -> Option<(Uuid, bool)>) -> bool {
        let begun = self.waiting.iter().filter_map(|(name, (_, waiter))| {
            let known = run_of(name).filter(|(run, ended)| !ended || *run == waiter.spec.run.uuid);
            Some((name.clone(), known?.0))
        });
        let begun: Vec<_> = begun.collect();
        begun.iter().for_each(|(name, run)| self.started(name, *run));
        let mut has_changed = !begun.is_empty();
        self.under_way.retain(|_, runs| {
            let before = runs.len();
            runs.retain(|name, run| run_of(name) == Some((*run, false)));
            has_changed |= runs.len() < before;
            !runs.is_empty()
        });
        has_changed
    }

    /// The tasks whose time has come, in the order of their turns; and the next time of another.
    pub fn due(&self, now_ms: u64) -> (Vec<Name>, Option<u64>) {
        let (mut due, later): (Vec<_>, Vec<_>) =
            self.waiting.values().partition(|(_, waiter)| waiter.not_before_ms <= now_ms);
        due.sort_by_key(|(arrival, waiter)| (Reverse(waiter.priority), *arrival));
        let next = later.iter().map(|(_, waiter)| waiter.not_before_ms).min();
        (due.into_iter().map(|(_, waiter)| waiter.spec.name.clone()).collect(), next)
    }

    /// Takes in what another copy has done during a cut: nothing that either side accepted is lost, nor a cancellation.
    pub fn merge(&mut self, other: Self) {
        let mut theirs: Vec<_> = other.waiting.into_values().collect();
        theirs.sort_by_key(|(arrival, _)| *arrival);
        theirs.into_iter().for_each(|(_, waiter)| self.add(waiter));
        self.cancelled.extend(other.cancelled);
        let mut seen = BTreeSet::new();
        self.cancelled.retain(|(name, run, _)| seen.insert((name.clone(), *run)));
        for (name, run) in seen {
            self.remove_run(&name, run);
        }
        self.forget_cancelled();
        for (key, runs) in other.under_way {
            self.under_way.entry(key).or_default().extend(runs);
        }
    }

    fn forget_cancelled(&mut self) {
        self.cancelled.drain(..self.cancelled.len().saturating_sub(CANCELLED));
    }

    fn remove_run(&mut self, name: &Name, run: Uuid) -> Option<Waiter> {
        self.get(name).filter(|waiter| waiter.spec.run.uuid == run)?;
        self.remove(name)
    }

    fn remove(&mut self, name: &Name) -> Option<Waiter> {
        let (_, waiter) = self.waiting.remove(name)?;
        self.bytes = self.bytes.saturating_sub(waiter.spec.args.len());
        Some(waiter)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::ids::RunId;

    const RUN: Uuid = Uuid::max();

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    fn queue(waiters: &[(&str, i32, u64)]) -> Queue {
        let mut queue = Queue::default();
        for &(text, priority, not_before_ms) in waiters {
            let (run, kind) = (RunId { number: 0, uuid: RUN }, Kind::new("k").unwrap());
            let spec =
                Spec { name: name(text), run, kind, args: vec![0; 4096].into(), nodes: None };
            queue.add(Waiter { spec, priority, not_before_ms, limit: Some((name("key"), 1)) });
        }
        queue
    }

    #[test]
    fn turns_go_by_priority_then_by_arrival_once_their_time_has_come() {
        let queue = queue(&[
            ("old", 0, 0),
            ("later", 9, 11),
            ("young", 0, 10),
            ("high", 1, 0),
            ("old", 5, 0),
        ]);
        assert_eq!(queue.due(10), (["high", "old", "young"].map(name).into(), Some(11)));
    }

    #[test]
    fn a_start_that_the_checkpoint_lacks_takes_its_place_until_it_ends() {
        let mut queue = queue(&[("a", 0, 0), ("b", 0, 0)]);
        let knows = |run, ended| move |of: &Name| (*of == name("a")).then_some((run, ended));
        assert!(!queue.catch_up(knows(Uuid::nil(), true)), "the run before it");
        assert!(queue.catch_up(knows(RUN, false)));
        assert!(queue.waiting() == 1 && queue.is_blocked(queue.get(&name("b")).unwrap()));
        assert!(queue.catch_up(knows(RUN, true)));
        assert!(!queue.is_blocked(queue.get(&name("b")).unwrap()));
    }

    #[test]
    fn both_sides_of_a_cut_keep_their_tasks_and_their_cancellations() {
        let side = |own, cancels| {
            let mut queue = queue(&[("x", 0, 0), ("y", 0, 0), (own, 0, 0)]);
            queue.cancel(&name(cancels), RUN);
            queue
        };
        let mut merged = side("a", "x");
        merged.merge(side("b", "y"));
        assert_eq!(merged.due(0).0, ["a", "b"].map(name));
        merged.merge(side("c", "y"));
        assert_eq!(merged.due(0).0, ["a", "b", "c"].map(name));
        assert!(merged.cancelled(&name("y")).is_some());
    }

    #[test]
    fn args_fill_it() {
        let names: Vec<String> = (0..MOST.1 / 4096).map(|number| number.to_string()).collect();
        let mut full = queue(&names.iter().map(|name| (name.as_str(), 0, 0)).collect::<Vec<_>>());
        assert!(full.is_full());
        full.started(&name("7"), RUN);
        assert!(!full.is_full());
    }
}
