//! Starting: from checked settings to a control loop that runs.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::config::Config;
use super::revision;
use super::seeds::{Seeds, announce};
use super::survey::Survey;
use crate::clock;
use crate::gossip::{Gossip, GossipConfig, GossipError, GossipEvent, GossipLimits};
use crate::link::{LinkConfig, LinkError, LinkEvent, LinkLimits, Links};
use crate::node::Node;
use crate::node::backend::Inner;
use crate::node::backend::inbox::{Forwarder, InboxTask};
use crate::node::backend::queue::Keeper;
use crate::node::control::blocking::Runtime;
use crate::node::control::calls::Calls;
use crate::node::control::checkpoints::Checkpoints;
use crate::node::control::discovery::{Discovery, Found, Named, Unanswered};
use crate::node::control::disk::{self, Disk};
use crate::node::control::external::Stored;
use crate::node::control::inspect::Inspection;
use crate::node::control::peers::Peers;
use crate::node::control::queries::Queries;
use crate::node::control::readiness::Readiness;
use crate::node::control::registrations::Registrations;
use crate::node::control::telemetry::Telemetry;
use crate::node::control::{Closing, Control, Inputs, Shutdown};
use crate::node::shared::board::Board;
use crate::node::shared::command::Command;
use crate::node::shared::error::StartError;
use crate::node::shared::executor::{Executor, Running};
use crate::node::shared::local::LocalNode;
use crate::node::shared::{FORWARDER, INBOX, QUEUE};
use crate::node::shared::{fresh_uuid, metrics};
use crate::post::Offices;
use crate::rules::archive::Archive;
use crate::rules::ids::SessionId;
use crate::rules::import::ImportStage;
use crate::rules::limits;
use crate::rules::machine::{Machine, MachineConfig};
use crate::rules::record::NodeRecord;
use crate::store::client::Client;
use crate::task::{Host, Kinds, Runner, RunnerConfig, Throttle};

/// Requests of handles that wait for the control loop; a handle waits beyond that.
const COMMANDS: usize = 1024;
/// Events of each source that wait for the control loop; the source waits beyond that.
const EVENTS: usize = 4096;
/// How often a free port is looked for: another process can take it between its two sockets.
const PORT_ATTEMPTS: usize = 16;
/// How long the calls of a node with a ledger wait for it to learn whether its peers have the store.
const JOINS_WITHIN: Duration = Duration::from_secs(5);
/// How long the start of a single process waits for it to be ready.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// What a started control loop tells its node.
struct Up {
    session: SessionId,
    address: SocketAddr,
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
    let has_ledger = settings.store.as_ref().is_some_and(|store| store.ledger().is_some());
    let has_all_inboxes = has_ledger && settings.kinds.are_all_external(settings.mode());
    if !settings.kinds.is_empty() {
        if has_all_inboxes {
            settings.kinds.register_for_import(InboxTask)?;
            settings.kinds.register_for_import(Forwarder)?;
        } else {
            settings.kinds.register(InboxTask)?;
            settings.kinds.register(Forwarder)?;
        }
        if has_ledger {
            settings.kinds.register_for_import(Keeper)?;
        }
    }
    let joins_within = if settings.seeds.any() { JOINS_WITHIN } else { Duration::ZERO };
    let kinds = Arc::new(std::mem::take(&mut settings.kinds));
    let board = Arc::new(Board::new(settings.event_backlog));
    let ready_check = settings.ready_check.clone();
    board.update(|view| {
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
        board: board.clone(),
        commands: (commands.downgrade(), queue),
        host: host.clone(),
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
        address: up.address,
        clock,
        commands,
        board,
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
    tokio::spawn(inner.backend().check_sleepers());
    let board = Arc::clone(&inner.local.board);
    tokio::spawn(crate::node::backend::casts::forward_casts(Arc::downgrade(&inner), board));
    let node = Node(inner);
    tokio::spawn(crate::node::api::gauge::gauge(node.downgrade()));
    if let Some(check) = ready_check {
        super::check::spawn(&node, check);
    }
    if is_alone {
        // A node that waits for former peers or for voters must still start, to say so.
        let _ = tokio::time::timeout(READY_TIMEOUT, node.wait_ready()).await;
    }
    Ok(node)
}

/// After that long a link over which nothing comes is cut: well before its peer may be given up.
fn dead_after(timing: &crate::Timing) -> Duration {
    timing.silence_floor / 2
}

/// Often enough for a peer that does not state its patience: a ping can come that late again after something else was said,
/// and such a peer may be less patient than this node.
fn ping_every(timing: &crate::Timing) -> Duration {
    (dead_after(timing) / 5).min(Duration::from_millis(150))
}

/// Everything a control loop is made of that exists before it.
struct Parts {
    config: Config,
    tasks: Handle,
    kinds: Arc<Kinds>,
    board: Arc<Board>,
    commands: (mpsc::WeakSender<Command>, mpsc::Receiver<Command>),
    host: Host,
}

/// Starts and runs the control loop.
async fn launch(parts: Parts, ready: oneshot::Sender<Result<Up, StartError>>) {
    match assemble(parts).await {
        Ok((control, inputs)) => {
            let store = control.external.as_ref().map(|stored| stored.client.clone());
            let up = Up { session: control.me.clone(), address: control.address, store };
            // Whoever wanted the node may have stopped waiting: then it ends before it began.
            if ready.send(Ok(up)).is_ok() {
                Box::pin(control.run(inputs)).await;
            }
        }
        Err(error) => drop(ready.send(Err(error))),
    }
}

async fn assemble(parts: Parts) -> Result<(Control, Inputs), StartError> {
    let Parts { config, tasks, kinds, board, commands: (to_self, commands), host } = parts;
    let settings = &config.settings;
    let (clock, network) = (settings.clock.clone(), settings.network.clone());
    let wall_ms = clock.wall_ms();
    let me = SessionId::new(config.node_id.clone(), fresh_uuid(wall_ms));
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
    let rollout = match settings.rollout {
        Some(rollout) => Some(rollout),
        None => revision::rollout()?,
    };
    let location = super::location::detect(settings)?;
    let needs_lock = settings.is_single_process && settings.store.is_some();
    let single = needs_lock.then(|| super::single::lock(&settings.cluster, &me)).transpose()?;
    let new_client = |store| {
        Arc::new(Client::new(store, (&me, revision.clone()), clock.clone(), settings.store_grace))
    };
    let client = settings.store.clone().map(new_client);
    if let Some(client) = &client {
        client.admit(&settings.cluster).await?;
        client.note_retentions(&kinds.retentions_in_store()).await?;
        if client.has_ledger() {
            // After a failure, the node reads the controls before its first write.
            let _ = board.controls.refresh(client).await;
        }
    }
    let (path, cluster) = (settings.data_dir.as_deref(), &settings.cluster);
    let disk = disk::open(path, cluster, &me, wall_ms, settings.executor).await?;
    let memory = config.timing.tombstone_retention;
    let archive = Archive::new(settings.max_ended_bytes, memory, clock.boot());
    let archive = disk.fill(archive, clock.wall_ms()).await?;
    let since_ms = disk.has_had(&revision, wall_ms).await?;
    let mut seeds = settings.seeds.resolve(&*network).await?;
    let (found_seeds, seed_inputs) = mpsc::channel(1);
    let mut resolving = settings.seeds.keep_resolving(network.clone(), found_seeds.clone());
    // A name may have addresses of both families, and a socket of IPv4 has no use for the other one.
    let reached = seeds.iter().copied().find(|seed| config.listen.is_ipv6() || seed.is_ipv4());
    let towards = match settings.seeds {
        // The first node's name stands for nothing yet: which of its addresses the route out has.
        Seeds::Dns(_) | Seeds::Store => reached.or_else(|| Some(somewhere(config.listen))),
        _ => reached,
    };
    let advertise = advertised(config.listen, config.advertise, towards)?;

    let (gossip_events, gossip_inputs) = mpsc::channel(EVENTS);
    let (link_events, link_inputs) = mpsc::channel(EVENTS);
    let events = (gossip_events, link_events);
    let ends = (&disk, board.offices.clone());
    let sockets = open_sockets(&config, &me, ends, &seeds, advertise, events).await?;
    board.offices.connect(me.clone(), sockets.links.mailer());
    let address = SocketAddr::new(advertise.ip(), advertised_port(advertise, &sockets.links));
    let mut timing = config.timing.clone();
    if let Some(client) = client.clone().filter(|_| settings.seeds == Seeds::Store) {
        let listed = announce(client, address, found_seeds.clone()).await?;
        if listed.is_alone {
            timing.solo_after = Duration::ZERO;
        }
        // The control loop probes them.
        let _ = found_seeds.try_send(Found::Addresses(listed.addresses.clone()));
        (seeds, resolving) = (listed.addresses, Some(listed.announcing));
    }
    let rollout_rules = settings.rollout_rules();
    let (last_stranger, stranger) = watch::channel(None);
    let surveying = rollout_rules.waits_for_cluster.then(|| {
        let (seeds, store) = (settings.seeds.clone(), client.clone());
        let (prober, solo_after) = (sockets.links.prober(), config.timing.solo_after);
        Survey { seeds, network, store, prober, solo_after, stranger }.spawn(found_seeds)
    });

    let record = NodeRecord {
        revision: revision.clone(),
        since_ms,
        rollout,
        kinds: kinds.versions(),
        max_running: settings.max_running,
        succeeds: disk.succeeds,
        durable: Some(disk.keep.is_durable()),
        voters: config.voters.digest(),
        labels: config.labels.clone(),
        location,
        retention: kinds.retentions(),
        ..NodeRecord::new(address)
    };
    sockets.gossip.set_record(&record)?;
    // Not before it can be heard of: what nobody knows proves nothing to anybody.
    disk.is_of(me.nonce).await?;
    let (kind_limits, finish_here) = (kinds.limits_by_kind(), kinds.finished_here());
    let recorded = disk.keep.import_stage();
    let import = match &client {
        Some(client) if client.has_ledger() => ImportStage::at_start(recorded),
        Some(_) => ImportStage::Unknown,
        None => ImportStage::NoStore,
    };
    let mut kind_modes = kinds.modes();
    if kinds.is_empty() && import > ImportStage::NoStore {
        // A node without kinds may still hold the ends of these tasks, which get no rows.
        let own = [QUEUE, INBOX, FORWARDER].into_iter().flat_map(crate::rules::ids::Kind::new);
        kind_modes.extend(own.map(|kind| (kind, crate::Mode::Available)));
    }
    let machine = Machine::new(
        clock::now(&*clock),
        MachineConfig {
            me: me.clone(),
            record,
            timing,
            mode: settings.mode(),
            kind_modes,
            import,
            voters: config.voters.clone(),
            replicas: settings.replicas,
            seeds: settings.seeds.any(),
            rollout: rollout_rules,
            members: disk.members.iter().map(|(session, _)| session.clone()).collect(),
            last_stop: disk.keep.last_stop(),
            boot: disk.offers,
            archive,
            alive_ms: disk.alive_ms,
            durable: disk.keep.is_durable(),
            has_ledger: settings.store.as_ref().is_some_and(|store| store.ledger().is_some()),
            known_dead: settings.known_dead,
            kind_limits,
            finish_here,
            max_names: settings.max_names,
            on_lost_state: settings.on_lost_state,
            strategy: settings.strategy.clone(),
            rebalancing: settings.rebalancing,
        },
    );
    board.registry.fall_back_to(machine.archives().share(), clock.clone());
    let (runner_events, runner_inputs) = mpsc::channel(EVENTS);
    let runner = Runner::new(
        RunnerConfig {
            handle: tasks,
            inline: matches!(settings.executor, Executor::Simulated(_)),
            clock: clock.clone(),
            revision: revision.clone(),
            kinds,
            mode: settings.mode(),
            throttle: Throttle {
                interval: settings.checkpoint_interval,
                bytes: settings.checkpoint_bytes,
            },
            slots: settings.transfer_slots,
            max_running: settings.max_running as usize,
            drain_budget: settings.drain_budget,
            closure_grace: config.timing.stop_grace,
            office: board.tasks.clone(),
            inboxes: board.clone(),
            queue: Some(board.clone()),
            jitter: rand::random,
            wrap: None,
            host,
            controls: board.controls.subscribe(),
        },
        runner_events,
    );
    tracing::info!(target: "handover::node", session = %me, %address, revision, "listening");
    let now = clock.boot();
    let common = (board.names.clone(), board.office.clone());
    let names = Registrations::new(
        &me,
        (now, clock.wall_ms()),
        &config.timing,
        settings.max_registrations,
        common,
    );
    let stored =
        client.map(|client| Stored::start(client, to_self, (board.clone(), clock.clone()), single));
    let discovery = Discovery {
        unanswered: (settings.seeds.any() || !seeds.is_empty()).then(|| Unanswered {
            tried: settings.seeds.tried(&seeds),
            until: now + config.timing.silence_floor,
        }),
        named: Named {
            addresses: seeds,
            needs: if config.voters.is_empty() { 1 } else { config.voters.quorum() - 1 },
        },
        survey: Vec::new(),
        surveying,
        last_stranger,
        _resolving: resolving,
    };
    let mut control = Control {
        controls: Default::default(),
        cluster: settings.cluster.clone(),
        inspection: Inspection::new(&me, now, wall_ms),
        me,
        address,
        revision,
        clock,
        _closing: Closing(board.clone()),
        board,
        machine,
        gossip: sockets.gossip,
        links: sockets.links,
        runner,
        discovery,
        readiness: Readiness::new(now),
        names,
        external: stored,
        has_left_store: settings.has_left_store,
        telemetry: Telemetry::new(now),
        checkpoints: Checkpoints::new(disk.worker, disk.keep),
        peers: Peers::default(),
        calls: Calls::default(),
        queries: Queries::default(),
        runtime: Runtime::new(settings.end_if_blocked),
        shutdown: Shutdown::new(settings.drain_budget),
        fenced: BTreeSet::new(),
        abort: settings.last_resort.clone(),
        silence_floor: config.timing.silence_floor,
        mute: false,
        shedding: Default::default(),
        deltas: Default::default(),
    };
    control.merge_settings(control.checkpoints.disk.settings());
    if import == ImportStage::NoStore && recorded >= ImportStage::Copying {
        control.note_missing_store();
    }
    control.enter_import_stage(import);
    let inputs = Inputs {
        commands,
        gossip: gossip_inputs,
        links: link_inputs,
        runner: runner_inputs,
        store: disk.replies,
        seeds: seed_inputs,
    };
    Ok((control, inputs))
}

/// Both ways to the outside, on one address.
struct Sockets {
    gossip: Gossip,
    links: Links,
}

/// Opens the stream listener first: whoever hears our datagrams may connect at once, and a refusal
/// would look like a death.
async fn open_sockets(
    config: &Config,
    me: &SessionId,
    (disk, mail): (&Disk, Arc<Offices>),
    seeds: &[SocketAddr],
    advertise: SocketAddr,
    (gossip_events, link_events): (mpsc::Sender<GossipEvent>, mpsc::Sender<LinkEvent>),
) -> Result<Sockets, StartError> {
    let settings = &config.settings;
    let mut attempt = 0;
    loop {
        attempt += 1;
        let links = Links::start(
            LinkConfig {
                cluster: settings.cluster.clone(),
                keyring: config.keyring.clone(),
                session: me.clone(),
                listen: config.listen,
                advertise,
                limits: LinkLimits {
                    dead_after: dead_after(&config.timing),
                    ping_every: ping_every(&config.timing),
                    unauthenticated: settings.network_limits.handshakes,
                    unauthenticated_of_source: settings.network_limits.source_handshakes,
                    connections_of_source: settings.network_limits.source_connections,
                    ..LinkLimits::default()
                },
                advertised_within: config.advertised_within.clone(),
                clock: settings.clock.clone(),
                network: settings.network.clone(),
                mail: mail.clone(),
            },
            link_events.clone(),
        )
        .await
        .map_err(|error| {
            let LinkError::Listen { address, source } = error;
            cannot_listen(address, source)
        })?;
        let listen = links.local_addr();
        let port = advertised_port(advertise, &links);
        let gossip = Gossip::start(
            GossipConfig {
                cluster: settings.cluster.clone(),
                keyring: config.keyring.clone(),
                session: me.clone(),
                generation: disk.generation,
                not_before: disk.not_before,
                on_generation: disk.on_generation(),
                listen,
                advertise: SocketAddr::new(advertise.ip(), port),
                seeds: seeds.to_vec(),
                timing: config.timing.clone(),
                limits: GossipLimits {
                    max_datagram: settings.network_limits.max_datagram,
                    ..GossipLimits::default()
                },
                network_limits: settings.network_limits.clone(),
                advertised_within: config.advertised_within.clone(),
                clock: settings.clock.clone(),
                network: settings.network.clone(),
                known: disk.members.clone(),
            },
            gossip_events.clone(),
        )
        .await;
        match gossip {
            Ok(gossip) => return Ok(Sockets { gossip, links }),
            // The port was free for streams only: any other will do.
            Err(GossipError::AddressInUse { .. })
                if config.listen.port() == 0 && attempt < PORT_ATTEMPTS =>
            {
                links.shutdown().await;
            }
            Err(GossipError::AddressInUse { address }) => {
                return Err(StartError::AddressInUse(address));
            }
            Err(GossipError::Bind { address, source }) => {
                return Err(cannot_listen(address, source));
            }
            Err(error) => return Err(cannot_listen(listen, io::Error::other(error))),
        }
    }
}

fn cannot_listen(address: SocketAddr, source: io::Error) -> StartError {
    match source.kind() {
        io::ErrorKind::AddrInUse => StartError::AddressInUse(address),
        _ => StartError::CannotListen { address, source },
    }
}

/// The port that others reach: the one listened on, unless another was given.
fn advertised_port(advertise: SocketAddr, links: &Links) -> u16 {
    match advertise.port() {
        0 => links.local_addr().port(),
        port => port,
    }
}

/// The address that others reach; its port may still be open.
fn advertised(
    listen: SocketAddr,
    advertise: Option<SocketAddr>,
    towards: Option<SocketAddr>,
) -> Result<SocketAddr, StartError> {
    if let Some(advertise) = advertise {
        return Ok(advertise);
    }
    if !listen.ip().is_unspecified() {
        return Ok(listen);
    }
    let own = towards.and_then(|peer| own_address_towards(peer).ok());
    match own.filter(|own| !own.is_unspecified()) {
        Some(own) => Ok(SocketAddr::new(own, listen.port())),
        None => Err(StartError::NoAdvertisedAddress(listen)),
    }
}

/// An address that belongs to nobody, and that the default route leads to.
fn somewhere(listen: SocketAddr) -> SocketAddr {
    match listen {
        SocketAddr::V4(_) => (Ipv4Addr::new(192, 0, 2, 1), 9).into(),
        SocketAddr::V6(_) => (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), 9).into(),
    }
}

/// Which of its addresses this host would send from. Nothing is sent.
fn own_address_towards(peer: SocketAddr) -> io::Result<IpAddr> {
    let any: SocketAddr = match peer {
        SocketAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
        SocketAddr::V6(_) => ([0u16; 8], 0).into(),
    };
    let socket = std::net::UdpSocket::bind(any)?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use std::time::Duration;

    use futures_util::StreamExt;
    use tokio::time::timeout;

    use super::*;
    use crate::checkpoint::testing::header;
    use crate::node::NodeEvent;
    use crate::node::control::pending::Written;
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
            board: Arc::new(Board::new(4096)),
            commands: (commands.downgrade(), queue),
            host: Host::default(),
        };
        let (control, inputs) = assemble(parts).await.unwrap();
        (control, inputs, commands)
    }

    /// Each task fails at each of its checkpoints, and there may be thousands.
    #[tokio::test(start_paused = true)]
    async fn a_full_disk_is_told_of_seldom_whatever_it_is_that_cannot_be_stored() {
        let (mut control, _inputs, _commands) = assembled().await;
        let mut events = control.board.events();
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
        let mut events = control.board.events();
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
