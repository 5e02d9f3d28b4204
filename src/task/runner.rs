//! All tasks of a node: starts their loops on the user's runtime and passes orders on.

mod accounts;
mod launch;
mod protected;
mod runtime;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::protected::ProtectionChange;
use self::protected::Watched;
pub(crate) use self::runtime::Blocking;
use super::capacity::{Capacity, YieldHistory};
use super::checkpoint_chain::Throttle;
use super::commands::{Halt, LoopCommands, Permit};
use super::cx::{Host, Shared};
use super::erased::Wrap;
use super::kinds::Kinds;
use super::overdue::Overdue;
use super::reconcile;
use super::row_lease::{Arrival, RowLease};
use super::runtime_heartbeat::RuntimeHeartbeat;
use super::signals::{Inboxes, Reader};
use super::slots::Slots;
use super::step_gate::StepGate;
use super::task_loop::Past;
use crate::clock::SharedClock;
use crate::messaging::Router;
use crate::rules::branch::{Ancestor, Header, Position};
use crate::rules::claim::Spec;
use crate::rules::controls::Controls;
use crate::rules::ids::{Kind, Name};
use crate::rules::interface::{Event, FenceDeadlines, Origin, Stop, Stuck};
use crate::rules::lease::{Epoch, Lease};
use crate::rules::mode::Mode;
use crate::rules::reconcile::Choice;
use crate::rules::time::Time;

/// What all tasks of a node have in common.
pub(crate) struct RunnerConfig {
    /// The user's runtime: needs its timers enabled.
    pub(crate) handle: Handle,
    /// What may block is done there as well, when its turn comes: for simulations.
    pub(crate) inline: bool,
    pub(crate) clock: SharedClock,
    /// Of this program, for the headers of checkpoints.
    pub(crate) revision: String,
    pub(crate) kinds: Arc<Kinds>,
    /// Of kinds that have none of their own.
    pub(crate) mode: Mode,
    pub(crate) throttle: Throttle,
    /// How many tasks with small states may be between their stop and the decision about their transfer.
    pub(crate) slots: usize,
    /// How many steps may run at once.
    pub(crate) max_running: usize,
    /// A step that takes longer is warned about.
    pub(crate) drain_budget: Duration,
    /// How long closures may still run after their step was dropped, and a `run` after it was told
    /// that it has moved; then the task counts as unstoppable. As long as a task has to stop where its mode fences.
    pub(crate) closure_grace: Duration,
    /// Where messages to tasks arrive.
    pub(crate) router: Arc<Router>,
    /// Where the signals of tasks wait that no store keeps.
    pub(crate) inboxes: Arc<dyn Inboxes>,
    /// Where retried runs that no store keeps wait for their turn.
    pub(crate) queue: Option<Arc<dyn super::RetryQueue>>,
    /// Draws a number from 0 to 1, by which a backoff is shortened.
    pub(crate) jitter: fn() -> f64,
    /// Lets `handover::testing` interrupt steps.
    pub(crate) wrap: Option<Wrap>,
    pub(crate) host: Host,
    pub(crate) controls: watch::Receiver<Arc<Controls>>,
}

/// A task to start. Up to `seq`, the fields are those of `Action::Start`.
pub(crate) struct Launch {
    pub(crate) spec: Spec,
    pub(crate) lease: Lease,
    pub(crate) from: Origin,
    pub(crate) lineage: Vec<Ancestor>,
    pub(crate) seq: u64,
    pub(crate) past: Past,
    /// Set if an store decides about the task.
    pub(crate) arrival: Option<Arrival>,
}

/// Runs the tasks of a node. Its methods never wait; dropping it cancels every task.
pub(crate) struct Runner {
    config: RunnerConfig,
    events: mpsc::Sender<Event>,
    tasks: BTreeMap<Name, Entry>,
    /// How many entries the last sweep left.
    swept: usize,
    permit: watch::Sender<Permit>,
    step_gate: Arc<StepGate>,
    drain: watch::Sender<Option<Time>>,
    slots: Slots,
    overdue: Overdue,
    capacity: Arc<Capacity>,
    /// Of the user's runtime.
    pulse: RuntimeHeartbeat,
    /// At so many looks in a row nothing had run there.
    still: u32,
}

struct Entry {
    shared: Arc<Shared>,
    commands: watch::Sender<LoopCommands>,
    row_lease: Option<Arc<RowLease>>,
    /// Set just before the last event is sent: nothing of the task runs any more.
    over: Arc<AtomicBool>,
    /// Set once it has been sent.
    told: Arc<AtomicBool>,
    /// The control loop has handled that event, for which it needs the hold, the progress and a flow's record.
    is_handled: bool,
    yield_history: YieldHistory,
    /// None if no step of the task's kind can be protected.
    watched: Option<Box<Watched>>,
    /// Dropped with its entry: that ends the loop, and with it everything of the task but closures.
    handle: Option<AbortOnDropHandle<()>>,
}

impl Entry {
    /// Ends it where it stands. What is returned completes when nothing of it runs any more.
    fn cancel(mut self) -> impl Future<Output = ()> + use<> {
        let (handle, shared) = (self.handle.take(), Arc::clone(&self.shared));
        drop(self);
        if let Some(handle) = &handle {
            handle.abort();
        }
        async move {
            if let Some(handle) = handle {
                // A step that computes is dropped at its next `await`.
                let _ = handle.await;
            }
            shared.tracker.wait().await;
            shared.processes.end(|_| true).await;
        }
    }

    fn is_over(&self) -> bool {
        self.over.load(Ordering::Acquire)
    }
}

impl Runner {
    /// Without tasks, and without a permit: no step begins before the first [`Runner::permit`].
    pub(crate) fn new(config: RunnerConfig, events: mpsc::Sender<Event>) -> Self {
        Self {
            slots: Slots::new(config.slots, config.handle.clone()),
            capacity: Capacity::new(config.max_running),
            pulse: RuntimeHeartbeat::new(&config.handle),
            overdue: Overdue::default(),
            still: 0,
            config,
            events,
            tasks: BTreeMap::new(),
            swept: 0,
            permit: watch::Sender::new(Permit {
                until: Time::ZERO,
                fences: FenceDeadlines { lonely: Time::ZERO, quorum: Time::ZERO },
            }),
            step_gate: Arc::default(),
            drain: watch::Sender::new(None),
        }
    }

    /// Runs a task. Its events end with `Stopped`, `Ended` or `Stuck`, after which it can be
    /// started again.
    pub(crate) fn start(&mut self, mut launch: Launch) {
        let name = launch.spec.name.clone();
        if let Some(entry) = self.tasks.get(&name)
            && !entry.is_over()
        {
            // Two loops of one name would be the one thing never to happen.
            tracing::error!(target: "handover::task", ?name, "the task is already running, and is not started again");
            return;
        }
        self.sweep();
        match self.config.kinds.prepare(&mut launch.spec) {
            Some(kind) => _ = self.tasks.insert(name, self.spawn_loop(launch, kind)),
            None => self.refuse(&launch.spec, &launch.lease),
        }
    }

    /// Passes a loop's commit, or its stop, on to the store that decides about its task.
    pub(crate) fn tell_store(&self, event: &Event) {
        let row_lease = |name| self.tasks.get(name).and_then(|entry| entry.row_lease.as_ref());
        match event {
            Event::Committed { header, state, .. } => {
                row_lease(&header.name).inspect(|row_lease| row_lease.keep(Some((header, state))))
            }
            Event::Stopped { name, final_checkpoint, .. }
            | Event::Stuck { name, final_checkpoint, .. } => {
                row_lease(name).inspect(|row_lease| row_lease.release(final_checkpoint.as_ref()))
            }
            // Only after a panic of the loop itself does the store lack the end.
            Event::Ended { name, .. } => {
                row_lease(name).inspect(|row_lease| row_lease.release(None))
            }
            _ => None,
        };
    }

    /// Notes that the control loop has handled an event. After its last event, a task can be forgotten.
    pub(crate) fn note_handled(&mut self, event: &Event) {
        if let Event::Stopped { name, .. }
        | Event::Ended { name, .. }
        | Event::Stuck { name, .. }
        | Event::FellAsleep { name, .. } = event
            && let Some(entry) = self.tasks.get_mut(name)
        {
            entry.is_handled = entry.is_over();
        }
    }

    /// Lets each task sleep in the store that no other live node claims any more.
    pub(crate) fn note_sole_claims(&self, is_sole: impl Fn(&Name) -> bool) {
        for (name, entry) in &self.tasks {
            let waiting = entry
                .row_lease
                .as_ref()
                .filter(|row_lease| !row_lease.is_sole.load(Ordering::Relaxed));
            waiting.inspect(|row_lease| row_lease.is_sole.store(is_sole(name), Ordering::Relaxed));
        }
    }

    /// Whether an store decides about any task that has not stopped.
    pub(crate) fn has_holds(&self) -> bool {
        self.tasks.values().any(|entry| entry.row_lease.is_some() && !entry.is_over())
    }

    /// The machine has given up the name, so its ended loop counts as idle no more.
    pub(crate) fn release_slot(&self, name: &Name) {
        self.tasks.get(name).filter(|it| it.is_over()).inspect(|it| it.shared.slot_handle.leave());
    }

    /// Whether a task's loop has, or is asking for, the store's right to run `run`.
    pub(crate) fn holds(&self, name: &Name, run: uuid::Uuid) -> bool {
        self.tasks
            .get(name)
            .and_then(|it| it.row_lease.as_ref())
            .is_some_and(|row_lease| row_lease.holds(run))
    }

    /// Whether a task's loop has yet to give its run a row.
    pub(crate) fn is_importing(&self, name: &Name) -> bool {
        let running = self.tasks.get(name).filter(|it| !it.is_over());
        running
            .and_then(|it| it.row_lease.as_ref())
            .is_some_and(|row_lease| row_lease.is_importing())
    }

    /// Asks the store whether it still accepts each task.
    pub(crate) fn check_holds(&self) {
        self.tasks
            .values()
            .filter_map(|entry| entry.row_lease.as_ref())
            .for_each(RowLease::recheck);
    }

    /// Has these tasks, or else all tasks, look into their inboxes.
    pub(crate) fn refresh_signals(&self, names: Option<&[Name]>) {
        let refresh =
            |entry: &Entry| entry.shared.reader.get().into_iter().for_each(Reader::refresh);
        match names {
            Some(names) => names.iter().filter_map(|name| self.tasks.get(name)).for_each(refresh),
            None => self.tasks.values().for_each(refresh),
        }
    }

    /// The tasks with a signal that they cannot decode, or with a full inbox.
    pub(crate) fn with_signal_trouble(&self) -> impl Iterator<Item = &Name> {
        let has_one = |reader: &Reader| {
            let facts = reader.facts();
            facts.is_full || !facts.unreadable.is_empty()
        };
        let tasks =
            self.tasks.iter().filter(move |(_, it)| it.shared.reader.get().is_some_and(has_one));
        tasks.map(|(name, _)| name)
    }

    /// Lets a task's code choose the state that continues. That code may be slow, and may block.
    pub(crate) fn reconcile(
        &self,
        mut spec: Spec,
        mode: Mode,
        epoch: Epoch,
        branches: Vec<(Header, Bytes)>,
        had_majority: Option<bool>,
    ) {
        let (kind, limits) = (self.config.kinds.prepare(&mut spec), self.config.kinds.limits());
        let events = self.events.clone();
        let choose = move || {
            let chosen = match mode {
                // The store has accepted one line alone, and says at the next claim whether it is this one.
                Mode::External => crate::rules::reconcile::reconcile(branches, |_, _| Choice::Mine),
                _ => reconcile::choose(kind.as_ref(), &spec, branches, limits, had_majority),
            };
            Event::Reconciled { name: spec.name, epoch, chosen }
        };
        // Nobody listens any more when the node has closed.
        if self.config.inline {
            self.config.handle.spawn(async move { drop(events.send(choose()).await) });
        } else {
            self.config.handle.spawn_blocking(move || drop(events.blocking_send(choose())));
        }
    }

    /// Stops a task, even in a protected step. A name that does not run is ignored: its last event is on its way.
    pub(crate) fn stop(&mut self, name: &Name, how: Stop) {
        self.halt(name, how, true);
    }

    fn halt(&self, name: &Name, how: Stop, is_urgent: bool) {
        let Some(entry) = self.tasks.get(name) else {
            return;
        };
        let now = self.config.clock.boot();
        let halt = match how {
            Stop::WhenSlotFree => {
                // The other half is for a step that takes longer than expected, and for the queue.
                let left = self.drain.borrow().map(|deadline| deadline.since(now));
                Halt::WithSlot(now + left.unwrap_or(self.config.drain_budget) / 2)
            }
            Stop::AtStepEnd { grace } => Halt::By(now + grace),
        };
        entry.shared.stopping.cancel();
        entry.commands.send_modify(|commands| {
            commands.is_urgent |= is_urgent;
            commands.stop(halt);
        });
    }

    /// Goes on under a higher epoch, from the next step on.
    pub(crate) fn reepoch(&mut self, name: &Name, lease: Lease) {
        if let Some(entry) = self.tasks.get(name) {
            entry.commands.send_modify(|commands| commands.lease = lease);
        }
    }

    /// Commits every task's newest state, at its next boundary; what a task in a step has kept, now.
    pub(crate) fn commit_all(&mut self) {
        for entry in self.tasks.values() {
            entry.commands.send_modify(|commands| commands.commits += 1);
        }
    }

    /// Commits the states whose task loops are late. Call it at each turn of the control loop.
    pub(crate) fn commit_overdue(&self, now: Time) {
        self.overdue.commit(now, *self.permit.borrow(), &self.events);
    }

    /// From the next time on, states of a kind are written in this version, where its code can.
    pub(crate) fn write_version(&self, kind: &Kind, version: u32) {
        self.config.kinds.write_version(kind, version);
    }

    /// Lets tasks go on (Rule 17); a time that has passed ends the permit.
    pub(crate) fn permit(&self, permit: Permit) {
        self.permit.send_replace(permit);
    }

    /// A transfer is decided: the next task may stop for its own. With an store that is
    /// when the store has answered, or tasks would queue there instead.
    pub(crate) fn free_slot(&mut self, name: &Name) {
        let stopped = self.tasks.get(name).filter(|entry| entry.is_over());
        match stopped.and_then(|entry| entry.row_lease.as_ref()?.releasing()) {
            Some(released) => self.slots.free_after(name, released),
            None => self.slots.free(name),
        }
    }

    /// Lets more tasks move at once.
    pub(crate) fn widen_transfers(&self) {
        self.slots.widen();
    }

    pub(crate) fn step_gate(&self) -> &StepGate {
        &self.step_gate
    }

    /// A commit of this task is held by `replicas` of the `wanted` replicas. One is enough for a
    /// forced checkpoint, none if there is no peer; in the mode `external` only the store is.
    pub(crate) fn replicated(
        &mut self,
        name: &Name,
        position: Position,
        replicas: usize,
        wanted: usize,
        is_confirmed: bool,
    ) {
        if let Some(entry) = self.tasks.get(name)
            && replicas >= wanted.min(1)
            && entry.row_lease.is_none()
        {
            entry.commands.send_if_modified(|commands| {
                let newer = (commands.acknowledged, !commands.is_unconfirmed)
                    < (Some(position), is_confirmed);
                if newer {
                    (commands.acknowledged, commands.is_unconfirmed) =
                        (Some(position), !is_confirmed);
                }
                // Most tasks never wait for an acknowledgement, and need not wake for one.
                let Shared { has_forced, reader, inbox, .. } = &*entry.shared;
                let waits = has_forced.load(Ordering::Relaxed) || reader.get().is_some();
                newer && (waits || inbox.serving_state().is_used())
            });
        }
    }

    pub(crate) fn permit_end(&self, name: &Name, is_granted: bool) {
        if let Some(entry) = self.tasks.get(name) {
            entry.commands.send_modify(|commands| commands.may_end = Some(is_granted));
        }
    }

    /// Lets a task leave its wait.
    pub(crate) fn wake(&self, name: &Name, is_blamed: bool) {
        if let Some(entry) = self.tasks.get(name) {
            entry.commands.send_modify(|commands| {
                (commands.wakes, commands.is_blamed) = (commands.wakes.wrapping_add(1), is_blamed);
            });
        }
    }

    /// What steps are told of a drain.
    pub(crate) fn draining(&self, deadline: Option<Time>) {
        self.drain.send_replace(deadline);
    }

    /// The number of idle tasks of each kind that has some; none if that is as at the last call.
    pub(crate) fn take_idle(&self) -> Option<BTreeMap<Kind, usize>> {
        self.capacity.take_idle()
    }

    /// The number of tasks of a kind that are queued for a slot.
    pub(crate) fn queued(&self, kind: &Kind) -> usize {
        self.capacity.queued(kind)
    }

    /// Completes when [`Runner::take_idle`] may report a freed slot. Cancel-safe.
    pub(crate) async fn freed(&self) {
        self.capacity.freed().await;
    }

    /// Treats a task's callers and subscribers as if its node had crashed.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn disconnect(&self, name: &Name) {
        self.tasks.get(name).inspect(|entry| entry.shared.inbox.close());
    }

    /// Drops the keys and events that have expired. Call it once a second.
    pub(crate) fn tidy_serving_states(&self) {
        self.tasks.values().for_each(|entry| entry.shared.inbox.serving_state().tidy());
    }

    /// At most `limit` tasks that have begun or ceased to mostly wait. Call it once a second.
    pub(crate) fn sample_waits(&mut self, limit: usize) -> Vec<(Name, Epoch, bool)> {
        let changed = self.tasks.iter_mut().filter_map(|(name, entry)| {
            let waits = entry.yield_history.sample(&entry.shared.slot_handle)?;
            Some((name.clone(), entry.commands.borrow().lease.epoch, waits))
        });
        changed.take(limit).collect()
    }

    /// How many tasks have not stopped.
    #[cfg(test)]
    pub(crate) fn running(&self) -> usize {
        self.alive().count()
    }

    /// How many tasks are remembered, stopped ones too.
    #[cfg(test)]
    pub(crate) fn remembered(&self) -> usize {
        self.tasks.len()
    }

    /// The tasks that have not stopped, with the epochs they run under.
    pub(crate) fn not_stopped(&self) -> Vec<(Name, Epoch)> {
        let alive = self.tasks.iter().filter(|(_, entry)| !entry.is_over());
        alive.map(|(name, entry)| (name.clone(), entry.commands.borrow().lease.epoch)).collect()
    }

    /// Drops every task where it stands, without an event. Closures cannot be dropped, nor can a step that computes: the
    /// future completes when the last of them has returned.
    pub(crate) fn cancel_all(&mut self) -> impl Future<Output = ()> + use<> {
        self.slots.free_all();
        let alive = std::mem::take(&mut self.tasks).into_values().filter(|entry| !entry.is_over());
        let stopped: Vec<_> = alive.map(Entry::cancel).collect();
        async move {
            for stopped in stopped {
                stopped.await;
            }
        }
    }

    #[cfg(test)]
    fn alive(&self) -> impl Iterator<Item = &Entry> {
        self.tasks.values().filter(|entry| !entry.is_over())
    }

    /// Forgets tasks whose last events are handled, each time that the entries have doubled: a look at all of them for each
    /// start would make a takeover of many tasks quadratic.
    fn sweep(&mut self) {
        if self.tasks.len() > self.swept * 2 {
            let is_counted = |entry: &Entry| entry.shared.slot_handle.is_idle() == Some(true);
            self.tasks.retain(|_, it| !it.is_handled || is_counted(it));
            self.swept = self.tasks.len();
        }
    }

    fn refuse(&self, spec: &Spec, lease: &Lease) {
        let events = self.events.clone();
        let why =
            format!("this node does not register the kind {}: start a node that does", spec.kind);
        let unreadable = Event::Stuck {
            name: spec.name.clone(),
            epoch: lease.epoch,
            final_checkpoint: None,
            why: Stuck::UnreadableState(why),
        };
        self.config.handle.spawn(async move {
            let _ = events.send(unreadable).await;
        });
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.shared.stopping.cancel();
        self.shared.life.cancel();
        self.shared.processes.kill(|_| true);
    }
}

impl fmt::Debug for Runner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.tasks.keys()).finish()
    }
}
