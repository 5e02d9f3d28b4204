//! Builds a task's loop, and spawns it on the user's runtime.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::Instrument;

use super::{Entry, Launch, Runner};
use crate::error::Error;
use crate::messaging::{Inbox, ServingStateOwner};
use crate::mutex::Mutex;
use crate::rules::interface::{Event, Outcome};
use crate::rules::time::Time;
use crate::task::activity::{Account, SharedAccount};
use crate::task::capacity::YieldHistory;
use crate::task::checkpoint_chain::CheckpointChain;
use crate::task::commands::{Gate, LoopChannels, LoopCommands};
use crate::task::cx::Shared;
use crate::task::erased::KindSettings;
use crate::task::kinds::Registered;
use crate::task::polls::Polls;
use crate::task::row_lease::RowLease;
use crate::task::task_loop::TaskLoop;
use crate::task::{Cx, signals};

impl Runner {
    /// Builds the state that a task's loop shares with its steps and with the runner.
    fn new_shared(
        &self,
        launch: &Launch,
        settings: &KindSettings,
        commands: &watch::Sender<LoopCommands>,
        now: Time,
    ) -> Arc<Shared> {
        let Launch { spec, lease, from, seq, past, arrival, .. } = launch;
        let (clock, arrival) = (&self.config.clock, arrival.as_ref());
        let saved_ms = from.header().map(|it| it.wall_ms).or_else(|| spec.run.started_unix_ms());
        let age_ms = saved_ms.map_or(0, |then| clock.wall_ms().saturating_sub(then));
        let mut account =
            Account::resumed(seq + 1, past.failed, now.back(Duration::from_millis(age_ms)));
        account.protections.of_kind = settings.uninterrupted_for;
        let mode = settings.mode.unwrap_or(self.config.mode);
        let gate = mode.fences().then(|| {
            let (permit, commands) = (self.permit.subscribe(), commands.subscribe());
            Gate::new(mode, self.config.closure_grace, permit, commands, Arc::clone(clock))
        });
        let stopping = CancellationToken::new();
        let owner = ServingStateOwner {
            stopping: stopping.clone(),
            name: spec.name.clone(),
            run: spec.run.uuid,
            lease: lease.clone(),
            clock: Arc::clone(clock),
        };
        // Only the nodes' queue puts a limit into a spec. An imported run still waits for it there.
        let may_be_queued =
            arrival.is_none() || spec.limit().is_some_and(|(_, max)| max < u32::MAX);
        Arc::new(Shared {
            spec: spec.clone(),
            gate,
            handle: self.config.handle.clone(),
            clock: Arc::clone(&self.config.clock),
            drain: self.drain.subscribe(),
            commands: commands.subscribe(),
            progress: Mutex::new(from.header().and_then(|it| it.progress.clone())),
            stopping,
            stop_grace: self.config.closure_grace,
            leaves: CancellationToken::new(),
            slots: self.slots.clone(),
            slot_handle: match spec.needs_slot() {
                true => self.capacity.slot_handle(&spec.kind, settings.max_running, past.waits),
                false => self.capacity.exempt(),
            },
            life: CancellationToken::new(),
            tracker: TaskTracker::new(),
            processes: Default::default(),
            polls: Polls::default(),
            quiet: Mutex::new(arrival.filter(|it| it.is_quiet).map(|_| self.events.clone())),
            inbox: Inbox::new(Arc::clone(&self.config.router), owner),
            inboxes: signals::inboxes(&self.config.inboxes, arrival.map(|it| &it.client)),
            queue: self.config.queue.clone().filter(|_| may_be_queued),
            reader: OnceLock::new(),
            accepts_loss: past.as_is,
            executable: self.config.kinds.executable.get().copied(),
            account: SharedAccount::new(account),
            host: Arc::clone(&self.config.host),
            controls: self.config.controls.clone(),
            yielded: 0.into(),
            has_forced: false.into(),
            undoes: false.into(),
            winds_down: false.into(),
            actor: Default::default(),
        })
    }

    /// Spawns a task's loop on the user's runtime.
    pub(super) fn spawn_loop(&self, launch: Launch, kind: Registered) -> Entry {
        let is_blamed = !launch.past.proof.is_zero();
        let (commands, commands_rx) =
            watch::channel(LoopCommands::new(launch.lease.clone(), is_blamed));
        let now = self.config.clock.boot();
        let shared = self.new_shared(&launch, &kind.settings, &commands, now);
        let Launch { spec, lease, from, lineage, seq, past, arrival } = launch;
        let row_lease = arrival.map(|arrival| {
            RowLease::new(arrival, spec.clone(), commands.clone(), shared.stopping.clone())
        });
        let channels = LoopChannels {
            row_lease: row_lease.clone(),
            commands: commands_rx,
            permit: self.permit.subscribe(),
            step_gate: Arc::clone(&self.step_gate),
            gate: shared.gate.clone(),
            events: self.events.clone(),
            slots: self.slots.clone(),
            clock: Arc::clone(&self.config.clock),
        };
        let span = tracing::info_span!(
            target: "handover::task",
            "task",
            name = ?spec.name,
            kind = %spec.kind,
            epoch = lease.epoch.0,
            // In JSON, the span's own name replaces the field `name`.
            task = spec.name.as_str(),
        );
        crate::trace::adopt(&span, spec.trace());
        let cx = Cx::new(Arc::clone(&shared), lease.clone(), seq);
        let writing = (self.config.revision.clone(), self.config.throttle);
        let mode = kind.settings.mode.unwrap_or(self.config.mode);
        let readers = (self.overdue.depositor(mode), Arc::clone(shared.inbox.serving_state()));
        let mut line =
            CheckpointChain::new(spec.clone(), lease, from, lineage, seq, writing, readers);
        line.begin(now);
        line.commit_closely(now + past.closely, now + past.proof);
        let (over, told) = (Arc::<AtomicBool>::default(), Arc::<AtomicBool>::default());
        let may_protect = kind.erased.is_flow() || kind.settings.uninterrupted_for.is_some();
        let task = TaskLoop::new(spec, kind, cx, line, channels, past, &self.config);
        let whole = supervised(
            task,
            Arc::clone(&shared),
            commands.subscribe(),
            self.events.clone(),
            (Arc::clone(&over), Arc::clone(&told)),
        );
        let whole = shared.polls.watch(whole.instrument(span));
        let handle = Some(AbortOnDropHandle::new(self.config.handle.spawn(whole)));
        let (yield_history, watched) = (YieldHistory::default(), may_protect.then(Box::default));
        Entry {
            shared,
            commands,
            row_lease,
            over,
            told,
            is_handled: false,
            yield_history,
            watched,
            handle,
        }
    }
}

/// A task's loop with its last event. Should anything panic outside of any attempt, that ends this task and
/// no other.
async fn supervised(
    task: Box<TaskLoop>,
    shared: Arc<Shared>,
    commands: watch::Receiver<LoopCommands>,
    events: mpsc::Sender<Event>,
    (over, told): (Arc<AtomicBool>, Arc<AtomicBool>),
) {
    // The event is boxed, and waits outside `send`: each copy would add 1 KiB to every task's future.
    let last = match AssertUnwindSafe(task.run().map(Box::new)).catch_unwind().await {
        Ok(last) => last,
        Err(panic) => {
            shared.life.cancel();
            shared.tracker.wait().await;
            Box::pin(shared.processes.end(|_| true)).await;
            Box::new(Event::Ended {
                name: shared.spec.name.clone(),
                epoch: commands.borrow().lease.epoch,
                outcome: Outcome::Failed(Error::panicked("the task", &*panic).to_string()),
                last_state: None,
            })
        }
    };
    shared.life.cancel();
    if !matches!(*last, Event::Ended { .. }) {
        shared.inbox.serving_state().ended(false);
    }
    shared.inbox.close();
    // The machine counts a task until its end is published. So a task that has given up its slot for its
    // end stays idle until then, or the machine would refuse the task that was fetched for that slot.
    let is_done = matches!(*last, Event::Ended { outcome: Outcome::Done(_), .. });
    if !(is_done && shared.slot_handle.is_idle() == Some(true)) {
        shared.slot_handle.leave();
    }
    over.store(true, Ordering::Release);
    if let Ok(permit) = events.reserve().await {
        permit.send(*last);
    }
    told.store(true, Ordering::Release);
}
