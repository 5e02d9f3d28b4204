//! Cron schedules for a [handover] cluster. Each occurrence starts one run in the whole cluster.
//!
//! ```no_run
//! # use handover::{Cx, Node, Result, Step, Task};
//! use handover_schedule::{Missed, Schedules, Times};
//! # struct Report;
//! # impl Task for Report {
//! #     const KIND: &'static str = "report";
//! #     type Args = String; type State = (); type Output = ();
//! #     async fn step(&self, _: &mut Cx, _: &String, _: &mut ()) -> Result<Step<()>> { Ok(Step::Done(())) }
//! # }
//! # async fn example() -> Result<()> {
//! let nightly = Times::new("30 2 * * *", "Europe/Berlin", Missed::Once)?;
//! let schedules = Schedules::default().add::<Report>("report", nightly, |time| time.date().to_string())?;
//! let node = Node::from_env("shop").task(Report).task(schedules.clone()).start().await?;
//! schedules.start(&node).await?; // on every node
//! # Ok(()) }
//! ```
//!
//! Each schedule is itself a task, such as `schedule/report`, whose state records the occurrences
//! that it has handled. This task moves during a deploy like any other, and does not count towards
//! `max_running`. Each run is named after its occurrence, such as `report/2026-03-29T01:00:00Z`, so
//! a repeated step joins the existing run instead of starting another.
//!
//! The cron expression is part of your code, not of the task's arguments, so a new expression
//! applies once it is deployed. To suspend a schedule, pause its task. The task of a schedule that you
//! remove from the code ends by itself. `Node::schedules` and the admin page show the next and last run
//! of each schedule, and `Node::run_schedule` starts an extra run.
//!
//! For schedules that are made at run time, such as one for each customer, start a flow that calls
//! [`Times::sleep`] in a loop.

mod console;
mod removed;
mod served;
mod sleep;
mod starting;
mod surprises;
mod times;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Once};
use std::time::Duration;

use futures_util::future::BoxFuture;
use handover::errors::{InvalidName, RunError};
use handover::tasks::{Job, Name};
use handover::{Cx, Enqueue, Node, Result, Retry, Step, Task};
pub use jiff;
use jiff::{Timestamp, ZonedDateTime};

use self::served::Next;
pub use self::served::Served;
pub use self::times::{Missed, Times};

/// A schedule reads the clock at least this often, because the clock may have been set.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The delay while all nodes are full, or while the clock is behind and may be corrected at any
/// moment.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Why a schedule is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ScheduleError {
    /// The cron expression cannot be parsed, or matches no existing date.
    #[error(
        "the cron expression {text:?} cannot be used ({why}): give minute, hour, day, month and weekday, as in \"30 2 * * *\""
    )]
    Expression {
        /// The expression as it was given.
        text: String,
        /// The reason why the expression is invalid.
        why: String,
    },
    /// The time zone is unknown.
    #[error("the time zone {0:?} is unknown: give a name such as \"Europe/Berlin\" or \"UTC\"")]
    Zone(String),
    /// The schedule's name, followed by a timestamp, is not a valid task name.
    #[error("the schedule's name, followed by a timestamp, is not a valid task name: {0}")]
    Name(#[from] InvalidName),
    /// Another schedule has the same name.
    #[error("two schedules are called {0:?}: give each schedule a unique name")]
    Duplicate(String),
}

type Start =
    dyn Fn(Node, String, &ZonedDateTime) -> BoxFuture<'static, Result<(), RunError>> + Send + Sync;

#[derive(Clone)]
struct Schedule {
    kind: &'static str,
    times: Times,
    start: Arc<Start>,
    /// Logs that no time is left, once for each process.
    warn_expired: Arc<Once>,
}

/// A service's schedules. This type is also the kind of task that runs the schedules, so register
/// it with `NodeBuilder::task`.
///
/// # Changing or removing a schedule
/// A changed expression or time zone takes effect once the schedule's task moves to a node of the
/// new build. A rollback restores the old one in the same way. No earlier time of the new
/// expression counts as missed. A time that matches both expressions starts its run even during the
/// deploy.
///
/// The task of a removed schedule ends after about 10 s, unless another node still has the
/// schedule. If you add it back later, it begins with its next occurrence. When you remove your
/// last schedule, register `Schedules::default()` for one more deploy, because a task needs a node
/// that runs its kind.
///
/// # Clocks
/// A schedule reads its node's wall clock at least every 30 s. A move to a node whose clock differs
/// acts like a jump of the clock.
///
/// - After a jump forward, the skipped times count as [missed](Missed). If the clock is then
///   corrected, the schedule follows the true time, and repeats no occurrence.
/// - After a jump back, no run is repeated. A time that never had a run starts one, even if that
///   time is earlier than the schedule itself.
#[derive(Clone, Default)]
pub struct Schedules(BTreeMap<String, Schedule>);

impl Schedules {
    /// Adds a schedule that starts a task of kind `T` at each occurrence of `times`. The function
    /// `args` builds the task's arguments from the time of the occurrence. If all nodes are full,
    /// the run waits. A run starts even if the previous run has not ended.
    ///
    /// If the expression has no future occurrence, the schedule logs a warning, and idles until you
    /// cancel or change it. In the mode `available`, both sides of a partition may start the run.
    ///
    /// # Errors
    /// The name is already in use, contains control characters, or is longer than 234 bytes.
    pub fn add<T: Job<Args: 'static>>(
        mut self,
        name: &str,
        times: Times,
        args: impl Fn(&ZonedDateTime) -> T::Args + Send + Sync + 'static,
    ) -> Result<Self, ScheduleError> {
        Name::new(name).and(Name::new(run_name(name, Timestamp::UNIX_EPOCH)))?;
        let args = Arc::new(args);
        let start: Arc<Start> = Arc::new(move |node, name, time| {
            let (args, time) = (args.clone(), time.clone());
            Box::pin(async move {
                match node.enqueue::<T>(&name, args(&time), Enqueue::default()).await {
                    Err(RunError::NoQueue(_)) => node.run::<T>(&name, args(&time)).await.map(drop),
                    enqueued => enqueued.map(drop),
                }
            })
        });
        let schedule =
            Schedule { kind: T::kind(), times, start, warn_expired: Arc::new(Once::new()) };
        match self.0.insert(name.to_owned(), schedule) {
            Some(_) => Err(ScheduleError::Duplicate(name.to_owned())),
            None => Ok(self),
        }
    }

    /// Starts each schedule's task unless the cluster already has it. A new schedule begins with its
    /// next occurrence. Logs a warning for each misleading expression, such as `*/90` in the minute
    /// field. Cancel-safe.
    ///
    /// The call waits for the node to become ready and for the tasks to start, but for at most 7 s,
    /// or 1 s if no seed answers. It then returns `Ok`, and the node starts the tasks as soon as it
    /// can, and logs each failed attempt. So your service can serve, and react to a stop signal.
    ///
    /// # Errors
    /// [`RunError::UnknownSchedule`] if the node has registered other schedules, which lack one of
    /// these. Nothing is started then. A node that has registered none learns that from the other
    /// nodes, which takes about ten seconds, and only logs it if the call has returned by then.
    /// For schedules that are made at run time, see
    /// [`Times::sleep`].
    ///
    /// The other errors are those of [`Node::run`]. It is safe to call this method again after one.
    pub async fn start(&self, node: &Node) -> Result<(), RunError> {
        let registered = node.registered::<Self>();
        if let Some(name) = registered.as_ref().and_then(|it| self.first_missing_in(it)) {
            return Err(RunError::UnknownSchedule(name.clone()));
        }
        for (name, Schedule { times, .. }) in &self.0 {
            times.surprises().iter().for_each(|surprise| warn_about(name, times, surprise));
        }
        node.set_schedule_source(Arc::new(console::Console(self.clone())));
        let names: Vec<String> = self.0.keys().cloned().collect();
        let have_started = starting::start_soon(node, &names).await?;
        if have_started {
            starting::check_known(node, &names).await?;
        }
        let (runtime, node) = (node.runtime(), node.downgrade());
        runtime.spawn(async move {
            if have_started || starting::start_later(&node, &names).await {
                removed::restart_ended(node, names).await;
            }
        });
        Ok(())
    }

    /// The first schedule that `others` lack, or have with other times or another kind.
    fn first_missing_in(&self, others: &Self) -> Option<&String> {
        let is_same = |a: &Schedule, b: &Schedule| {
            (a.kind, a.times.expression()) == (b.kind, b.times.expression())
        };
        let is_missing = |(name, own): &(&String, &Schedule)| {
            others.0.get(*name).is_none_or(|other| !is_same(own, other))
        };
        self.0.iter().find(is_missing).map(|(name, _)| name)
    }
}

impl fmt::Debug for Schedules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map()
            .entries(self.0.iter().map(|(name, schedule)| (name, &schedule.times)))
            .finish()
    }
}

impl Task for Schedules {
    const KIND: &'static str = "handover.schedule";
    type Args = String;
    type State = Served;
    type Output = ();

    async fn step(&self, cx: &mut Cx, name: &String, served: &mut Served) -> Result<Step<()>> {
        let now = Timestamp::try_from(cx.now())?;
        let wait = match (self.0.get(name), served.due) {
            (Some(schedule), Some(due)) => schedule.start_run(cx, name, served, due).await?,
            (Some(schedule), None) => schedule.decide(cx, name, served, now)?,
            (None, _) if served.mark_removed(now.as_second()) => None,
            (None, _) => return removed::step(cx, name, served, now).await,
        };
        if let Some(wait) = wait {
            return Ok(Step::Wait(wait));
        }
        // The next node must choose the same time.
        cx.checkpoint_now();
        Ok(Step::More)
    }

    fn retry(&self) -> Retry {
        Retry::default()
            .attempts(u32::MAX)
            .delays(Duration::from_millis(100), Duration::from_secs(5))
    }
}

impl Schedule {
    /// Starts the run that is due. Returns the time to wait, or none if the state has changed.
    async fn start_run(
        &self,
        cx: &Cx,
        name: &str,
        served: &mut Served,
        due: i64,
    ) -> Result<Option<Duration>> {
        let time = self.times.local(due)?;
        match (self.start)(cx.node()?, run_name(name, time.timestamp()), &time).await {
            Err(RunError::Full | RunError::QueueFull) => {
                cx.note(format!("the run of {time} waits for a node with capacity"));
                return Ok(Some(RETRY_DELAY));
            }
            started => started?,
        }
        served.due = None;
        Ok(None)
    }

    fn is_kind_paused(&self, node: &Node) -> bool {
        node.controls().paused_kinds.keys().any(|kind| kind.as_str() == self.kind)
    }

    /// Looks for the next run. Returns the time to wait, or none if the state has changed.
    fn decide(
        &self,
        cx: &Cx,
        name: &str,
        served: &mut Served,
        now: Timestamp,
    ) -> Result<Option<Duration>> {
        let times = &self.times;
        // Runs would pile up during the pause, and all start at its end, whatever `Missed` says.
        if served.is_due(times, now.as_second()) && self.is_kind_paused(&cx.node()?) {
            cx.note(format!("a run is due, but the kind {} is paused", self.kind));
            return Ok(Some(RETRY_DELAY));
        }
        match served.advance(times, now.as_second()) {
            Next::Commit => {}
            Next::Skipped(until) => {
                let until = times.local(until)?;
                tracing::warn!(target: "handover::schedule", name, "occurrences up to {until} were missed, and are skipped");
            }
            Next::ClockWentBack(from) => {
                let (from, now) = (times.local(from)?, times.local(now.as_second())?);
                tracing::warn!(target: "handover::schedule", name, "the clock went back from {from} to {now}: the schedule follows it, and repeats no run");
            }
            Next::Wait(None) => {
                let expired = "it matches no future time, so no run will start";
                self.warn_expired.call_once(|| warn_about(name, times, expired));
                cx.note(
                    "the cron expression matches no future time: change the expression, or cancel the task",
                );
                return Ok(Some(MAX_POLL_INTERVAL));
            }
            Next::Wait(Some(time)) => {
                let time = times.local(time)?;
                let (mut note, mut look) =
                    (format!("the next run is at {time}"), MAX_POLL_INTERVAL);
                if let Some(until) = served.ahead_of(now.as_second()) {
                    let until = times.local(until)?;
                    note += &format!(
                        "; this node's clock is before {until}, which the schedule has already handled"
                    );
                    look = RETRY_DELAY;
                }
                cx.note(note);
                return Ok(Some(now.duration_until(time.timestamp()).unsigned_abs().min(look)));
            }
        }
        Ok(None)
    }
}

fn warn_about(name: &str, times: &Times, surprise: &str) {
    let cron = &times.expression().cron;
    tracing::warn!(target: "handover::schedule", name, "check the cron expression {cron:?}: {surprise}");
}

fn run_name(schedule: &str, time: Timestamp) -> String {
    format!("{schedule}/{time}")
}

fn task_name(schedule: &str) -> String {
    format!("schedule/{schedule}")
}
