//! The settings that bound time and memory.

use std::time::Duration;

use super::NodeBuilder;

/// # Limits
impl NodeBuilder {
    /// Sets how long `run`, `pause`, `resume` and `cancel` wait for other nodes. The minimum is
    /// 1 ms. Default: 30 s.
    ///
    /// A command waits at most 2.5 times [`Timing::silence_floor`](crate::Timing::silence_floor) for its task's owner.
    pub fn call_timeout(mut self, limit: Duration) -> Self {
        self.0.call_timeout = limit.max(Duration::from_millis(1));
        self
    }

    /// Sets the maximum number of unfinished tasks, on all nodes together, that this node keeps
    /// track of. Each takes a few kilobytes. Default: 100,000.
    ///
    /// At the limit, the node starts no task with a new name, and refuses to keep new names for
    /// other nodes. Ended tasks count only while the cluster has a node of a release without
    /// [`NodeBuilder::max_ended_bytes`].
    ///
    /// Tasks that are queued, or that sleep in the store, do not count. New actors leave a tenth of the
    /// limit to other tasks.
    pub fn max_names(mut self, limit: usize) -> Self {
        self.0.max_names = limit;
        self
    }

    /// Sets the memory for the records of ended tasks, in bytes. Default: 256 MiB.
    ///
    /// Every node keeps a record of about 130 bytes for each ended task that no store answers for.
    /// The record includes the output for [`Timing::retention`](crate::Timing::retention), and lasts for a further
    /// [`Timing::tombstone_retention`](crate::Timing::tombstone_retention) without the output.
    ///
    /// At the limit, the node logs one warning, and evicts the oldest data in this order:
    ///
    /// 1. Outputs over 256 bytes, down to a quarter of the room. `run` still joins such a run.
    /// 2. Records, which `handover_ended_evicted_total` counts. Once all nodes have forgotten a run,
    ///    `run` starts its name again, and a stale copy from a partition or an old disk can resume.
    /// 3. The results of children whose parents may still ask, once they and the failures fill seven
    ///    eighths of the limit.
    /// 4. Failed runs that need an operator, once they alone fill three quarters of it. The first
    ///    screen warns before that, and reports each eviction.
    ///
    /// A failed run's state over 64 KiB stays on one node and its replicas. That node keeps such
    /// states up to the same limit again. Beyond it, the oldest runs stay failed, but cannot be retried.
    ///
    /// The [timelines](crate::inspect::Timeline) of ended flows take up to an eighth of the limit on top
    /// of it. Beyond that, the node drops the oldest timelines, and keeps the ends. Closed actors have
    /// the same limit again, so other tasks never evict them.
    ///
    /// To avoid evictions, raise the limit on every
    /// node, shorten the two periods, or use a store. A new node receives the records from its
    /// peers, and a data directory keeps them through a restart.
    pub fn max_ended_bytes(mut self, limit: usize) -> Self {
        self.0.max_ended_bytes = limit;
        self
    }

    /// Sets how many names one node may hold in a scope through
    /// [`Names::register`](crate::names::Names::register). Each name takes about 200 bytes on every node.
    /// Default: 2,000,000.
    ///
    /// Use the same limit on all nodes, because a node ignores a peer's names beyond its own limit.
    pub fn max_registrations(mut self, limit: usize) -> Self {
        self.0.max_registrations = limit;
        self
    }

    /// Sets how many events a reader of [`Node::events`](crate::Node::events), [`Node::watch`](crate::Node::watch) or
    /// [`Names::follow`](crate::names::Names::follow) may fall behind, from 1 to 1,048,576. Default: 4,096.
    ///
    /// The buffers of the first two streams are allocated at startup.
    pub fn event_backlog(mut self, events: usize) -> Self {
        self.0.event_backlog = events.clamp(1, 1 << 20);
        self
    }
}
