//! What the control loop shows to handles: written by it alone, read without waiting.

use std::any::Any;
use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

use super::command::Goodbye;
use super::controls::CurrentControls;
use super::drain::DrainReport;
use super::event::{Events, NodeEvent};
use super::kinds::ReportedKinds;
use super::lanes::Lanes;
use super::samples::Samples;
use super::status::PeerStatus;
use super::throttled::ThrottledTasks;
use crate::inspect::Why;
use crate::inspect::log::Record;
use crate::inspect::{DrainProgress, Happening};
use crate::messaging::{Router, Routers};
use crate::mutex::Mutex;
use crate::registry::{Directory, Registry};
use crate::rules::ids::{Kind, Name};
use crate::rules::names::Scope;
use crate::rules::record::NodeState;

/// How many entries of the history a reader may be behind.
const HAPPENINGS: usize = 1024;

/// The node at a glance.
#[derive(Clone, Debug)]
pub(crate) struct View {
    /// The machine's state.
    pub(crate) state: NodeState,
    /// Joined, with peers or alone on purpose, and not on the way out.
    pub(crate) ready: bool,
    /// The service's own check has yet to pass.
    pub(crate) is_unchecked: bool,
    /// The node is not ready, because it waits for nodes that do not exist yet.
    pub(crate) lacks_nodes: bool,
    /// It votes, or is no voter.
    pub(crate) votes: bool,
    /// After a full restart, the registry may lack runs that are still only on data directories.
    pub(crate) resuming: bool,
    /// When `resuming` last changed, or a kind got its first host. Gossip brings the runs a little later.
    pub(crate) runs_found_at: Option<Instant>,
    /// A drain has begun; it never ends otherwise than with the node.
    pub(crate) draining: bool,
    /// A person has ordered the drain, in the place of a signal.
    pub(crate) is_drain_commanded: bool,
    /// The control loop has ended.
    pub(crate) closed: bool,
    /// The other nodes.
    pub(crate) peers: Arc<[PeerStatus]>,
}

impl View {
    /// Whether the node is ready for traffic.
    pub(crate) const fn serves(&self) -> bool {
        self.ready && !self.is_unchecked
    }

    /// The kinds that the linked peers run.
    pub(crate) fn hosted_kinds(&self) -> BTreeSet<Kind> {
        let hosts = self.peers.iter().filter(|it| it.linked && it.takes_part());
        hosts.flat_map(|it| &it.kinds).cloned().collect()
    }

    pub(crate) fn set_peers(&mut self, peers: Arc<[PeerStatus]>) {
        let before = self.hosted_kinds();
        self.peers = peers;
        if !self.hosted_kinds().is_subset(&before) {
            self.runs_found_at = Some(Instant::now());
        }
    }

    pub(crate) fn set_resuming(&mut self, resuming: bool) {
        (self.resuming, self.runs_found_at) = (resuming, Some(Instant::now()));
    }

    /// Whether the node will not be ready any more.
    pub(crate) const fn is_over(&self) -> bool {
        self.closed || self.draining
    }
}

/// Shared by the control loop, the node and its handles.
#[derive(Debug)]
pub(crate) struct SharedState {
    pub(crate) registry: Arc<Registry>,
    /// The names of all nodes, and the mailboxes of those that are processes here.
    pub(crate) names: Arc<Directory>,
    pub(crate) router: Arc<Router>,
    /// Of the tasks that run here.
    pub(crate) tasks: Arc<Router>,
    /// That one, and those of the scopes that this node has joined.
    pub(crate) routers: Arc<Routers>,
    /// How many members groups have had here: of this node alone, so that a replayed run is the same.
    pub(crate) members: AtomicU64,
    /// This node has asked for a lock.
    pub(crate) takes_locks: AtomicBool,
    pub(crate) controls: CurrentControls,
    pub(crate) lanes: Lanes,
    pub(crate) throttled: ThrottledTasks,
    /// Recent corrections of the advice for failed families: when, from which sentence, and to which.
    pub(crate) retry_advice: Mutex<Vec<(Instant, Why, Why)>>,
    /// The tasks that `run` has joined here, and that this node resumes when no build declares them any more.
    pub(crate) awaited_undeclared: Mutex<BTreeSet<Name>>,
    pub(crate) samples: Samples,
    pub(crate) kinds: ReportedKinds,
    /// An `Arc<dyn ScheduleSource>`. That trait names `Node`, which is built on this module.
    pub(crate) schedules: Mutex<Option<Box<dyn Any + Send>>>,
    relinks: AtomicU64,
    last_relink: Mutex<Option<Instant>>,
    view: watch::Sender<View>,
    /// False while calls must wait for a majority (Rule 51).
    majority: watch::Sender<bool>,
    /// None once the node has closed, which ends the readers' streams.
    events: Mutex<Option<EventSinks>>,
    /// How far the drain is.
    drain: Mutex<Option<DrainProgress>>,
    /// How the drain went, also when the loop has ended.
    report: Mutex<Option<DrainReport>>,
    /// How the goodbye went, likewise.
    goodbye: OnceLock<Goodbye>,
}

/// Where events go.
#[derive(Debug)]
struct EventSinks {
    sender: broadcast::Sender<NodeEvent>,
    happenings: broadcast::Sender<Arc<Happening>>,
    /// What was told before anybody could listen, for the first who does.
    early: Option<VecDeque<NodeEvent>>,
    /// How many more there were.
    missed: u64,
    backlog: usize,
}

impl SharedState {
    /// Buffers up to `backlog` events and changes that a reader has not read yet.
    pub(crate) fn new(backlog: usize) -> Self {
        let names = Arc::new(Directory::new(backlog));
        let routers = Arc::new(Routers::default());
        Self {
            registry: Arc::new(Registry::new(backlog)),
            tasks: routers.open(&Scope::Tasks, Arc::default()),
            router: routers.open(&Scope::All, names.index.clone()),
            names,
            routers,
            members: AtomicU64::new(0),
            takes_locks: AtomicBool::new(false),
            controls: CurrentControls::default(),
            lanes: Lanes::default(),
            throttled: ThrottledTasks::default(),
            retry_advice: Mutex::default(),
            awaited_undeclared: Mutex::default(),
            samples: Samples::default(),
            kinds: ReportedKinds::default(),
            schedules: Mutex::default(),
            relinks: AtomicU64::new(0),
            last_relink: Mutex::default(),
            view: watch::Sender::new(View {
                state: NodeState::Joining,
                ready: false,
                is_unchecked: false,
                lacks_nodes: false,
                votes: true,
                resuming: false,
                runs_found_at: None,
                draining: false,
                is_drain_commanded: false,
                closed: false,
                peers: Arc::new([]),
            }),
            majority: watch::Sender::new(true),
            events: Mutex::new(Some(EventSinks {
                sender: broadcast::channel(backlog.max(1)).0,
                happenings: broadcast::channel(HAPPENINGS).0,
                early: Some(VecDeque::new()),
                missed: 0,
                backlog,
            })),
            drain: Mutex::new(None),
            report: Mutex::default(),
            goodbye: OnceLock::new(),
        }
    }

    /// How often a broken link has come up again. Nobody repeats what it missed about sleepers in a store.
    pub(crate) fn relinks(&self) -> u64 {
        self.relinks.load(Ordering::Acquire)
    }

    pub(crate) fn last_relink(&self) -> Option<Instant> {
        *self.last_relink.lock()
    }

    pub(crate) fn relinked(&self) {
        *self.last_relink.lock() = Some(Instant::now());
        self.relinks.fetch_add(1, Ordering::AcqRel);
        self.registry.touch_all();
    }

    pub(crate) fn show_drain(&self, progress: DrainProgress) {
        *self.drain.lock() = Some(progress);
    }

    pub(crate) fn drain_progress(&self) -> Option<DrainProgress> {
        *self.drain.lock()
    }

    /// There is one drain in a node's life.
    pub(crate) fn drained(&self, report: DrainReport) {
        *self.report.lock() = Some(report);
    }

    /// How the drain went; that nothing is known of it, where there was none.
    pub(crate) fn report(&self) -> DrainReport {
        let unknown = || DrainReport { unknown: true, ..DrainReport::default() };
        self.report.lock().clone().unwrap_or_else(unknown)
    }

    /// Records the result of the goodbye. Only the first call counts.
    pub(crate) fn left(&self, goodbye: Goodbye) {
        let _ = self.goodbye.set(goodbye);
    }

    /// How the goodbye went, where there was one.
    pub(crate) fn goodbye(&self) -> Option<Goodbye> {
        self.goodbye.get().copied()
    }

    pub(crate) fn view(&self) -> View {
        self.view.borrow().clone()
    }

    pub(crate) fn views(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    pub(crate) fn has_majority(&self) -> bool {
        *self.majority.borrow()
    }

    pub(crate) fn majority(&self) -> watch::Receiver<bool> {
        self.majority.subscribe()
    }

    pub(crate) fn set_majority(&self, has_majority: bool) {
        self.majority.send_if_modified(|had| std::mem::replace(had, has_majority) != has_majority);
    }

    /// Changes the view; wakes those who wait for it only if `change` says that it did.
    pub(crate) fn update(&self, change: impl FnOnce(&mut View) -> bool) {
        self.view.send_if_modified(change);
    }

    pub(crate) fn tell(&self, event: NodeEvent) {
        if let Some(told) = &mut *self.events.lock() {
            match &mut told.early {
                Some(early) if early.len() < told.backlog => early.push_back(event.clone()),
                Some(_) => told.missed += 1,
                None => {}
            }
            // Nobody listens: nothing to tell.
            let _ = told.sender.send(event);
        }
    }

    pub(crate) fn events(&self) -> Events {
        let mut events = self.events.lock();
        match &mut *events {
            Some(told) => {
                let mut early = told.early.take().unwrap_or_default();
                if told.missed > 0 {
                    early.push_back(NodeEvent::Lagged { missed: told.missed });
                }
                Events::new(early, told.sender.subscribe())
            }
            None => Events::new(VecDeque::new(), broadcast::channel(1).1),
        }
    }

    pub(crate) fn later_events(&self) -> Events {
        let events = self.events.lock();
        let later = events.as_ref().map(|told| told.sender.subscribe());
        Events::new(VecDeque::new(), later.unwrap_or_else(|| broadcast::channel(1).1))
    }

    /// Tells readers of an entry of the history. Without any, its sentence is not even made.
    pub(crate) fn tell_happened(&self, record: &Record) {
        let events = self.events.lock();
        if let Some(told) = events.as_ref().filter(|told| told.happenings.receiver_count() > 0) {
            let _ = told.happenings.send(Arc::new(record.tell()));
        }
    }

    pub(crate) fn happenings(&self) -> broadcast::Receiver<Arc<Happening>> {
        match &*self.events.lock() {
            Some(told) => told.happenings.subscribe(),
            None => broadcast::channel(1).1,
        }
    }

    /// Ends every stream and every wait.
    pub(crate) fn close(&self) {
        self.tasks.flush_losses();
        self.registry.close();
        self.names.close();
        self.events.lock().take();
        self.set_majority(true);
        self.update(|view| {
            view.closed = true;
            view.ready = false;
            true
        });
    }
}
