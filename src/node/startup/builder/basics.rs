//! The settings that every service needs, and the start.

#[cfg(feature = "redb")]
use std::path::PathBuf;
use std::sync::Arc;

use super::NodeBuilder;
use crate::key::Key;
use crate::node::Node;
use crate::node::shared::error::StartError;
use crate::node::startup::boot;
use crate::node::startup::seeds::Seeds;
use crate::store::Store;
use crate::task::Job;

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
    /// Sets the database that assigns and keeps the tasks in [`Mode::External`](crate::Mode::External). The crate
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
    /// queued tasks continue when such a node returns. `handover can-stop` refuses that stop.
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
