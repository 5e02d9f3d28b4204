//! Cron schedules for a [handover] cluster: one run for each time, in the whole cluster.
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
//! let node = Node::builder("shop").task(Report).task(schedules.clone()).start().await?;
//! schedules.start(&node).await?; // on every node
//! # Ok(()) }
//! ```
//!
//! Each schedule is a task, `schedule/report`, whose state is the last time that it has served. It moves in a deploy as any
//! task does, and takes no place of `max_running`. The run of a time is named after that time, as
//! `report/2026-03-29T01:00:00Z`, so a repeated step joins the run rather than start another.
//!
//! The expression is in the code and not in the task: a deploy changes it. Pause the task to suspend a schedule. After you
//! have removed a schedule from the code, cancel its task.

mod times;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use handover::{
    Cx, Enqueue, Error, InvalidName, Job, Name, Node, Result, Retry, RunError, Step, Task,
};
pub use jiff;
use jiff::{Timestamp, ZonedDateTime};
use serde::{Deserialize, Serialize};

use self::times::Next;
pub use self::times::{Missed, Times};

/// A schedule looks at the clock so often at least: the clock may have been set.
const LOOK: Duration = Duration::from_secs(30);
/// The pause while all nodes are full.
const ROOM: Duration = Duration::from_secs(1);

/// Why a schedule was refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ScheduleError {
    /// The expression cannot be read, or names no time that is still to come.
    #[error(
        "the cron expression {text:?} cannot be used ({why}): give minute, hour, day, month and weekday, as in \"30 2 * * *\""
    )]
    Expression {
        /// As it was given.
        text: String,
        /// The fault.
        why: String,
    },
    /// No time zone has this name.
    #[error("no time zone is called {0:?}: give a name such as \"Europe/Berlin\" or \"UTC\"")]
    Zone(String),
    /// The name makes no name for a run.
    #[error("the schedule's name, with a time after it, cannot be used: {0}")]
    Name(#[from] InvalidName),
    /// Another schedule has this name.
    #[error("two schedules are called {0:?}: give each a name of its own")]
    Duplicate(String),
}

type Start =
    dyn Fn(Node, String, &ZonedDateTime) -> BoxFuture<'static, Result<(), RunError>> + Send + Sync;

/// A service's schedules, and the kind of task that serves them: register it with `NodeBuilder::task`.
#[derive(Clone, Default)]
pub struct Schedules(BTreeMap<String, (Times, Arc<Start>)>);

impl Schedules {
    /// Adds a schedule that starts a task of kind `T` at each of its times, with the args that `args` makes of that time. If
    /// all nodes are full, the run waits. A run starts whether or not the one before has ended.
    ///
    /// # Errors
    /// The name is taken, has control characters, or is longer than 234 bytes.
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
        match self.0.insert(name.to_owned(), (times, start)) {
            Some(_) => Err(ScheduleError::Duplicate(name.to_owned())),
            None => Ok(self),
        }
    }

    /// Waits until the node is ready, and starts each schedule's task unless the cluster has it. A new schedule begins with
    /// its next time. Cancel-safe.
    ///
    /// # Errors
    /// As [`Node::run`]; it is safe to call again.
    pub async fn start(&self, node: &Node) -> Result<(), RunError> {
        node.wait_ready().await?;
        for name in self.0.keys() {
            node.rerun::<Self>(format!("schedule/{name}"), name.clone()).await?;
        }
        Ok(())
    }
}

impl fmt::Debug for Schedules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.0.iter().map(|(name, (times, _))| (name, times))).finish()
    }
}

/// The state of a schedule's task, in Unix seconds.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Served {
    /// Every time up to this one is dealt with.
    until: Option<i64>,
    /// The run of this time is to start, however late it is by now.
    due: Option<i64>,
}

impl Task for Schedules {
    const KIND: &'static str = "handover.schedule";
    type Args = String;
    type State = Served;
    type Output = ();

    async fn step(&self, cx: &mut Cx, name: &String, served: &mut Served) -> Result<Step<()>> {
        // After some failures another node tries, which may be of the build that has it.
        let unknown = || {
            Error::retry(format!(
                "this build has no schedule {name:?}: cancel the task if it was removed"
            ))
        };
        let (times, start) = self.0.get(name).ok_or_else(unknown)?;
        if let Some(due) = served.due {
            let due = Timestamp::from_second(due)?;
            match start(cx.node()?, run_name(name, due), &times.local(due)).await {
                Err(RunError::Full | RunError::QueueFull) => {
                    cx.note(format!("the run of {} waits for a node with room", times.local(due)));
                    return Ok(Step::Wait(ROOM));
                }
                started => started?,
            }
            served.due = None;
        } else {
            let now = Timestamp::try_from(cx.now())?;
            match times.next(served.until.map(Timestamp::from_second).transpose()?, now) {
                Next::Wait(time) => {
                    cx.note(format!("the next run is at {}", times.local(time)));
                    return Ok(Step::Wait(now.duration_until(time).unsigned_abs().min(LOOK)));
                }
                Next::Run(time) => {
                    (served.until, served.due) = (Some(time.as_second()), Some(time.as_second()));
                }
                Next::PassOver(until) => {
                    if served.until.replace(until.as_second()).is_some() {
                        tracing::warn!(target: "handover::schedule", name, "times up to {until} were missed, and are skipped");
                    }
                }
                Next::Never => return Ok(Step::Done(())),
            }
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

fn run_name(schedule: &str, time: Timestamp) -> String {
    format!("{schedule}/{time}")
}
