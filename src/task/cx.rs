//! What a step is given: who it is, how to report, and how to do work that is tracked.

mod shared;

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Serialize;
use sha2::{Digest, Sha256};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

pub(crate) use self::shared::{Host, Shared};
use super::activity::{Wait, Waiting};
use super::commands::gated;
use super::rate_waits::RateWaits;
use super::step_local::StepLocal;
use crate::codec;
use crate::error::{Error, Result};
use crate::messaging::{AttemptId, EventPosition, MAX_BODY};
use crate::planted::{Bug, planted};
use crate::rules::branch::Progress;
use crate::rules::ids::{Name, RunId};
use crate::rules::lease::{Epoch, Fence, Lease};
use crate::rules::{aside, limits};

/// The context of a step: the task's identity, progress reports, fencing token, messages and
/// background work.
///
/// Most steps need only [`progress`](Cx::progress), [`emit`](Cx::emit),
/// [`effect_key`](Cx::effect_key), [`fence`](Cx::fence), [`blocking`](Cx::blocking) and
/// [`child`](Cx::child).
///
/// # Slots
/// A running step holds one of the slots of [`max_running`](crate::NodeBuilder::max_running).
///
/// | the task waits in | it gives up its slot |
/// |---|---|
/// | `Step::Wait`, `Error::retry_after`, the delay before a retry | at once |
/// | `receive`, `idle`, `signal`, `wait`, or `child` in a full cluster | at once |
/// | an `ask` or a `call` | after 20 ms, or at once if another task needs a slot |
/// | [`throttle`](Cx::throttle) | after 100 ms, or after 1 s if the task is the key's only user on its node |
/// | `output`, `lock`, `run`, `enqueue` or another library call | after 1 s |
/// | anything else, such as `tokio::time::sleep` or a request to a server | never |
///
/// A task that wakes takes its node's next free slot, ahead of tasks that have not begun. Busy
/// tasks let it go first between two of their steps, so keep steps short. The time without a slot
/// does not count against the step's timeout. A task needs no slot to stop or move, and a task that
/// mostly waits can move to a full node.
///
/// A step keeps its slot while work from [`Cx::spawn`] or [`Cx::blocking`] runs, or while it has a
/// [child process](Cx::spawn_process).
///
/// # Waits in a drain
/// A drain, a move, a pause or a cancel interrupts most waits. The interrupted step repeats from
/// its beginning, and uses up no attempt. So wait in another step than the one that does long work.
///
/// | the task waits in | when the task must leave its node |
/// |---|---|
/// | `Step::Wait`, the delay before a retry, the wait for a slot | The task leaves at once. |
/// | `child`, `wait`, `fan_out`, `signal`, `RunCx::checkpoint` | The call returns an error for which [`Error::is_moved`] is true. Propagate it with `?`. |
/// | `receive`, `idle` | The call returns `None`. |
/// | `run`, `rerun`, `enqueue`, `lock`, `visible_to`; a handle's `output` and commands; a message that its receiver has not accepted; in a drain, `wait_ready` and `wait_for` | The step is dropped once the call has waited for 1 s. |
/// | a `call` whose message is on its way | The call continues, because a repeated step would deliver the message twice. |
/// | any code inside `blocking` or `spawn`, your code inside `with_lock`, a long loop of quick calls | The code continues. Check [`Cx::stopping`]. |
/// | a stream such as `watch`, or `Held::lost` | The wait continues, because the step may be doing other work too. `select!` it with [`Cx::leaving`]. |
///
/// In a move, a step that has an unanswered call first gets `stop_grace` to finish. A
/// [protected](crate::Task::uninterrupted_for) step gives up only its waits for input.
pub struct Cx {
    shared: Arc<Shared>,
    turn: StepIdentity,
    /// Ends what the running attempt has spawned.
    pub(super) scope: CancellationToken,
    force: bool,
    pub(super) local: Arc<StepLocal>,
    /// Only in an attempt of a flow's step.
    pub(crate) rate_waits: Option<Arc<RateWaits>>,
    /// No pause holds this step. It runs at most once, so a move or a crash in the pause would fail it.
    pub(crate) must_finish: bool,
    /// The id and the limit of a flow's protected step.
    pub(super) protection: Option<(u64, Duration)>,
    /// Only in a concurrent step of a flow, whose events are saved with its result.
    pub(crate) concurrent: Option<AttemptId>,
    /// The limit of the children that this context starts.
    pub(crate) child_limit: Option<Arc<ChildLimit>>,
}

/// A limit as a parent has given it. The start of a child checks the key.
#[derive(Debug)]
pub(crate) struct ChildLimit {
    pub(crate) key: String,
    pub(crate) max: u32,
}

/// What one step runs under.
#[derive(Clone, Debug)]
pub(crate) struct StepIdentity {
    pub(crate) lease: Lease,
    /// The epoch of an store, which stands for the lease's.
    pub(crate) token: Option<Epoch>,
    /// Number of the last successful step of the line.
    pub(crate) seq: u64,
    /// Failures in a row before this attempt, plus one.
    pub(crate) attempt: u32,
}

/// # Progress and events
impl Cx {
    /// Reports the task's progress, in units of your choice. Pass 0 as `total` if the total is
    /// unknown. Every node can read the progress. It does not affect how the task runs, except that
    /// [`Reconciled::MoreProgress`](crate::tasks::Reconciled::MoreProgress) compares it.
    pub fn progress(&self, done: u64, total: u64) {
        let mut progress = self.shared.progress.lock();
        let progress = progress.get_or_insert_default();
        if (progress.done, progress.total) != (done, total) {
            (progress.done, progress.total) = (done, total);
            self.shared.account.lock().progressed = self.shared.clock.boot();
        }
    }

    /// Sets a line of text that operators see beside the progress. The text is truncated to
    /// [`Cx::MAX_NOTE`] bytes.
    pub fn note(&self, text: impl Into<String>) {
        let text = limits::clipped(text.into(), Self::MAX_NOTE);
        self.shared.progress.lock().get_or_insert_default().note = text;
    }

    /// Sends an event to the task's [subscribers](crate::Handle::subscribe), and returns its
    /// position. This method never waits, however slow they are.
    ///
    /// The event belongs to the present step. It is saved with that step's state, and it is rolled
    /// back if the step fails, is dropped, or is lost in a crash. In a [`Run`](crate::tasks::Run), emit it
    /// before the `checkpoint` that has the change.
    ///
    /// The repeated step emits its events again. A flow that catches a step's error keeps that
    /// step's events. The saved events of concurrent steps keep their order, so they wait for
    /// earlier events of unfinished steps.
    ///
    /// Events are no history, because a task keeps only
    /// [the latest](crate::events::Subscribing::after). Put the data that a late reader needs into
    /// the state or the output.
    ///
    /// # Errors
    /// A fatal error if the event cannot be encoded, or takes more than 16 MiB.
    pub fn emit<E: Serialize + ?Sized>(&self, event: &E) -> Result<EventPosition> {
        let refused = |error| Error::fatal(format!("an event cannot be emitted: {error}"));
        let event = codec::encode_message(event, MAX_BODY).map_err(refused)?;
        self.shared().reveal();
        Ok(self.shared().inbox.serving_state().emit(event, self.concurrent))
    }

    /// The maximum length of a [note](Cx::note), in bytes.
    pub const MAX_NOTE: usize = 256;
}

/// # Effects
impl Cx {
    /// Returns the idempotency key for an effect that must not happen twice. The key has 32
    /// hexadecimal digits, and depends only on this run and the label `effect/instance`.
    ///
    /// `effect` names the action. `instance` identifies one occurrence of the action, such as the
    /// number of an instalment or the id of an order. Take `instance` from the arguments or the
    /// state. A constant is correct only for an effect that happens once in the whole run, because
    /// a provider ignores every later request with the same key. Do not use the clock, a random
    /// number or [`Cx::attempt`]: each repetition would get a new key, and repeat the effect.
    ///
    /// The key is the same in every step and attempt, on every node, after a crash, after
    /// [`Handle::retry`](crate::Handle::retry), and in every release of this library. A new run has
    /// different keys. [`Node::rerun`](crate::Node::rerun) starts a new run, and so does
    /// [`Node::run`](crate::Node::run) after the previous run's retention has expired. For an
    /// effect that must happen once across runs, use an id from your own data as the key.
    ///
    /// Each child and each scheduled run has its own keys, which stay the same if the step that
    /// started it repeats.
    ///
    /// Send the same request under the same key. A request such as "all unpaid invoices" can change
    /// between attempts. Save the list in the state, call [`Cx::checkpoint_now`], and send the
    /// request in the next step.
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
        // This is a stored format: providers and databases hold the keys of tasks in flight.
        let step = if planted(Bug::KeyFromStep) { self.turn.seq } else { u64::MAX };
        let mut hash = Sha256::new();
        hash.update((self.name().len() as u64).to_be_bytes());
        hash.update(self.name());
        hash.update(self.run().uuid);
        hash.update(step.to_be_bytes());
        hash.update(format!("{effect}/{instance}"));
        hash.finalize()[..16].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Returns the fencing token of the lease under which this step runs. Send the token with each
    /// write, so that the receiver can refuse a previous owner of the task.
    ///
    /// The token never changes during a step, so a step that has stalled cannot overwrite its
    /// successor. That also holds for an actor's handler, for one attempt of a flow's step, and
    /// between two checkpoints of a [`Run`](crate::tasks::Run). If the token is refused, return an error.
    ///
    /// Read the token in every step, because a task's epoch can rise between two steps. A new token
    /// does not protect a value that you have read under an older one: read the value again.
    /// In [`Mode::External`](crate::Mode::External), the store assigns the token's epoch.
    ///
    /// The receiver must compare the session too, as [`Fence::accepted_over`] does, because both
    /// sides of a partition can choose the same epoch. On a new node, write the token to a row
    /// before you read that row. Otherwise the previous owner can write in between.
    ///
    /// A token does not detect a repeated step, whose token is valid. Use [`Cx::effect_key`] for
    /// that. `docs/guides/fencing.md` has the SQL.
    pub fn fence(&self) -> Fence {
        let StepIdentity { lease, token, .. } = &self.turn;
        Fence::of(token.unwrap_or(lease.epoch), &lease.session)
    }

    /// Requests a checkpoint at the end of this step, regardless of the commit interval. Use it in
    /// the step before an effect that cannot be undone.
    ///
    /// If this step returns `Ok`, the next step begins only after a replica has acknowledged the
    /// checkpoint, unless no peer could be a replica. In [`Mode::External`](crate::Mode::External),
    /// the store must acknowledge the checkpoint.
    ///
    /// This method returns at once. It has no effect if the step fails.
    pub fn checkpoint_now(&mut self) {
        self.force = true;
    }
}

/// # Identity and time
impl Cx {
    /// Returns the name under which the task was started.
    pub fn name(&self) -> &str {
        aside::original_name(&self.shared.spec.name, self.run())
    }

    /// Returns this node's wall-clock time, in whole milliseconds. Unlike [`SystemTime::now`], it
    /// follows the clock that a simulation gives the node.
    ///
    /// The clock can be set back or forward, and the task's next node may have a different time.
    pub fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.wall_ms())
    }

    /// Returns the number of this attempt: 1, plus the number of consecutive failures since the
    /// task last made progress.
    pub fn attempt(&self) -> u32 {
        self.turn.attempt
    }

    /// Returns the id of the current run. Its UUID stays the same when the task moves.
    pub fn run(&self) -> RunId {
        self.shared.spec.run
    }
}

/// # Blocking and background work
impl Cx {
    /// Runs a blocking or CPU-heavy closure on the runtime's blocking threads.
    ///
    /// The closure starts at once, and the step is not complete until the closure has returned. The
    /// library also waits for the closure when the step fails or is dropped, and when the task must
    /// stop. So the closure never runs at the same time as a repetition of its step. A running
    /// closure cannot be cancelled from outside; see [`Cx::stopping`].
    ///
    /// # Errors
    /// The returned future yields a retryable error if the closure panicked, or if the step was
    /// dropped before the closure started. Dropping the future does not stop the closure.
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

    /// Runs a future concurrently with the step, on the same runtime.
    ///
    /// The future starts at once, and the step is not complete until the future has finished. If
    /// the step fails or is dropped, the future is dropped too.
    ///
    /// # Errors
    /// The returned [`Tracked`] yields a retryable error if the spawned future panicked, or was
    /// dropped with its step. Dropping the `Tracked` does not stop the spawned future.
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
}

/// # Ending a long step early
impl Cx {
    /// Waits until this task must move to another node, or stop for another reason. A step that is
    /// waiting for something else should then return [`Step::More`](crate::Step::More), or it
    /// delays the drain. Cancel-safe.
    ///
    /// When many tasks move at once, each task keeps working until its turn to move. This method
    /// returns when that turn comes, and at the latest when half of the remaining drain budget is
    /// spent.
    pub async fn leaving(&self) {
        self.shared.leaving().await;
    }

    /// Returns a token that is cancelled when this task must move to another node, or stop for
    /// another reason. Unlike [`Cx::leaving`], the token does not wait for the task's turn to move.
    ///
    /// A closure in [`Cx::blocking`] should check the token regularly and return early, because
    /// nothing else can stop the closure. A drain waits for the closure, and drops its step when
    /// the drain budget is spent.
    pub fn stopping(&self) -> CancellationToken {
        self.shared.stopping.clone()
    }

    /// Returns whether this node is draining, that is, handing its tasks over. A long step can then
    /// return [`Step::More`](crate::Step::More) early.
    pub fn draining(&self) -> bool {
        self.shared.drain.borrow().is_some()
    }

    /// Returns the remaining drain budget, or `None` if the node is not draining. A
    /// [protected](crate::Task::uninterrupted_for) step gets the rest of its own time, if that is more.
    pub fn drain_deadline(&self) -> Option<Duration> {
        let deadline = (*self.shared.drain.borrow())?;
        let deadline = self.shared.protected().map_or(deadline, |step| deadline.max(step.until()));
        Some(deadline.since(self.shared.clock.boot()))
    }
}

impl Cx {
    pub(crate) fn new(shared: Arc<Shared>, lease: Lease, seq: u64) -> Self {
        // Closed from the start: waiting then means "until empty", which is what is wanted.
        shared.tracker.close();
        Self {
            scope: shared.life.child_token(),
            turn: StepIdentity { lease, token: None, seq, attempt: 1 },
            force: false,
            local: Arc::default(),
            rate_waits: None,
            must_finish: false,
            protection: None,
            concurrent: None,
            child_limit: None,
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
            local: Arc::clone(&self.local),
            rate_waits: self.rate_waits.clone(),
            must_finish: self.must_finish,
            protection: self.protection,
            concurrent: self.concurrent,
            child_limit: self.child_limit.clone(),
        }
    }

    /// Makes this the context of one attempt of a flow's step. Its spawned work can be abandoned
    /// apart from that of concurrent steps.
    pub(crate) fn nested(self, attempt: u32, rate_waits: Arc<RateWaits>) -> Self {
        let (scope, turn) = (self.scope.child_token(), StepIdentity { attempt, ..self.turn });
        Self { scope, turn, local: Arc::default(), rate_waits: Some(rate_waits), ..self }
    }

    pub(crate) fn wall_ms(&self) -> u64 {
        self.shared.clock.wall_ms()
    }

    /// Whether the task was told to move or stop, even if its turn to move has not come.
    pub(crate) fn is_leaving(&self) -> bool {
        self.shared.commands.borrow().halt.is_some()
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

    pub(crate) fn turn(&self) -> &StepIdentity {
        &self.turn
    }

    pub(crate) fn begin(&mut self, turn: StepIdentity) {
        self.turn = turn;
        self.force = false;
        self.shared.inbox.begin_step();
    }

    /// As [`Cx::begin`], for a flow's step that spans several turns. It keeps its fencing token,
    /// because another owner may have changed what it has read under that token.
    pub(crate) fn continue_in(&mut self, StepIdentity { seq, attempt, .. }: &StepIdentity) {
        self.begin(StepIdentity { seq: *seq, attempt: *attempt, ..self.turn.clone() });
    }

    pub(crate) fn takes_force(&mut self) -> bool {
        std::mem::take(&mut self.force)
    }

    /// Waits for everything tracked, and then ends the child processes.
    pub(crate) async fn join(&self) {
        if !self.shared.tracker.is_empty() {
            self.shared.tracker.wait().await;
        }
        if !self.shared.processes.is_empty() {
            Box::pin(self.shared.processes.end(|_| true)).await;
        }
    }

    /// Drops what was spawned and keeps closures from beginning. The next attempt has a new scope.
    pub(crate) fn abandon(&mut self) {
        self.scope.cancel();
        self.scope = self.shared.life.child_token();
    }

    pub(crate) fn reported(&self) -> Option<Progress> {
        self.shared.progress.lock().clone()
    }

    pub(crate) fn report(&self, progress: Option<Progress>) {
        *self.shared.progress.lock() = progress;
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

/// A future that yields the result of work started with [`Cx::blocking`] or [`Cx::spawn`].
/// Cancel-safe. Dropping it does not stop the work.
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
