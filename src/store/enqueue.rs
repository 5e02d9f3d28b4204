//! The conditions under which a task waits.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::clock::ms;
use crate::rules::ids::{InvalidName, Name};

/// How a task waits in [`Node::enqueue`](crate::Node::enqueue). By default it starts as soon as a node has room, after
/// those that were enqueued before it.
///
/// ```
/// use handover::Enqueue;
/// use std::time::Duration;
///
/// let how = Enqueue::default().priority(10).after(Duration::from_secs(60)).limit("customer/7", 3)?;
/// # Ok::<(), handover::InvalidName>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Enqueue {
    /// See [`Enqueue::priority`].
    pub priority: i32,
    /// See [`Enqueue::at`]; in Unix milliseconds.
    pub not_before_ms: Option<u64>,
    /// See [`Enqueue::limit`].
    pub limit: Option<Limit>,
    /// See [`Enqueue::again`].
    pub again: bool,
}

/// How many tasks with a key may be under way in the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limit {
    /// Follows the rules of names.
    pub key: Name,
    /// At least 1.
    pub max: u32,
}

impl Enqueue {
    /// The end of the year 9999, which every database can write.
    const LATEST_MS: u64 = 253_402_300_799_000;

    /// Tasks of a higher priority start first. Default: 0. No running task is stopped for another.
    pub const fn priority(mut self, priority: i32) -> Self {
        self.priority = priority;
        self
    }

    /// The task does not start before this time, by the store's clock.
    pub fn at(mut self, time: SystemTime) -> Self {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        self.not_before_ms = Some(ms(since).min(Self::LATEST_MS));
        self
    }

    /// As [`Enqueue::at`], from now by this machine's clock.
    pub fn after(self, delay: Duration) -> Self {
        self.at(SystemTime::now() + delay.min(Duration::from_millis(Self::LATEST_MS)))
    }

    /// The task starts only while fewer than `max` tasks with this key are under way: started and not ended, paused ones
    /// included. A `max` of 0 counts as 1. A task has one limit; the last call sets it.
    ///
    /// # Errors
    /// The key breaks the rules of names.
    pub fn limit(mut self, key: impl AsRef<str>, max: u32) -> Result<Self, InvalidName> {
        self.limit = Some(Limit { key: Name::new(key)?, max: max.clamp(1, i32::MAX as u32) });
        Ok(self)
    }

    /// Begins another run if the name's last one has ended, as [`Node::rerun`](crate::Node::rerun) does.
    pub const fn again(mut self) -> Self {
        self.again = true;
        self
    }
}
