//! Starting: from checked settings to a control loop that runs.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::config::Config;
use super::listen::{self, Listening, dead_after, unanswered};
use super::revision;
use crate::checkpoint::directory;
use crate::clock;
use crate::node::Node;
use crate::node::backend::Inner;
use crate::node::backend::inbox::{Forwarder, InboxTask};
use crate::node::backend::queue::QueueTask;
use crate::node::control::blocking::Runtime;
use crate::node::control::calls::Calls;
use crate::node::control::checkpoints::Checkpoints;
use crate::node::control::disk::{self, Disk};
use crate::node::control::inspect::Inspection;
use crate::node::control::peers::Peers;
use crate::node::control::queries::Queries;
use crate::node::control::readiness::Readiness;
use crate::node::control::registrations::Registrations;
use crate::node::control::store::StoreDriver;
use crate::node::control::telemetry::Telemetry;
use crate::node::control::tokens::Tokens;
use crate::node::control::{Closing, Control, Inputs, Shutdown};
use crate::node::shared::command::Command;
use crate::node::shared::error::StartError;
use crate::node::shared::executor::{Executor, Running};
use crate::node::shared::grace::Grace;
use crate::node::shared::local::LocalNode;
use crate::node::shared::routes::Advertised;
use crate::node::shared::shared_state::SharedState;
use crate::node::shared::{FORWARDER, INBOX, QUEUE};
use crate::node::shared::{fresh_uuid, metrics};
use crate::rules::archive::Archive;
use crate::rules::declared::DeclaredNames;
use crate::rules::ids::{NodeId, SessionId};
use crate::rules::import::ImportStage;
use crate::rules::limits;
use crate::rules::location::Location;
use crate::rules::machine::{Machine, MachineConfig};
use crate::rules::record::NodeRecord;
use crate::store::client::Client;
use crate::task::{Host, Kinds, Runner, RunnerConfig, Throttle};

/// Requests of handles that wait for the control loop; a handle waits beyond that.
const COMMANDS: usize = 1024;
/// Events of each source that wait for the control loop; the source waits beyond that.
pub(super) const EVENTS: usize = 4096;
/// How long the calls of a node with a store wait for it to learn whether its peers have the store.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the start of a single process waits for it to be ready.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// What a started control loop tells its node.
struct StartedNode {
    session: SessionId,
    advertised: watch::Receiver<Advertised>,
    store: Option<Arc<Client>>,
}

/// Starts a node.
///
/// The future is boxed so that this crate compiles it. An `async fn` is compiled in each crate that
/// awaits it, together with all that it awaits and spawns, which here is the whole control thread.
pub(crate) fn start(config: Config) -> BoxFuture<'static, Result<Node, StartError>> {
    Box::pin(start_unboxed(config))
}

async fn start_unboxed(mut config: Config) -> Result<Node, StartError> {
    let tasks = Handle::try_current().map_err(|_| StartError::NoRuntime)?;
    super::paused::adapt(&mut config.settings)?;
    let is_alone = config.settings.is_single_process && !config.settings.seeds.any();
    metrics::describe();
    metrics::create_alert_series();
    let promises = config.promises();
    let settings = &mut config.settings;
    let has_store = settings.store.is_some();
    let has_all_inboxes = has_store && settings.kinds.are_all_external(settings.mode());
    if !settings.kinds.is_empty() {
        if has_all_inboxes {
            settings.kinds.register_for_import(InboxTask)?;
            settings.kinds.register_for_import(Forwarder)?;
        } else {
            settings.kinds.register(InboxTask)?;
            settings.kinds.register(Forwarder)?;
        }
        if has_store {
            settings.kinds.register_for_import(QueueTask)?;
        }
    }
    let joins_within = if settings.seeds.any() { JOIN_TIMEOUT } else { Duration::ZERO };
    let kinds = Arc::new(std::mem::take(&mut settings.kinds));
    let mut grace = Grace::new(settings.grace_period, settings.drain_budget);
    if let Some((kind, limit)) = kinds.longest_protection() {
        grace.check(format_args!("a step of the kind {kind}"), limit);
    }
    let shared_state = Arc::new(SharedState::new(settings.event_backlog));
    let ready_check = settings.ready_check.clone();
    shared_state.update(|view| {
        view.is_unchecked = ready_check.is_some();
        view.is_unchecked
    });
    let (commands, queue) = mpsc::channel(COMMANDS);
    let (cluster, clock) = (settings.cluster.clone(), settings.clock.clone());
    let (drain_budget, accept_delay) = (settings.drain_budget, settings.accept_delay);
    let comparing = config.timing.solo_after + config.timing.boot_wait;
    let booting = settings.data_dir.as_ref().map_or(Duration::ZERO, |_| comparing);
    let convergence = config.timing.convergence();
    let dead_after = dead_after(&config.timing);
    let (call_timeout, executor, mode) =
        (settings.call_timeout, settings.executor, settings.mode());

    let (ready, started) = oneshot::channel();
    let host = Host::default();
    let parts = Parts {
        config,
        tasks,
        kinds: kinds.clone(),
        shared_state: shared_state.clone(),
        commands: (commands.downgrade(), queue),
        host: host.clone(),
        grace,
    };
    let running = Running::spawn(executor, launch(parts, ready)).map_err(StartError::Thread)?;
    let up = match started.await {
        Ok(Ok(up)) => up,
        Ok(Err(error)) => {
            running.join().await;
            return Err(error);
        }
        Err(_) => {
            return Err(StartError::Thread(io::Error::other(
                "it ended before the node had started",
            )));
        }
    };
    let local = LocalNode {
        cluster,
        promises,
        session: up.session,
        advertised: up.advertised,
        clock,
        commands,
        shared_state,
        drain_budget,
        accept_delay,
        call_timeout,
        started: Instant::now(),
        booting,
        comparing,
        convergence,
        dead_after,
        kinds,
        mode,
        running,
        runtime: Handle::current(),
        #[cfg(any(test, feature = "testing"))]
        detached: None,
    };
    let inner = Arc::new(Inner::new(local, up.store, joins_within));
    let weak = Arc::downgrade(&inner);
    host.get_or_init(|| weak);
    tokio::spawn(inner.check_sleepers());
    let shared_state = Arc::clone(&inner.local.shared_state);
    tokio::spawn(crate::node::messaging::newer_build::review_unreadable_messages(
        Arc::downgrade(&inner),
        shared_state,
    ));
    let node = Node(inner);
    tokio::spawn(crate::node::api::gauge::gauge(node.downgrade()));
    crate::node::api::declared::keep_running(&node);
    if let Some(check) = ready_check {
        super::check::spawn(&node, check);
    }
    if is_alone {
        // A node that waits for former peers or for voters must still start, to say so.
        let _ = tokio::time::timeout(READY_TIMEOUT, node.wait_ready()).await;
    }
    Ok(node)
}

/// Everything a control loop is made of that exists before it.
struct Parts {
    config: Config,
    tasks: Handle,
    kinds: Arc<Kinds>,
    shared_state: Arc<SharedState>,
    commands: (mpsc::WeakSender<Command>, mpsc::Receiver<Command>),
    host: Host,
    grace: Grace,
}

/// Starts and runs the control loop.
async fn launch(parts: Parts, ready: oneshot::Sender<Result<StartedNode, StartError>>) {
    match assemble(parts).await {
        Ok((control, inputs)) => {
            let store = control.store_driver.as_ref().map(|driver| driver.client.clone());
            let advertised = control.own_address.advertised.subscribe();
            let up = StartedNode { session: control.me.clone(), advertised, store };
            // Whoever wanted the node may have stopped waiting: then it ends before it began.
            if ready.send(Ok(up)).is_ok() {
                Box::pin(control.run(inputs)).await;
            }
        }
        Err(error) => drop(ready.send(Err(error))),
    }
}

/// Prefers the data directory's id to a default one, because a recreated container has a new host name.
async fn node_id(Config { settings, node_id, .. }: &Config) -> NodeId {
    let Some(path) = settings.data_dir.clone().filter(|_| settings.node_id.is_none()) else {
        return node_id.clone();
    };
    let owner = settings.executor.blocking(move || directory::owner(&path)).await;
    owner.ok().flatten().unwrap_or_else(|| node_id.clone())
}

/// Returns this build's revision, and notes the id of the flows' code in `kinds`.
async fn identify_build(parts: &Parts) -> String {
    let Parts { config: Config { settings, .. }, kinds, .. } = parts;
    let revision = match &settings.revision {
        Some(label) => label.clone(),
        // Reads the whole executable.
        None => spawn_blocking(revision::detect).await.unwrap_or_else(|_| "unknown".into()),
    };
    let revision = limits::clipped(revision, limits::TEXT);
    if kinds.has_flows()
        && let Some(id) = revision::executable_id(&revision, &settings.executor).await
    {
        kinds.executable.get_or_init(|| id);
    }
    revision
}

async fn connect_store(
    parts: &Parts,
    me: &SessionId,
    revision: &str,
) -> Result<Option<Arc<Client>>, StartError> {
    let Parts { config: Config { settings, .. }, kinds, shared_state, .. } = parts;
    let Some(store) = settings.store.clone() else { return Ok(None) };
    let (session, clock) = ((me, revision.to_owned()), settings.clock.clone());
    let client = Arc::new(Client::new(store, session, clock, settings.store_grace));
    client.admit(&settings.cluster).await?;
    client.note_retentions(&kinds.retentions_in_store()).await?;
    // After a failure, the node reads the controls before its first write.
    let _ = shared_state.controls.refresh(&client).await;
    Ok(Some(client))
}

fn publish_record(
    Parts { config, kinds, .. }: &Parts,
    disk: &Disk,
    network: &Listening,
    revision: &str,
    since_ms: u64,
    rollout: Option<u64>,
    location: Location,
) -> Result<NodeRecord, StartError> {
    let (settings, address) = (&config.settings, network.address);
    let record = NodeRecord {
        revision: revision.to_owned(),
        since_ms,
        rollout,
        kinds: kinds.versions(),
        max_running: settings.max_running,
        predecessor: disk.succeeds,
        durable: Some(disk.keep.is_durable()),
        voters_digest: config.voters.digest(),
        labels: config.labels.clone(),
        location,
        retention: kinds.retentions(),
        declared: DeclaredNames::of(kinds.declared.iter()),
        ..NodeRecord::new(address)
    };
    network.gossip.set_record(&record)?;
    Ok(record)
}

fn new_machine(
    Parts { config, kinds, .. }: &Parts,
    me: &SessionId,
    record: NodeRecord,
    timing: crate::Timing,
    import: ImportStage,
    (disk, tokens): (&mut Disk, &Tokens),
    archive: Archive,
) -> Machine {
    let settings = &config.settings;
    let mut kind_modes = kinds.modes();
    if kinds.is_empty() && import > ImportStage::NoStore {
        // A node without kinds may still hold the ends of these tasks, which get no rows.
        let own = [QUEUE, INBOX, FORWARDER].into_iter().flat_map(crate::rules::ids::Kind::new);
        kind_modes.extend(own.map(|kind| (kind, crate::Mode::Available)));
    }
    let config = MachineConfig {
        me: me.clone(),
        record,
        timing,
        mode: settings.mode(),
        kind_modes,
        import,
        voters: config.voters.clone(),
        replicas: settings.replicas,
        has_seeds: settings.seeds.any(),
        rollout: settings.rollout_rules(),
        members: disk.members.iter().map(|(session, _)| session.clone()).collect(),
        last_stop: disk.keep.last_stop(),
        stored_runs: std::mem::take(&mut disk.offers),
        archive,
        last_alive_ms: disk.alive_ms,
        epoch_floor: Some(tokens.epoch_floor(settings.clock.boot())),
        durable: disk.keep.is_durable(),
        has_store: settings.store.is_some(),
        trusts_refusals: settings.known_dead,
        requires_majority: settings.requires_majority,
        kind_limits: kinds.limits_by_kind(),
        declared: kinds.declared.iter().map(|(name, kind)| (name.clone(), kind.clone())).collect(),
        finish_on_drain: kinds.finished_here(),
        actor_kinds: kinds.actors(),
        max_names: settings.max_names,
        on_lost_state: settings.on_lost_state,
        strategy: settings.strategy.clone(),
        rebalancing: settings.rebalancing,
    };
    Machine::new(clock::now(&*settings.clock), config)
}

fn runner_config(parts: &Parts, revision: &str) -> RunnerConfig {
    let Parts { config, tasks, kinds, shared_state, host, .. } = parts;
    let settings = &config.settings;
    RunnerConfig {
        handle: tasks.clone(),
        inline: matches!(settings.executor, Executor::Simulated(_)),
        clock: settings.clock.clone(),
        revision: revision.to_owned(),
        kinds: kinds.clone(),
        mode: settings.mode(),
        throttle: Throttle {
            interval: settings.checkpoint_interval,
            bytes: settings.checkpoint_bytes,
        },
        slots: settings.transfer_slots,
        max_running: settings.max_running as usize,
        drain_budget: settings.drain_budget,
        closure_grace: config.timing.stop_grace,
        router: shared_state.tasks.clone(),
        inboxes: shared_state.clone(),
        queue: Some(shared_state.clone()),
        jitter: rand::random,
        wrap: None,
        host: host.clone(),
        controls: shared_state.controls.subscribe(),
    }
}

async fn assemble(parts: Parts) -> Result<(Control, Inputs), StartError> {
    let (config, shared_state) = (&parts.config, parts.shared_state.clone());
    let (settings, clock) = (&config.settings, config.settings.clock.clone());
    let wall_ms = clock.wall_ms();
    let me = SessionId::new(node_id(config).await, fresh_uuid(wall_ms));
    let revision = identify_build(&parts).await;
    let rollout = settings.rollout.map_or_else(revision::rollout, |number| Ok(Some(number)))?;
    let location = super::location::detect(settings)?;
    let needs_lock = settings.is_single_process && settings.store.is_some();
    let single = needs_lock.then(|| super::single::lock(&settings.cluster, &me)).transpose()?;
    let client = connect_store(&parts, &me, &revision).await?;
    let (path, cluster) = (settings.data_dir.as_deref(), &settings.cluster);
    let mut disk = disk::open(path, cluster, &me, wall_ms, settings.executor).await?;
    let memory = config.timing.tombstone_retention;
    let archive = Archive::new(settings.max_ended_bytes, memory, clock.boot());
    let archive = disk.fill(archive, clock.wall_ms()).await?;
    let since_ms = disk.has_had(&revision, wall_ms).await?;
    let mut network =
        listen::open(config, &me, &disk, &shared_state.routers, client.clone()).await?;
    let address = network.address;
    let record = publish_record(&parts, &disk, &network, &revision, since_ms, rollout, location)?;
    // Only once peers can learn of this session: a session that no peer knows proves nothing.
    disk.is_of(me.nonce).await?;
    super::outdated::refuse(&network.links.prober(), &network.discovery.named.addresses).await?;
    let recorded = disk.keep.import_stage();
    let import = match &client {
        Some(_) => ImportStage::at_start(recorded),
        None => ImportStage::NoStore,
    };
    let tokens = Tokens::open(&disk.keep, &*clock).await;
    let machine =
        new_machine(&parts, &me, record, network.timing, import, (&mut disk, &tokens), archive);
    shared_state.registry.fall_back_to(machine.archives().share(), clock.clone());
    let (runner_events, runner_inputs) = mpsc::channel(EVENTS);
    let runner = Runner::new(runner_config(&parts, &revision), runner_events);
    tracing::info!(target: "handover::node", session = %me, %address, revision, "listening");
    let (now, common) = (clock.boot(), (shared_state.names.clone(), shared_state.router.clone()));
    let limit = settings.max_registrations;
    let names = Registrations::new(&me, (now, tokens.time(now)), &config.timing, limit, common);
    let (to_self, commands) = parts.commands;
    let driver = client.map(|client| {
        StoreDriver::start(client, to_self, (shared_state.clone(), clock.clone()), single)
    });
    network.discovery.unanswered = unanswered(config, &network.discovery.named.addresses, now);
    let mut control = Control {
        controls: Default::default(),
        cluster: settings.cluster.clone(),
        inspection: Inspection::new(&me, now, wall_ms),
        me,
        address,
        revision,
        clock,
        _closing: Closing(shared_state.clone()),
        shared_state,
        machine,
        gossip: network.gossip,
        links: network.links,
        runner,
        discovery: network.discovery,
        own_address: network.own_address,
        readiness: Readiness::new(now),
        names,
        tokens,
        store_driver: driver,
        has_left_store: settings.has_left_store,
        telemetry: Telemetry::new(now),
        checkpoints: Checkpoints::new(disk.worker, disk.keep),
        peers: Peers::default(),
        calls: Calls::default(),
        queries: Queries::default(),
        runtime: Runtime::new(settings.end_if_blocked),
        shutdown: Shutdown::new(settings.drain_budget, parts.grace.clone()),
        fenced: BTreeSet::new(),
        abort: settings.last_resort.clone(),
        silence_floor: config.timing.silence_floor,
        mute: false,
        shedding: Default::default(),
        deltas: Default::default(),
    };
    control.review_address(now);
    control.merge_settings(control.checkpoints.disk.settings());
    if import == ImportStage::NoStore && recorded >= ImportStage::Copying {
        control.note_missing_store();
    }
    control.enter_import_stage(import);
    let (gossip, links, seeds) = network.inputs;
    let inputs =
        Inputs { commands, gossip, links, runner: runner_inputs, store: disk.replies, seeds };
    Ok((control, inputs))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use std::time::Duration;

    use futures_util::StreamExt;
    use tokio::time::timeout;

    use super::*;
    use crate::checkpoint::testing::header;
    use crate::node::control::pending::Written;
    use crate::node::{NodeEvent, Seeds};
    use crate::test_support::{MemoryNetwork, TokioClock};

    async fn assembled() -> (Control, Inputs, mpsc::Sender<Command>) {
        let node = Node::builder("test").node_id("a").seeds(Seeds::None).revision("r1");
        let node = node.network(Arc::new(MemoryNetwork)).clock(Arc::new(TokioClock));
        let checked = node.0.check().unwrap();
        let (commands, queue) = mpsc::channel(COMMANDS);
        let parts = Parts {
            config: checked,
            tasks: Handle::current(),
            kinds: Arc::default(),
            shared_state: Arc::new(SharedState::new(4096)),
            commands: (commands.downgrade(), queue),
            host: Host::default(),
            grace: Grace::new(None, Duration::ZERO),
        };
        let (control, inputs) = assemble(parts).await.unwrap();
        (control, inputs, commands)
    }

    /// Each task fails at each of its checkpoints, and there may be thousands.
    #[tokio::test(start_paused = true)]
    async fn a_full_disk_is_told_of_seldom_whatever_it_is_that_cannot_be_stored() {
        let (mut control, _inputs, _commands) = assembled().await;
        let mut events = control.shared_state.events();
        let header = header("task", 1, 1, "a", b"state");
        for _ in 0..500 {
            let written = [
                Written::Checkpoint { header: Box::new(header.clone()), from: None },
                Written::End { name: header.name.clone(), run: header.run, from: None },
                Written::Run { name: header.name.clone() },
            ];
            for written in written {
                control.on_written(written, Some("no space left".into()));
                control.act();
            }
        }
        drop(control);
        let mut told = Vec::new();
        while let Some(event) = events.next().await {
            if let NodeEvent::Warning { text } = event {
                told.push(text);
            }
        }
        // More than one only where ten seconds have passed meanwhile.
        assert!((1..10).contains(&told.len()), "{}: {:?}", told.len(), told.first());
        assert!(told[0].contains("no space left"), "{told:?}");
    }

    /// Gossip restarts what ends of itself; where even that is gone, the node says so once, and goes on
    /// with what it can: its owner may still drain it.
    #[tokio::test(start_paused = true)]
    async fn gossip_that_has_ended_for_good_is_told_of_once_and_the_node_still_answers() {
        let (control, mut inputs, commands) = assembled().await;
        let mut events = control.shared_state.events();
        inputs.gossip = mpsc::channel(1).1;
        let running = tokio::spawn(control.run(inputs));
        let soon = Duration::from_secs(10);
        let mut warnings = 0;
        for _ in 0..3 {
            let (reply, answer) = oneshot::channel();
            commands.send(Command::Status { reply }).await.unwrap();
            timeout(soon, answer).await.unwrap().unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        commands.send(Command::Close).await.unwrap();
        timeout(soon, running).await.unwrap().unwrap();
        while let Some(event) = timeout(soon, events.next()).await.unwrap() {
            if let NodeEvent::Warning { text } = event {
                assert!(text.contains("gossip") && text.contains("restart it"), "{text}");
                warnings += 1;
            }
        }
        assert_eq!(warnings, 1);
    }
}
