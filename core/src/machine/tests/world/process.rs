//! A node's process: its settings, its disk, and how it starts, crashes or stalls.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use uuid::Uuid;

use super::gossip::Published;
use super::time::Due;
use super::{MS, Node, World};
use crate::archive::{Archive, DEFAULT_BUDGET, Tombstone};
use crate::branch::Header;
use crate::claim::{DesiredState, Spec};
use crate::ids::{Kind, Label, Name, NodeId, RunId, SessionId};
use crate::interface::{Event, FenceDeadlines};
use crate::location::Location;
use crate::machine::{Machine, MachineConfig, OnLostState};
use crate::mode::{Mode, Voters};
use crate::placement::Rebalancing;
use crate::placement::Strategy;
use crate::record::{NodeRecord, NodeState, Versions};
use crate::restart::StopRecord;
use crate::stored::{SIGN_OF_LIFE_INTERVAL, StoredDeaths, StoredEnd, StoredRun};
use crate::time::Time;
use crate::timing::Timing;
use crate::window::{DEFAULT_TRANSFERS, TransferWindow};

/// The settings of a node. The defaults are those of a real node.
#[derive(Clone, Debug)]
pub(in super::super) struct Setup {
    /// The kinds that the node runs, each with the newest version of its state.
    pub kinds: Vec<(&'static str, u32)>,
    /// The oldest state version that the node reads.
    pub oldest: u32,
    /// Whether the tasks' code writes older versions on request.
    pub downgrades: bool,
    pub revision: &'static str,
    pub since_ms: u64,
    pub rollout: Option<u64>,
    /// Whether a drain lets tasks finish on this node if there is time.
    pub finish_here: bool,
    pub durable: bool,
    pub seeds: bool,
    pub replicas: usize,
    pub known_dead: bool,
    pub requires_majority: bool,
    pub max_running: u32,
    pub max_names: usize,
    /// Its record is that of a release before 0.5.0.
    pub is_outdated: bool,
    pub has_store: bool,
    pub max_ended_bytes: usize,
    pub kind_limit: Option<usize>,
    /// The kinds' own retention, after which their failures expire too.
    pub kind_retention: Option<Duration>,
    pub on_lost_state: OnLostState,
    pub timing: Timing,
    pub mode: Mode,
    /// The mode of the kind "count", if it has its own.
    pub kind_mode: Option<Mode>,
    pub voters: Vec<&'static str>,
    pub location: Location,
    /// The last byte of its address.
    pub ip: u8,
    pub labels: Vec<&'static str>,
    pub rebalancing: Option<Rebalancing>,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            kinds: vec![("count", 1)],
            oldest: 1,
            downgrades: true,
            revision: "r1",
            since_ms: 1,
            rollout: None,
            finish_here: false,
            durable: false,
            seeds: true,
            replicas: 2,
            known_dead: true,
            requires_majority: true,
            max_running: 1000,
            max_names: 100_000,
            is_outdated: false,
            has_store: false,
            max_ended_bytes: DEFAULT_BUDGET,
            kind_limit: None,
            kind_retention: None,
            on_lost_state: OnLostState::Park,
            timing: Timing::default(),
            mode: Mode::Available,
            kind_mode: None,
            voters: Vec::new(),
            location: Location::default(),
            ip: 1,
            labels: Vec::new(),
            rebalancing: None,
        }
    }
}

impl Setup {
    /// For scenarios that need a particular node to be the only replica, or a third node without a copy.
    pub(in super::super) fn one_replica() -> Self {
        Self { replicas: 1, ..Self::default() }
    }

    /// For scenarios in which both sides of a split start runs, or a run starts without an answer.
    pub(in super::super) fn without_majority(self) -> Self {
        Self { requires_majority: false, ..self }
    }

    /// So few names that a node keeps no end whole, and retires each at once (Rule 32).
    pub(in super::super) fn retiring(self) -> Self {
        Self { max_names: 19, ..self }
    }

    pub(in super::super) fn with_store(self) -> Self {
        Self { has_store: true, mode: Mode::External, ..self }
    }

    pub(in super::super) fn config(&self, me: SessionId, disk: &Disk, now: Time) -> MachineConfig {
        let kinds = self
            .kinds
            .iter()
            .map(|(kind, version)| {
                (Kind::new(kind).unwrap(), Versions { oldest: self.oldest, newest: *version })
            })
            .collect();
        let finish_here = self.kinds.iter().filter(|_| self.finish_here);
        let finish_here = finish_here.map(|(kind, _)| Kind::new(kind).unwrap()).collect();
        let voters: Voters = self.voters.iter().map(|node| NodeId::new(node).unwrap()).collect();
        // No two live processes share an address.
        let port = xxhash_rust::xxh3::xxh3_64(me.to_string().as_bytes()) as u16;
        let retention =
            |(kind, _): &(_, _)| Some((Kind::new(*kind).unwrap(), self.kind_retention?));
        let record = NodeRecord {
            retention: self.kinds.iter().filter_map(retention).collect(),
            location: self.location.clone(),
            revision: self.revision.to_owned(),
            since_ms: self.since_ms,
            rollout: self.rollout,
            kinds,
            max_running: self.max_running,
            predecessor: disk.nonce.filter(|_| self.durable),
            durable: Some(self.durable),
            voters_digest: voters.digest(),
            labels: self.labels.iter().map(|label| Label::new(label).unwrap()).collect(),
            orders_holders: !self.is_outdated,
            ..NodeRecord::new(([127, 0, 0, self.ip], port).into())
        };
        let stored = disk.runs.values().map(|run| StoredRun {
            spec: run.spec.clone(),
            desired: run.desired.clone(),
            has_damaged: run.damaged,
            deaths: run.deaths.clone(),
            checkpoints: run.checkpoints.iter().map(|(header, _)| header.clone()).collect(),
            end: run.end.as_ref().map(|(end, output)| (end.clone(), output.is_some())),
        });
        let memory = self.timing.tombstone_retention;
        let mut archive = Archive::new(self.max_ended_bytes, memory, now);
        for (at, it) in disk.tombstones.values() {
            archive.insert(&Tombstone { age: it.age + now.since(*at), ..it.clone() });
        }
        MachineConfig {
            epoch_floor: None,
            import: Default::default(),
            rollout: Default::default(),
            me,
            record,
            timing: self.timing.clone(),
            mode: self.mode,
            kind_modes: self
                .kind_mode
                .map(|mode| (Kind::new("count").unwrap(), mode))
                .into_iter()
                .collect(),
            voters,
            replicas: self.replicas,
            has_seeds: self.seeds,
            members: disk.members.iter().cloned().collect(),
            last_stop: if self.durable { disk.last_stop.clone() } else { StopRecord::default() },
            stored_runs: if self.durable { stored.collect() } else { Vec::new() },
            last_alive_ms: disk.alive_ms,
            durable: self.durable,
            has_store: self.has_store,
            archive,
            trusts_refusals: self.known_dead,
            requires_majority: self.requires_majority,
            kind_limits: self
                .kind_limit
                .map(|limit| (Kind::new("count").unwrap(), limit))
                .into_iter()
                .collect(),
            declared: Default::default(),
            finish_on_drain: finish_here,
            actor_kinds: Default::default(),
            max_names: self.max_names,
            on_lost_state: self.on_lost_state,
            strategy: Strategy::default(),
            rebalancing: self.rebalancing,
        }
    }
}

/// What survives a process.
#[derive(Clone, Debug, Default)]
pub(in super::super) struct Disk {
    pub runs: BTreeMap<(Name, RunId), Stored>,
    /// Each with the time at which it was written.
    pub tombstones: BTreeMap<Name, (Time, Tombstone)>,
    pub members: BTreeSet<SessionId>,
    pub last_stop: StopRecord,
    pub nonce: Option<Uuid>,
    /// The last sign of life of the previous process, if that crashed.
    pub alive_ms: Option<u64>,
}

#[derive(Clone, Debug)]
pub(in super::super) struct Stored {
    pub spec: Spec,
    pub desired: Option<DesiredState>,
    pub checkpoints: Vec<(Header, Bytes)>,
    pub damaged: bool,
    pub deaths: StoredDeaths,
    pub end: Option<(StoredEnd, Option<Bytes>)>,
}

impl World {
    /// Starts a process.
    pub(in super::super) fn boot(&mut self, node: &str, setup: Setup, mut disk: Disk) -> SessionId {
        self.boot_count += 1;
        let id = NodeId::new(node).unwrap();
        let session = SessionId::new(id, Uuid::from_u128(u128::from(self.boot_count)));
        let config = setup.config(session.clone(), &disk, self.now);
        let record = config.record.clone();
        disk.alive_ms = None;
        disk.nonce = Some(session.nonce);
        let machine = Machine::new(self.clock(), config);
        let published = Published { record: Some(record), ..Published::default() };
        let node = Node {
            session: session.clone(),
            machine,
            setup,
            alive: true,
            disk,
            loops: BTreeMap::new(),
            gossip: BTreeMap::from([(session.clone(), Rc::new(published))]),
            header: (NodeState::Joining, 0, 0, Vec::new()),
            seen: BTreeMap::new(),
            heartbeat_at: BTreeMap::new(),
            suspected: BTreeSet::new(),
            permit: Time::ZERO,
            fences: FenceDeadlines { lonely: Time::ZERO, quorum: Time::ZERO },
            wakes: self.now,
            writes: BTreeMap::new(),
            notices: Vec::new(),
            replies: BTreeMap::new(),
            owners: BTreeMap::new(),
            found: BTreeMap::new(),
            shown: BTreeMap::new(),
            ended: BTreeMap::new(),
            drained: None,
            left: None,
            goodbye: None,
            disk_full: false,
            paused: None,
            clock_lag: Duration::ZERO,
            durable_seq: BTreeMap::new(),
            slots: TransferWindow::new(DEFAULT_TRANSFERS),
            congestion: Default::default(),
            epochs: BTreeMap::new(),
            changed: BTreeSet::new(),
            inbox: VecDeque::new(),
        };
        self.nodes.insert(session.clone(), node);
        self.perform(&session);
        let jitter = MS * self.rng.random_range(1..50);
        self.at(jitter, Due::Round { node: session.clone() });
        self.at(jitter, Due::Wake { node: session.clone() });
        for other in self.nodes.keys().cloned().collect::<Vec<_>>() {
            if other != session {
                self.at(MS, Due::LinkCheck { a: session.clone(), b: other });
            }
        }
        session
    }

    /// The process is gone at once; its kernel closes its sockets.
    pub(in super::super) fn crash(&mut self, session: &SessionId) {
        let now = self.clock();
        let Some(node) = self.nodes.get_mut(session) else { return };
        node.alive = false;
        let sign = SIGN_OF_LIFE_INTERVAL.as_millis() as u64;
        node.disk.alive_ms = Some(now.wall_ms / sign * sign);
        let stretches: Vec<usize> = node.loops.values().map(|l| l.stretch).collect();
        node.loops.clear();
        for stretch in stretches {
            self.stretches[stretch].end = Some(self.now);
        }
        if let Some(node) = self.nodes.get_mut(session) {
            node.inbox.clear();
        }
        for other in self.nodes.keys().cloned().collect::<Vec<_>>() {
            if self.unlink(session, &other) && !self.is_partitioned(&other, session) {
                // The peer redials, because a last datagram can arrive after the link broke.
                for after in [MS, MS * 200] {
                    let event = Event::LinkDown { with: session.clone(), port_refused: true };
                    self.at(after, Due::Deliver { to: other.clone(), event });
                }
            }
        }
    }

    /// SIGSTOP until `for_how_long` from now.
    pub(in super::super) fn pause(&mut self, session: &SessionId, for_how_long: Duration) {
        let until = self.now + for_how_long;
        if let Some(node) = self.nodes.get_mut(session) {
            node.paused = Some(until);
            node.wakes = until;
            // Real peers close a silent link before they give its node up. Here its messages still arrive.
            if for_how_long >= node.setup.timing.silence_floor / 2 {
                let links = self.links.iter().filter(|(a, b)| a == session || b == session);
                self.broken_links.extend(links.cloned());
            }
        }
        self.at(for_how_long, Due::Wake { node: session.clone() });
    }

    /// Like [`Self::pause`], but the machine's clock stops too, as in a paused virtual machine.
    pub(in super::super) fn freeze(&mut self, session: &SessionId, for_how_long: Duration) {
        self.pause(session, for_how_long);
        self.nodes.get_mut(session).unwrap().clock_lag += for_how_long;
    }

    /// Returns the disk as the process would leave it.
    pub(in super::super) fn disk_of(&self, session: &SessionId) -> Disk {
        let node = &self.nodes[session];
        Disk { last_stop: node.machine.stop_record(), ..node.disk.clone() }
    }

    pub(super) fn is_alive(&self, session: &SessionId) -> bool {
        self.nodes.get(session).is_some_and(|node| node.alive)
    }

    pub(in super::super) fn is_paused(&self, session: &SessionId) -> bool {
        self.nodes.get(session).is_some_and(|n| n.paused.is_some_and(|until| until > self.now))
    }
}
