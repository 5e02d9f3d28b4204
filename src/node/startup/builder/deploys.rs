//! The settings for joining and leaving a cluster in a deploy.

use std::sync::Arc;
use std::time::Duration;

use super::NodeBuilder;
use crate::node::Node;

/// # Deploys
impl NodeBuilder {
    /// Sets whether a node with [seeds](Self::seeds) stays unready, and starts nothing, until it has
    /// met its cluster. Default: on.
    ///
    /// A rollout with a wrong key, cluster name or port then halts, and the old nodes keep the
    /// tasks. The node logs why it waits. It is up as soon as one of these holds:
    ///
    /// - It has met a node that is up.
    /// - It has met more than half of the listed nodes, counting itself, and no listed address
    ///   fails the handshake. So a single replica is up once its seeds list it alone, except in a
    ///   mode that needs a peer.
    /// - An operator runs `handover stop-waiting NODE` against it, for example because the other
    ///   listed hosts are lost.
    ///
    /// | seeds | the listed nodes |
    /// |---|---|
    /// | a DNS name | its addresses, which must include the nodes that are not ready yet |
    /// | a list | its entries; a name without an address counts as one absent node |
    /// | [`Seeds::Store`](crate::Seeds::Store) | the nodes that have polled the store in the last 5 s |
    ///
    /// The rule cannot see a cluster that the seeds do not list, as with another headless Service,
    /// another database, or one virtual address for all nodes. Nor can it tell old nodes on another
    /// port or behind a firewall from dead ones, so those must not be outnumbered by new nodes.
    ///
    /// With `false`, a node whose seeds do not answer forms its own cluster after
    /// [`Timing::alone_after`](crate::Timing::alone_after) (60 s), even if its key is wrong. It stays unready if all its tasks
    /// use the mode `Lonely` or `Quorum`, or if a seed answers only over TCP.
    pub fn wait_for_cluster(mut self, on: bool) -> Self {
        self.0.waits_for_cluster = on;
        self
    }

    /// Sets whether a draining node with [seeds](Self::seeds) waits for another node if its tasks
    /// would be lost. Default: on.
    ///
    /// The node keeps running the tasks for its whole [`drain_budget`](Self::drain_budget), and
    /// hands them to the first node that joins. It also waits for the sake of paused, queued and
    /// failed tasks, but not for those that a store, a disk or a remaining peer keeps. A second stop
    /// signal ends the wait.
    pub fn wait_for_successor(mut self, on: bool) -> Self {
        self.0.waits_for_successor = on;
        self
    }

    /// Sets the service's own readiness check, such as a query to its database. Default: none.
    ///
    /// The node calls `check` once it has joined its cluster, and repeats it with pauses of up to
    /// 2 s until it passes once. Until then, [`Node::is_ready`] is false, and tasks go to the nodes
    /// that have passed. The log has the check's last error. A panic counts as a failure, a call
    /// has no time limit, and a drain drops the call.
    ///
    /// The check may start a task and wait for it. So that this cannot block a first start, an
    /// unchecked node takes a task that no checked node can run: at once if [`Node::run`] starts
    /// it, and otherwise after half of [`Timing::alone_after`](crate::Timing::alone_after) (30 s).
    ///
    /// ```
    /// let node = handover::Node::builder("shop").ready_check(|_node| async {
    ///     tokio::net::TcpStream::connect("payments:443").await?;
    ///     Ok(())
    /// });
    /// ```
    pub fn ready_check<F>(mut self, check: impl Fn(Node) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = crate::Result<()>> + Send + 'static,
    {
        self.0.ready_check = Some(Arc::new(move |node| Box::pin(check(node))));
        self
    }

    /// Sets how long a drain may take before the remaining tasks are released. Default: 25 s.
    ///
    /// Releasing takes up to 3 s more, so keep the budget at least 3 s below the time after which
    /// the process is killed. With a budget of zero, tasks are released with their last committed
    /// state. [Protected steps](crate::Task::uninterrupted_for) have their own time.
    ///
    /// A drain that runs short of time begins no further step, and sends each task's last state to
    /// a replica before it hands over more tasks. It does so if handovers still queue after half of
    /// the budget, or are behind schedule in its last `stop_grace`. A [lack of processor
    /// time](crate::nodes#overload) lengthens a drain.
    pub fn drain_budget(mut self, budget: Duration) -> Self {
        self.0.drain_budget = budget;
        self
    }

    /// Sets the delay between the start of a drain and the completion of [`Node::stop_accepting`].
    /// Default: 5 s.
    pub fn accept_delay(mut self, delay: Duration) -> Self {
        (self.0.accept_delay, self.0.has_own_accept_delay) = (delay, true);
        self
    }

    /// Sets the label that identifies this build. Labels are truncated to 1 KiB and compared only
    /// for equality. Default: the environment variable `HANDOVER_REVISION`, or else a hash of the
    /// executable.
    ///
    /// Give each build its own label. Hashing a debug build takes some seconds.
    pub fn revision(mut self, label: impl Into<String>) -> Self {
        self.0.revision = Some(label.into());
        self
    }

    /// Sets the number of the deploy that this process belongs to. Tasks are placed on the nodes
    /// with the highest number. Default: the environment variable `HANDOVER_ROLLOUT`.
    ///
    /// Without numbers, tasks are placed on the revision that was deployed last according to the
    /// nodes' clocks. That rule also handles a rollback correctly.
    pub fn rollout(mut self, number: u64) -> Self {
        self.0.rollout = Some(number);
        self
    }

    /// Sets how many tasks with small states are handed over concurrently. The minimum is 1.
    /// Default: 16. A drain whose handovers have queued for a second uses at least 128 slots.
    /// With a store, eight tasks whose last steps took 500 ms or more share one slot.
    ///
    /// Transfers are limited by size: a new transfer starts while less than 16 MiB is in flight.
    /// Each transfer counts as the size of its state plus 16 MiB divided by `slots`. A task keeps
    /// running until its transfer starts. More slots shorten a drain over a slow network or to slow
    /// disks, but lengthen each task's interruption.
    pub fn transfer_slots(mut self, slots: usize) -> Self {
        self.0.transfer_slots = slots;
        self
    }
}
