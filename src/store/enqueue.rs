//! The conditions under which a task waits.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::clock::ms;
use crate::rules::ids::{InvalidName, Name};

/// Options for [`Node::enqueue`](crate::Node::enqueue): priority, start time and concurrency limit.
/// By default, tasks start in the order in which they were enqueued, as soon as a node has
/// capacity.
///
/// [Children](crate::Cx::child) start before other tasks of their priority. A task that waits for
/// its start time, a suitable node, or its key's limit, pause or rate does not delay the tasks
/// behind it.
///
/// ```
/// use handover::Enqueue;
/// use std::time::Duration;
///
/// let how = Enqueue::default().priority(10).after(Duration::from_secs(60)).limit("customer/7", 3)?;
/// # Ok::<(), handover::errors::InvalidName>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Enqueue {
    /// The task's priority. See [`Enqueue::priority`].
    pub priority: i32,
    /// The earliest start time, in Unix milliseconds. See [`Enqueue::at`].
    pub not_before_ms: Option<u64>,
    /// The task's concurrency limit. See [`Enqueue::limit`].
    pub limit: Option<Limit>,
    /// Whether a new run replaces an ended run of the same name. See [`Enqueue::again`].
    pub again: bool,
    /// Whether a new run follows a run that has started. See [`Enqueue::follow_up`].
    pub follow_up: bool,
}

/// A cluster-wide limit on the number of tasks with the same key that have started and not ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limit {
    /// The key that the limited tasks share. It must be valid as a task name.
    pub key: Name,
    /// The maximum number of tasks, at least 1.
    pub max: u32,
}

impl Enqueue {
    /// The end of the year 9999, which every database can write.
    pub(crate) const LATEST_MS: u64 = 253_402_300_799_000;

    /// Sets the priority. Tasks with a higher priority start first, but never preempt a running
    /// task. Default: 0.
    pub const fn priority(mut self, priority: i32) -> Self {
        self.priority = priority;
        self
    }

    /// Sets the earliest time at which the task may start. With a store, the store's clock decides.
    pub fn at(mut self, time: SystemTime) -> Self {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        self.not_before_ms = Some(ms(since).min(Self::LATEST_MS));
        self
    }

    /// Like [`Enqueue::at`], with the time `delay` from now on this machine's clock.
    pub fn after(self, delay: Duration) -> Self {
        self.at(SystemTime::now() + delay.min(Duration::from_millis(Self::LATEST_MS)))
    }

    /// Sets a concurrency limit. The task starts only while fewer than `max` tasks with this key
    /// have started and not ended, including sleeping and paused tasks. A `max` of 0 counts as 1.
    /// A task has at most one limit, so a later call replaces the earlier limit.
    ///
    /// The limit holds for the whole cluster. Without a store, each side of a partition has the
    /// whole limit. [`Node::run`](crate::Node::run) ignores limits.
    ///
    /// # Errors
    /// The key is not valid as a task name.
    pub fn limit(mut self, key: impl AsRef<str>, max: u32) -> Result<Self, InvalidName> {
        self.limit = Some(Limit { key: Name::new(key)?, max: max.clamp(1, i32::MAX as u32) });
        Ok(self)
    }

    /// Gives the task a key without a concurrency limit, so that you can
    /// [pause](crate::Node::pause_all) the key or [set its rate](crate::Node::set_rate). The key of
    /// [`Enqueue::limit`] serves the same purpose, and each of the two calls replaces the other.
    ///
    /// A key is case-sensitive, and can group tasks of different kinds. Children do not inherit it, but
    /// their parent can [pass it on](crate::Cx::limited).
    ///
    /// # Errors
    /// The key is not valid as a task name.
    pub fn key(self, key: impl AsRef<str>) -> Result<Self, InvalidName> {
        self.limit(key, u32::MAX)
    }

    /// Starts a new run if the name's previous run has ended, as
    /// [`Node::rerun`](crate::Node::rerun) does.
    ///
    /// If that run was cancelled and is still in its last step, the new run waits for that step.
    pub const fn again(mut self) -> Self {
        self.again = true;
        self
    }

    /// Makes sure that a run of this name starts after this call, for data that may have changed
    /// while the task ran.
    ///
    /// If the name's run has started and not ended, one more run is enqueued when that run finishes
    /// or fails. Further calls until then join that follow-up, and replace its arguments and
    /// options. Cancelling the current run also drops its follow-up. A run that has not started is
    /// joined, and a run that has ended is replaced, as with [`Enqueue::again`].
    ///
    /// A queued run that the call joins keeps its own arguments.
    pub const fn follow_up(mut self) -> Self {
        (self.again, self.follow_up) = (true, true);
        self
    }
}
