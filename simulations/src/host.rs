//! What runs on a simulated host: a process with the shipped node in it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use handover::errors::StartError;
use handover::events::{Gone, NodeEvent};
use handover::net::Network;
use handover::nodes::{Executor, Keyring, PeerStatus};
use handover::tasks::TaskState;
use handover::{Key, Mode, Node, Timing};
use rand::RngExt;
use rand::seq::IteratorRandom;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::accounts::{self, Accounts, Banking};
use crate::calls::{self, Call};
use crate::clock::SimClock;
use crate::consumers::{self, Consumers, Consuming, Stop};
use crate::disk;
use crate::fabric::{Fabric, NOWHERE, SimNetwork};
use crate::locks::{self, Locking, Locks};
use crate::names::{self, Holding, Seen};
use crate::observer::{Life, Observer};
use crate::planted::Planted;
use crate::releases::{Added, Aliased, Fields, Renamed, Reshaped};
use crate::scenario::{Layout, Scenario, Setup};
use crate::store::{Connection, Database};
use crate::task::{Count, Errand, Newer};
use crate::timeline::{Fenced, Missed};
use crate::workload::{Request, Workload};

/// Every node listens here, for datagrams and streams.
const PORT: u16 = 7946;
/// How often a process tells what its node knows.
const TELL_EVERY: Duration = Duration::from_secs(1);

/// After what time a process is started again that could not start for its disk.
const START_AGAIN: Duration = Duration::from_secs(5);

/// What someone at the console can ask of a process.
#[derive(Clone, Debug)]
pub(crate) enum Order {
    /// Start a task, or join it.
    Run { task: String, errand: Errand },
    /// Tell what a finished task brought.
    Output { task: String },
    /// Go on with a task whose newest state was lost.
    Resume { task: String },
    /// Make a call for the client of the workload.
    Request(Box<Request>),
    /// Pause or cancel a consumer. Once the faults are over, let it continue.
    Steer { name: &'static str, stop: Stop },
    /// Hand everything over and exit.
    Drain,
}

/// What the processes have told.
#[derive(Debug, Default)]
pub(crate) struct Told {
    /// Which processes take part.
    pub(crate) ready: BTreeSet<Life>,
    /// Which processes have ended by themselves.
    pub(crate) exited: BTreeSet<Life>,
    /// Which processes tasks have ended, and which task it was.
    pub(crate) killed: BTreeMap<Life, String>,
    /// Processes among them that are still to end.
    pub(crate) dying: Vec<Life>,
    /// Tasks that nodes have held back, since they end their processes.
    pub(crate) held_back: BTreeSet<String>,
    /// Tasks that were still held back when all was mended, and that a person had to resume.
    pub(crate) resumed: BTreeSet<String>,
    /// Which tasks were taken on.
    pub(crate) taken_on: BTreeSet<String>,
    /// Why `run` failed, and how often.
    pub(crate) refusals: BTreeMap<String, u32>,
    /// No more faults are to come.
    pub(crate) mended: bool,
    /// What each process's node knows of the tasks, once all is mended.
    pub(crate) known: BTreeMap<Life, BTreeMap<String, TaskState>>,
    /// Whose processes each process's node holds to be there.
    pub(crate) peers: BTreeMap<Life, Vec<String>>,
    /// Who holds which name, as each process's node sees it, once all is mended.
    pub(crate) held: BTreeMap<Life, Seen>,
    /// The registrations that ended because another holder won: name, process and epoch.
    pub(crate) displaced: BTreeSet<(String, Life, u64)>,
    pub(crate) locks: Locks,
    pub(crate) accounts: Accounts,
    pub(crate) consumers: Consumers,
    /// What became of calls to processes, by their questions.
    pub(crate) calls: BTreeMap<u64, Call>,
    /// What tasks brought, or why that cannot be had.
    pub(crate) outputs: BTreeMap<String, Result<u64, String>>,
    /// What nodes said happened, by kind.
    pub(crate) events: BTreeMap<String, u64>,
    /// Nodes that gave others up for gone, in order.
    pub(crate) missed: Vec<Missed>,
    /// Nodes that nobody heard, or too few, and that stopped for it, in order.
    pub(crate) fenced: Vec<Fenced>,
    /// Tasks whose newest state was lost with all who had it: they wait for a person.
    pub(crate) lost: BTreeSet<String>,
    /// Drains that left nothing behind.
    pub(crate) clean: u64,
    /// Drains that left something behind: the tasks that nobody has taken, if that is all, and the whole report.
    pub(crate) unclean: Vec<(Life, Vec<String>, String)>,
    /// How often a node knew one of its own cluster, where there was another.
    pub(crate) kin: u64,
    /// Nodes that knew one of another cluster.
    pub(crate) intruders: Vec<String>,
    /// How many nodes started.
    pub(crate) started: u64,
    /// Nodes that did not start.
    pub(crate) failures: Vec<String>,
}

/// Whether a node's listing agrees with a task's end. With a store, a node lists only the recent ends
/// that it has heard of, and reads any other result from the store.
pub(crate) fn shows_end(listed: Option<TaskState>, mode: Mode) -> bool {
    listed.map_or(mode == Mode::External, |state| state == TaskState::Finished)
}

/// What all processes of a world share.
pub(crate) struct Site {
    pub(crate) fabric: Arc<Fabric>,
    pub(crate) observer: Arc<Observer>,
    /// Takes down who holds which name.
    pub(crate) holders: Arc<Observer>,
    /// Records the reads of the declared consumers.
    pub(crate) readers: Arc<Observer>,
    pub(crate) consuming: Consuming,
    pub(crate) holding: Holding,
    pub(crate) locking: Locking,
    pub(crate) banking: Banking,
    pub(crate) mode: Mode,
    pub(crate) database: Arc<Database>,
    pub(crate) workload: Option<Arc<Workload>>,
    pub(crate) timing: Timing,
    pub(crate) voters: Vec<String>,
    pub(crate) replicas: usize,
    known_dead: bool,
    require_majority: bool,
    drain_budget: Duration,
    may_abandon: bool,
    strict_rollouts: bool,
    /// Addresses of the nodes that are there at the start.
    pub(crate) seeds: Vec<Ipv4Addr>,
    /// Under `strict_rollouts`, strangers also list each other, as DNS would.
    stranger_seeds: Vec<Ipv4Addr>,
    /// Where the machines have their disks, if they have any.
    disks: Option<PathBuf>,
    /// The machines whose nodes nobody of ours may know.
    layout: Layout,
    strangers: BTreeSet<String>,
    pub(crate) planted: Option<Planted>,
    /// How processes differ that are started from now on: all, and those of one machine.
    setups: Mutex<BTreeMap<Option<String>, Setup>>,
    lives: Mutex<BTreeMap<String, (Life, mpsc::UnboundedSender<Order>)>>,
    told: Mutex<Told>,
}

impl Site {
    /// Cuts a file of a host's checkpoints short, or writes other bytes here and there. Which one.
    pub(crate) fn damage(&self, host: &str, rng: &mut impl RngExt) -> io::Result<String> {
        let disk = self.disks.as_ref().map(|disks| disks.join(host)).unwrap_or_default();
        let files = fs::read_dir(disk)?.filter_map(|file| Some(file.ok()?.path()));
        let holds = |path: &PathBuf| path.extension().is_some_and(|of| of == "redb");
        let path = files.filter(holds).min().ok_or(io::ErrorKind::NotFound)?;
        let mut bytes = fs::read(&path)?;
        if rng.random() {
            bytes.truncate(rng.random_range(0..=bytes.len()));
        } else {
            for _ in 0..8 {
                if let Some(byte) = bytes.iter_mut().choose(rng) {
                    *byte = rng.random();
                }
            }
        }
        fs::write(&path, bytes)?;
        Ok(path.file_name().unwrap_or_default().to_string_lossy().into_owned())
    }

    pub(crate) fn new(
        fabric: Arc<Fabric>,
        [observer, holders, readers]: [Arc<Observer>; 3],
        scenario: &Scenario,
        addresses: &BTreeMap<String, Ipv4Addr>,
        disks: Option<PathBuf>,
    ) -> Self {
        let address_of = |host: String| addresses.get(&host).copied();
        let first_hosts = (1..=scenario.nodes).map(|number| format!("n{number}"));
        let database = Database::new(scenario.store);
        let workload = |settings| {
            Arc::new(Workload::new(settings, scenario, fabric.clone(), database.clone()))
        };
        Self {
            workload: scenario.workload.map(workload),
            fabric,
            observer,
            holders,
            readers,
            consuming: scenario.consumers,
            holding: scenario.names,
            locking: scenario.locks,
            banking: scenario.accounts,
            mode: scenario.mode,
            database,
            timing: scenario.timing(),
            voters: scenario.names().into_iter().take(scenario.voters).collect(),
            replicas: scenario.replicas,
            known_dead: scenario.known_dead,
            require_majority: scenario.require_majority,
            drain_budget: Duration::from_secs(scenario.drain_budget_s),
            may_abandon: scenario.may_abandon,
            strict_rollouts: scenario.strict_rollouts,
            seeds: first_hosts.filter_map(address_of).collect(),
            stranger_seeds: scenario.strangers().into_iter().filter_map(address_of).collect(),
            disks,
            layout: scenario.layout.clone(),
            strangers: scenario.strangers(),
            planted: scenario.planted,
            setups: Mutex::default(),
            lives: Mutex::default(),
            told: Mutex::default(),
        }
    }

    /// Changes what processes are started with: all, or those of one machine.
    pub(crate) fn configure(&self, host: Option<String>, change: &Setup) {
        let mut setups = self.setups.lock().unwrap_or_else(PoisonError::into_inner);
        let setup = setups.entry(host).or_default();
        *setup = setup.changed(change);
    }

    /// A task ends its process, unless a person has mended it.
    pub(crate) fn end_process(&self, life: &Life, task: &str) -> bool {
        let mut told = self.told();
        if told.mended {
            return false;
        }
        // The first one of a turn did it.
        if !told.killed.contains_key(life) {
            told.killed.insert(life.clone(), task.to_owned());
            told.dying.push(life.clone());
        }
        true
    }

    pub(crate) fn setup(&self, host: &str) -> Setup {
        let setups = self.setups.lock().unwrap_or_else(PoisonError::into_inner);
        let of_all = setups.get(&None).cloned().unwrap_or_default();
        setups.get(&Some(host.to_owned())).map_or(of_all.clone(), |own| of_all.changed(own))
    }

    pub(crate) fn told(&self) -> MutexGuard<'_, Told> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The life that a host is in, or was in last.
    pub(crate) fn life(&self, host: &str) -> Option<Life> {
        self.lives().get(host).map(|(life, _)| life.clone())
    }

    /// Gives a process an order, if there is one.
    pub(crate) fn order(&self, host: &str, order: Order) -> bool {
        self.lives().get(host).is_some_and(|(_, orders)| orders.send(order).is_ok())
    }

    fn begin(&self, host: &str) -> (Life, mpsc::UnboundedReceiver<Order>) {
        let mut lives = self.lives();
        let number = lives.get(host).map_or(0, |(life, _)| life.number + 1);
        let life = Life { host: host.to_owned(), number };
        let (orders, queue) = mpsc::unbounded_channel();
        lives.insert(host.to_owned(), (life.clone(), orders));
        (life, queue)
    }

    fn lives(&self) -> MutexGuard<'_, BTreeMap<String, (Life, mpsc::UnboundedSender<Order>)>> {
        self.lives.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A process, from its start to its end.
pub(crate) async fn process(site: Arc<Site>, host: String, address: Ipv4Addr) {
    let (life, mut orders) = site.begin(&host);
    let node = loop {
        match start(&site, &life, address).await {
            Ok(node) => break node,
            // It says what is wrong and exits, and whoever looks after processes starts it again.
            Err(error) if !disk::works() => {
                tracing::info!(target: "simulations", %life, %error, "not started");
                sleep(START_AGAIN).await;
            }
            Err(error) => {
                site.told().failures.push(format!("{life}: {error}"));
                return;
            }
        }
    };
    site.told().started += 1;
    tokio::spawn(listen(site.clone(), node.clone(), life.clone()));
    if site.planted == Some(Planted::SilentPanic) {
        tokio::spawn(async { panic!("planted") });
    }
    if site.planted == Some(Planted::Chatter) {
        tokio::spawn(chatter(site.clone(), address));
    }
    tokio::spawn(tell(site.clone(), node.clone(), life.clone()));
    if site.holding.count > 0 {
        for _ in 0..site.holding.each {
            tokio::spawn(names::hold(site.clone(), node.clone(), life.clone()));
        }
        tokio::spawn(calls::ask(site.clone(), node.clone()));
    }
    locks::spawn_contenders(&site, &node, &life);
    if site.banking.count > 0 {
        tokio::spawn(accounts::serve_client(site.clone(), node.clone(), life.clone()));
    }
    if let Some(workload) = &site.workload {
        tokio::spawn(workload.clone().start_schedule(node.clone()));
    }
    while let Some(order) = orders.recv().await {
        match order {
            Order::Run { .. } if site.planted == Some(Planted::DeafNodes) => {}
            Order::Run { task, errand } => {
                tokio::spawn(run(site.clone(), node.clone(), task, errand));
            }
            Order::Output { task } => {
                tokio::spawn(fetch(site.clone(), node.clone(), task));
            }
            Order::Resume { task } => {
                tokio::spawn(resume(node.clone(), task));
            }
            Order::Request(request) => {
                if let Some(workload) = &site.workload {
                    tokio::spawn(request.make(workload.clone(), node.clone()));
                }
            }
            Order::Steer { name, stop } => {
                tokio::spawn(consumers::steer(site.clone(), node.clone(), name, stop));
            }
            Order::Drain => {
                tokio::spawn(drain(site.clone(), node.clone(), life.clone()));
            }
        }
    }
}

async fn start(site: &Arc<Site>, life: &Life, address: Ipv4Addr) -> Result<Node, StartError> {
    let is_surge = site.strict_rollouts && site.strangers.contains(&life.host);
    let seeds = site.seeds.iter().chain(site.stranger_seeds.iter().filter(|_| is_surge));
    let seeds: Vec<SocketAddr> = seeds.map(|seed| SocketAddr::new((*seed).into(), PORT)).collect();
    let shared = site.seeds.first().filter(|_| site.planted == Some(Planted::SharedAddress));
    let address = shared.copied().unwrap_or(address);
    let mut setup = site.setup(&life.host);
    if site.planted == Some(Planted::OneCluster) {
        setup.cluster = None;
    }
    let keys = setup.keys.as_deref().unwrap_or(&[7]).iter();
    let mut keys = keys.map(|number| Key::new([*number; 32]));
    let first = keys.next().unwrap_or_else(|| Key::new([7; 32]));
    let count = Count { site: site.clone(), life: life.clone() };
    let node = Node::builder(setup.cluster.as_deref().unwrap_or("simulated"));
    let node = match (setup.state_version, setup.fields.unwrap_or_default()) {
        _ if site.layout.web.contains(&life.host) => node,
        (Some(2..), _) => node.task(Newer(count)),
        (_, Fields::First) => node.task(count),
        (_, Fields::Added) => node.task(Reshaped::<Added>::new(count)),
        (_, Fields::Renamed) => node.task(Reshaped::<Renamed>::new(count)),
        (_, Fields::Aliased) => node.task(Reshaped::<Aliased>::new(count)),
    };
    let node = consumers::declare(node, site, life, &setup);
    let node = accounts::register(node, site);
    let is_before_store =
        Duration::from_nanos(site.fabric.now()).as_secs() < site.database.wire().added_s;
    let mode = if is_before_store { Mode::Available } else { site.mode };
    let node = match &site.workload {
        Some(workload) => workload.equip(node, life, mode),
        None => node,
    };
    let node = match site.disks.as_ref().filter(|_| !site.layout.diskless.contains(&life.host)) {
        Some(disks) => node.data_dir(disks.join(&life.host)),
        None => node.in_memory(),
    };
    let node = match mode {
        Mode::External => node
            .store(Connection { database: site.database.clone(), host: life.host.clone() })
            .store_grace(Duration::from_secs(site.database.wire().grace_s)),
        _ => node,
    };
    let node = match setup.check_s.map(Duration::from_secs) {
        Some(takes) => node.ready_check(move |_| async move {
            sleep(takes).await;
            Ok(())
        }),
        None => node,
    };
    node.node_id(setup.id.as_deref().unwrap_or(&life.host))
        .listen(SocketAddr::new(address.into(), PORT))
        .seeds(seeds)
        .wait_for_cluster(site.strict_rollouts)
        .wait_for_successor(site.strict_rollouts)
        .keyring(Keyring::new(first, keys.collect()))
        .revision(setup.revision.as_deref().unwrap_or("simulated"))
        .timing(setup.timing.unwrap_or_default().changing(site.timing.clone()))
        .mode(mode)
        .voters(site.voters.clone())
        .replicas(site.replicas)
        .zone(site.layout.zone_of(&life.host))
        .known_dead(site.known_dead)
        .require_majority(site.require_majority)
        .drain_budget(site.drain_budget)
        .last_resort({
            let (site, life) = (site.clone(), life.clone());
            move || {
                site.told().exited.insert(life.clone());
            }
        })
        .network(Arc::new(SimNetwork::new(site.fabric.clone(), address)))
        .clock(Arc::new(SimClock))
        .executor(Executor::Simulated(disk::took))
        .start()
        .await
}

async fn run(site: Arc<Site>, node: Node, task: String, errand: Errand) {
    let outcome = node.run::<Count>(&task, errand).await;
    let mut told = site.told();
    match outcome {
        Ok(_) => drop(told.taken_on.insert(task)),
        Err(error) => *told.refusals.entry(error.to_string()).or_default() += 1,
    }
}

async fn fetch(site: Arc<Site>, node: Node, task: String) {
    let output = node.get::<Count>(&task).output().await.map_err(|error| error.to_string());
    let mut told = site.told();
    // One good answer is enough, whoever gives it.
    if !matches!(told.outputs.get(&task), Some(Ok(_))) {
        told.outputs.insert(task, output);
    }
}

async fn resume(node: Node, task: String) {
    if let Err(error) = node.get::<Count>(&task).resume().await {
        tracing::info!(target: "simulations", task, %error, "not resumed");
    }
}

/// Says more to nobody than nobody said.
async fn chatter(site: Arc<Site>, address: Ipv4Addr) {
    let network = SimNetwork::new(site.fabric.clone(), address);
    let Ok(socket) = network.bind(SocketAddr::new(address.into(), PORT + 1)).await else { return };
    loop {
        let _ = socket.send_to(&[0; 60_000], SocketAddr::new(NOWHERE.into(), PORT)).await;
        sleep(Duration::from_millis(10)).await;
    }
}

async fn drain(site: Arc<Site>, node: Node, life: Life) {
    let report = node.drain().await;
    if report.is_clean() || (site.may_abandon && report.unstoppable.is_empty()) {
        site.told().clean += 1;
    } else {
        let left = report.abandoned.iter().filter(|_| report.unstoppable.is_empty());
        let left = left.map(ToString::to_string).collect();
        site.told().unclean.push((life.clone(), left, format!("{report:?}")));
    }
    site.workload.iter().for_each(|workload| workload.note_leaving(&life));
    // Peers that did not hear the goodbye find out by themselves.
    if let Err(error) = node.leave().await {
        tracing::info!(target: "simulations", %life, %error, "left");
    }
    site.told().exited.insert(life);
}

/// Tells what the node knows, now and then.
async fn tell(site: Arc<Site>, node: Node, life: Life) {
    if node.wait_ready().await.is_err() {
        return;
    }
    site.told().ready.insert(life.clone());
    if site.strict_rollouts && site.strangers.contains(&life.host) {
        site.told().intruders.push(format!("{life} is ready, but has not met the cluster"));
    }
    loop {
        // It takes a while where there are many, and nobody asks before.
        if site.told().mended {
            let known = node.list("").into_iter();
            let known = known.map(|entry| (entry.name.to_string(), entry.state)).collect();
            site.told().known.insert(life.clone(), known);
            site.told().held.insert(life.clone(), names::held(&node.names()));
        }
        let peers = node.peers();
        if !site.strangers.is_empty() {
            look_for_strangers(&site, &peers, &life);
        }
        let there = peers.into_iter().filter(|peer| peer.gone.is_none());
        let there = there.map(|peer| peer.session.node.to_string()).collect();
        site.told().peers.insert(life.clone(), there);
        sleep(TELL_EVERY).await;
    }
}

/// Nodes of two clusters do not know each other.
fn look_for_strangers(site: &Site, peers: &[PeerStatus], life: &Life) {
    let is_stranger = |host: &str| site.strangers.contains(host);
    let mut told = site.told();
    for peer in peers {
        let known = peer.session.node.to_string();
        match is_stranger(&known) == is_stranger(&life.host) {
            true => told.kin += 1,
            false => told.intruders.push(format!("{life} knows {known}")),
        }
    }
}

/// Counts what the node says happened, and notes whom it gives up.
async fn listen(site: Arc<Site>, node: Node, life: Life) {
    let mut events = node.events();
    while let Some(event) = events.next().await {
        let at = site.fabric.now();
        match &event {
            NodeEvent::PeerGone { peer, why, .. } => {
                let (host, by, silent) =
                    (peer.node.to_string(), life.host.clone(), *why == Gone::Silent);
                site.told().missed.push(Missed { at, host, by, silent });
            }
            NodeEvent::Fenced { .. } => {
                let life = life.clone();
                site.told().fenced.push(Fenced { life, from: at, until: None });
            }
            NodeEvent::Unfenced { .. } => {
                let mut told = site.told();
                let fenced = told.fenced.iter_mut().rfind(|fenced| fenced.life == life);
                if let Some(fenced) = fenced {
                    fenced.until = Some(at);
                }
            }
            NodeEvent::StateLost { name, .. } => {
                site.told().lost.insert(name.to_string());
            }
            NodeEvent::Quarantined { name, .. } => {
                site.told().held_back.insert(name.to_string());
            }
            _ => {}
        }
        let kind = match event {
            NodeEvent::Started { cause, .. } => format!("started: {cause:?}").to_lowercase(),
            NodeEvent::Conflict { .. } => "conflict".into(),
            NodeEvent::Fenced { .. } => "fenced".into(),
            NodeEvent::Parked { .. } => "parked".into(),
            NodeEvent::Quarantined { .. } => "quarantined".into(),
            NodeEvent::Unstoppable { .. } => "unstoppable".into(),
            NodeEvent::StateLost { .. } => "state lost".into(),
            NodeEvent::PeerGone { why, .. } => format!("peer gone: {why:?}").to_lowercase(),
            _ => continue,
        };
        *site.told().events.entry(kind).or_default() += 1;
    }
}
