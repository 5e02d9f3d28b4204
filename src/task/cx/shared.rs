//! The part of a context that lasts for as long as its task runs on this node.

use std::any::Any;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::clock::SharedClock;
use crate::messaging::Inbox;
use crate::mutex::Mutex;
use crate::rules::branch::Progress;
use crate::rules::claim::Spec;
use crate::rules::controls::{Controls, Target};
use crate::rules::interface::Event;
use crate::rules::time::Time;
use crate::task::activity::{SharedAccount, Wait, Waiting};
use crate::task::capacity::SlotHandle;
use crate::task::commands::{Gate, Halt, LoopCommands};
use crate::task::polls::Polls;
use crate::task::process::Processes;
use crate::task::signals::{Inboxes, Reader};
use crate::task::slots::{Slots, Urgency};

/// The values that stay the same, or are shared, for as long as a task runs here.
pub(crate) struct Shared {
    pub(crate) spec: Spec,
    pub(crate) handle: Handle,
    pub(crate) clock: SharedClock,
    pub(crate) drain: watch::Receiver<Option<Time>>,
    pub(crate) commands: watch::Receiver<LoopCommands>,
    pub(crate) progress: Mutex<Option<Progress>>,
    /// Cancelled when the task is asked to stop at the next boundary.
    pub(crate) stopping: CancellationToken,
    /// Cancelled when a step has been ended for a transfer: no further step begins here.
    pub(crate) leaves: CancellationToken,
    /// How long a move waits for open calls, and how long spawned work may outlive its stopped task.
    pub(crate) stop_grace: Duration,
    pub(crate) slots: Slots,
    /// Its slot of `max_running`.
    pub(crate) slot_handle: SlotHandle,
    /// Cancelled when the task's loop is gone, for whatever reason.
    pub(crate) life: CancellationToken,
    pub(crate) tracker: TaskTracker,
    pub(crate) processes: Processes,
    /// Of its loop, and of what its steps have spawned.
    pub(crate) polls: Polls,
    /// What the task's code runs behind, if anything.
    pub(crate) gate: Option<Gate>,
    pub(crate) inbox: Inbox,
    /// Leads to the control loop, while the run may be quiet.
    pub(in crate::task) quiet: Mutex<Option<mpsc::Sender<Event>>>,
    pub(crate) inboxes: Arc<dyn Inboxes>,
    pub(crate) queue: Option<Arc<dyn crate::task::RetryQueue>>,
    /// Empty until the task uses signals.
    pub(crate) reader: OnceLock<Reader>,
    /// The operator has resumed the task, although this build does not fit its state.
    pub(crate) accepts_loss: bool,
    /// See `Kinds::executable`.
    pub(crate) executable: Option<u64>,
    pub(crate) account: SharedAccount,
    pub(crate) host: Host,
    pub(crate) controls: watch::Receiver<Arc<Controls>>,
    /// How many waits of the present step have yielded to the command to leave.
    pub(crate) yielded: AtomicU32,
    /// The task has forced a checkpoint on this node.
    pub(in crate::task) has_forced: std::sync::atomic::AtomicBool,
    /// See [`Shared::is_undoing`].
    pub(in crate::task) undoes: std::sync::atomic::AtomicBool,
    /// No further step begins here, because a stop waits for a protected step or keeps one from beginning.
    pub(in crate::task) winds_down: std::sync::atomic::AtomicBool,
    /// An actor's memory that outlasts a failed step. Without its type, which a higher layer defines.
    pub(crate) actor: OnceLock<Arc<dyn Any + Send + Sync>>,
}

impl Shared {
    /// Brings a quiet run into gossip, so that callers and subscribers find it (Rule 30).
    pub(crate) fn reveal(&self) {
        let Some(events) = self.quiet.lock().take() else { return };
        if let Err(refused) = events.try_send(Event::RevealQuiet(Some(self.spec.name.clone()))) {
            self.handle.spawn(async move { events.send(refused.into_inner()).await.is_ok() });
        }
    }

    /// Whether spawned futures, closures or child processes work beside the step.
    pub(in crate::task) fn has_background_work(&self) -> bool {
        !self.tracker.is_empty() || !self.processes.is_empty()
    }

    /// Whether the run's steps undo its work.
    pub(crate) fn is_undoing(&self) -> bool {
        self.undoes.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// The paused kind or key that keeps the task from beginning a step. No pause holds an undo.
    pub(crate) fn paused_by(&self) -> Option<Target> {
        if self.is_undoing() {
            return None;
        }
        self.controls.borrow().pause_of(&self.spec.kind, self.spec.key()).map(|(target, _)| target)
    }

    /// Completes when the answer of [`Shared::paused_by`] differs from `known`. Cancel-safe.
    pub(crate) async fn pause_changed(&self, known: Option<&Target>) {
        // Boxed, so that the loop of a task that is not paused stays small.
        let changed = Box::pin(async {
            let mut controls = self.controls.clone();
            while self.paused_by().as_ref() == known {
                crate::task::changed(&mut controls).await;
            }
        });
        changed.await;
    }

    /// The reader of the task's signals, which works until the task's loop is gone.
    pub(crate) fn signals(&self) -> &Reader {
        self.reader.get_or_init(|| {
            let reader = Reader::default();
            let work = reader.clone().synchronize(Arc::clone(&self.inboxes), self.spec.clone());
            self.handle.spawn(self.life.clone().run_until_cancelled_owned(work));
            reader
        })
    }

    /// See [`Cx::leaving`].
    pub(in crate::task) async fn leaving(&self) {
        let _waiting = Waiting::new(self, Wait::Leaving);
        // Other commands, such as an acknowledgement, must not wake the step: it would need a slot.
        self.stopping.cancelled().await;
        let mut commands = self.commands.clone();
        let halt = commands
            .wait_for(|commands| commands.halt.is_some())
            .await
            .map(|commands| commands.halt);
        match halt {
            // Boxed, or the wait would take memory in every task that only waits for messages.
            Ok(Some(Halt::WithSlot(until))) => Box::pin(self.await_turn(until)).await,
            Ok(_) => {}
            // Its loop is gone, and so is this step in a moment.
            Err(_) => std::future::pending().await,
        }
    }

    /// As [`Shared::leaving`], for a wait that then fails its step. A move first gives the step time
    /// to answer its open calls.
    pub(crate) async fn yields(&self) {
        self.leaving().await;
        let serving_state = self.inbox.serving_state();
        let moves = matches!(self.commands.borrow().halt, Some(Halt::WithSlot(_)));
        if !moves || self.spec.kind.is_internal() || !serving_state.is_serving() {
            return;
        }
        let rest = (serving_state.leaving_since() + self.stop_grace).since(self.clock.boot());
        let answered = async {
            loop {
                let change = serving_state.change();
                if !serving_state.is_serving() {
                    break;
                }
                change.await;
            }
        };
        let _ = Box::pin(timeout(rest, answered)).await;
    }

    /// Waits for a transfer slot inside the step, where the task still answers its messages.
    pub(super) async fn await_turn(&self, until: Time) {
        let Shared { spec, clock, commands, leaves, slots, .. } = self;
        let mut commands = commands.clone();
        tokio::select! {
            biased;
            () = leaves.cancelled() => {}
            _ = commands.wait_for(|commands| matches!(commands.halt, Some(Halt::By(_)))) => {}
            () = slots.reserve(&spec.name, 0, Urgency::Unhurried) => {}
            () = sleep(until.since(clock.boot())) => {}
        }
        leaves.cancel();
    }
}

/// The node that tasks run on, once it has started. Weak, since the node ends with its last handle; without its type,
/// since the node is built on this module.
pub(crate) type Host = Arc<OnceLock<Weak<dyn Any + Send + Sync>>>;
