//! The answer to "is the backlog growing?".

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Rest;
use crate::registry::TaskState;
use crate::rules::ids::{Kind, Name};
use crate::rules::rates::Rate;
use crate::store::Stats;

/// The tasks of one kind in the whole cluster. Tasks on a node that did not answer are missing. A
/// large store's numbers can be up to a minute old.
///
/// The table of kinds omits the library's own tasks, such as the queue and schedules, which the
/// overview's summary line counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct KindCounts {
    /// The tasks that are due, and wait in the store or the queue.
    pub waiting: usize,
    /// The waiting tasks that more nodes would start now: a node runs their kind, and no pause, limit or rate delays
    /// them.
    pub startable: usize,
    /// The longest time for which one of the waiting tasks has been due. `None` if no node runs
    /// the kind.
    pub oldest_wait_ms: Option<u64>,
    /// The tasks that are awake on a node, or on their way to another node.
    pub running: usize,
    /// See [`Rest::Sleeping`].
    pub sleeping: usize,
    /// See [`Rest::Held`].
    pub held: usize,
    /// The tasks that were paused one by one.
    pub paused: usize,
    /// The tasks that are parked or quarantined.
    pub parked: usize,
    /// The tasks that have failed, and are still kept.
    pub failed: usize,
    /// The tasks that have finished, within their retention.
    pub finished: usize,
    /// The tasks that were cancelled, within their retention.
    pub cancelled: usize,
}

impl KindCounts {
    pub(crate) const fn count(&mut self, state: TaskState, rest: Rest, tasks: usize) {
        let counter = match (rest, state) {
            (Rest::Sleeping, _) => &mut self.sleeping,
            (Rest::Held, _) => &mut self.held,
            (_, TaskState::Waiting) => &mut self.waiting,
            (_, TaskState::Paused) => &mut self.paused,
            (_, TaskState::Parked | TaskState::Quarantined) => &mut self.parked,
            (_, TaskState::Failed) => &mut self.failed,
            (_, TaskState::Finished) => &mut self.finished,
            (_, TaskState::Cancelled | TaskState::Superseded) => &mut self.cancelled,
            _ => &mut self.running,
        };
        *counter = counter.saturating_add(tasks);
    }
}

/// A key for which calls of [`Cx::throttle`](crate::Cx::throttle) are waiting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ThrottleInfo {
    /// The key.
    pub key: Name,
    /// The rate in the code. An entry of [`Controls::rates`](crate::controls::Controls::rates)
    /// replaces it.
    pub rate: Rate,
    /// The number of calls that wait for their turn.
    pub waiting: usize,
}

/// The time that [`Trends`] cover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Window {
    /// The last hour, in 60 periods of a minute.
    #[default]
    Hour,
    /// The last day, in 96 periods of 15 minutes.
    Day,
}

/// Throughput, failures, waiting time and backlog over time.
///
/// The waiting time runs from the moment at which a task is due until it leaves the queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Trends {
    /// The beginning of the first period.
    pub first_unix_ms: u64,
    /// The length of each period. The last period has not ended yet.
    pub period_ms: u64,
    /// The number of periods.
    pub periods: usize,
    /// One entry for each period, the oldest first, for each kind that had any activity.
    pub kinds: BTreeMap<Kind, Vec<Stats>>,
    /// Whether the numbers come from the store, which nodes update every ten seconds. If not, the
    /// numbers lack the work of processes that have since stopped, or did not answer.
    pub from_store: bool,
}
