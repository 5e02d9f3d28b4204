//! The plan that a seed draws: jobs, their scripts, and the operator's commands.

use std::ops::RangeInclusive;

use rand::RngExt;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};

use super::SECOND;
use crate::fabric::Nanos;

/// The limit keys, each with its maximum.
const LIMITS: [(&str, u32); 3] = [("tenant/1", 1), ("tenant/2", 2), ("tenant/3", 3)];
/// Jobs that arrive in this last part of the run may wait for ever. Earlier ones would use up the
/// slots.
const LAST_PART: f64 = 0.15;
/// A delay that outlasts every run.
pub(super) const NEVER: Nanos = 365 * 24 * 3600 * SECOND;

/// One thing that a task does, in one step or in several.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum Action {
    Work {
        ms: u64,
    },
    /// One `Step::Wait`.
    Sleep {
        seconds: u64,
    },
    /// Polls with `Step::Wait` until the time has passed, so a replay takes fewer steps.
    Poll {
        seconds: u64,
    },
    /// Calls a provider with an effect key, and gets these replies before the one that succeeds.
    Charge {
        replies: Vec<Reply>,
    },
    /// Returns a retryable error this many times.
    Flaky {
        times: u32,
    },
    /// Fails until the operator retries the task.
    Broken {
        fatal: bool,
    },
    /// Never returns from its first attempt.
    Hang,
    /// Waits in `Cx::receive`. The client sends the message after this time, or never.
    Receive {
        after_s: Option<u64>,
    },
    /// Sleeps, and looks for a message after each sleep. The client calls after this time.
    Nap {
        after_s: u64,
    },
    /// Runs children with `Cx::fan_out`, or with `Cx::fan_out_results` if it `collects`.
    FanOut {
        family: usize,
        scripts: Vec<Script>,
        at_once: usize,
        collects: bool,
    },
    /// Starts children, or joins those of an earlier action of the same `family`.
    Children {
        family: usize,
        scripts: Vec<Script>,
        detached: bool,
        wait: bool,
    },
}

/// A provider's reply that makes the task call again.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) enum Reply {
    /// 504: the task returns a retryable error.
    GatewayTimeout,
    /// 429: the task returns `Step::Wait`.
    Wait,
    /// 429: the task returns `Error::retry_after`.
    RetryAfter,
}

/// The args of a task.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Script {
    pub(super) actions: Vec<Action>,
}

impl Script {
    /// The right output.
    pub(super) const fn output(&self) -> u64 {
        self.actions.len() as u64
    }

    /// The script of each run of the schedule.
    pub(super) fn scheduled() -> Self {
        Self { actions: vec![Action::Work { ms: 500 }, Action::Charge { replies: Vec::new() }] }
    }
}

/// The conditions of an `enqueue`.
#[derive(Clone, Debug, Default)]
pub(super) struct Queueing {
    pub(super) priority: i32,
    pub(super) not_before: Nanos,
    pub(super) limit: Option<(&'static str, u32)>,
}

/// The operator's action on a job. Failed tasks are retried in any case.
#[derive(Clone, Copy, Debug)]
pub(super) enum Intervention {
    /// Counted from the first step. Without `lasts` the task is never resumed.
    Pause { after: Nanos, lasts: Option<Nanos> },
    /// Counted from the submission, so the task may still be in the queue.
    Cancel { after: Nanos },
    /// Submits the job again this long after it has finished, within the retention.
    Resubmit { after: Nanos },
}

/// One task of the workload.
#[derive(Clone, Debug, Default)]
pub(super) struct Job {
    /// When the job is submitted.
    pub(super) at: Nanos,
    pub(super) script: Script,
    /// Whether the job's kind has a `run_timeout`.
    pub(super) has_deadline: bool,
    /// None for `run`, and for children.
    pub(super) queueing: Option<Queueing>,
    pub(super) intervention: Option<Intervention>,
    /// With a store, the operator retries a failure only after the nodes have forgotten it.
    pub(super) is_retried_late: bool,
}

/// Draws jobs that arrive until `end`, in bursts: some fill the cluster, and slots are free between.
pub(super) fn draw(rng: &mut SmallRng, count: usize, end: Nanos) -> Vec<Job> {
    let mut jobs = Vec::new();
    while jobs.len() < count {
        let burst = rng.random_range(0..end);
        let may_stay = burst as f64 > end as f64 * (1.0 - LAST_PART);
        for _ in 0..rng.random_range(1..=16).min(count - jobs.len()) {
            let at = burst + seconds(rng, 0..=10);
            jobs.push(job(rng, at, may_stay));
        }
    }
    jobs.sort_by_key(|job| job.at);
    jobs
}

/// Draws jobs that a poll can claim, in small bursts. Some get a command while they run.
pub(super) fn draw_short(rng: &mut SmallRng, count: usize, end: Nanos) -> Vec<Job> {
    let mut at = 0;
    let draw = |number| {
        if number % 4 == 0 {
            at = rng.random_range(0..end);
        }
        let work = rng.random_ratio(1, 2).then(|| Action::Work { ms: rng.random_range(1..=150) });
        let intervention = match rng.random_range(0..8) {
            0 => Some(Intervention::Pause { after: 0, lasts: Some(5 * SECOND) }),
            1 => Some(Intervention::Cancel { after: 0 }),
            2 => Some(Intervention::Resubmit { after: 0 }),
            _ => None,
        };
        let (script, queueing) =
            (Script { actions: work.into_iter().collect() }, Some(Queueing::default()));
        Job { at, script, queueing, intervention, ..Job::default() }
    };
    (0..count).map(draw).collect()
}

fn job(rng: &mut SmallRng, at: Nanos, may_stay: bool) -> Job {
    let stays = may_stay && rng.random_ratio(1, 4);
    let queueing = rng.random_ratio(3, 4).then(|| Queueing {
        priority: rng.random_range(-1..=1),
        not_before: match rng.random_range(0..4) {
            0 if stays => NEVER,
            0 => at + seconds(rng, 5..=120),
            _ => 0,
        },
        limit: LIMITS.get(rng.random_range(0..LIMITS.len() * 2)).copied(),
    });
    let intervention = match rng.random_range(0..10) {
        0 | 1 => Some(Intervention::Pause {
            after: seconds(rng, 0..=20),
            lasts: (!stays).then(|| seconds(rng, 5..=90)),
        }),
        2 => Some(Intervention::Cancel { after: seconds(rng, 0..=40) }),
        3 => Some(Intervention::Resubmit { after: seconds(rng, 0..=60) }),
        _ => None,
    };
    let mut script = script(rng, 2);
    if stays && rng.random_ratio(1, 3) {
        script.actions.push(Action::Receive { after_s: None });
    }
    let (has_deadline, is_retried_late) = (rng.random_ratio(1, 3), rng.random_ratio(1, 3));
    Job { at, script, has_deadline, queueing, intervention, is_retried_late }
}

/// `depth` is the number of generations of children that may follow.
fn script(rng: &mut SmallRng, depth: u32) -> Script {
    let mut actions = Vec::new();
    for family in 0..rng.random_range(1..=2 + depth as usize) {
        match rng.random_range(0..18) {
            0 | 1 => actions.push(Action::Sleep { seconds: rng.random_range(1..=40) }),
            2 | 3 => {
                actions.extend([Action::Poll { seconds: rng.random_range(2..=15) }, charge(rng)]);
            }
            4 | 5 => actions.push(charge(rng)),
            6 => actions.push(Action::Flaky { times: rng.random_range(1..=4) }),
            7 => actions.push(Action::Broken { fatal: rng.random() }),
            8 => actions.push(Action::Hang),
            9 | 10 => actions.push(Action::Receive { after_s: Some(rng.random_range(1..=70)) }),
            11 if depth > 0 => actions.extend(children(rng, family, depth - 1)),
            12 => actions.push(Action::Nap { after_s: rng.random_range(1..=60) }),
            13 if depth == 2 => actions.push(fan_out(rng, family)),
            _ => actions.push(Action::Work { ms: rng.random_range(100..=8000) }),
        }
    }
    Script { actions }
}

fn charge(rng: &mut SmallRng) -> Action {
    let replies = [Reply::GatewayTimeout, Reply::Wait, Reply::RetryAfter];
    Action::Charge { replies: replies.into_iter().filter(|_| rng.random()).collect() }
}

/// Some parents sleep before they ask for the results, at times for longer than the retention.
fn children(rng: &mut SmallRng, family: usize, depth: u32) -> Vec<Action> {
    let scripts: Vec<Script> = (0..rng.random_range(1..=3)).map(|_| script(rng, depth)).collect();
    let detached = rng.random_ratio(1, 4);
    let children = |wait| Action::Children { family, scripts: scripts.clone(), detached, wait };
    match rng.random_range(0..4) {
        0 => vec![children(false)],
        1 => vec![
            children(false),
            Action::Sleep { seconds: rng.random_range(1..=240) },
            children(true),
        ],
        _ => vec![children(true)],
    }
}

fn fan_out(rng: &mut SmallRng, family: usize) -> Action {
    let scripts = (0..rng.random_range(3..=6)).map(|_| script(rng, 0)).collect();
    Action::FanOut { family, scripts, at_once: rng.random_range(1..=3), collects: rng.random() }
}

fn seconds(rng: &mut SmallRng, range: RangeInclusive<u64>) -> Nanos {
    rng.random_range(range) * SECOND
}
