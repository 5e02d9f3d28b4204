//! The numbers behind the charts of each kind.

use serde::{Deserialize, Serialize};

use crate::rules::ids::Kind;

/// The events of one kind of task during one period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Stats {
    /// The number of runs that left the queue.
    pub started: u64,
    /// The sum of the times for which those runs had been due.
    pub wait_sum_ms: u64,
    /// The longest of those times.
    pub wait_max_ms: u64,
    /// The number of runs that finished.
    pub finished: u64,
    /// The number of runs that failed.
    pub failed: u64,
    /// The number of attempts that failed, including those that were retried.
    pub failed_attempts: u64,
    /// The highest number of due tasks that were seen waiting. Nodes look every ten seconds.
    pub backlog: u64,
}

impl Stats {
    /// Adds another node's or period's numbers. Keeps the greater `wait_max_ms` and `backlog`.
    pub fn add(&mut self, other: &Self) {
        *self = Self {
            started: self.started.saturating_add(other.started),
            wait_sum_ms: self.wait_sum_ms.saturating_add(other.wait_sum_ms),
            wait_max_ms: self.wait_max_ms.max(other.wait_max_ms),
            finished: self.finished.saturating_add(other.finished),
            failed: self.failed.saturating_add(other.failed),
            failed_attempts: self.failed_attempts.saturating_add(other.failed_attempts),
            backlog: self.backlog.max(other.backlog),
        };
    }
}

/// The [`Stats`] of one kind and period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Sample {
    /// The kind.
    pub kind: Kind,
    /// The period's first minute, counted from the Unix epoch.
    pub minute: u32,
    /// The numbers.
    pub stats: Stats,
}

impl Sample {
    /// Creates a sample.
    pub const fn new(kind: Kind, minute: u32, stats: Stats) -> Self {
        Self { kind, minute, stats }
    }
}
