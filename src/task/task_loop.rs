//! The loop of one task: boundary, step, boundary, until it ends or is told to stop.

pub(super) mod actors;
mod backoff;
mod boundary;
mod carrying;
mod children;
mod ending;
mod failing;
mod holding;
pub(super) mod idle;
mod interruption;
mod leaving;
mod resting;
mod run_start;
mod serving;
mod signals;
mod sleep;
mod suspicion;
mod undo_turn;
mod undoing;
mod users;
mod waits;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use metrics::Histogram;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::Span;

use self::holding::Unclaimed;
use self::interruption::{drop_time, note_drop};
use self::leaving::Pace;
pub(crate) use self::run_start::RetryQueue;
use self::run_start::keep_initial;
use self::sleep::Sleep;
use self::users::{discard, guarded};
use self::waits::{Waits, watched};
use super::Step;
use super::carried::Carried;
use super::commands::{Halt, Wires, changed, gated};
use super::cx::{Cx, Turn};
use super::erased::{self, AnyKind, Instance, KindSettings, Unreadable, Wrap, Writing};
use super::kinds::Registered;
use super::line::Line;
use super::meter::KindMeter;
use super::runner::RunnerConfig;
use super::scrutiny::{Length, Scrutiny};
use super::timeouts::Timeouts;
use crate::error::{Error, Result, one_line};
use crate::planted::{Bug, planted};
use crate::rules::branch::{Position, Wait};
use crate::rules::claim::{RetryDelay, Spec};
use crate::rules::io::{Event, Outcome, Stuck};
use crate::rules::time::Time;

/// The past of a task that starts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Past {
    /// Somebody has resumed it although this build would drop a part of its state: it does without that part.
    pub(crate) as_is: bool,
    /// How many attempts in a row at its next step have failed on other nodes.
    pub(crate) failed: u32,
    /// The delay after the last of them.
    pub(crate) backoff: Option<Box<RetryDelay>>,
    /// For so long every state is committed.
    pub(crate) closely: Duration,
    /// The first state after so long is committed at once.
    pub(crate) proof: Duration,
    /// The epoch of the run's last failure that was retried. A retry restarts the run's time limit.
    pub(crate) retried: Option<crate::rules::lease::Epoch>,
    /// Commands have kept the run paused for this long, which its time limit does not count.
    pub(crate) paused: Duration,
    /// The run is cancelled, and only undoes its work.
    pub(crate) is_cancelled: bool,
    /// The cause of that is no cancel, but this error in another copy of the run.
    pub(crate) failure: Option<crate::rules::undo::FinalFailure>,
    /// Its claim says that it mostly waits, so it was admitted without a free slot.
    pub(crate) waits: bool,
    /// This build may run the task even if a build that declares it wrote its checkpoint.
    pub(crate) ends_declaration: bool,
    /// No other build is left to try the task, if this build cannot read it.
    pub(crate) is_last_build: bool,
    /// The task confirms nothing while its node lacks a majority (Rule 51).
    pub(crate) needs_majority: bool,
}

#[cfg(any(test, feature = "testing"))]
impl Past {
    /// The past of the first loop after a retry.
    pub(crate) fn after_retry() -> Self {
        Self { retried: Some(crate::rules::lease::Epoch(u64::MAX)), ..Self::default() }
    }
}

pub(crate) struct TaskLoop {
    spec: Spec,
    kind: Arc<dyn AnyKind>,
    settings: Arc<KindSettings>,
    writing: Writing,
    cx: Cx,
    line: Line,
    wires: Wires,
    past: Past,
    timeouts: Timeouts,
    /// A step that takes longer is warned about.
    drain_budget: Duration,
    jitter: fn() -> f64,
    wrap: Option<Wrap>,
    meters: Meters,
    /// None before the first attempt and after every failure: opened by the next one.
    instance: Option<Box<dyn Instance>>,
    /// The first state has been searched for what this build does not know.
    has_surveyed: bool,
    /// The fields of the kept state that the instance does not know.
    carried: Option<Box<Carried>>,
    failures: Failures,
    /// A forced commit that is not acknowledged yet.
    awaited: Option<Position>,
    /// The number of commands to commit that have been carried out.
    commits: u64,
    pace: Pace,
    /// How long the steps took whose state is not kept.
    unkept: Duration,
    /// None unless the task has a crash against it.
    waits: Option<Box<Waits>>,
    /// Completes when its key lets a retried run continue, or a cancelled run begin its undos.
    turn: Option<BoxFuture<'static, ()>>,
    warned: bool,
    /// The loop has returned to the runtime during its last step, or has only just been spawned.
    has_yielded: bool,
    scrutiny: Scrutiny,
    /// Set once the task would have stopped, but for its open calls: whether a step has begun since.
    has_served_on: Option<bool>,
    /// When the store let this loop begin a run that had no state.
    began_anew: Option<Time>,
}

struct Meters {
    step: Histogram,
    age: Histogram,
    of_kind: Arc<KindMeter>,
}

/// Failures since the last progress.
struct Failures {
    in_a_row: u32,
    /// The task has made progress when it is past this step.
    at: u64,
    /// Every state is kept, since a failure costs what was not.
    careful: bool,
    /// The last backoff, unless the task's claim has it.
    unreported: Option<Box<RetryDelay>>,
}

/// What follows a boundary.
enum Next {
    Step,
    Stop,
    /// The task sleeps in the store.
    Store(Sleep),
}

/// How an attempt ended.
enum Attempt {
    Stepped(Step<Bytes>),
    /// The step ran, and failed.
    Failed(Error),
    /// The error came before the step could begin, so no fencing token has caused it.
    Aborted(Error),
    Unreadable(String),
    /// Dropped because it took longer than the grace.
    Interrupted,
}

impl TaskLoop {
    pub(crate) fn new(
        spec: Spec,
        kind: Registered,
        cx: Cx,
        line: Line,
        wires: Wires,
        past: Past,
        config: &RunnerConfig,
    ) -> Box<Self> {
        let meters = Meters {
            of_kind: kind.meter,
            step: metrics::histogram!("handover_step_seconds", "kind" => spec.kind.to_string()),
            age: metrics::histogram!(
                "handover_checkpoint_age_seconds",
                "kind" => spec.kind.to_string(),
                "at" => "commit",
            ),
        };
        let scrutiny = Scrutiny::after(line.kept_seq());
        let failures =
            Failures { in_a_row: past.failed, at: line.seq(), careful: false, unreported: None };
        let is_blamed = wires.commands.borrow().is_blamed;
        let waits = is_blamed.then(|| Waits::new(Arc::clone(cx.shared()), wires.events.clone()));
        // What it is moved through is one future inside another, and each would hold all of it.
        Box::new(Self {
            spec,
            writing: Writing { limits: config.kinds.limits(), version: kind.writes },
            timeouts: Timeouts::new(kind.settings.timeout, kind.settings.run_timeout),
            settings: kind.settings,
            kind: kind.erased,
            cx,
            line,
            wires,
            past,
            drain_budget: config.drain_budget,
            jitter: config.jitter,
            wrap: config.wrap.clone(),
            meters,
            instance: None,
            has_surveyed: false,
            carried: None,
            failures,
            awaited: None,
            commits: 0,
            pace: Pace::default(),
            unkept: Duration::ZERO,
            waits,
            turn: None,
            warned: false,
            has_yielded: true,
            scrutiny,
            has_served_on: None,
            began_anew: None,
        })
    }

    /// Runs the task. The event returned is the last: when it is there, nothing of the task runs.
    pub(crate) async fn run(mut self: Box<Self>) -> Event {
        if let Some(hold) = self.wires.hold.clone() {
            match Box::pin(self.claim(hold)).await {
                Ok(()) => {}
                Err(Unclaimed::Stop) => return Box::pin(self.stopped(None)).await,
                Err(Unclaimed::Ended(outcome)) => return self.last_event(outcome),
                Err(Unclaimed::Stuck(why)) => return Box::pin(self.stuck(why)).await,
            }
        }
        if self.is_undeclared() {
            return Box::pin(self.stuck(Stuck::Undeclared)).await;
        }
        self.start_run();
        self.begin_serving();
        self.prepare_actor();
        self.inherit_annotations();
        self.restore_children();
        if let Err(exit) = self.resume_undo().await {
            return Box::pin(self.exit(exit)).await;
        }
        let mut asleep = match self.resume_wait() {
            Ok(Some(sleep)) => Box::pin(self.check_wait(sleep)).await,
            Ok(None) => None,
            Err(why) => return Box::pin(self.stuck(Stuck::UnreadableState(why))).await,
        };
        loop {
            // A step that never waits must not keep its worker from the other tasks.
            // Any other step has yielded already, and a second wait in the run queue would lengthen a handover.
            if !std::mem::take(&mut self.has_yielded) {
                tokio::task::yield_now().await;
            }
            let due = asleep.take().map(|sleep| self.before_sleep(sleep));
            let attempt = match self.boundary(due).await {
                Ok(Next::Stop) => match Box::pin(self.serves_on(due)).await {
                    true => self.attempt().await,
                    false => return Box::pin(self.stop(None)).await,
                },
                Ok(Next::Store(sleep)) => return Box::pin(self.sleep_in_store(sleep)).await,
                Ok(Next::Step) => self.attempt().await,
                Err(error) => Attempt::Aborted(error),
            };
            if matches!(attempt, Attempt::Failed(_)) {
                self.forget_outlived_failures();
            }
            let settled = match attempt {
                Attempt::Interrupted => {
                    let lost = self.unkept + self.pace.last;
                    self.keep_interrupted_step();
                    return Box::pin(self.stop(Some(lost))).await;
                }
                Attempt::Unreadable(why) => return Box::pin(self.unreadable(why)).await,
                Attempt::Stepped(Step::Done(output)) => {
                    return match self.output_with_carried(output) {
                        Ok(output) => Box::pin(self.ended(Outcome::Done(output))).await,
                        Err(why) => Box::pin(self.unreadable(why)).await,
                    };
                }
                Attempt::Stepped(step) => {
                    let length = match step {
                        Step::Wait(length) => Some(length),
                        _ => self.cx.shared().inbox.idle_sleep(),
                    };
                    let (sleep, wait) = length.map(|length| self.begin_wait(length)).unzip();
                    asleep = sleep;
                    self.settle(wait.flatten()).await
                }
                Attempt::Aborted(error) if !planted(Bug::TimeoutBeforeClaim) => Err(error),
                Attempt::Failed(error) | Attempt::Aborted(error) => {
                    if let Some(delay) = error.requested_delay() {
                        self.postpone(&error, delay);
                        asleep = Some(Box::pin(self.back_off(&error, delay, true)).await);
                        continue;
                    }
                    // The step gave up a wait because the task leaves: that is no failure.
                    // Nor is a write that its fencing token was too old for.
                    let is_interrupted = self.cx.local.interrupted_at().is_some();
                    let is_excused = (error.is_moved() && (is_interrupted || self.cx.winds_down()))
                        || (self.wires.hold.is_some() && Box::pin(self.was_outdated()).await);
                    if is_excused {
                        if self.obey().0.is_some() {
                            self.cx.shared().leaves.cancel();
                            self.note_yield();
                        }
                        discard(self.instance.take());
                        self.fall_back();
                        continue;
                    }
                    if self.contains(&error) {
                        continue;
                    }
                    Err(error)
                }
            };
            if let Err(error) = settled {
                if self.refuses_state(&error) || (error.is_stuck() && self.repeats_closely()) {
                    asleep = None;
                    continue;
                }
                match Box::pin(self.undoes_after(&error)).await {
                    Ok(true) => {
                        asleep = None;
                        continue;
                    }
                    Ok(false) => {}
                    Err(exit) => return Box::pin(self.exit(exit)).await,
                }
                let step = self.line.seq();
                match self.failed(&error) {
                    Ok(delay) => {
                        asleep = Some(Box::pin(self.back_off(&error, delay, false)).await);
                        self.tell_failing().await;
                    }
                    Err(text) if error.is_stuck() => {
                        let why = format!("after step {step}: {text}");
                        return Box::pin(self.stuck(Stuck::Unsavable(why))).await;
                    }
                    Err(text) => {
                        let exit = self.give_up(text);
                        return Box::pin(self.exit(exit)).await;
                    }
                }
            }
        }
    }

    /// Says that another node should try, each time that this one has had its share of the attempts.
    async fn tell_failing(&mut self) {
        let times = self.failures.in_a_row;
        if times.is_multiple_of(self.retry().of_one_node()) {
            let (name, epoch) = (self.spec.name.clone(), self.line.lease().epoch);
            Box::pin(self.wires.send(Event::Failing { name, epoch, failures: times })).await;
        }
    }

    /// Decodes the args and the kept state, unless that is done.
    ///
    /// # Errors
    /// This build cannot read them, or would lose a part of them.
    fn open(&mut self) -> Result<(), String> {
        if self.instance.is_some() {
            return Ok(());
        }
        self.survey()?;
        let state = self.line.stepped().map(|(header, state)| (header.state_version, state));
        let opened = erased::open(self.kind.as_ref(), &self.spec.args, state, self.writing.clone());
        let opened = opened.map(|instance| match &self.wrap {
            Some(wrap) => wrap(instance),
            None => instance,
        });
        self.instance =
            Some(opened.map_err(|Unreadable(why)| match self.line.other_revision() {
                Some(by) => format!("{why}; revision {by} wrote its state, and can resume it"),
                None => why,
            })?);
        Ok(())
    }

    /// One attempt at a step, subject to the permit and to a command to stop.
    async fn attempt(&mut self) -> Attempt {
        if let Some(error) = self.timeouts.of_run(self.wires.now()) {
            return Attempt::Aborted(error);
        }
        if let Err(why) = self.open() {
            return Attempt::Unreadable(why);
        }
        let Some(instance) = &mut self.instance else { return Attempt::Interrupted };
        let needs_header = self.timeouts.limits_run() || self.settings.is_declared;
        if needs_header && self.line.kept().is_none() && !self.line.is_ahead() {
            keep_initial(&mut self.line, instance.as_mut(), self.wires.clock.wall_ms());
        }
        let token = self.wires.commands.borrow().token;
        if token.is_none() && self.wires.hold.is_some() {
            // The store has refused this copy since the boundary. No step may see the epoch of gossip as its token.
            return Attempt::Interrupted;
        }
        self.cx.begin(Turn {
            lease: self.line.lease().clone(),
            token,
            seq: self.line.seq(),
            attempt: self.failures.in_a_row + 1,
        });
        let started = self.wires.now();
        let gate = self.wires.gate.clone();
        self.cx.shared().account.lock().begin(started, self.line.seq() + 1);
        self.cx.shared().account.lock().has_unkept_steps = self.line.is_ahead();
        let expiry = self.timeouts.expiry(self.cx.shared());
        let shared = Arc::clone(self.cx.shared());
        let step = pin!(guarded(instance.as_mut(), &mut self.cx, expiry));
        let mut step = pin!(gated(gate, watched(self.waits.as_deref_mut(), step)));
        let mut step = std::future::poll_fn(|context| {
            let polled = step.as_mut().poll(context);
            self.has_yielded |= polled.is_pending();
            polled
        });
        let mut may_warn = !self.warned;
        let result = loop {
            let served = shared.inbox.desk().change();
            let (halt, commits_requested) =
                obey(&mut self.wires, &mut self.line, &mut self.awaited);
            let time_left = match halt {
                Some(Halt::By(time)) => Some(self.wires.until(drop_time(&shared, time))),
                _ => None,
            };
            // A long step must not keep the state before it from being committed.
            let uncommitted = self.line.is_uncommitted();
            let permitted = self.wires.is_permitted();
            let wait = if self.commits < commits_requested {
                Duration::ZERO
            } else {
                self.wires.until(self.line.due_at())
            };
            let warn = may_warn.then(|| self.wires.until(started + self.drain_budget));
            // One timer is enough for a short step: after the commit, this loop sets the other.
            let warn = warn.filter(|warn| !(uncommitted && permitted && wait < *warn));
            tokio::select! {
                biased;
                result = &mut step => break result,
                () = changed(&mut self.wires.commands) => {}
                () = sleep(time_left.unwrap_or_default()), if time_left.is_some() => {
                    // The step may have left a wait for input since the timer was set.
                    if shared.protected().is_some() {
                        continue;
                    }
                    self.pace.note(self.wires.now().since(started));
                    note_drop(&shared, self.pace.last);
                    return Attempt::Interrupted;
                }
                () = changed(&mut self.wires.permit), if uncommitted && !permitted => {}
                // A caller or a subscriber may have begun to wait for the commit.
                () = served, if uncommitted && !wait.is_zero() => {}
                permit = reserve_event(&self.wires.events, wait), if uncommitted && permitted => {
                    // The permit may have lapsed while the event channel was full.
                    if self.wires.is_permitted()
                        && let Some(event) =
                            committed(&mut self.line, &self.meters, self.wires.now(), false)
                    {
                        permit.send(event);
                    }
                }
                () = sleep(warn.unwrap_or_default()), if warn.is_some() => {
                    may_warn = false;
                    if shared.protected().is_some() {
                        continue;
                    }
                    // A wait in the library yields to a drain.
                    let account = shared.account.lock();
                    if account.waits() || account.uses_idle {
                        continue;
                    }
                    self.warned = true;
                    tracing::warn!(
                        target: "handover::task",
                        budget = ?self.drain_budget,
                        "a step takes longer than the drain budget: a drain would drop it; \
                         make steps shorter, or set `uninterrupted_for`",
                    );
                }
            }
        };
        self.pace.note(self.wires.now().since(started));
        self.meters.step.record(self.pace.last);
        if result.is_ok() {
            self.meters.of_kind.stepped(self.wires.now().since(shared.account.lock().busy_since));
        }
        match result {
            Ok(step) => Attempt::Stepped(step),
            Err(error) if error.is_unreadable() => Attempt::Unreadable(error.to_string()),
            Err(error) => Attempt::Failed(error),
        }
    }

    /// A step has gone well, and others may follow.
    async fn settle(&mut self, wait: Option<Wait>) -> Result<()> {
        self.line.advance();
        if let Some(wait) = wait {
            self.line.begin_wait(wait, self.wires.clock.wall_ms());
        }
        self.cx.shared().account.lock().stepped(self.wires.now());
        self.unkept += self.pace.last;
        let forced = self.cx.takes_force() | self.has_read_signal();
        if !forced && self.cx.shared().leaves.is_cancelled() {
            self.keep_last_step()?;
        } else if forced || self.wires.now() >= self.line.due_at() {
            self.commit(forced).await?;
            // The control loop may share this thread, and is to have the commit before the next step.
            self.has_yielded = false;
            self.failures.careful &=
                self.failures.in_a_row > 0 || self.line.seq() <= self.failures.at;
        } else if !self.settings.lazy_encoding
            || self.line.is_small()
            || self.failures.careful
            || self.cx.shared().account.lock().uses_idle
            || self.line.desk().is_waited_for()
            || self.scrutiny.keeps(self.line.seq())
        {
            // The next step borrows the state, and may wait, block or fail.
            self.keep()?;
            self.line.deposit(self.wires.now());
        }
        self.follow_undo();
        if self.failures.in_a_row > 0 && self.line.seq() > self.failures.at {
            self.failures.in_a_row = 0;
            self.cx.shared().account.lock().attempts = 0;
        }
        Ok(())
    }

    /// Encodes the newest state.
    fn keep(&mut self) -> Result<()> {
        if !self.line.is_ahead() {
            return Ok(());
        }
        if let Some(instance) = &mut self.instance {
            let encoded = self.cx.writing(|| catch_unwind(AssertUnwindSafe(|| instance.encode())));
            let own = encoded.unwrap_or_else(|panic| Err(Error::panicked("encoding", &*panic)))?;
            let (state, carried) = self.with_carried(&own)?;
            self.review_actor_state(&state)?;
            let before = Length { seq: self.line.kept_seq(), bytes: self.line.kept_len() };
            let now = Length { seq: self.line.seq(), bytes: state.1.len() };
            let read = || {
                let opened = Some((own.0, &own.1));
                let kind = &*self.kind;
                let instance = erased::open(kind, &self.spec.args, opened, self.writing.clone())?;
                discard(Some(instance));
                // Only the user's own code can tell of an older version.
                let is_newest = state.0 == kind.versions().newest;
                Ok(match is_newest {
                    true => kind.forgets(&own.1, &self.writing.limits),
                    false => Vec::new(),
                })
            };
            let limit = self.writing.limits.state;
            let troubles = self.scrutiny.look(before, now, limit, read);
            for trouble in troubles {
                let text = trouble.text(&self.spec, self.kind.state_type(), limit);
                // Whoever reads the log is to know in any case.
                if let Err(unsent) = self.wires.events.try_send(Event::Warning { text })
                    && let Event::Warning { text } = unsent.into_inner()
                {
                    tracing::warn!(target: "handover::task", "{}", one_line(text));
                }
            }
            self.line.keep(state, self.cx.reported(), self.wires.clock.wall_ms());
            self.carried = carried;
            self.annotate();
            self.annotate_children();
            self.annotate_failure();
            self.unkept = Duration::ZERO;
        }
        Ok(())
    }

    /// What the task makes cannot be kept any more, and steps before that went well whose states were not kept: they are
    /// repeated, and each is kept, up to the one that cannot be. False if there is nothing to win.
    fn repeats_closely(&mut self) -> bool {
        let seq = self.line.seq();
        if self.line.ahead() <= 1 || !self.scrutiny.closes_in(seq) {
            return false;
        }
        tracing::info!(target: "handover::task", seq, "repeating the steps since the last kept state, and keeping the state after each step");
        discard(self.instance.take());
        self.fall_back();
        true
    }

    fn fall_back(&mut self) {
        self.cx.shared().processes.kill(|_| true);
        self.line.fall_back();
        self.unkept = Duration::ZERO;
        self.cx.shared().account.lock().fall_back(self.line.seq() + 1);
        let kept = self.line.kept();
        self.cx.report(kept.and_then(|(header, _)| header.progress.clone()));
        self.restore_annotations();
        self.restore_children();
    }

    /// Sends the newest state out, once permitted. If the task is told to stop before that, what it
    /// leaves behind carries the state instead.
    async fn commit(&mut self, forced: bool) -> Result<()> {
        self.cx.shared().has_forced.fetch_or(forced, std::sync::atomic::Ordering::Relaxed);
        self.keep()?;
        while self.permitted().await {
            // Reserve the channel's capacity first. An event that waited for it would enlarge every task's future.
            let room = reserve_event(&self.wires.events, Duration::ZERO).await;
            if !self.wires.is_permitted() {
                continue;
            }
            let event = committed(&mut self.line, &self.meters, self.wires.now(), forced);
            if let Some(event) = event {
                room.send(event);
                if forced {
                    self.awaited = self.line.committed();
                }
            }
            break;
        }
        Ok(())
    }

    /// Waits for the permit; false if the task is to stop instead.
    async fn permitted(&mut self) -> bool {
        loop {
            if self.must_stop() {
                return false;
            }
            if self.wires.is_permitted() {
                return true;
            }
            tokio::select! {
                biased;
                () = changed(&mut self.wires.commands) => {}
                () = changed(&mut self.wires.permit) => {}
            }
        }
    }

    fn must_stop(&mut self) -> bool {
        matches!(self.obey().0, Some(Halt::By(_)))
    }

    fn obey(&mut self) -> (Option<Halt>, u64) {
        obey(&mut self.wires, &mut self.line, &mut self.awaited)
    }
}

/// Reads the commands. A new lease applies to commits at once, and to a step when that begins.
fn obey(wires: &mut Wires, line: &mut Line, awaited: &mut Option<Position>) -> (Option<Halt>, u64) {
    let commands = wires.commands.borrow_and_update();
    if commands.lease.epoch > line.lease().epoch {
        line.reepoch(&commands.lease);
        line.deposit(wires.clock.boot());
        Span::current().record("epoch", commands.lease.epoch.0);
    }
    let (halt, commits, acknowledged) = (commands.halt, commands.commits, commands.acknowledged);
    let confirmed = acknowledged.filter(|_| !commands.is_unconfirmed);
    // Release the lock before answers are sent, because the control loop may be waiting to write the commands.
    drop(commands);
    if *awaited <= acknowledged {
        *awaited = None;
    }
    confirmed.into_iter().for_each(|position| line.acknowledged(position));
    (halt, commits)
}

/// Sleeps for `wait`, and then reserves capacity for one event.
async fn reserve_event(events: &mpsc::Sender<Event>, wait: Duration) -> mpsc::Permit<'_, Event> {
    // A timer that is due already still waits for the next tick of the wheel.
    if !wait.is_zero() {
        sleep(wait).await;
    }
    match events.reserve().await {
        Ok(permit) => permit,
        Err(_) => std::future::pending().await,
    }
}

/// The event that commits the kept state.
fn committed(line: &mut Line, meters: &Meters, now: Time, forced: bool) -> Option<Event> {
    let (header, state, age) = line.commit(now)?;
    if let Some(age) = age {
        meters.age.record(age);
    }
    Some(Event::Committed { header, state, is_forced: forced || line.desk().is_waited_for() })
}
