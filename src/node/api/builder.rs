//! Describing a node.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use super::error::StartError;
use super::executor::Executor;
use crate::clock::{SharedClock, SystemClock};
use crate::key::{Key, Keyring};
use crate::net::{Network, NetworkLimits, SystemNetwork};
use crate::node::Node;
use crate::node::startup::boot;
use crate::node::startup::seeds::Seeds;
use crate::rules::ids::{Label, NodeId};
use crate::rules::limits;
use crate::rules::machine::OnLostState;
use crate::rules::mode::{Mode, Voters};
use crate::rules::placement::Rebalancing;
use crate::rules::placement::Strategy;
use crate::rules::timing::Timing;
use crate::store::Store;
use crate::task::{Job, Kinds, RegisterError};

/// Ends the process.
pub(crate) type LastResort = Arc<dyn Fn() + Send + Sync>;

/// What a user says of a node, unchecked.
pub(crate) struct Settings {
    pub(crate) cluster: String,
    pub(crate) node_id: Option<String>,
    pub(crate) listen: String,
    pub(crate) advertise: Option<String>,
    pub(crate) seeds: Seeds,
    pub(crate) keyring: Option<Keyring>,
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) kinds: Kinds,
    pub(crate) bad_task: Option<RegisterError>,
    pub(crate) revision: Option<String>,
    pub(crate) rollout: Option<u64>,
    /// None for the mode's preset.
    pub(crate) timing: Option<Timing>,
    /// None for `external` with a store, and `available` without.
    pub(crate) chosen_mode: Option<Mode>,
    pub(crate) store: Option<Arc<dyn Store>>,
    pub(crate) store_grace: Duration,
    pub(crate) voters: Vec<String>,
    pub(crate) last_resort: LastResort,
    pub(crate) end_if_blocked: bool,
    pub(crate) replicas: usize,
    pub(crate) drain_budget: Duration,
    pub(crate) accept_delay: Duration,
    pub(crate) call_timeout: Duration,
    pub(crate) max_running: u32,
    pub(crate) transfer_slots: usize,
    pub(crate) checkpoint_interval: Duration,
    pub(crate) checkpoint_bytes: usize,
    pub(crate) max_names: usize,
    pub(crate) max_registrations: usize,
    pub(crate) known_dead: bool,
    pub(crate) event_backlog: usize,
    pub(crate) on_lost_state: OnLostState,
    pub(crate) labels: Vec<String>,
    pub(crate) strategy: Strategy,
    pub(crate) rebalancing: Option<Rebalancing>,
    pub(crate) network_limits: NetworkLimits,
    pub(crate) advertised_within: Vec<String>,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) clock: SharedClock,
    pub(crate) executor: Executor,
}

/// Describes a node; [`NodeBuilder::start`] starts it.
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

impl NodeBuilder {
    pub(crate) fn new(cluster: String) -> Self {
        Self(Settings {
            cluster,
            node_id: None,
            listen: "127.0.0.1:0".into(),
            advertise: None,
            seeds: Seeds::None,
            keyring: None,
            data_dir: None,
            kinds: Kinds::default(),
            bad_task: None,
            revision: None,
            rollout: None,
            timing: None,
            chosen_mode: None,
            store: None,
            store_grace: Duration::from_secs(60),
            voters: Vec::new(),
            last_resort: Arc::new(|| std::process::abort()),
            end_if_blocked: false,
            replicas: 2,
            drain_budget: Duration::from_secs(25),
            accept_delay: Duration::from_secs(5),
            call_timeout: Duration::from_secs(30),
            max_running: 10_000,
            transfer_slots: crate::rules::window::SLOTS,
            checkpoint_interval: Duration::from_secs(1),
            checkpoint_bytes: 1 << 20,
            max_names: 100_000,
            max_registrations: 2_000_000,
            known_dead: true,
            event_backlog: 4096,
            on_lost_state: OnLostState::default(),
            labels: Vec::new(),
            strategy: Strategy::default(),
            rebalancing: None,
            network_limits: NetworkLimits::default(),
            advertised_within: Vec::new(),
            network: Arc::new(SystemNetwork),
            clock: Arc::new(SystemClock),
            executor: Executor::default(),
        })
    }

    /// The node's stable name, the same after a restart: at most 64 bytes, no control characters. Default:
    /// the host's name. Two processes should not share one at a time: they are two sessions, told
    /// apart wherever it matters, but no person can tell which is which.
    pub fn node_id(mut self, id: impl Into<String>) -> Self {
        self.0.node_id = Some(id.into());
        self
    }

    /// What tells this node from others, such as its zone or its hardware: [`Node::run_on`] chooses by that. At most 64
    /// labels, each of at most 64 bytes without control characters.
    pub fn labels<L: Into<String>>(mut self, labels: impl IntoIterator<Item = L>) -> Self {
        self.0.labels = labels.into_iter().map(Into::into).collect();
        self
    }

    /// Where tasks go that are started through this node, or that it hands over. Default: to whoever runs the least.
    pub fn strategy(mut self, strategy: Strategy) -> Self {
        self.0.strategy = strategy;
        self
    }

    /// Has this node give tasks away whenever it has clearly more to do than others, as after one has joined. Each move
    /// costs a task the time from one step to the next, and what it has in memory besides its state. Default: tasks stay
    /// where they are.
    pub fn rebalance(mut self, how: Rebalancing) -> Self {
        self.0.rebalancing = Some(how);
        self
    }

    /// Where to listen, as `IP:PORT`, for datagrams and streams alike. Default: a free port of
    /// loopback. Anything but loopback needs a [`NodeBuilder::key`].
    pub fn listen(mut self, address: impl ToString) -> Self {
        self.0.listen = address.to_string();
        self
    }

    /// The `IP:PORT` that others reach this node by. Default: the address listened on; when that is
    /// `0.0.0.0` or `[::]`, the address this host uses to reach the first seed.
    ///
    /// Port 0 stands for the port listened on. An address of no single host, like `0.0.0.0` or a
    /// multicast group's, is refused at the start.
    ///
    /// Peers use it once a datagram of this node has come from there, in answer to one sent there; until
    /// then they answer to where its datagrams come from. Forwarded ports of containers and NAT satisfy
    /// that. On a host with several addresses, listen on the one that is advertised.
    pub fn advertise(mut self, address: impl ToString) -> Self {
        self.0.advertise = Some(address.to_string());
        self
    }

    /// Networks (`10.0.0.0/8`) that peers may advertise addresses of. Default: any.
    ///
    /// Whatever a peer advertises is used only once an echo has come from there, so that nobody can
    /// direct this node's traffic at a third party. With networks given, an address outside of them is
    /// not even probed, unless the peer's own datagrams come from there. Give the networks of published
    /// addresses too where containers or NAT stand in between.
    pub fn advertised_within<N: ToString>(mut self, networks: impl IntoIterator<Item = N>) -> Self {
        self.0.advertised_within = networks.into_iter().map(|n| n.to_string()).collect();
        self
    }

    /// What the node takes from strangers and spends on silent peers. Default:
    /// [`NetworkLimits::default`].
    pub fn network_limits(mut self, limits: NetworkLimits) -> Self {
        self.0.network_limits = limits;
        self
    }

    /// Where the first peers are found. Default: none.
    pub fn seeds(mut self, seeds: impl Into<Seeds>) -> Self {
        self.0.seeds = seeds.into();
        self
    }

    /// The cluster's key. Without one, the node refuses to listen on anything but loopback, where
    /// any local process can take part.
    pub fn key(self, key: Key) -> Self {
        self.keyring(key.into())
    }

    /// The cluster's keys, while one replaces another.
    pub fn keyring(mut self, keyring: Keyring) -> Self {
        self.0.keyring = Some(keyring);
        self
    }

    /// A directory of this node's own, kept across restarts: checkpoints survive the loss of the
    /// whole cluster, and a restarted node replaces its former self at once. Default: none, all in memory.
    #[cfg(feature = "redb")]
    pub fn data_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.0.data_dir = Some(path.into());
        self
    }

    /// Registers a task: this node can run its kind.
    pub fn task<J: Job>(mut self, task: J) -> Self {
        if let Err(error) = self.0.kinds.register(task) {
            self.0.bad_task.get_or_insert(error);
        }
        self
    }

    /// The label of this build, cut to 1 KiB; only equality matters. Default: `HANDOVER_REVISION` from the
    /// environment, or else a hash of the executable.
    pub fn revision(mut self, label: impl Into<String>) -> Self {
        self.0.revision = Some(label.into());
        self
    }

    /// The number of the deploy that this process is part of: tasks go to the nodes with the highest.
    /// Default: `HANDOVER_ROLLOUT` from the environment. Without numbers they go to the revision that
    /// came last, as far as the nodes' clocks tell, which also gets a rollback right.
    pub fn rollout(mut self, number: u64) -> Self {
        self.0.rollout = Some(number);
        self
    }

    /// The durations the node lives by; all nodes should have the same. Default: [`Timing::of_mode`].
    ///
    /// ```
    /// use handover::{Node, Timing};
    /// use std::time::Duration;
    ///
    /// let mut timing = Timing::default();
    /// timing.gossip_interval = Duration::from_millis(250);
    /// timing.silence_floor = Duration::from_secs(4); // taken over after 4 s of silence instead of 10
    /// timing.alone_after = Duration::from_secs(30); // one of two nodes, cut off, goes on after 30 s
    /// timing.stop_grace = Duration::from_secs(2); // to end a step when its task is paused or cancelled
    /// timing.check()?; // `start` does the same, and refuses what cannot hold
    /// let node = Node::builder("shop").timing(timing);
    /// # Ok::<(), handover::InvalidTiming>(())
    /// ```
    pub fn timing(mut self, timing: Timing) -> Self {
        self.0.timing = Some(timing);
        self
    }

    /// What the node does when it cannot tell a dead peer from a cut; all nodes should do the same. A kind of tasks
    /// can have a mode of its own ([`Task::mode`](crate::Task::mode)). Default: [`Mode::Available`], and with a
    /// [store](NodeBuilder::store) [`Mode::External`].
    pub fn mode(mut self, mode: Mode) -> Self {
        self.0.chosen_mode = Some(mode);
        self
    }

    /// The store that decides about tasks in [`Mode::External`] and keeps them, the same on all nodes: a database, as with
    /// the crate `handover-postgres`. That mode becomes the node's, unless [`NodeBuilder::mode`] names another.
    pub fn store(mut self, store: impl Store) -> Self {
        self.0.store = Some(Arc::new(store));
        self
    }

    /// Lets tasks [wait](Node::enqueue) in a cluster without a store; all nodes should do the same. The queue is the state of a
    /// task, `handover.queue`, which takes no place of `max_running`: it moves in a deploy, has replicas, and outlives a stop of
    /// all nodes only with data directories. It holds 50,000 tasks or 16 MiB of args. Each change copies all of it, so enqueue
    /// many tasks at once rather than one after the other. During a cut each side has a copy and keeps limits for itself; the
    /// copies are merged afterwards.
    pub fn queue(self) -> Self {
        self.task(crate::node::waiting::queue::Keeper)
    }

    /// How long tasks in [`Mode::External`] begin further steps while their store does not answer. Then they pause until it
    /// does. If only this node is cut off, from the store and from its peers, its tasks can run twice for that long; the
    /// store accepts the writes of one copy. Default: 60 s; less than 3 s counts as 3 s.
    pub fn store_grace(mut self, grace: Duration) -> Self {
        self.0.store_grace = grace.max(Duration::from_secs(3));
        self
    }

    /// The ids of the nodes that decide in [`Mode::Quorum`], the same list on every node, whatever its own mode: three
    /// or five, of which one or two may be away. Nodes with another list are no voters for this one. To change it, add
    /// or remove one node at a time, on all nodes, before the next. Keep as many [`replicas`](Self::replicas) as voters may
    /// be away at once: those that are could otherwise have all copies of a task's state. Default: none.
    pub fn voters<V: Into<String>>(mut self, nodes: impl IntoIterator<Item = V>) -> Self {
        self.0.voters = nodes.into_iter().map(Into::into).collect();
        self
    }

    /// How this process is ended where a task in [`Mode::Quorum`] goes on after its time to stop, since another node is
    /// about to run it: a closure that does not return, or a step without an `await`. The same
    /// where the last handle of the node is dropped, or its own thread panics, and such code still runs after half of
    /// [`Timing::silence_floor`](crate::Timing::silence_floor). Called on the node's own thread.
    /// Where it does not end the process, the mode does not keep its promise. [`NodeBuilder::end_if_blocked`] uses it, too.
    /// Default: [`std::process::abort`], the one place where the library ends a process.
    pub fn last_resort(mut self, end: impl Fn() + Send + Sync + 'static) -> Self {
        self.0.last_resort = Arc::new(end);
        self
    }

    /// Whether the process ends, as [`NodeBuilder::last_resort`] says, when nothing has run for
    /// [`Timing::silence_floor`](crate::Timing::silence_floor) on the runtime that this node was started on. That is so when
    /// steps without an `await`, or anything else, block all of its threads: the tasks of this node stand still, and as long as the
    /// process lives no other node takes them. Such a node is not ready, and says why, whatever is chosen here. The process goes on where its tasks would be lost with
    /// it: no other node is there, nor a data directory. Default: off.
    pub fn end_if_blocked(mut self, on: bool) -> Self {
        self.0.end_if_blocked = on;
        self
    }

    /// How many other nodes keep each checkpoint, as far as there are so many. With 0 this node alone
    /// has them, in memory or in its data directory. Default: 2, so that two nodes of three can die at once; at most 64.
    pub fn replicas(mut self, replicas: usize) -> Self {
        self.0.replicas = replicas;
        self
    }

    /// How long a drain may take before what is left is released, which takes up to three seconds
    /// more. Keep it at least that much under the time until the process is killed. Zero is allowed:
    /// tasks are then released from their last commits. Default: 25 s.
    pub fn drain_budget(mut self, budget: Duration) -> Self {
        self.0.drain_budget = budget;
        self
    }

    /// How long after the start of a drain [`Node::stop_accepting`] completes. Default: 5 s.
    pub fn accept_delay(mut self, delay: Duration) -> Self {
        self.0.accept_delay = delay;
        self
    }

    /// How long `run`, `pause`, `resume` and `cancel` wait for other nodes; at least 1 ms. Default: 30 s.
    pub fn call_timeout(mut self, limit: Duration) -> Self {
        self.0.call_timeout = limit.max(Duration::from_millis(1));
        self
    }

    /// How many tasks run here at most; what is paused or parked here takes no room. Default: 10,000.
    pub fn max_running(mut self, limit: u32) -> Self {
        self.0.max_running = limit;
        self
    }

    /// How many tasks with small states are handed over at once; at least 1. Default: 16.
    ///
    /// Transfers are bounded by bytes: one begins while less than 16 MiB are in transfer, and each
    /// counts as its state plus 16 MiB divided by `slots`. A task works on until its turn comes.
    /// More slots shorten a drain over a slow network or to slow disks, and lengthen each gap.
    pub fn transfer_slots(mut self, slots: usize) -> Self {
        self.0.transfer_slots = slots;
        self
    }

    /// How much work may go unsaved: a task is checkpointed after a step when `interval` has passed
    /// since its last checkpoint. At most `bytes` of a task's state are written per interval: a state
    /// that is n times as long waits n intervals. Default: 1 s and 1 MiB.
    pub fn checkpoint_every(mut self, interval: Duration, bytes: usize) -> Self {
        self.0.checkpoint_interval = interval;
        self.0.checkpoint_bytes = bytes;
        self
    }

    /// How many names the node remembers at most, about 2 KB each; beyond that it starts none and
    /// refuses to keep those of others. Default: 100,000.
    pub fn max_names(mut self, limit: usize) -> Self {
        self.0.max_names = limit;
        self
    }

    /// How many names a node may hold in a scope ([`Names::register`](crate::Names::register)), some 250 bytes each on
    /// every node. Of a node that holds more the others leave the rest out, so set it alike on all. Default: 2,000,000.
    pub fn max_registrations(mut self, limit: usize) -> Self {
        self.0.max_registrations = limit;
        self
    }

    /// Whether a peer whose links break and whose address refuses connections counts as dead at once,
    /// rather than after the silence floor. Switch it off where a firewall, or a proxy that dies
    /// before the process, can refuse in a living node's name. Default: on.
    pub fn known_dead(mut self, on: bool) -> Self {
        self.0.known_dead = on;
        self
    }

    /// How many events a reader of [`Node::events`], [`Node::watch`] or [`Names::watch`](crate::Names::watch) may be behind,
    /// from 1 to 1,048,576; for the first two room is made at the start. Default: 4,096.
    pub fn event_backlog(mut self, events: usize) -> Self {
        self.0.event_backlog = events.clamp(1, 1 << 20);
        self
    }

    /// What to do with a task whose newest acknowledged state is lost. Default: park it.
    pub fn on_lost_state(mut self, choice: OnLostState) -> Self {
        self.0.on_lost_state = choice;
        self
    }

    /// Another network than the system's: for simulations.
    pub fn network(mut self, network: Arc<dyn Network>) -> Self {
        self.0.network = network;
        self
    }

    /// Another clock than the system's: for simulations.
    pub fn clock(mut self, clock: SharedClock) -> Self {
        self.0.clock = clock;
        self
    }

    /// Where the node's own work runs. Default: [`Executor::OwnThread`].
    pub fn executor(mut self, executor: Executor) -> Self {
        self.0.executor = executor;
        self
    }

    /// Opens sockets and data directory and starts to look for peers. Returns as soon as the node
    /// listens; [`Node::wait_ready`] waits until it takes part. Tasks run on the runtime this is called on.
    ///
    /// Seeds that do not answer are no error: the node goes on trying, with an event.
    ///
    /// # Errors
    /// See [`StartError`]; nothing is left behind. If the future is dropped, what had been started ends
    /// by itself.
    pub async fn start(self) -> Result<Node, StartError> {
        let checked = self.0.check()?;
        boot::start(checked).await
    }
}

/// A node's settings, checked.
pub(crate) struct Config {
    pub(crate) settings: Settings,
    pub(crate) timing: Timing,
    pub(crate) voters: Voters,
    pub(crate) node_id: NodeId,
    pub(crate) labels: Vec<Label>,
    pub(crate) listen: SocketAddr,
    pub(crate) advertise: Option<SocketAddr>,
    pub(crate) advertised_within: Vec<IpNet>,
    pub(crate) keyring: Keyring,
}

impl Settings {
    pub(crate) fn mode(&self) -> Mode {
        let default = if self.store.is_some() { Mode::External } else { Mode::default() };
        self.chosen_mode.unwrap_or(default)
    }

    /// Everything that can be told without touching the outside.
    pub(crate) fn check(mut self) -> Result<Config, StartError> {
        if let Some(error) = self.bad_task.take() {
            return Err(error.into());
        }
        crate::rules::ids::check_cluster(&self.cluster)?;
        let node_id = match &self.node_id {
            Some(id) => NodeId::new(id)?,
            None => host_name()?,
        };
        let labels = self.labels.iter().map(Label::new).collect::<Result<Vec<_>, _>>()?;
        if labels.len() > limits::OF_ONE {
            return Err(StartError::TooManyLabels { limit: limits::OF_ONE });
        }
        let modes: Vec<Mode> = self.kinds.modes().into_values().chain([self.mode()]).collect();
        // What `quorum` needs is right for the others too, and voters keep time with those that they vote for.
        let is_quorum = modes.contains(&Mode::Quorum) || !self.voters.is_empty();
        let preset = if is_quorum { Mode::Quorum } else { self.mode() };
        let timing = self.timing.take().unwrap_or_else(|| Timing::of_mode(preset));
        timing.check()?;
        let voters = self.voters.iter().map(NodeId::new).collect::<Result<Voters, _>>()?;
        for mode in modes {
            timing.check_mode(mode)?;
            check_mode(mode, &voters, self.store.is_some())?;
        }
        self.network_limits.check()?;
        let advertised_within = self
            .advertised_within
            .iter()
            .map(|text| parse_network(text))
            .collect::<Result<_, _>>()?;
        let listen = parse("listen", &self.listen)?;
        let advertise = match &self.advertise {
            Some(text) => Some(one_host(parse("advertise", text)?)?),
            None => None,
        };
        if let Seeds::Addresses(seeds) = &self.seeds {
            seeds.iter().try_for_each(|seed| check_seed(*seed))?;
        }
        let keyring = match self.keyring.take() {
            Some(keyring) => keyring,
            // No secret, and the same for all: what keeps clusters apart is their name.
            None if listen.ip().is_loopback() => Key::derived("loopback").into(),
            None => return Err(StartError::ListenWithoutKey(listen)),
        };
        Ok(Config {
            settings: self,
            timing,
            voters,
            node_id,
            labels,
            listen,
            advertise,
            advertised_within,
            keyring,
        })
    }
}

/// Whether this build does what a mode promises.
fn check_mode(mode: Mode, voters: &Voters, has_store: bool) -> Result<(), StartError> {
    match mode {
        Mode::Available | Mode::Lonely => Ok(()),
        Mode::Quorum if !voters.is_empty() => Ok(()),
        Mode::Quorum => Err(StartError::Mode {
            mode,
            why: "nobody votes: name the nodes that do, the same on every node (`voters`)",
        }),
        Mode::External if has_store => Ok(()),
        Mode::External => {
            Err(StartError::Mode { mode, why: "nobody decides: give the node its `store`" })
        }
        _ => Err(StartError::Mode { mode, why: "this build does not keep what it promises" }),
    }
}

fn parse(what: &'static str, text: &str) -> Result<SocketAddr, StartError> {
    text.parse().map_err(|error: std::net::AddrParseError| StartError::InvalidAddress {
        what,
        text: text.to_owned(),
        why: error.to_string(),
    })
}

/// Peers that are told of any other address look for this node in vain, and nobody says why.
fn one_host(address: SocketAddr) -> Result<SocketAddr, StartError> {
    match no_host(address.ip().to_canonical()) {
        None => Ok(address),
        Some(why) => Err(StartError::UnreachableAdvertised { address, why }),
    }
}

fn check_seed(seed: SocketAddr) -> Result<(), StartError> {
    let no_port = (seed.port() == 0).then_some("its port is 0");
    match no_host(seed.ip().to_canonical()).or(no_port) {
        None => Ok(()),
        Some(why) => Err(StartError::InvalidSeed { name: seed.to_string(), why: why.to_owned() }),
    }
}

/// What an address is that no single host can be reached by.
fn no_host(ip: IpAddr) -> Option<&'static str> {
    match ip {
        _ if ip.is_unspecified() => Some("good to listen on and nothing that others can send to"),
        _ if ip.is_multicast() => Some("a multicast group's address"),
        IpAddr::V4(ip) if ip.is_broadcast() => Some("the broadcast address"),
        _ => None,
    }
}

fn parse_network(text: &str) -> Result<IpNet, StartError> {
    let network = text.parse().or_else(|error: ipnet::AddrParseError| {
        // One address is a network of one.
        text.parse::<IpAddr>().map(IpNet::from).map_err(|_| error)
    });
    network.map_err(|error| StartError::InvalidNetwork {
        text: text.to_owned(),
        why: error.to_string(),
    })
}

fn host_name() -> Result<NodeId, StartError> {
    let name = rustix::system::uname();
    let name = name.nodename().to_string_lossy();
    NodeId::new(name.as_ref()).map_err(|error| StartError::NoHostName(error.to_string()))
}
