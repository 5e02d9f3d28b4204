//! The task that owns the engine: starts it, feeds it, reads it, and starts it afresh when it ends.

use std::collections::{BTreeSet, HashSet};
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, spawn_chitchat,
};
use rand::seq::IndexedRandom;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::net::Datagrams;
use crate::rules::record::{Load, NodeRecord};
use crate::rules::timing::Timing;

use super::catchup::{self, CatchUp};
use super::digest::{DigestEntry, Screen, Step};
use super::encryption::Cipher;
use super::exchange::Exchanges;
use super::pages::{PageKey, Pages};
use super::peers::Peers;
use super::push::{self, Push};
use super::shared::Shared;
use super::socket_task::{ChannelEnds, Port, SocketTask};
use super::supervisor::{Part, Supervisor, outcome};
use super::transport::{ChannelTransport, LARGE, Outbound, TrafficNote};
use super::view::{self, View};
use super::{GossipConfig, GossipEvent};

/// Changes within this time travel together.
const COALESCE_DELAY: Duration = Duration::from_millis(1);

/// A flood of changes waits this long. The node has more urgent work then, and of a claim that changes
/// several times meanwhile only the last version travels.
const FLOOD_COALESCE_DELAY: Duration = Duration::from_millis(100);

/// This many pending records are a flood.
const FLOOD: usize = 64;

/// The most exchanges that begin at once, outside of a round.
const EXCHANGES: usize = 8;

/// Above so many peers messages are taken in together, some each time: to read the engine takes longer, the more there are.
const FEW: usize = 32;

/// In a large cluster, messages wait up to this long for each peer, so that they are processed
/// together.
const DELAY_PER_PEER: Duration = Duration::from_micros(50);

/// phi over which the engine's detector suspects; here it is elapsed time over mean interval.
const PHI: f64 = 8.0;

/// Starts both tasks.
pub(super) fn start(
    config: GossipConfig,
    socket: Arc<dyn Datagrams>,
    local: SocketAddr,
    events: mpsc::Sender<GossipEvent>,
    cancel: CancellationToken,
) -> (Arc<Shared>, JoinHandle<()>) {
    let now = config.clock.boot();
    let mut advertise = config.advertise;
    if advertise.port() == 0 {
        advertise.set_port(local.port());
    }
    let limits = &config.limits;
    let mut peers = Peers::new(
        config.session.clone(),
        &config.timing,
        limits.max_peers,
        &config.network_limits,
        config.advertised_within.clone(),
        now,
    );
    peers.add_own_address(local);
    peers.add_own_address(advertise);
    for seed in &config.seeds {
        peers.add_seed(*seed, now);
    }
    for (session, address) in &config.known {
        peers.remember(session, *address, now);
    }
    let unix_ms = config.clock.wall_ms().max(config.not_before);
    let beat = config.timing.convergence();
    let screen = Screen::new(limits.max_digest_bytes, beat, unix_ms, now);
    let exchanges = Exchanges::new((config.timing.gossip_interval / 2).min(catchup::PULL_TIMEOUT));
    let clock = Arc::clone(&config.clock);
    let shared = Arc::new(Shared::new(clock, peers, screen, exchanges));

    let (outbound, outbound_end) = mpsc::channel(limits.queue);
    let (notes, notes_end) = mpsc::channel(limits.queue * 4);
    let transport = ChannelTransport {
        shared: Arc::clone(&shared),
        outbound,
        inbox: Arc::default(),
        notes: notes.clone(),
        queue: limits.queue,
    };
    let ends = ChannelEnds {
        outbound: outbound_end,
        inbox: Arc::clone(&transport.inbox),
        notes,
        events: events.clone(),
    };
    let port = Port { network: Arc::clone(&config.network), local, socket: Some(socket) };
    let socket_task = SocketTask::new(
        Arc::clone(&shared),
        config.session.clone(),
        port,
        Cipher::new(&config.keyring, &config.cluster),
        limits,
        ends,
        cancel.clone(),
    );
    let runner = Runner {
        shared: Arc::clone(&shared),
        pages: Pages::new(limits.page_digits, limits.page_bytes),
        view: View::new(config.session.clone(), &config.timing),
        record: None,
        load: None,
        load_has_changed: false,
        generation: config.generation,
        advertise,
        config,
        transport,
        notes: notes_end,
        events,
        cancel,
        expected_version: 0,
        catch_up: CatchUp::default(),
    };
    (shared, tokio::spawn(runner.run(socket_task)))
}

struct Runner {
    shared: Arc<Shared>,
    config: GossipConfig,
    transport: ChannelTransport,
    notes: mpsc::Receiver<TrafficNote>,
    events: mpsc::Sender<GossipEvent>,
    cancel: CancellationToken,
    view: View,
    generation: u64,
    advertise: SocketAddr,
    /// This node's own truth.
    pages: Pages,
    record: Option<NodeRecord>,
    load: Option<Load>,
    /// Since the last write, even if it has changed back.
    load_has_changed: bool,
    /// The version of the engine's own state after the last write: a higher one is not mine.
    expected_version: u64,
    catch_up: CatchUp,
}

/// Why the engine is no longer driven.
enum End {
    Told,
    /// The node advertises another address.
    NewAddress,
    /// A part has ended, and is started again.
    Of(Part, String),
    /// What cannot be started again.
    Lost(String),
}

type Termination = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

impl Runner {
    async fn run(mut self, socket_task: SocketTask) {
        // However this task ends, the socket task ends with it, and with both the stream of events.
        let _stop = self.cancel.clone().drop_guard();
        let mut socket_task = tokio::spawn(socket_task.keep(self.watch()));
        let mut watch = self.watch();
        loop {
            watch.begin();
            match self.run_engine(&mut socket_task).await {
                End::Told => {
                    // Polled to its end already, it must not be awaited again.
                    if !socket_task.is_finished() {
                        let _ = socket_task.await;
                    }
                    return;
                }
                End::Lost(reason) => {
                    tracing::error!(target: "handover::gossip", reason, "gossip has ended");
                    watch.tell(GossipEvent::Ended { reason, restarted: false }).await;
                    return;
                }
                End::Of(part, reason) => watch.ended(part, &reason).await,
                End::NewAddress => {}
            }
            let now = self.shared.clock.boot();
            self.generation = self.generation.saturating_add(1);
            let saved = (self.config.on_generation)(self.generation);
            // A disk that hangs does not keep the node from ending.
            self.cancel.run_until_cancelled(saved).await;
            self.view.engine_restarted(now);
            self.catch_up.clear();
        }
    }

    fn watch(&self) -> Supervisor {
        Supervisor::new(Arc::clone(&self.shared.clock), self.cancel.clone(), self.events.clone())
    }

    /// One life of the engine.
    async fn run_engine(&mut self, socket_task: &mut JoinHandle<()>) -> End {
        let handle = match outcome(self.spawn_engine()).await {
            Ok(Ok(handle)) => handle,
            Ok(Err(error)) => return End::Of(Part::Engine, error.to_string()),
            Err(panic) => return End::Of(Part::Runner, panic),
        };
        let end = outcome(self.drive(&handle, socket_task)).await;
        handle.abort();
        end.unwrap_or_else(|panic| End::Of(Part::Runner, panic))
    }

    /// Starts the engine with everything this node publishes already in it (Rule 1).
    async fn spawn_engine(&mut self) -> anyhow::Result<ChitchatHandle> {
        self.take_pending();
        let new_address = *self.shared.new_address.lock();
        if let Some(address) = new_address {
            self.advertise = address;
            self.shared.peers.lock().add_own_address(address);
            self.record.iter_mut().for_each(|record| record.address = address);
        }
        let timing = &self.config.timing;
        let id = view::engine_id(&self.config.session, self.generation, self.advertise);
        let config = ChitchatConfig {
            chitchat_id: id,
            cluster_id: self.config.cluster.clone(),
            gossip_interval: timing.gossip_interval,
            listen_addr: self.config.listen,
            seed_nodes: self.config.seeds.iter().map(ToString::to_string).collect(),
            failure_detector_config: failure_detector(timing),
            // Nothing is ever deleted; longer than the dead are remembered, in case a peer does.
            marked_for_deletion_grace_period: timing.dead_node_grace * 2,
            catchup_callback: None,
            // The engine's watcher clones every state it lists at every change; it lists none.
            // Who lives is read from the engine itself, which this predicate leaves alone.
            extra_liveness_predicate: Some(Box::new(|_| false)),
        };
        let mut values: Vec<(String, String)> = Vec::new();
        if let Some(record) = &self.record {
            values.push((view::RECORD.into(), view::to_text(record)));
        }
        if let Some(load) = &self.load {
            values.push((view::LOAD.into(), view::to_text(load)));
        }
        for key in self.pages.keys() {
            values.push((key.to_string(), self.pages.value(key)));
        }
        self.expected_version = values.len() as u64;
        spawn_chitchat(config, values, &self.transport).await
    }

    async fn drive(&mut self, handle: &ChitchatHandle, socket_task: &mut JoinHandle<()>) -> End {
        let shared = Arc::clone(&self.shared);
        shared.engine.lock().replace(handle.chitchat());
        let cancel = self.cancel.clone();
        let mut termination: Termination = Box::pin(handle.termination_watcher());
        let mut tick = tokio::time::interval(self.config.timing.gossip_interval / 2);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut push_at: Option<Instant> = None;
        let mut pacer = push::Pacer::new(Instant::now());
        let mut flood_until = Instant::now();
        let mut retry_at = Instant::now();
        let mut rested = Instant::now();
        loop {
            tokio::select! {
                () = cancel.cancelled() => return End::Told,
                ended = &mut *socket_task => return match ended {
                    _ if cancel.is_cancelled() => End::Told,
                    Ok(()) => End::Lost("the task that owns the socket has ended".into()),
                    Err(error) => End::Lost(error.to_string()),
                },
                ended = &mut termination => return End::Of(Part::Engine, match ended {
                    Ok(()) => "the engine stopped".into(),
                    Err(error) => error.to_string(),
                }),
                () = shared.renew.notified() => handle.abort(),
                () = shared.address_changed.notified() => return End::NewAddress,
                () = shared.changed.notified(), if push_at.is_none() => {
                    let begins = Instant::now() + shared.lag.lock().min(self.config.timing.gossip_interval / 2);
                    push_at = Some(pacer.earliest.max(begins + COALESCE_DELAY));
                    flood_until = begins + FLOOD_COALESCE_DELAY;
                }
                () = tokio::time::sleep_until(push_at.unwrap_or_else(Instant::now)),
                    if push_at.is_some() =>
                {
                    if Instant::now() < flood_until && shared.pending_records() >= FLOOD {
                        push_at = Some(flood_until);
                        continue;
                    }
                    push_at = None;
                    if let Some(changes) = self.write(handle).await {
                        pacer.note_push(Instant::now(), self.push(handle, changes));
                    }
                }
                Some(note) = next_note(&mut self.notes, rested) => {
                    self.note(handle, note).await;
                    rested = Instant::now() + rest(self.view.len());
                }
                () = tokio::time::sleep_until(retry_at), if self.catch_up.is_waiting() => {
                    retry_at = Instant::now() + catchup::PULL_TIMEOUT;
                    self.catch_up.retry(self.shared.clock.boot());
                    self.pull(handle);
                }
                _ = tick.tick() => self.tick(handle).await,
            }
            #[cfg(test)]
            shared.trip(Part::Runner);
        }
    }

    /// Takes what is to be published into the own truth; returns the pages that changed.
    fn take_pending(&mut self) -> BTreeSet<PageKey> {
        let pending = self.shared.take_pending();
        if pending.record.is_some() {
            self.record = pending.record;
        }
        if pending.load.is_some() {
            (self.load, self.load_has_changed) = (pending.load, true);
        }
        let mut changed = BTreeSet::new();
        for ((table, name), record) in pending.records {
            self.pages.put(table, &name, record, &mut changed);
        }
        changed
    }

    /// Writes the pending changes into the engine, and returns them as a push.
    async fn write(&mut self, handle: &ChitchatHandle) -> Option<Push> {
        let changed = self.take_pending();
        let chitchat = handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        if self.is_foreign(&mut chitchat) {
            self.overwrite(&mut chitchat);
            return None;
        }
        let state = chitchat.self_node_state();
        if let Some(record) = &self.record {
            state.set(view::RECORD, view::to_text(record));
        }
        if let Some(load) = self.load.filter(|_| std::mem::take(&mut self.load_has_changed)) {
            // Emptied first, so that an equal load gets a new version. Peers count the tasks that they have
            // placed here until the next report, although short ones are over by then.
            state.set(view::LOAD, "");
            state.set(view::LOAD, view::to_text(&load));
        }
        let keys: Vec<String> = changed.iter().map(ToString::to_string).collect();
        for (key, page) in keys.iter().zip(&changed) {
            state.set(key, self.pages.value(page));
        }
        let from = std::mem::replace(&mut self.expected_version, state.max_version());
        let keys = keys.iter().map(String::as_str).chain([view::RECORD, view::LOAD]);
        let peers = self.shared.peers.lock().alive(self.shared.clock.boot()).len();
        push::encode(state, from, peers, keys)
    }

    /// Whether somebody else's delta has written this node's state: every write raises its version.
    fn is_foreign(&self, chitchat: &mut Chitchat) -> bool {
        chitchat.self_node_state().max_version() != self.expected_version
    }

    /// Puts the own truth over whatever stands in the engine.
    fn overwrite(&mut self, chitchat: &mut Chitchat) {
        let state = chitchat.self_node_state();
        metrics::counter!("handover_gossip_foreign_writes_total").increment(1);
        tracing::warn!(
            target: "handover::gossip",
            "a peer wrote gossip data that only this node may write: this node has overwritten it"
        );
        if state.max_version() > u64::MAX / 2 {
            // The engine would overflow; a new generation starts from 1.
            self.shared.renew.notify_one();
            return;
        }
        let keys: Vec<String> =
            state.key_values_including_deleted().map(|(key, _)| key.to_owned()).collect();
        // Emptied first, so that even an equal value gets a version of this node's own.
        for key in keys {
            state.set(key, "");
        }
        if let Some(record) = &self.record {
            state.set(view::RECORD, view::to_text(record));
        }
        if let Some(load) = &self.load {
            state.set(view::LOAD, view::to_text(load));
        }
        for key in self.pages.keys() {
            state.set(key, self.pages.value(key));
        }
        self.expected_version = state.max_version();
    }

    /// Returns the number of live peers. A peer that misses a push catches up after the next push, or in a round.
    fn push(&self, handle: &ChitchatHandle, Push { messages, is_whole }: Push) -> usize {
        let peers = self.shared.peers.lock().alive(self.shared.clock.boot());
        let len = messages.iter().map(|message| message.len()).sum();
        for to in peers.sample(&mut rand::rng(), push::max_receivers(len)) {
            for message in &messages {
                Outbound { to: *to, message: message.clone() }.queue(&self.transport.outbound);
            }
        }
        if !is_whole {
            peers.sample(&mut rand::rng(), EXCHANGES).for_each(|to| self.gossip(handle, *to));
        }
        peers.len()
    }

    fn gossip(&self, handle: &ChitchatHandle, address: SocketAddr) {
        // It fails only when the engine has ended, which is noticed elsewhere.
        if !self.shared.is_fenced() {
            let _ = handle.gossip(address);
        }
    }

    /// Takes in this note and those that wait behind it.
    async fn note(&mut self, handle: &ChitchatHandle, first: TrafficNote) {
        let now = self.shared.clock.boot();
        let mut processed = Vec::new();
        let mut next = Some(first);
        while let Some(note) = next {
            match note {
                TrafficNote::Returned(address) => {
                    if self.catch_up.returned(address, now) {
                        self.gossip(handle, address);
                    }
                }
                TrafficNote::Processed(message) => processed.push(message),
                TrafficNote::Behind(address) => self.catch_up.has_more(address),
                TrafficNote::Unanswered(by) => self.tell(GossipEvent::Unanswered { by }).await,
            }
            next = self.notes.try_recv().ok();
        }
        let pushes: Option<Vec<_>> = processed.iter().map(|it| it.pushed.as_ref()).collect();
        match pushes {
            Some(ids) => self.read_pushes(handle, &ids).await,
            None => drop(self.poll(handle).await),
        }
        for message in processed {
            if message.step == Step::SynAck {
                let missing = missing(handle, &message.shown).await;
                self.catch_up.replied(message.from, missing);
                // Nobody is caught up with before all are known that live (Rule 14).
                if message.undecided {
                    continue;
                }
                for event in self.view.shown(&message.session, &message.shown, now) {
                    self.tell(event).await;
                }
            } else if message.step == Step::Ack && message.len > LARGE && message.pushed.is_none() {
                self.catch_up.has_more(message.from);
            }
        }
        self.pull(handle);
    }

    /// Gossips out of turn with whom there is more to be had from.
    fn pull(&mut self, handle: &ChitchatHandle) {
        if let Some(next) = self.catch_up.next(self.shared.clock.boot()) {
            self.gossip(handle, next);
        }
    }

    async fn tick(&mut self, handle: &ChitchatHandle) {
        let listed: BTreeSet<ChitchatId> = {
            let chitchat = handle.chitchat();
            let mut chitchat = chitchat.lock().await;
            if self.is_foreign(&mut chitchat) {
                self.overwrite(&mut chitchat);
            }
            // A new engine knows only the first seeds, and the peers may know only this node's wrong address.
            if self.shared.new_address.lock().is_some() && chitchat.live_nodes().count() <= 1 {
                let peers = self.shared.peers.lock().alive(self.shared.clock.boot());
                peers.into_iter().take(EXCHANGES).for_each(|to| self.gossip(handle, to));
            }
            let unlisted: HashSet<&ChitchatId> = chitchat.scheduled_for_deletion_nodes().collect();
            chitchat.node_states().keys().filter(|id| !unlisted.contains(id)).cloned().collect()
        };
        let now = self.shared.clock.boot();
        let one_way = self.shared.peers.lock().one_way(now);
        for (direction, count) in [("unechoed", one_way.unechoed), ("unheard", one_way.second_hand)]
        {
            metrics::gauge!("handover_gossip_one_way", "direction" => direction).set(count as f64);
        }
        let lately = now.back(self.config.timing.silence_floor);
        self.shared.screen.lock().set_clock(self.shared.clock.wall_ms(), now);
        self.shared.screen.lock().retain(&listed, lately);
        let incomplete = self.poll(handle).await;
        for address in incomplete.sample(&mut rand::rng(), EXCHANGES) {
            self.gossip(handle, *address);
        }
    }

    /// A push changes only its sender's records, so the other sessions need no look.
    async fn read_pushes(&mut self, handle: &ChitchatHandle, ids: &[&ChitchatId]) {
        let events = self.view.read_records(&*handle.chitchat().lock().await, ids);
        for event in events {
            self.tell(event).await;
        }
    }

    /// Tells what is new; returns the addresses of peers that have published more than is here.
    async fn poll(&mut self, handle: &ChitchatHandle) -> Vec<SocketAddr> {
        let now = self.shared.clock.boot();
        let found = {
            let chitchat = handle.chitchat();
            let chitchat = chitchat.lock().await;
            self.view.poll(&chitchat, now)
        };
        let located = {
            let mut peers = self.shared.peers.lock();
            for (session, address) in &found.alive {
                peers.advertised(session, *address, now);
            }
            for event in &found.events {
                if let GossipEvent::Forgotten { of } = event {
                    peers.mislay(of);
                }
            }
            peers.take_located()
        };
        for (of, address) in located {
            self.tell(GossipEvent::Located { of, address }).await;
        }
        for event in found.events {
            self.tell(event).await;
        }
        found.incomplete
    }

    /// Waits for the node to take an event, unless it is told to end.
    async fn tell(&self, event: GossipEvent) {
        tokio::select! {
            () = self.cancel.cancelled() => {}
            _ = self.events.send(event) => {}
        }
    }
}

/// The settings of chitchat's failure detector. Until it has measured a peer's heartbeats, it assumes one gossip
/// interval between them, instead of its default of 5 s.
pub(super) fn failure_detector(timing: &Timing) -> FailureDetectorConfig {
    FailureDetectorConfig {
        phi_threshold: PHI,
        initial_interval: timing.gossip_interval,
        // For half of it the dead are told of. The view remembers them for longer.
        dead_node_grace_period: timing.told_of_dead() * 2,
        // The detector ignores longer intervals, so it would suspect a node with rarer heartbeats for ever.
        max_interval: Duration::from_secs(10).max(timing.gossip_interval * 4),
        ..FailureDetectorConfig::default()
    }
}

/// The next note, but not before `rested`. Cancel-safe.
async fn next_note(
    notes: &mut mpsc::Receiver<TrafficNote>,
    rested: Instant,
) -> Option<TrafficNote> {
    // A timer that is due still waits for the next tick of the wheel.
    if rested > Instant::now() {
        tokio::time::sleep_until(rested).await;
    }
    notes.recv().await
}

/// How long messages wait to be taken in together.
fn rest(peers: usize) -> Duration {
    if peers <= FEW {
        Duration::ZERO
    } else {
        DELAY_PER_PEER * u32::try_from(peers).unwrap_or(u32::MAX)
    }
}

/// How many versions a peer has shown that the engine does not hold, of nodes that it would take: it
/// refuses corpses that it has forgotten.
async fn missing(handle: &ChitchatHandle, shown: &[DigestEntry]) -> u64 {
    let chitchat = handle.chitchat();
    let chitchat = chitchat.lock().await;
    let states = chitchat.node_states();
    shown.iter().fold(0, |missing, DigestEntry { id, version }| {
        let held = states.get(id).map_or(*version, |state| state.max_version());
        missing.saturating_add(version.saturating_sub(held))
    })
}
