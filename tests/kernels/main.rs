//! Real processes on real kernels: each node in a network namespace of its own, while cables are cut and processes
//! stand still. What the neutral meter sees is held to the bounds that [`handover::Timing`] computes.
//!
//! Runs only if `KERNELS` is set, as by `.ci/system-tests`.
//! Needs root, iproute2 and nftables; for slow cables netem, or vde-switch and vde-wirefilter. Where something is
//! missing it says so and runs the rest. With `KERNELS=required` that is a failure, and the nodes run ahead of all
//! other processes of the machine. Where it is too busy even so, a scenario that fails is played again. `KERNELS_JSON=FILE` writes what was measured, `--nocapture` prints what happened.

#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(unreachable_pub, reason = "a program has no callers")]

mod bounds;
mod checks;
mod network;
mod report;
mod scenario;
#[allow(dead_code, unreachable_pub, reason = "other tests use the rest of it")]
#[path = "../support/mod.rs"]
mod support;
mod verdict;

use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use libtest_mimic::{Arguments, Completion, Failed, Trial};

use self::checks::{CHECKS, Check};
use self::report::Report;
use self::scenario::{SCENARIOS, Scenario};
use self::verdict::Verdict;

/// Scenarios mostly wait, but the nodes of more than these, not optimised, take more than two processors have.
const SIDE_BY_SIDE: usize = 2;

/// How often a scenario is played at most, on a machine that is too busy for a verdict.
const ATTEMPTS: usize = 3;

/// For one scenario.
const LIMIT: Duration = Duration::from_secs(120);

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(SIDE_BY_SIDE);
    let is_wanted = std::env::var_os("KERNELS").is_some();
    let (lacking, lacks_slowness) = match arguments.list {
        true => (None, None),
        false if !is_wanted => (Some("needs root: run .ci/system-tests".to_owned()), None),
        false => (network::lacking(), network::lacks_slowness()),
    };
    let reports = Arc::new(Mutex::new(Vec::new()));
    let wordy = arguments.nocapture;
    let trial = |scenario: &'static Scenario| {
        let slowness = lacks_slowness.clone().filter(|_| scenario.delay.is_some());
        let (lacking, reports) = (lacking.clone().or(slowness), Arc::clone(&reports));
        trial_unless(lacking, scenario.name, move || run(scenario, &reports, wordy))
    };
    let check = |&(name, check): &(&str, Check)| {
        trial_unless(lacking.clone(), name, move || within_limit(check()))
    };
    let trials = SCENARIOS.iter().map(trial).chain(CHECKS.iter().map(check));
    let conclusion = libtest_mimic::run(&arguments, trials.collect());

    let mut reports = std::mem::take(&mut *reports.lock().unwrap());
    reports.sort_by_key(|(index, _)| *index);
    let reports: Vec<Report> = reports.into_iter().map(|(_, report)| report).collect();
    if !reports.is_empty() {
        report::print(&reports);
    }
    if let Some(path) = std::env::var_os("KERNELS_JSON") {
        report::save(&reports, Path::new(&path)).unwrap();
    }
    conclusion.exit_code()
}

/// A test that is ignored, or fails if it is required, where the machine is `lacking` something.
fn trial_unless(
    lacking: Option<String>,
    name: &str,
    test: impl FnOnce() -> Result<(), Failed> + Send + 'static,
) -> Trial {
    Trial::ignorable_test(name, move || match lacking {
        Some(why) if network::is_required() => Err(format!("cannot run: {why}").into()),
        Some(why) => Ok(Completion::ignored_with(why)),
        None => test().map(|()| Completion::Completed),
    })
}

fn within_limit<T>(test: impl Future<Output = anyhow::Result<T>>) -> Result<T, Failed> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let outcome = runtime.block_on(async { tokio::time::timeout(LIMIT, test).await? });
    outcome.map_err(|error| format!("{error:#}").into())
}

fn play(scenario: &'static Scenario) -> Result<Verdict, Failed> {
    within_limit(async {
        let (mut cluster, story) = scenario.play().await?;
        Ok(verdict::judge(scenario, &mut cluster, &story))
    })
}

type Reports = Mutex<Vec<(usize, Report)>>;

fn run(scenario: &'static Scenario, reports: &Reports, wordy: bool) -> Result<(), Failed> {
    let mut verdict = play(scenario)?;
    let mut void = 0;
    while !verdict.violations.is_empty() && verdict.is_void() && void + 1 < ATTEMPTS {
        void += 1;
        let (name, took) = (scenario.name, verdict.step_took);
        let found = verdict.violations.join("; ");
        println!("{name}: steps took {took:?}, so it is played again; found was: {found}");
        verdict = play(scenario)?;
    }
    let index = SCENARIOS.iter().position(|other| other.name == scenario.name).unwrap();
    reports.lock().unwrap().push((index, Report::new(scenario, &verdict, void)));
    let failed = !verdict.violations.is_empty();
    if failed || wordy {
        println!("{}:{}", scenario.name, verdict.history);
    }
    match failed {
        true => Err(verdict.violations.join("\n").into()),
        false => Ok(()),
    }
}
