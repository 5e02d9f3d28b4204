//! The loop of one task: boundary, step, boundary, until it ends or is told to stop.

pub(super) mod actors;
mod attempt;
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
mod user_code;
mod waits;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use metrics::Histogram;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::Span;

use self::holding::Unclaimed;
use self::leaving::Pace;
pub(crate) use self::run_start::RetryQueue;
use self::sleep::Sleep;
use self::user_code::discard;
use self::waits::Waits;
use super::Step;
use super::carried::Carried;
use super::checkpoint_chain::CheckpointChain;
use super::commands::{Halt, LoopChannels, changed};
use super::cx::Cx;
use super::erased::{self, AnyKind, Instance, KindSettings, Unreadable, Wrap, Writing};
use super::kinds::Registered;
use super::meter::KindMeter;
use super::runner::RunnerConfig;
use super::state_checks::StateChecks;
use super::timeouts::Timeouts;
use crate::error::{Error, Result};
use crate::planted::{Bug, planted};
use crate::rules::branch::Position;
use crate::rules::claim::{RetryDelay, Spec};
use crate::rules::interface::{Event, Outcome, Stuck};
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
    chain: CheckpointChain,
    channels: LoopChannels,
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
    state_checks: StateChecks,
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
        chain: CheckpointChain,
        channels: LoopChannels,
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
        let state_checks = StateChecks::after(chain.kept_seq());
        let failures =
            Failures { in_a_row: past.failed, at: chain.seq(), careful: false, unreported: None };
        let is_blamed = channels.commands.borrow().is_blamed;
        let waits = is_blamed.then(|| Waits::new(Arc::clone(cx.shared()), channels.events.clone()));
        // What it is moved through is one future inside another, and each would hold all of it.
        Box::new(Self {
            spec,
            writing: Writing { limits: config.kinds.limits(), version: kind.writes },
            timeouts: Timeouts::new(kind.settings.timeout, kind.settings.run_timeout),
            settings: kind.settings,
            kind: kind.erased,
            cx,
            chain,
            channels,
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
            state_checks,
            has_served_on: None,
            began_anew: None,
        })
    }

    /// Runs the task. The event returned is the last: when it is there, nothing of the task runs.
    pub(crate) async fn run(mut self: Box<Self>) -> Event {
        if let Some(row_lease) = self.channels.row_lease.clone() {
            match Box::pin(self.claim(row_lease)).await {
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
                        || (self.channels.row_lease.is_some()
                            && Box::pin(self.was_outdated()).await);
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
                let step = self.chain.seq();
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
            let (name, epoch) = (self.spec.name.clone(), self.chain.lease().epoch);
            Box::pin(self.channels.send(Event::Failing { name, epoch, failures: times })).await;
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
        let state = self.chain.stepped().map(|(header, state)| (header.state_version, state));
        let opened = erased::open(self.kind.as_ref(), &self.spec.args, state, self.writing.clone());
        let opened = opened.map(|instance| match &self.wrap {
            Some(wrap) => wrap(instance),
            None => instance,
        });
        self.instance =
            Some(opened.map_err(|Unreadable(why)| match self.chain.other_revision() {
                Some(by) => format!("{why}; revision {by} wrote its state, and can resume it"),
                None => why,
            })?);
        Ok(())
    }

    /// Waits for the permit; false if the task is to stop instead.
    async fn permitted(&mut self) -> bool {
        loop {
            if self.must_stop() {
                return false;
            }
            if self.channels.is_permitted() {
                return true;
            }
            tokio::select! {
                biased;
                () = changed(&mut self.channels.commands) => {}
                () = changed(&mut self.channels.permit) => {}
            }
        }
    }

    fn must_stop(&mut self) -> bool {
        matches!(self.obey().0, Some(Halt::By(_)))
    }

    fn obey(&mut self) -> (Option<Halt>, u64) {
        obey(&mut self.channels, &mut self.chain, &mut self.awaited)
    }
}

/// Reads the commands. A new lease applies to commits at once, and to a step when that begins.
fn obey(
    channels: &mut LoopChannels,
    chain: &mut CheckpointChain,
    awaited: &mut Option<Position>,
) -> (Option<Halt>, u64) {
    let commands = channels.commands.borrow_and_update();
    if commands.lease.epoch > chain.lease().epoch {
        chain.reepoch(&commands.lease);
        chain.deposit(channels.clock.boot());
        Span::current().record("epoch", commands.lease.epoch.0);
    }
    let (halt, commits, acknowledged) = (commands.halt, commands.commits, commands.acknowledged);
    let confirmed = acknowledged.filter(|_| !commands.is_unconfirmed);
    // Release the lock before answers are sent, because the control loop may be waiting to write the commands.
    drop(commands);
    if *awaited <= acknowledged {
        *awaited = None;
    }
    confirmed.into_iter().for_each(|position| chain.acknowledged(position));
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
fn committed(
    chain: &mut CheckpointChain,
    meters: &Meters,
    now: Time,
    forced: bool,
) -> Option<Event> {
    let (header, state, age) = chain.commit(now)?;
    if let Some(age) = age {
        meters.age.record(age);
    }
    Some(Event::Committed {
        header,
        state,
        is_forced: forced || chain.serving_state().is_waited_for(),
    })
}
