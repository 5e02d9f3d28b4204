//! A simulated cluster for the machine alone: virtual time, a network with one-way partitions, and task loops that
//! count.
//!
//! Gossip, links, stores and loops are the simplest that keep their contracts, so that a failing
//! test points at a rule. The same seed gives the same run.

mod actions;
mod faults;
mod gossip;
mod links;
mod loops;
mod observer;
mod process;
mod time;
mod users;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use uuid::Uuid;

use crate::branch::Header;
use crate::claim::{Claim, Phase};
use crate::ids::{Kind, Name, NodeId, RunId, SessionId};
use crate::interface::{CallError, Congestion, Event, FenceDeadlines, Notice};
use crate::lease::Epoch;
use crate::machine::Machine;
use crate::message::Message;
use crate::mode::Mode;
use crate::reconcile::{Choice, Side};
use crate::record::NodeState;
use crate::time::Time;
use crate::window::TransferWindow;
use gossip::{DatagramHeader, Published};
use loops::Loop;
use time::Due;

pub(super) use faults::{CrashTrigger, Fate, Fault, Noise};
pub(super) use observer::{Coverage, Stretch};
pub(super) use process::{Disk, Setup, Stored};

pub(super) const MS: Duration = Duration::from_millis(1);

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub session: SessionId,
    pub machine: Machine,
    pub setup: Setup,
    pub alive: bool,
    pub disk: Disk,
    loops: BTreeMap<Name, Loop>,
    gossip: BTreeMap<SessionId, Rc<Published>>,
    pub header: DatagramHeader,
    /// Send time of the newest datagram of each peer that arrived here.
    seen: BTreeMap<SessionId, Time>,
    heartbeat_at: BTreeMap<SessionId, Time>,
    suspected: BTreeSet<SessionId>,
    permit: Time,
    /// The times from which tasks in the fencing modes may start no step.
    fences: FenceDeadlines,
    /// When its machine is woken next.
    wakes: Time,
    /// The state version that the machine has chosen for each kind.
    pub writes: BTreeMap<Kind, u32>,
    pub notices: Vec<(Time, Notice)>,
    pub replies: BTreeMap<u64, Result<RunId, CallError>>,
    pub owners: BTreeMap<Name, Claim>,
    /// The runs that were found on disk, each with its best checkpoint.
    pub found: BTreeMap<Name, Option<Header>>,
    /// The owners and phases that lookups have shown for each name, with their times.
    pub shown: BTreeMap<Name, Vec<(Time, SessionId, Phase)>>,
    /// The newest run of each name that this node has shown as ended, and since when.
    pub ended: BTreeMap<Name, (RunId, Time)>,
    pub drained: Option<Time>,
    pub left: Option<Time>,
    /// How many peers acknowledged the goodbye, and how many were sent one.
    pub goodbye: Option<(usize, usize)>,
    /// Checkpoints written from now on fail.
    pub disk_full: bool,
    /// The end of a pause by SIGSTOP.
    paused: Option<Time>,
    /// How far the machine's clock is behind [`World::now`], because it was frozen.
    clock_lag: Duration,
    /// For each task, the newest commit for which a forced checkpoint would have returned.
    pub durable_seq: BTreeMap<Name, u64>,
    /// Tasks that hold a transfer slot.
    slots: TransferWindow,
    pub congestion: Congestion,
    /// The highest epoch published of each name (L2).
    epochs: BTreeMap<Name, Epoch>,
    /// Names whose claim or loop has changed since the last check (L6).
    changed: BTreeSet<Name>,
    inbox: VecDeque<Event>,
}

#[derive(Clone, Debug)]
pub(super) struct World {
    pub now: Time,
    /// The wall clock of all nodes at time zero, in seconds.
    pub unix: u64,
    pub nodes: BTreeMap<SessionId, Node>,
    pub stretches: Vec<Stretch>,
    pub coverage: Coverage,
    /// The runs that a node's poll has claimed as short. Only these may start without a published claim, once.
    short_runs: BTreeSet<(SessionId, Uuid)>,
    pub finished: BTreeMap<Name, Vec<(RunId, u64)>>,
    queue: BTreeMap<(Time, u64), Due>,
    sequence: u64,
    partitions: BTreeSet<(NodeId, NodeId)>,
    /// Sessions whose gossip is ignored, as if their clocks were days ahead.
    pub implausible: BTreeSet<SessionId>,
    /// Gossip pushes in flight. Changes within two milliseconds travel together.
    pushes: BTreeSet<(SessionId, SessionId)>,
    links: BTreeSet<(SessionId, SessionId)>,
    /// The links that have broken since [`World::take_relinked`] last returned them.
    broken_links: BTreeSet<(SessionId, SessionId)>,
    pub rng: SmallRng,
    calls: u64,
    boot_count: u64,
    pub step: Duration,
    pub goal: u64,
    /// Names whose step hangs and cannot be stopped.
    pub stuck: BTreeSet<Name>,
    /// Names that no code can open.
    pub unreadable: BTreeSet<Name>,
    /// Names that the code of a revision cannot open.
    pub unreadable_by: BTreeSet<(Name, &'static str)>,
    /// How often each unreadable task was tried.
    pub refused: BTreeMap<Name, u64>,
    /// Names whose code kills its process.
    pub poison: BTreeSet<Name>,
    /// Names whose code crashes its process as soon as it may leave a wait.
    pub crash_on_wake: BTreeSet<Name>,
    /// How often each other task was allowed to leave a wait.
    pub wakes: BTreeMap<Name, u64>,
    /// Poison tasks crash at the end of this step, and of each later one.
    pub poison_step: u64,
    /// If set, poison tasks crash only on nodes of this revision.
    pub poison_of: Option<&'static str>,
    /// Each of these drops the next matching message.
    pub lose: Vec<fn(&Message) -> bool>,
    /// Faults of particular messages.
    pub faults: Vec<Fault>,
    /// Random faults of all messages.
    pub noise: Noise,
    pub crash_trigger: Option<CrashTrigger>,
    /// The current tenth of a second and its number of events, to detect a livelock.
    busy: (u64, u64),
    /// More events than this in a tenth of a second count as a livelock (V6).
    pub max_events: u64,
    /// How long one step of a name takes, where it is not [`World::step`].
    pub steps: BTreeMap<Name, Duration>,
    /// Drops all matching messages while it is set. Gets the sender, the recipient and the message.
    pub blocked: Option<fn(&SessionId, &SessionId, &Message) -> bool>,
    /// How long after a change a node pushes it by gossip.
    pub push_delay: Duration,
    /// How long gossiped claims wait in their receiver's queue.
    pub claims_take: Duration,
    /// How long a store takes to read.
    pub reads_take: Duration,
    /// How long it takes to write a checkpoint.
    pub writes_take: Duration,
    /// How long a loop's last event takes to reach the machine.
    pub ends_late: Duration,
    /// Every n-th step commits, unless commits are throttled.
    pub commit_every: u64,
    /// The interval between commits, as a real loop keeps it.
    pub throttle: Option<Duration>,
    /// Whether every commit is a forced checkpoint (`checkpoint_now`).
    pub forced: bool,
    /// The tasks that fail permanently at their next step, each on one session.
    pub failing: BTreeSet<(Name, SessionId)>,
    pub sent: Vec<(Time, SessionId, SessionId, Message)>,
    pub record_messages: bool,
    /// If set, the number of all machines' actions so far, and their digest.
    pub decided: Option<(u64, u64)>,
    /// How many messages a node can send to one peer at one instant. More are lost, as with a full queue.
    pub outbox: usize,
    /// For each pair of nodes, the last instant of sending and the number of messages then.
    sending: BTreeMap<(SessionId, SessionId), (Time, usize)>,
    /// Messages that a full outbox did not take.
    pub overflowed: usize,
    /// How long states are, in bytes: 8 at least.
    pub state_len: usize,
    /// The newest commit of each name that a replica has acknowledged to its owner.
    pub acknowledged: BTreeMap<Name, (RunId, u64)>,
    pub steps_done: BTreeMap<Name, u64>,
    /// The tasks' reconcile hook. `choosing_takes` is its duration.
    pub chooses: fn(&Side, &Side) -> Choice,
    pub choosing_takes: Duration,
}

pub(super) fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            now: Time::from_micros(1_000_000_000),
            unix: 1_700_000_000,
            nodes: BTreeMap::new(),
            stretches: Vec::new(),
            coverage: Coverage::default(),
            short_runs: BTreeSet::new(),
            finished: BTreeMap::new(),
            queue: BTreeMap::new(),
            sequence: 0,
            partitions: BTreeSet::new(),
            implausible: BTreeSet::new(),
            pushes: BTreeSet::new(),
            links: BTreeSet::new(),
            broken_links: BTreeSet::new(),
            rng: SmallRng::seed_from_u64(seed),
            calls: 0,
            boot_count: 0,
            step: MS * 50,
            goal: 1_000,
            stuck: BTreeSet::new(),
            poison: BTreeSet::new(),
            crash_on_wake: BTreeSet::new(),
            wakes: BTreeMap::new(),
            poison_step: 0,
            poison_of: None,
            unreadable: BTreeSet::new(),
            unreadable_by: BTreeSet::new(),
            refused: BTreeMap::new(),
            lose: Vec::new(),
            faults: Vec::new(),
            noise: Noise::default(),
            crash_trigger: None,
            busy: (0, 0),
            max_events: 50_000,
            steps: BTreeMap::new(),
            blocked: None,
            push_delay: MS * 2,
            claims_take: Duration::ZERO,
            reads_take: MS / 10,
            writes_take: MS / 10,
            ends_late: Duration::ZERO,
            commit_every: 1,
            throttle: None,
            forced: false,
            failing: BTreeSet::new(),
            sent: Vec::new(),
            record_messages: false,
            decided: None,
            outbox: usize::MAX,
            sending: BTreeMap::new(),
            overflowed: 0,
            acknowledged: BTreeMap::new(),
            state_len: 8,
            steps_done: BTreeMap::new(),
            chooses: |_, _| Choice::MoreProgress,
            choosing_takes: MS,
        }
    }

    /// A cluster of `n` nodes (n0, n1, …) that are all up.
    pub(super) fn cluster(seed: u64, n: usize) -> (Self, Vec<SessionId>) {
        Self::cluster_of(seed, n, &Setup::default())
    }

    pub(super) fn cluster_of(seed: u64, n: usize, setup: &Setup) -> (Self, Vec<SessionId>) {
        let mut world = Self::new(seed);
        let nodes: Vec<SessionId> = (0..n)
            .map(|i| {
                let setup = Setup { seeds: n > 1, ..setup.clone() };
                world.boot(&format!("n{i}"), setup, Disk::default())
            })
            .collect();
        let votes = setup.mode == Mode::Quorum;
        // Voters do not vote in their first T.
        world.run_for(if votes { setup.timing.silence_floor } else { Duration::from_secs(7) });
        for node in &nodes {
            assert_eq!(world.nodes[node].machine.state(), NodeState::Up, "{node} is up");
        }
        (world, nodes)
    }

    /// Returns a node that runs "a" and rarely commits, and a peer that can store the task but not run it.
    pub(super) fn with_storage_peer(seed: u64) -> (Self, SessionId, SessionId) {
        let (mut world, mut nodes) = Self::cluster(seed, 1);
        let other = Setup { kinds: vec![("other", 1)], ..Setup::default() };
        let storage_peer = world.boot("n1", other, Disk::default());
        world.run_for(Duration::from_secs(2));
        world.goal = 100_000;
        world.commit_every = 1_000;
        world.start(&nodes[0], "a");
        world.run_for(Duration::from_secs(2));
        (world, nodes.remove(0), storage_peer)
    }

    /// Returns a cluster in which the long task "a" has run for two seconds, with its owner and the other nodes.
    pub(super) fn owned(seed: u64, n: usize, setup: &Setup) -> (Self, SessionId, Vec<SessionId>) {
        let (mut world, nodes) = Self::cluster_of(seed, n, setup);
        world.goal = 100_000;
        world.start(&nodes[0], "a");
        world.run_for(Duration::from_secs(2));
        let owner = world.runner("a");
        let others = nodes.into_iter().filter(|node| *node != owner).collect();
        (world, owner, others)
    }
}
