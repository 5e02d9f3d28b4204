//! The settings for crashes and partitions.

use std::sync::Arc;
use std::time::Duration;

use super::NodeBuilder;
use crate::node::shared::error::StartError;
use crate::rules::machine::OnLostState;
use crate::rules::mode::Mode;
use crate::rules::timing::Timing;

/// # Crashes and partitions
impl NodeBuilder {
    /// Sets what the node does when it cannot tell a dead peer from a network partition. Use the
    /// same mode on all nodes.
    ///
    /// A kind of task can override the mode with [`Task::mode`](crate::Task::mode). Default:
    /// [`Mode::Available`], or [`Mode::External`] if the node has a [store](NodeBuilder::store).
    pub fn mode(mut self, mode: Mode) -> Self {
        self.0.chosen_mode = Some(mode);
        self
    }

    /// Sets the ids of the nodes that vote in [`Mode::Quorum`]. Default: no voters.
    ///
    /// Give every node the same list, whatever its own mode. This node ignores the votes of nodes
    /// that have a different list. Three voters tolerate one unavailable voter, and five tolerate
    /// two. To change the list, add or remove one voter at a time, and update all nodes before the
    /// next change.
    ///
    /// Set [`replicas`](Self::replicas) to at least the number of voters that may be unavailable at
    /// once. Otherwise, the unavailable voters could hold every copy of a task's state.
    pub fn voters<V: Into<String>>(mut self, nodes: impl IntoIterator<Item = V>) -> Self {
        self.0.voters = nodes.into_iter().map(Into::into).collect();
        self
    }

    /// Sets how many other nodes keep a copy of each checkpoint, up to 64. Default: 2, so that two
    /// of three nodes can die at once.
    ///
    /// A smaller cluster keeps as many copies as it can. With 0, only this node has the
    /// checkpoints, in memory or in its data directory.
    ///
    /// The module [`placement`](crate::placement#where-copies-are-kept) says which nodes get the
    /// copies.
    pub fn replicas(mut self, replicas: usize) -> Self {
        self.0.replicas = replicas;
        self
    }

    /// Sets how often a task's state is saved. Default: 1 s and 1 MiB.
    ///
    /// The state of the last completed step is saved once `interval` has passed since the task's last
    /// checkpoint. `bytes` limits how much of a task's state is written per interval. For example,
    /// a state of three times `bytes` is saved every three intervals.
    pub fn checkpoint_every(mut self, interval: Duration, bytes: usize) -> Self {
        self.0.checkpoint_interval = interval;
        self.0.checkpoint_bytes = bytes;
        self
    }

    /// Sets the node's timeouts and intervals. Use the same values on all nodes. Default:
    /// [`Timing::of_mode`].
    ///
    /// ```
    /// use handover::{Node, Timing};
    /// use std::time::Duration;
    ///
    /// let mut timing = Timing::default();
    /// timing.gossip_interval = Duration::from_millis(250);
    /// timing.silence_floor = Duration::from_secs(4); // take over after 4 s of silence, not 10 s
    /// timing.alone_after = Duration::from_secs(30); // a node without peers takes over after 30 s
    /// timing.stop_grace = Duration::from_secs(2); // time to finish a step on pause or cancel
    /// timing.check()?; // `start` runs the same check
    /// let node = Node::builder("shop").timing(timing);
    /// # Ok::<(), handover::errors::InvalidTiming>(())
    /// ```
    pub fn timing(mut self, timing: Timing) -> Self {
        self.0.timing = Some(timing);
        self
    }

    /// Sets whether a peer is declared dead at once when its connections break and its address
    /// refuses new ones. Default: on.
    ///
    /// The peer's host must also refuse a datagram, by ICMP. Without that refusal, the peer must
    /// leave probes unanswered for 0.6 s and a round trip.
    ///
    /// With this setting off, the node always waits for the failure timeout (`silence_floor`). Turn
    /// it off if a firewall, or a proxy that dies before the process, can refuse connections to a
    /// live node while its datagrams are lost or its process stalls.
    pub fn known_dead(mut self, on: bool) -> Self {
        self.0.known_dead = on;
        self
    }

    /// Sets whether this node confirms anything only while it hears a majority of the members, in
    /// [`Mode::Available`] and [`Mode::Lonely`]. Default: on.
    ///
    /// Without a majority, the node starts no new run, and confirms no saved answer, event, signal,
    /// enqueue or command. Such calls wait for their time limit, and then fail with an error named
    /// `NoMajority`. Inside a step they wait without limit, and use up no attempt. Running tasks
    /// continue, but one that takes calls or signals cannot finish.
    ///
    /// The members are the nodes with kinds. A node stops counting when it announces its drain, is
    /// [known to be killed](Self::known_dead), or is declared dead by a majority. Half of the members
    /// suffice if the oldest is among them. If most hosts are lost at once, the others continue when
    /// the [seeds' DNS name](crate::Seeds::Dns) has omitted those hosts for `alone_after`, or on
    /// [`StopWaiting`](crate::nodes::NodeOrder::StopWaiting).
    ///
    /// With this setting off, each side of a partition confirms by itself, and an isolated node
    /// after `alone_after`. One side's answers are then lost, and a new run can start on both sides,
    /// with different idempotency keys.
    pub fn require_majority(mut self, on: bool) -> Self {
        self.0.requires_majority = on;
        self
    }

    /// Sets what happens to a task whose newest acknowledged checkpoint is lost. Default: the task
    /// is parked.
    ///
    /// A state also counts as lost if its node goes while acknowledgements are overdue: after 2 s
    /// for a run's first checkpoint, and with the default also after 12 s for a later one.
    ///
    /// After a restart of all nodes, the default also waits for the nodes that stopped last. The
    /// other choices wait for `boot_wait`, and then continue from the available states.
    /// `data_dir` describes that wait.
    pub fn on_lost_state(mut self, choice: OnLostState) -> Self {
        self.0.on_lost_state = choice;
        self
    }

    /// Sets how long tasks in [`Mode::External`] keep starting steps while the store is
    /// unavailable. Default: 60 s. Values under 3 s count as 3 s.
    ///
    /// After this time, the tasks pause until the store responds. If this node alone is isolated
    /// from both the store and its peers, its tasks can run twice for this long. The store accepts
    /// the writes of only one copy.
    pub fn store_grace(mut self, grace: Duration) -> Self {
        self.0.store_grace = grace.max(Duration::from_secs(3));
        self
    }

    /// States that this node has no [store](Self::store) on purpose, although its cluster uses one or
    /// has used one. Otherwise the first screen reports the missing store. The tasks in the store stay
    /// there. See `docs/operations/changing.md`.
    pub fn without_store(mut self) -> Self {
        (self.0.store, self.0.has_left_store) = (None, true);
        self
    }

    /// Sets whether to end the process, through [`NodeBuilder::last_resort`], when the tasks'
    /// runtime is blocked. Default: off.
    ///
    /// The runtime counts as blocked when nothing has run on it for
    /// [`Timing::silence_floor`](crate::Timing::silence_floor). This happens when all of its
    /// threads are blocked, for example by steps without an `await`. The node's tasks then stall,
    /// and no other node takes them over while the process lives.
    ///
    /// With either setting, a blocked node is not ready and reports why. The process is never ended
    /// if its tasks would be lost, that is, if there is neither another node nor a data directory.
    ///
    /// Turn the setting on if your platform restarts crashed processes.
    pub fn end_if_blocked(mut self, on: bool) -> Self {
        self.0.end_if_blocked = on;
        self
    }

    /// Sets the function that ends the process when a task in [`Mode::Quorum`] cannot be stopped.
    /// Default: [`std::process::abort`]. The library ends a process in no other way.
    ///
    /// The node calls the function on its own thread in these cases:
    ///
    /// - The task still runs after its deadline to stop, and another node is about to start it. A
    ///   blocking closure that does not return, or a step without an `await`, can cause this.
    /// - The node's last clone was dropped or its own thread panicked, and such code still runs
    ///   after half of [`Timing::silence_floor`](crate::Timing::silence_floor).
    /// - [`NodeBuilder::end_if_blocked`] is on, and the runtime is blocked.
    ///
    /// If the function does not end the process, `Quorum` cannot guarantee that a task runs only
    /// once at a time.
    pub fn last_resort(mut self, end: impl Fn() + Send + Sync + 'static) -> Self {
        self.0.last_resort = Arc::new(end);
        self
    }

    /// Describes the guarantees of this configuration: how soon tasks are taken over, how long a
    /// task can run twice, how much work a crash repeats, and which grace period the process needs.
    /// Each returned string covers one topic. The wording may change between releases. The method
    /// opens no socket and no file.
    ///
    /// ```
    /// let promises = handover::Node::builder("shop").node_id("shop-0").explain()?;
    /// assert!(promises.iter().any(|text| text.contains("within 13.2 s")));
    /// # Ok::<(), handover::errors::StartError>(())
    /// ```
    ///
    /// # Errors
    /// Returns the error with which [`NodeBuilder::start`] would refuse these settings. `start` can
    /// still fail for other reasons, such as a port that is in use.
    pub fn explain(mut self) -> Result<Vec<String>, StartError> {
        let origins = self.0.apply_environment()?;
        Ok(self.0.check().map_err(|error| origins.blame(error))?.promises().sentences())
    }
}
