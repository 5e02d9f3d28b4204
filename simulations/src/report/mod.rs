//! What came of a scenario's runs: for people to read, and for the next run to be compared with.

mod answers;
mod compare;
mod durations;
pub(crate) mod html;
mod spread;
#[cfg(all(test, target_os = "linux"))]
mod tests;
mod text;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufReader, BufWriter, Write};
use std::ops::AddAssign;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

pub(crate) use self::compare::compare;
use self::durations::Durations;
pub(crate) use self::spread::Spread;
pub(crate) use self::text::{Detail, describe};
use crate::scenario::Scenario;
use crate::verdict::{Excuse, Excused, Invariant, Overlap, Work};
use crate::world::Outcome;

/// Of one scenario.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) scenario: String,
    /// What to say to find it again.
    pub(crate) found_as: String,
    pub(crate) about: String,
    pub(crate) nodes: u32,
    pub(crate) minutes: u32,
    pub(crate) tasks: u32,
    /// The first and the last.
    pub(crate) seeds: [u64; 2],
    pub(crate) runs: u64,
    /// In the world's time, all runs together.
    pub(crate) simulated_s: f64,
    /// How long that took, and how long cores were at it.
    pub(crate) wall_s: f64,
    pub(crate) busy_s: f64,
    pub(crate) faults: BTreeMap<String, u64>,
    /// What nodes said happened.
    pub(crate) events: BTreeMap<String, u64>,
    /// Why `run` was refused.
    pub(crate) refusals: BTreeMap<String, u64>,
    /// Completed, and of those how many had been completed before.
    pub(crate) steps: u64,
    pub(crate) repeated: u64,
    pub(crate) datagrams: u64,
    pub(crate) datagrams_lost: u64,
    pub(crate) segments: u64,
    pub(crate) bytes: u64,
    /// How long two copies ran at once, and may have.
    pub(crate) overlaps: Spread,
    pub(crate) bounds: Spread,
    /// The largest part of its bound that an overlap took.
    pub(crate) closest: f64,
    /// How long two copies went on after a heal, and may.
    pub(crate) after_heal: Spread,
    pub(crate) after_heal_bound_ms: f64,
    /// How long a task that had started and not ended ran nowhere.
    pub(crate) gaps: Spread,
    /// How long a node that could not hear another one any more took to give it up.
    #[serde(default)]
    pub(crate) detections: Spread,
    /// How often each invariant that the faults can break had something to hold of.
    pub(crate) checks: BTreeMap<Invariant, u64>,
    /// The cases in which a rule was waived, by excuse. They are not among the `checks`.
    #[serde(default)]
    pub(crate) excused: BTreeMap<Excuse, Excused>,
    pub(crate) failures: Vec<Failure>,
    /// How long after a split a minority confirmed what was then lost. Only the text has it.
    #[serde(skip)]
    unnoticed: Spread,
    /// Only the text has these figures.
    #[serde(skip)]
    work: Work,
}

/// A seed under which something was violated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) seed: u64,
    pub(crate) violations: Vec<String>,
    /// The command that shows it again.
    pub(crate) replay: String,
}

impl Report {
    pub(crate) fn new(scenario: &Scenario, outcomes: &[Outcome], wall: Duration) -> Self {
        let seeds = outcomes.iter().map(|run| run.seed);
        let total = |of: fn(&Outcome) -> u64| outcomes.iter().map(of).sum::<u64>();
        let seconds =
            |of: fn(&Outcome) -> Duration| outcomes.iter().map(of).sum::<Duration>().as_secs_f64();
        let durations = Durations::of(outcomes);
        let overlaps = outcomes.iter().flat_map(|run| &run.verdict.overlaps);
        let after_heal = outcomes.iter().map(|run| run.verdict.after_heal_bound).max();
        let applies = Invariant::ALL.into_iter().filter(|what| what.applies(scenario));
        let checks = applies.map(|what| {
            let times = outcomes.iter().filter_map(|run| run.verdict.checks.get(&what));
            (what, times.sum())
        });
        let failed = outcomes.iter().filter(|run| !run.verdict.violations.is_empty());
        Self {
            scenario: scenario.name.clone(),
            found_as: scenario.found_as.clone(),
            about: scenario.about.clone(),
            nodes: scenario.nodes,
            minutes: scenario.minutes,
            tasks: scenario.workload.map_or(scenario.tasks.count, |workload| workload.jobs),
            seeds: [seeds.clone().min().unwrap_or_default(), seeds.max().unwrap_or_default()],
            runs: outcomes.len() as u64,
            simulated_s: seconds(|run| run.simulated),
            wall_s: wall.as_secs_f64(),
            busy_s: seconds(|run| run.busy),
            faults: sum(outcomes, |run| {
                run.faults.iter().map(|(kind, times)| (kind.label().to_owned(), *times)).collect()
            }),
            events: sum(outcomes, |run| run.node_events.clone()),
            refusals: sum(outcomes, |run| {
                run.refusals.iter().map(|(why, times)| (why.clone(), u64::from(*times))).collect()
            }),
            steps: total(|run| run.steps),
            repeated: total(|run| run.repeated),
            datagrams: total(|run| run.traffic.datagrams),
            datagrams_lost: total(|run| run.traffic.datagrams_lost),
            segments: total(|run| run.traffic.segments),
            bytes: total(|run| run.traffic.bytes),
            overlaps: Spread::of(durations.overlaps),
            bounds: Spread::of(overlaps.clone().filter_map(|overlap| overlap.bound)),
            closest: overlaps.filter_map(Overlap::part).fold(0.0, f64::max),
            after_heal: Spread::of(durations.after_heal),
            after_heal_bound_ms: after_heal.unwrap_or_default() as f64 / 1e6,
            gaps: Spread::of(durations.gaps),
            detections: Spread::of(durations.detections),
            unnoticed: Spread::of(outcomes.iter().flat_map(|run| run.verdict.unnoticed.clone())),
            checks: checks.collect(),
            excused: sum(outcomes, |run| run.verdict.excused.clone()),
            work: outcomes.iter().map(|run| run.verdict.work).fold(Work::default(), Work::merge),
            failures: failed
                .map(|run| Failure {
                    seed: run.seed,
                    violations: run.verdict.violations.clone(),
                    replay: scenario.replay(run.seed),
                })
                .collect(),
        }
    }

    /// Invariants that the scenario's faults can break, and that were never put to the test: they were not shown
    /// to hold.
    pub(crate) fn never_checked(&self) -> impl Iterator<Item = Invariant> {
        self.checks.iter().filter(|(_, times)| **times == 0).map(|(what, _)| *what)
    }

    /// Whether nothing was violated; where `thorough`, and everything was put to the test.
    pub(crate) fn is_well(&self, thorough: bool) -> bool {
        self.failures.is_empty() && !(thorough && self.never_checked().next().is_some())
    }
}

fn sum<K: Ord, T: AddAssign + Default>(
    outcomes: &[Outcome],
    of: impl Fn(&Outcome) -> BTreeMap<K, T>,
) -> BTreeMap<K, T> {
    let mut sums = BTreeMap::<K, T>::new();
    for (what, times) in outcomes.iter().flat_map(of) {
        *sums.entry(what).or_default() += times;
    }
    sums
}

/// A number with its noun, as in "1 task" and "2 tasks".
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Summarises all scenarios in a few lines. `.ci/long` reads them.
pub(crate) fn summary(reports: &[&Report]) -> String {
    let runs: u64 = reports.iter().map(|report| report.runs).sum();
    let hours: f64 = reports.iter().map(|report| report.simulated_s).sum::<f64>() / 3600.0;
    let time = match hours < 1.0 {
        true => format!("{:.1} simulated minutes", hours * 60.0),
        false => format!("{hours:.1} simulated hours"),
    };
    let scenarios = counted(reports.len() as u64, "scenario");
    let mut text = format!("{scenarios}, {}, {time}: ", counted(runs, "run"));
    let of = |is: fn(&Report) -> bool| -> Vec<&str> {
        reports.iter().filter(|report| is(report)).map(|report| report.scenario.as_str()).collect()
    };
    let failed = of(|report| !report.failures.is_empty());
    let unchecked = of(|report| report.never_checked().next().is_some());
    text += match failed.as_slice() {
        [] => "nothing was violated\n",
        _ => "FAILED\n",
    };
    let unexercised = match failed.as_slice() {
        [] => "exit code 1, because some checks were not exercised in",
        _ => "some checks were not exercised in",
    };
    for (what, which) in [("violated in", failed), (unexercised, unchecked)] {
        if !which.is_empty() {
            text += &format!("  {what} {}\n", which.join(", "));
        }
    }
    text
}

/// Writes reports to where [`load`] finds them. Whoever is interrupted leaves those of before.
pub(crate) fn save<'a>(reports: impl Iterator<Item = &'a Report>, path: &Path) -> Result<()> {
    let reports: Vec<&Report> = reports.collect();
    let written = || -> Result<()> {
        let new = path.with_extension("new");
        let mut file = BufWriter::new(File::create(&new)?);
        serde_json::to_writer_pretty(&mut file, &reports)?;
        file.flush()?;
        Ok(fs::rename(new, path)?)
    };
    written().with_context(|| format!("cannot write {}", path.display()))
}

/// Reads what [`save`] wrote.
pub(crate) fn load(path: &Path) -> Result<Vec<Report>> {
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_reader(BufReader::new(file))
        .with_context(|| format!("{} is no report of `run --json`", path.display()))
}
