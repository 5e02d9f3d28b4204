//! What a step is given: who it is, how to report, and how to do work that is tracked.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{Instrument, Span};

use super::activity::{SharedAccount, Wait, Waiting};
use super::orders::{Gate, Halt, Orders, gated};
use super::polls::Polls;
use super::slots::{Slots, Urgency};
use crate::clock::SharedClock;
use crate::error::{Error, Result};
use crate::planted::{Bug, planted};
use crate::post::{Inbox, Message, Request};
use crate::rules::branch::Progress;
use crate::rules::claim::Spec;
use crate::rules::ids::{Name, RunId};
use crate::rules::lease::{Epoch, Fence, Lease};
use crate::rules::limits;
use crate::rules::time::Time;

/// What a step is given beside its args and state.
pub struct Cx {
    shared: Arc<Shared>,
    turn: Turn,
    /// Ends what the running attempt has spawned.
    scope: CancellationToken,
    force: bool,
}

/// What stays the same, or is shared, for as long as a task runs here.
pub(crate) struct Shared {
    pub(crate) spec: Spec,
    pub(crate) handle: Handle,
    pub(crate) clock: SharedClock,
    pub(crate) drain: watch::Receiver<Option<Time>>,
    pub(crate) orders: watch::Receiver<Orders>,
    pub(crate) progress: Mutex<Option<Progress>>,
    /// Cancelled when the task is told to stop at the next boundary.
    pub(crate) stopping: CancellationToken,
    /// Cancelled when a step has been ended for a transfer: no further step begins here.
    pub(crate) leaves: CancellationToken,
    pub(crate) slots: Slots,
    /// Cancelled when the task's loop is gone, for whatever reason.
    pub(crate) life: CancellationToken,
    pub(crate) tracker: TaskTracker,
    /// Of its loop, and of what its steps have spawned.
    pub(crate) polls: Polls,
    /// What the task's code runs behind, if anything.
    pub(crate) gate: Option<Gate>,
    pub(crate) inbox: Inbox,
    pub(crate) account: SharedAccount,
    pub(crate) host: Host,
    /// How many waits of the present step have yielded to the order to leave.
    pub(crate) yielded: AtomicU32,
}

impl Shared {
    /// See [`Cx::leaving`].
    pub(super) async fn leaving(&self) {
        let _waiting = Waiting::new(self, Wait::Leaving);
        let mut orders = self.orders.clone();
        let halt = orders.wait_for(|orders| orders.halt.is_some()).await.map(|orders| orders.halt);
        match halt {
            // Boxed, or the wait would take memory in every task that only waits for messages.
            Ok(Some(Halt::WithSlot(until))) => Box::pin(self.await_turn(until)).await,
            Ok(_) => {}
            // Its loop is gone, and so is this step in a moment.
            Err(_) => std::future::pending().await,
        }
    }

    /// Waits for a transfer slot inside the step, where the task still answers its messages.
    async fn await_turn(&self, until: Time) {
        let Shared { spec, clock, orders, leaves, slots, .. } = self;
        let mut orders = orders.clone();
        tokio::select! {
            biased;
            () = leaves.cancelled() => {}
            _ = orders.wait_for(|orders| matches!(orders.halt, Some(Halt::By(_)))) => {}
            () = slots.reserve(&spec.name, 0, Urgency::Unhurried) => {}
            () = sleep(until.since(clock.boot())) => {}
        }
        leaves.cancel();
    }
}

/// The node that tasks run on, once it has started. Weak, since the node ends with its last handle; without its type,
/// since the node is built on this module.
pub(crate) type Host = Arc<OnceLock<Weak<dyn Any + Send + Sync>>>;

/// What one step runs under.
#[derive(Clone, Debug)]
pub(crate) struct Turn {
    pub(crate) lease: Lease,
    /// The epoch of an external store, which stands for the lease's.
    pub(crate) token: Option<Epoch>,
    /// Number of the last successful step of the line.
    pub(crate) seq: u64,
    /// Failures in a row before this attempt, plus one.
    pub(crate) attempt: u32,
}

impl Cx {
    /// Longest note kept, in bytes.
    pub const MAX_NOTE: usize = 256;

    /// The name the task was started under.
    pub fn name(&self) -> &str {
        self.shared.spec.name.as_str()
    }

    /// Which run of the name this is. Its uuid stays the same wherever the task goes.
    pub fn run(&self) -> RunId {
        self.shared.spec.run
    }

    /// 1, or more if the attempts before this one failed without progress since.
    pub fn attempt(&self) -> u32 {
        self.turn.attempt
    }

    /// The wall clock of this node, in whole milliseconds. Unlike [`SystemTime::now`], it follows
    /// the clock that a simulation gives the node.
    ///
    /// The clock can be set back or forward, and the task's next node may have another time.
    pub fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.shared.clock.wall_ms())
    }

    /// Says how far the task is, in units of its own; `total` is 0 when unknown. Readable from every
    /// node; it decides nothing.
    pub fn progress(&self, done: u64, total: u64) {
        let mut progress = self.lock();
        let progress = progress.get_or_insert_default();
        if (progress.done, progress.total) != (done, total) {
            (progress.done, progress.total) = (done, total);
            self.shared.account.lock().progressed = self.shared.clock.boot();
        }
    }

    /// A line for people beside the progress; cut to [`Cx::MAX_NOTE`] bytes.
    pub fn note(&self, text: impl Into<String>) {
        let text = limits::clipped(text.into(), Self::MAX_NOTE);
        self.lock().get_or_insert_default().note = text;
    }

    /// Whether this node hands its tasks over. A long step may end early then, with
    /// [`Step::More`](crate::Step::More).
    pub fn draining(&self) -> bool {
        self.shared.drain.borrow().is_some()
    }

    /// How much of the drain's budget is left; none while the node does not drain.
    pub fn drain_deadline(&self) -> Option<Duration> {
        let deadline = (*self.shared.drain.borrow())?;
        Some(deadline.since(self.shared.clock.boot()))
    }

    /// Waits until this task is to go to another node, or to stop for another reason. A step that waits for something
    /// should end early then, with [`Step::More`](crate::Step::More), or it keeps a drain waiting. Cancel-safe.
    ///
    /// When many tasks move at once, this returns when it is this task's turn, so that the task
    /// works until then: at the latest when half of the drain's remaining budget is spent.
    pub async fn leaving(&self) {
        self.shared.leaving().await;
    }

    /// Cancelled when this task is to go to another node, or to stop for another reason; unlike [`Cx::leaving`], without
    /// waiting for the task's turn. A closure in [`Cx::blocking`] should look at it now and then and return early, since nothing else can stop
    /// it: a drain waits for it, and drops its step when the budget is spent.
    pub fn stopping(&self) -> CancellationToken {
        self.shared.stopping.clone()
    }

    /// The fencing token of the lease this step runs under, for stores and sinks that refuse what
    /// is older. Read it in every step: a task can go on under a higher epoch without stopping.
    /// In [`Mode::External`](crate::Mode::External) its epoch is the one that the store has given.
    pub fn fence(&self) -> Fence {
        let Turn { lease, token, .. } = &self.turn;
        Fence::of(token.unwrap_or(lease.epoch), &lease.session)
    }

    /// The idempotency key of an effect that must not happen twice: 32 hexadecimal digits, made of
    /// this run and the label `effect/instance`, and of nothing else.
    ///
    /// `effect` says what is done, and `instance` which one of those: the number of the instalment,
    /// the id of the order. Take `instance` from the args or the state. A constant is right only
    /// for an effect that happens once in the whole run, because a provider ignores every later
    /// request with the same key. The clock, a random number or [`Cx::attempt`] give each
    /// repetition a new key, and so repeat the effect.
    ///
    /// The key is the same in every step and attempt, on every node, after a crash and after
    /// [`Handle::retry`](crate::Handle::retry), and in every release of this library. Another run
    /// has other keys: one that [`Node::rerun`](crate::Node::rerun) starts, or that
    /// [`Node::run`](crate::Node::run) starts after the last run is forgotten. For an effect that
    /// must happen once across runs, use an id from your own data as the key.
    ///
    /// ```
    /// # use handover::{Cx, Result, Step};
    /// # async fn charge(_key: &str, _cents: u64) -> Result<()> { Ok(()) }
    /// async fn step(cx: &mut Cx, paid: &mut u32) -> Result<Step<()>> {
    ///     let number = *paid + 1;
    ///     charge(&cx.effect_key("instalment", number), 2500).await?;
    ///     *paid = number;
    ///     Ok(if number < 12 { Step::More } else { Step::Done(()) })
    /// }
    /// ```
    pub fn effect_key(&self, effect: &str, instance: impl fmt::Display) -> String {
        // No step has this number, so no key of `idempotency_key` equals one of these.
        let step = if planted(Bug::KeyFromStep) { self.turn.seq } else { u64::MAX };
        self.key(step, &format!("{effect}/{instance}"))
    }

    /// A key made of this run, the number of this step and `label`: 32 hexadecimal digits. Use
    /// [`Cx::effect_key`] in new code, because the number of a step is not stable.
    ///
    /// The number counts the steps of the run that returned [`Step::More`](crate::Step::More) or
    /// [`Step::Wait`](crate::Step::Wait); in a [`Run`](crate::Run), its checkpoints. The key changes
    /// exactly when that count, the run or the label does. So the same effect gets a new key:
    ///
    /// - when a step tries the effect, returns `Wait` or `More`, and the next step tries again.
    ///   Return an error instead, such as [`Error::retry_after`];
    /// - when the task resumes from an earlier state, and reaches the effect in more or fewer steps
    ///   than before, as a task does that polls. That can happen after a crash or a partition, and
    ///   after an error or an interrupted step if the state is larger than 4 KiB. Calling
    ///   [`Cx::checkpoint_now`] in the step before the effect prevents it after an error or a crash;
    /// - when [`Task::reconcile`](crate::Task::reconcile) merges two states, which counts as a step.
    ///
    /// A step that is repeated from the state right before it keeps its key, on any node.
    ///
    /// The two functions never return the same key. When you switch to `effect_key`, keep this key
    /// for any effect that a running task may already have tried.
    pub fn idempotency_key(&self, label: &str) -> String {
        self.key(self.turn.seq, label)
    }

    /// This is a stored format: providers and databases hold the keys of tasks in flight.
    fn key(&self, step: u64, label: &str) -> String {
        let spec = &self.shared.spec;
        let mut hash = Sha256::new();
        hash.update((spec.name.as_str().len() as u64).to_be_bytes());
        hash.update(spec.name.as_str());
        hash.update(spec.run.uuid);
        hash.update(step.to_be_bytes());
        hash.update(label);
        hash.finalize()[..16].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// The next message that was sent to this task by [`Handle::call`](crate::Handle::call) or
    /// [`Handle::cast`](crate::Handle::cast), where one waits. This node takes them from when this is first called until
    /// the task leaves; before and after that a call waits where it was made. A message of another type is refused.
    pub fn try_receive<M: Message>(&self) -> Option<Request<M>> {
        self.shared.inbox.try_receive()
    }

    /// As [`Cx::try_receive`], but waits for a message; none once the task is to leave ([`Cx::leaving`]): end the step
    /// then, with [`Step::More`](crate::Step::More). Cancel-safe.
    pub async fn receive<M: Message>(&self) -> Option<Request<M>> {
        let _waiting = self.waiting(Wait::Message);
        tokio::select! {
            biased;
            () = self.leaving() => None,
            request = self.shared.inbox.receive() => Some(request),
        }
    }

    /// Marks this step: if it returns `Ok`, its state is committed whatever the throttle says, and
    /// the next step does not begin before a replica has acknowledged it (or there is no peer that
    /// could), or in [`Mode::External`](crate::Mode::External) the store. Put the effect that cannot be undone into that next step.
    ///
    /// It does not wait here, and does nothing if the step fails.
    pub fn checkpoint_now(&mut self) {
        self.force = true;
    }

    /// Runs a closure that blocks or computes for long on the runtime's blocking threads.
    ///
    /// It starts at once. The step is over only when it has returned: a step that is dropped or
    /// fails, and a task that is told to stop, wait for it, so that nothing of the step runs on
    /// beside its repetition. It cannot be cancelled from outside once it runs; see
    /// [`Cx::stopping`].
    ///
    /// # Errors
    /// The future yields a retryable error if the closure panicked, or was not begun because its
    /// step had already been dropped. Dropping the future does not stop the closure.
    ///
    /// ```
    /// use handover::{Cx, Result};
    ///
    /// async fn checksum(cx: &Cx, path: String) -> Result<u64> {
    ///     let bytes = cx.blocking(move || std::fs::read(path)).await??;
    ///     Ok(bytes.iter().map(|byte| u64::from(*byte)).sum())
    /// }
    /// ```
    pub fn blocking<F, T>(&self, closure: F) -> Tracked<T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let (scope, span) = (self.scope.clone(), Span::current());
        let run = move || (!scope.is_cancelled()).then(|| span.in_scope(closure));
        let shared = &self.shared;
        Tracked(shared.tracker.spawn_blocking_on(run, &shared.handle))
    }

    /// Runs a future beside the step, on the same runtime.
    ///
    /// It starts at once. The step is over only when it has returned; if the step is dropped or
    /// fails, it is dropped too.
    ///
    /// # Errors
    /// The future yields a retryable error if the spawned one panicked, or was dropped with its
    /// step. Dropping the future does not stop the spawned one.
    pub fn spawn<F>(&self, future: F) -> Tracked<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let shared = &self.shared;
        let future = gated(shared.gate.clone(), future);
        let run = self.scope.clone().run_until_cancelled_owned(future);
        let run = shared.polls.watch(run.in_current_span());
        Tracked(shared.tracker.spawn_on(run, &shared.handle))
    }

    pub(crate) fn new(shared: Arc<Shared>, lease: Lease, seq: u64) -> Self {
        // Closed from the start: waiting then means "until empty", which is what is wanted.
        shared.tracker.close();
        Self {
            scope: shared.life.child_token(),
            turn: Turn { lease, token: None, seq, attempt: 1 },
            force: false,
            shared,
        }
    }

    /// One more of the same attempt, for code that outlives a single step.
    pub(crate) fn share(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            turn: self.turn.clone(),
            scope: self.scope.clone(),
            force: false,
        }
    }

    /// Whether the task was told to move or stop, even if its turn to move has not come.
    pub(crate) fn is_leaving(&self) -> bool {
        self.shared.orders.borrow().halt.is_some()
    }

    pub(crate) fn task(&self) -> &Name {
        &self.shared.spec.name
    }

    pub(crate) fn host(&self) -> Option<Arc<dyn Any + Send + Sync>> {
        self.shared.host.get()?.upgrade()
    }

    pub(crate) const fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Notes a wait in the task's account, until the guard is dropped.
    pub(crate) fn waiting(&self, wait: Wait) -> Waiting<'_> {
        Waiting::new(&self.shared, wait)
    }

    /// See [`Polls::writing`].
    pub(crate) fn writing<T>(&self, write: impl FnOnce() -> T) -> T {
        self.shared.polls.writing(write)
    }

    pub(crate) fn turn(&self) -> &Turn {
        &self.turn
    }

    pub(crate) fn begin(&mut self, turn: Turn) {
        self.turn = turn;
        self.force = false;
    }

    pub(crate) fn takes_force(&mut self) -> bool {
        std::mem::take(&mut self.force)
    }

    /// Waits for everything tracked.
    pub(crate) async fn join(&self) {
        if !self.shared.tracker.is_empty() {
            self.shared.tracker.wait().await;
        }
    }

    /// Drops what was spawned and keeps closures from beginning. The next attempt has a new scope.
    pub(crate) fn abandon(&mut self) {
        self.scope.cancel();
        self.scope = self.shared.life.child_token();
    }

    pub(crate) fn reported(&self) -> Option<Progress> {
        self.lock().clone()
    }

    pub(crate) fn report(&self, progress: Option<Progress>) {
        *self.lock() = progress;
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Progress>> {
        self.shared.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Cx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cx")
            .field("name", &self.shared.spec.name)
            .field("run", &self.shared.spec.run)
            .field("turn", &self.turn)
            .finish_non_exhaustive()
    }
}

/// Work begun with [`Cx::blocking`] or [`Cx::spawn`]: yields its result. Cancel-safe; dropping it
/// stops nothing.
#[derive(Debug)]
#[must_use = "the work runs, but its result is lost"]
pub struct Tracked<T>(JoinHandle<Option<T>>);

impl<T> Future for Tracked<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        Poll::Ready(match ready!(Pin::new(&mut self.0).poll(cx)) {
            Ok(Some(value)) => Ok(value),
            Ok(None) => Err(Error::retry("the work was dropped with its step")),
            Err(error) => match error.try_into_panic() {
                Ok(panic) => Err(Error::panicked("tracked work", &*panic)),
                Err(error) => Err(error.into()),
            },
        })
    }
}
