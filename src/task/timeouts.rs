//! The time limits of a step and of a run.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::sleep;

use super::cx::Shared;
use crate::error::Error;
use crate::rules::branch::RunStart;
use crate::rules::time::Time;

/// The error of a step or a run that has exceeded its time limit. The task's loop makes it; it appears in logs, in
/// [`Activity::last_error`](crate::inspect::Activity::last_error) and in [`OutputError::Failed`](crate::errors::OutputError::Failed).
#[derive(Debug, thiserror::Error)]
enum TimedOut {
    #[error("{STEP} after {0:?} (`Task::timeout`)")]
    Step(Duration),
    #[error("{RUN} after {0:?} (`Task::run_timeout`)")]
    Run(Duration),
}

/// The beginnings of those texts, by which every node tells a timeout from other errors.
pub(crate) const STEP: &str = "the step timed out";
pub(crate) const RUN: &str = "the run timed out";

/// A pause keeps moving the run's deadline, so the loop checks it at most this often.
const PAUSED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The limits of one task on this node.
#[derive(Clone, Default)]
pub(crate) struct Timeouts {
    step: Option<Duration>,
    run_limit: Option<Duration>,
    /// Set once [`Timeouts::start`] has been called, unless the run has no limit.
    run: Option<Arc<RunClock>>,
}

/// The time that a run has, without its pauses.
struct RunClock {
    shared: Arc<Shared>,
    limit: Duration,
    /// When the clock started, in Unix milliseconds.
    start_ms: u64,
    /// When this loop began.
    began: Time,
    /// The run's age at that time.
    age: Duration,
    /// The pauses of this task alone. They end its loop, so none is added later.
    paused: Duration,
}

impl RunClock {
    /// The end of the run, if its kind or key was paused for this long.
    fn end_after(&self, held: Duration) -> Time {
        let allowed = self.limit.saturating_add(self.paused).saturating_add(held);
        self.began + allowed.saturating_sub(self.age)
    }

    fn end(&self) -> Time {
        let Shared { spec, clock, controls, .. } = &*self.shared;
        let (now, controls) = (clock.boot(), controls.borrow());
        let so_far = (self.start_ms, clock.wall_ms());
        let end = self.end_after(controls.paused_for(&spec.kind, spec.key(), so_far));
        let is_paused = controls.pause_of(&spec.kind, spec.key()).is_some();
        if is_paused && end > now { end.max(now + PAUSED_POLL_INTERVAL) } else { end }
    }
}

impl Timeouts {
    pub(super) const fn new(step: Option<Duration>, run_limit: Option<Duration>) -> Self {
        Self { step, run_limit, run: None }
    }

    /// Whether the task's kind has a `run_timeout`.
    pub(super) const fn limits_run(&self) -> bool {
        self.run_limit.is_some()
    }

    /// Starts the clock of a run that commands have `paused` for this long, unless it awaits a restart.
    pub(super) fn start(&mut self, shared: &Arc<Shared>, start: RunStart, paused: Duration) {
        let (began, age) = (shared.clock.boot(), start.elapsed(shared.clock.wall_ms()));
        let paused = start.pauses_since(paused);
        self.run = self.run_limit.zip(age).map(|(limit, age)| {
            let (shared, start_ms) = (Arc::clone(shared), start.unix_ms);
            Arc::new(RunClock { shared, limit, start_ms, began, age, paused })
        });
    }

    /// Lets the run continue for as long as its undos take.
    pub(super) fn lift_run_limit(&mut self) {
        self.run = None;
    }

    /// The error that ends the run, if its time is over.
    pub(super) fn of_run(&self, now: Time) -> Option<Error> {
        let is_over = |run: &&RunClock| now >= run.end_after(Duration::ZERO) && now >= run.end();
        let limit = self.run.as_deref().filter(is_over)?.limit;
        Some(Error::fatal(TimedOut::Run(limit).to_string()))
    }

    /// When the run's time is over. A pause of its kind or key moves that time, so ask again then.
    pub(super) fn run_ends(&self) -> Option<Time> {
        self.run.as_deref().map(RunClock::end)
    }

    /// Ends a wait between steps when the run's time is over.
    pub(super) fn cap(&self, at: Time) -> Time {
        self.run_ends().map_or(at, |until| at.min(until))
    }

    /// Completes when the present step is to be dropped; none without a limit.
    pub(super) fn expiry(&self, shared: &Arc<Shared>) -> Option<BoxFuture<'static, Error>> {
        let shared = (self.step.is_some() || self.run.is_some()).then(|| Arc::clone(shared))?;
        let limits = self.clone();
        Some(Box::pin(async move {
            loop {
                let now = shared.clock.boot();
                if let Some(error) = limits.of_run(now) {
                    return error;
                }
                let busy = shared.account.lock().busy_for(now).unwrap_or_default();
                if let Some(limit) = limits.step.filter(|limit| busy >= *limit) {
                    return TimedOut::Step(limit).into();
                }
                let step = limits.step.map(|limit| limit - busy);
                let run = limits.run_ends().map(|until| until.since(now));
                sleep(step.into_iter().chain(run).min().unwrap_or_default()).await;
            }
        }))
    }
}
