//! The builder: one method for each setting.

#[cfg(feature = "redb")]
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::boot;
use super::seeds::Seeds;
use super::settings::Settings;
use crate::clock::SharedClock;
use crate::key::{Key, Keyring};
use crate::net::{Network, NetworkLimits};
use crate::node::Node;
use crate::node::shared::error::StartError;
use crate::node::shared::executor::Executor;
use crate::rules::machine::OnLostState;
use crate::rules::mode::Mode;
use crate::rules::placement::{Rebalancing, Strategy};
use crate::rules::timing::Timing;
use crate::store::Store;
use crate::task::Job;

/// The settings of a node. Call [`NodeBuilder::start`] to start the node.
///
/// Most services need only the methods down to [Deploys](#deploys). Each method states its default,
/// and [`NodeBuilder::explain`] describes what the settings guarantee.
///
/// ```no_run
/// # async fn example(import: impl handover::Task, secret: &str) -> handover::Result<()> {
/// use handover::{Key, Node, Seeds};
///
/// let node = Node::builder("shop")
///     .task(import)
///     .data_dir("/var/lib/shop")
///     .listen("0.0.0.0:7946")
///     .seeds(Seeds::Dns("shop-headless:7946".into()))
///     .key(Key::from_secret(secret)?)
///     .start()
///     .await?;
/// # Ok(()) }
/// ```
#[must_use = "a node starts with `start().await`"]
pub struct NodeBuilder(pub(crate) Settings);

impl std::fmt::Debug for NodeBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeBuilder")
            .field("cluster", &self.0.cluster)
            .field("listen", &self.0.listen)
            .finish_non_exhaustive()
    }
}

/// # Create a node
impl Node {
    /// Returns a builder for a node of the named cluster. Nodes of different clusters never
    /// communicate. [`Node::from_env`] also reads the settings from the environment.
    ///
    /// Give each cluster its own name or [key](NodeBuilder::key), including the clusters of tests
    /// that run in parallel. A node keeps probing the address of a dead peer. If another cluster
    /// with the same name and key starts a node at that address, the two clusters merge and tasks
    /// move between them.
    pub fn builder(cluster: impl Into<String>) -> NodeBuilder {
        NodeBuilder(Settings::new(cluster.into()))
    }
}

/// # Register tasks and start
impl NodeBuilder {
    /// Registers a kind of task, so that this node can run tasks of that kind. The node then needs
    /// a [`store`](Self::store), a [`data_dir`](Self::data_dir) or [`in_memory`](Self::in_memory).
    pub fn task<J: Job>(mut self, task: J) -> Self {
        if let Err(error) = self.0.kinds.register(task) {
            self.0.bad_task.get_or_insert(error);
        }
        self
    }

    /// Declares that this process is the cluster's only node, as on a laptop or in a test.
    /// [`start`](Self::start) then returns a ready node, unless that takes over 5 s. The setting
    /// implies [`in_memory`](Self::in_memory).
    ///
    /// After a crash and a restart, it resumes the tasks of its store or data directory within a
    /// second, because it waits neither for peers nor for the failure timeout of its predecessor.
    ///
    /// A second process fails to start if it has the same data directory. With a store, it also
    /// fails if it has this setting, and the same cluster name, node id and temporary directory:
    /// see [`StartError::AlreadyRunning`]. Any other process is an ordinary second node, and loses
    /// no task to this one.
    ///
    /// The setting shortens `solo_after` and `gossip_interval` of the [timing](Self::timing).
    /// It shortens no failure timeout: a file lock proves that the previous process is dead. With a
    /// store, the file is in `TMPDIR`. Without that file, as after a reboot or in a new container,
    /// the restart takes as long as it does without this setting.
    ///
    /// A kill looks like a crash. With a data directory, three kills in a row, each within about
    /// two seconds of the start, can [quarantine](crate::Task#poison-tasks) a task.
    pub fn single_process(mut self) -> Self {
        self.0.is_single_process = true;
        self.in_memory()
    }

    /// Opens the sockets and the data directory, and starts looking for peers.
    ///
    /// The call returns as soon as the node listens. Use [`Node::wait_ready`] to wait until it has
    /// joined the cluster. Tasks run on the runtime on which you call this method.
    ///
    /// A [`single_process`](Self::single_process) is ready already. Under `start_paused`, the node
    /// follows tokio's clock, or fails with [`StartError::PausedClock`].
    ///
    /// Unreachable seeds are not an error. The node reports them in an event and keeps trying.
    ///
    /// # Errors
    /// See [`StartError`]. A failed start leaves nothing running. If you drop the future, anything
    /// that it started shuts down by itself.
    pub async fn start(mut self) -> Result<Node, StartError> {
        let origins = self.0.apply_environment()?;
        let checked = self.0.check().map_err(|error| origins.blame(error))?;
        let chosen = checked.settings.data_dir.clone().filter(|_| origins.has_default_directory);
        let node = boot::start(checked).await.map_err(|error| origins.blame(error))?;
        if let Some(path) = chosen {
            tracing::info!(target: "handover::node", path = %path.display(), "this node keeps its tasks in a default data directory: set HANDOVER_DATA_DIR to choose another");
        }
        Ok(node)
    }
}

/// # Join a cluster
impl NodeBuilder {
    /// Sets the node's id, which should stay the same across restarts. Default: the id that the
    /// [data directory](Self::data_dir) remembers, or else the host name.
    ///
    /// The id has at most 64 bytes and no control characters. Do not give two running processes the
    /// same id. The cluster distinguishes them by their sessions, but an operator cannot. So set
    /// the id if two nodes share a host.
    pub fn node_id(mut self, id: impl Into<String>) -> Self {
        self.0.node_id = Some(id.into());
        self
    }

    /// Sets the `IP:PORT` to listen on, for both UDP and TCP. Default: a free port on loopback. Any
    /// address other than loopback requires a [`NodeBuilder::key`].
    pub fn listen(mut self, address: impl ToString) -> Self {
        self.0.listen = address.to_string();
        self
    }

    /// Sets where this node finds its first peers. Default: no seeds.
    pub fn seeds(mut self, seeds: impl Into<Seeds>) -> Self {
        (self.0.seeds, self.0.has_own_seeds) = (seeds.into(), true);
        self
    }

    /// Sets the cluster's secret key. Without a key, the node listens only on loopback, where any
    /// local process can join the cluster.
    pub fn key(self, key: Key) -> Self {
        self.keyring(key.into())
    }
}

/// # Keep and queue tasks
impl NodeBuilder {
    /// Sets the database that assigns and keeps the tasks in [`Mode::External`]. The crate
    /// `handover-postgres` provides a store.
    ///
    /// All nodes must use the same store. The node's mode becomes `External`, unless you choose
    /// another with [`NodeBuilder::mode`].
    ///
    /// # Adding a store to a running cluster
    /// `docs/operations/changing.md` has the steps. Once every node has the store, the nodes import
    /// their runs. Starts, commands and signals wait while the paused, failed and queued tasks are
    /// copied. If the database or a node fails, the import continues later. A node without a data
    /// directory delays its drain for the import, by up to half of `drain_budget`.
    ///
    /// - An imported run's end and retention count from the import.
    /// - Its timeline lacks its earlier commands. A cancelled flow loses its timeline.
    /// - A run whose stored record has no priority gets the priority 0.
    /// - A data directory that returns after the import brings back any rate that was removed
    ///   since.
    ///
    /// # If a deploy forgets the store
    /// A node that learns of the store from a peer or from its disk reports `store_missing`. It
    /// ignores the store's pauses and rates, and its parents start their finished children again.
    /// It refuses to create an actor, or to read one that it does not know.
    /// Restore the setting, and the rows continue. Tasks that were started meanwhile are imported,
    /// and `handover status` names them for an hour. If such a name has an unfinished run in the
    /// store, that run continues instead.
    pub fn store(mut self, store: impl Store) -> Self {
        self.0.store = Some(Arc::new(store));
        self
    }

    /// Sets a directory that belongs to this node alone and is kept across restarts. Default: none,
    /// except for a lone node of [`Node::from_env`].
    ///
    /// The directory remembers its node's id, and refuses another [`node_id`](Self::node_id). Never
    /// start a second node on a copy of it: that node would replace the first.
    ///
    /// With data directories, checkpoints survive a stop of the whole cluster, and a restarted node
    /// replaces its previous session at once.
    ///
    /// If only some nodes have a directory, stop those nodes last. Otherwise a restart of the
    /// cluster resumes the tasks from the time at which the last of them left.
    ///
    /// This method needs the default feature `redb`.
    ///
    /// # After a stop of all nodes
    /// Without a store, the restarted nodes wait for each other, depending on how they stopped:
    ///
    /// - One after another: no task resumes or starts until the last node returns with its
    ///   directory. A second stop signal, or the end of `drain_budget`, has the same result.
    /// - Together: tasks resume after at most `boot_wait`. New tasks wait while more than
    ///   `replicas` nodes are absent, because those nodes may have the only copies of a name.
    /// - In a crash: the nodes wait for each other for at most `boot_wait`.
    ///
    /// A waiting node is ready. Starts, signals, calls and `output` wait, and commands to tasks are
    /// refused. For ten minutes after the restart, each returning node gets its share of the tasks.
    /// A node that has missed a whole period of operation cannot know that: start it after the
    /// others, or empty its directory.
    ///
    /// Keep the calls that wait out of your readiness check, or an ordered start cannot continue.
    ///
    /// If a node is gone for good, [`StopWaiting`](crate::nodes::NodeOrder::StopWaiting) ends the wait.
    #[cfg(feature = "redb")]
    pub fn data_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.0.data_dir = Some(path.into());
        self
    }

    /// Lets a node with kinds of tasks start without a [`store`](Self::store) and a
    /// [`data_dir`](Self::data_dir). Default: such a node fails with [`StartError::NoStorage`].
    ///
    /// Its tasks then survive deploys and crashes on the other nodes, but **are lost when all nodes
    /// stop**. This is only a permission: a store or a data directory beside it still applies.
    pub fn in_memory(mut self) -> Self {
        self.0.allows_memory = true;
        self
    }

    /// Enables [`Node::enqueue`] in a cluster without a store. Enable it on all nodes.
    ///
    /// The queue is the state of a built-in task, `handover.queue`, which does not count against
    /// `max_running`. Like any task, the queue is replicated and moves during a deploy. It survives
    /// a stop of all nodes only if they have data directories.
    ///
    /// The queue holds at most 50,000 tasks or 16 MiB of arguments. Saving new tasks copies the
    /// whole queue, so enqueue many tasks concurrently, not one after another. During a network
    /// partition, only the side with a [majority](Self::require_majority) enqueues and starts tasks.
    /// The copies of the queue are merged when the partition heals. A retried
    /// task does not return to the queue. It waits on a node for its key's limit and rate, ahead of
    /// queued tasks.
    ///
    /// If the last node with this setting stops, the others keep `handover.queue` parked. The
    /// queued tasks continue when such a node returns. [`Node::can_stop`] refuses that stop.
    pub fn queue(self) -> Self {
        self.task(crate::node::backend::queue::QueueTask)
    }

    /// Sets the number of slots: the maximum number of steps that run at once on this node. The
    /// node accepts new tasks only while a slot is free. Default: 10,000.
    ///
    /// A task holds no slot while it sleeps, backs off, or waits for a message or a child. When it
    /// wakes, it takes the next free slot, ahead of tasks that have not begun. A task that never
    /// waits lets woken tasks go first between two of its steps. To limit tasks from their start to
    /// their end, use [`Enqueue::limit`](crate::Enqueue::limit).
    pub fn max_running(mut self, limit: u32) -> Self {
        self.0.max_running = limit;
        self
    }
}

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
    /// | [`Seeds::Store`] | the nodes that have polled the store in the last 5 s |
    ///
    /// The rule cannot see a cluster that the seeds do not list, as with another headless Service,
    /// another database, or one virtual address for all nodes. Nor can it tell old nodes on another
    /// port or behind a firewall from dead ones, so those must not be outnumbered by new nodes.
    ///
    /// With `false`, a node whose seeds do not answer forms its own cluster after
    /// [`Timing::alone_after`] (60 s), even if its key is wrong. It stays unready if all its tasks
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
    /// it, and otherwise after half of [`Timing::alone_after`] (30 s).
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
    /// # Ok::<(), handover::InvalidTiming>(())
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
    /// # Ok::<(), handover::StartError>(())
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

/// # Placement
impl NodeBuilder {
    /// Names the node's zone: a group of machines that can fail together, such as an availability
    /// zone or a rack. Default: the environment variable `HANDOVER_ZONE`, or else no zone.
    ///
    /// Each task's copies are spread over the zones, so that the task survives the loss of one
    /// zone. A forced checkpoint waits for a replica in another zone.
    ///
    /// The name has at most 255 bytes and no control characters. Surrounding whitespace is removed,
    /// and an empty name leaves the default.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.0.zone = Some(zone.into());
        self
    }

    /// Names the machine on which the node runs, so that copies go to other machines. Default: the
    /// environment variable `HANDOVER_HOST`. The name follows the rules of [`Self::zone`].
    ///
    /// Nodes without this name count as one machine if they share a Linux kernel, or on other
    /// systems an IP address. So only virtual machines and sandboxed containers need the name.
    pub fn host(mut self, host: impl Into<String>) -> Self {
        self.0.host = Some(host.into());
        self
    }

    /// Sets labels that describe this node, such as its role or hardware. [`Node::run_on`] selects
    /// nodes by label.
    ///
    /// A node has at most 64 labels. Each label has at most 64 bytes and no control characters.
    pub fn labels<L: Into<String>>(mut self, labels: impl IntoIterator<Item = L>) -> Self {
        self.0.labels = labels.into_iter().map(Into::into).collect();
        self
    }

    /// Sets how this node chooses an owner for the tasks that it starts or hands over. Default: the
    /// least loaded node.
    pub fn strategy(mut self, strategy: Strategy) -> Self {
        self.0.strategy = strategy;
        self
    }

    /// Makes this node move tasks away whenever its load is clearly higher than that of other
    /// nodes, for example after a node joins. Default: no rebalancing.
    ///
    /// A task that moves is delayed between two steps, and loses anything in memory that is not
    /// part of its state.
    pub fn rebalance(mut self, how: Rebalancing) -> Self {
        self.0.rebalancing = Some(how);
        self
    }
}

/// # Addresses, keys and traffic
impl NodeBuilder {
    /// Sets the `IP:PORT` at which other nodes reach this node.
    ///
    /// The default is the listen address. If the listen address is `0.0.0.0` or `[::]`, the default
    /// is this host's address on the route to its peers. The node begins with the route to its
    /// seeds, and corrects the address when a peer answers. Port 0 means the listen port.
    /// `start` rejects an address that does not identify a single host, such as `0.0.0.0` or a
    /// multicast address.
    ///
    /// A peer uses the advertised address only after it has sent a datagram there and received this
    /// node's reply from that address. Until then, the peer replies to the source address of this
    /// node's datagrams. Forwarded container ports and NAT pass this check. On a host with several
    /// addresses, listen on the advertised address.
    ///
    /// An address that you set is never corrected. If a starting node and a peer both advertise
    /// addresses that fail the check, the node stays unready and reports `unreachable_address`.
    pub fn advertise(mut self, address: impl ToString) -> Self {
        self.0.advertise = Some(address.to_string());
        self
    }

    /// Restricts the addresses that peers may advertise to these networks, such as `10.0.0.0/8`.
    /// Default: no restriction.
    ///
    /// This node always probes an advertised address before using it, so that a peer cannot direct
    /// traffic at a third party. With this setting, an address outside the networks is not even
    /// probed, unless the peer's own datagrams come from that address. If nodes are behind NAT or
    /// in containers, include the networks of their published addresses.
    pub fn advertised_within<N: ToString>(mut self, networks: impl IntoIterator<Item = N>) -> Self {
        self.0.advertised_within = networks.into_iter().map(|n| n.to_string()).collect();
        self
    }

    /// Sets several keys, for use during a key rotation.
    pub fn keyring(mut self, keyring: Keyring) -> Self {
        self.0.keyring = Some(keyring);
        self
    }

    /// Limits the traffic that this node accepts from unauthenticated senders and sends to silent
    /// peers. Default: [`NetworkLimits::default`].
    pub fn network_limits(mut self, limits: NetworkLimits) -> Self {
        self.0.network_limits = limits;
        self
    }
}

/// # Limits
impl NodeBuilder {
    /// Sets how long `run`, `pause`, `resume` and `cancel` wait for other nodes. The minimum is
    /// 1 ms. Default: 30 s.
    ///
    /// A command waits at most 2.5 times [`Timing::silence_floor`] for its task's owner.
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
    /// The record includes the output for [`Timing::retention`], and lasts for a further
    /// [`Timing::tombstone_retention`] without the output.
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
    /// [`Names::register`](crate::Names::register). Each name takes about 200 bytes on every node.
    /// Default: 2,000,000.
    ///
    /// Use the same limit on all nodes, because a node ignores a peer's names beyond its own limit.
    pub fn max_registrations(mut self, limit: usize) -> Self {
        self.0.max_registrations = limit;
        self
    }

    /// Sets how many events a reader of [`Node::events`], [`Node::watch`] or
    /// [`Names::watch`](crate::Names::watch) may fall behind, from 1 to 1,048,576. Default: 4,096.
    ///
    /// The buffers of the first two streams are allocated at startup.
    pub fn event_backlog(mut self, events: usize) -> Self {
        self.0.event_backlog = events.clamp(1, 1 << 20);
        self
    }
}

/// # Simulations
impl NodeBuilder {
    /// Replaces the system's network, for simulations.
    pub fn network(mut self, network: Arc<dyn Network>) -> Self {
        (self.0.network, self.0.routes) = (network, None);
        self
    }

    /// Replaces the system's clock, for simulations.
    pub fn clock(mut self, clock: SharedClock) -> Self {
        (self.0.clock, self.0.has_own_clock) = (clock, true);
        self
    }

    /// Sets where the node's internal work runs. Default: [`Executor::OwnThread`].
    pub fn executor(mut self, executor: Executor) -> Self {
        self.0.executor = executor;
        self
    }
}
