//! Tries every fault at every point, and compares each run with the undisturbed run.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::harness::Build;
use super::trial::Setup;
use super::trial_run::TrialRun;
use super::undone::TriedUndos;
use super::{Fault, Trial, ids, required};
use crate::task::Job;

/// An undisturbed run with more points than this counts as endless.
const MAX_POINTS: usize = 100_000;
/// The default number of points that all disturbed runs pass together, and the fewest runs.
const BUDGET: (usize, usize) = (500_000, 20);

/// The result of one run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Outcome<O> {
    /// The task's output, or the error with which the run failed.
    pub output: Result<O, String>,
    /// The effects of `append` and `keyed` that have happened, in order.
    pub effects: Vec<String>,
    /// The last value of each key of `put`.
    pub values: BTreeMap<String, String>,
    /// The answers to the calls of [`Trial::ask_after`] as JSON, or `error: ` and the call's error.
    /// Of an [`EventPosition`](crate::events::EventPosition), only the number is shown.
    pub answers: Vec<String>,
    /// The task's events that were not rolled back, as JSON. A trial compares them, in any order,
    /// unless they exceed the [backlog](crate::events::Subscribing::after).
    pub events: Vec<String>,
}

/// The result of a trial that has passed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report<O> {
    /// The undisturbed run of the first build. Assert that its effects are the right ones.
    pub undisturbed: Outcome<O>,
    /// The number of points at which the run can be interrupted.
    pub points: usize,
    /// The number of pairs of a point and a fault.
    pub cases: usize,
    /// The number of those cases that were tried. See [`Trial::max_runs`].
    pub runs: usize,
}

/// The earliest case that a task has not survived. `Display` and `Debug` print its story.
#[derive(Clone)]
#[non_exhaustive]
pub struct Failure {
    /// The difference from the undisturbed run, or the effect that is not undone.
    pub problem: String,
    /// The point and the fault for [`Trial::only`]. `None` if an undisturbed run has failed.
    pub case: Option<(usize, Fault)>,
    pub(super) story: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { problem, story, .. } = self;
        let hint = match self.case {
            Some((_, Fault::Rollback(_))) if problem.contains(" is parked") => {
                "If a rollback may park the task, add: .may_park_in_rollback()\n"
            }
            None if problem.starts_with("two runs differ") => {
                "Let a flow generate a random value in a step of its own, and use that step's result.\n"
            }
            None if problem.ends_with("waits for a message") => {
                "If the task never ends, add: .until_answered()\n"
            }
            _ => "",
        };
        match self.case {
            Some((point, fault)) => write!(
                f,
                "after a fault, {problem}\n\n{story}\n{hint}To repeat only this case, add: .only({point}, Fault::{fault:?})"
            ),
            None => write!(f, "without any fault, {problem}\n\n{story}\n{hint}"),
        }
    }
}

impl Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}

impl<J: Job<Output: PartialEq + Debug>> Trial<J> {
    /// Like [`Trial::check`], but panics with the story of the earliest failure.
    #[track_caller]
    pub fn assert_survives(&self) -> Report<J::Output> {
        let report = required(self.check());
        if report.runs < report.cases {
            println!("{}: tried a sample of {} of {} cases", J::kind(), report.runs, report.cases);
        }
        report
    }

    /// Runs the task undisturbed, and then once for each point and each [`Fault`]. The points are
    /// the start and the end of each step, each `await` that waits, and each effect. One fault
    /// strikes in each run. The order of effects is not compared. A step of a flow whose result
    /// differs between two undisturbed runs, such as a random id, gets the first result in all runs.
    ///
    /// If the undisturbed run has a step with an [undo](crate::flow::Call::undo), the task is also
    /// cancelled at each point, and each step fails for good. A second fault then strikes at each
    /// point of each undo. Unless such a run finishes with its work, each effect must be
    /// [undone](super::Effects::undoing) once, or be [lasting](super::Effects::lasting).
    ///
    /// # Errors
    /// Two undisturbed runs differ, or their output cannot be decoded.
    /// Or in any run: an effect is missing or doubled, a key has two
    /// contents, a value, an answer, an event or the output differs,
    /// the run fails, is parked or does not end, or a step
    /// outlasts the drain budget. Or an effect is left, or an undo has its effect twice.
    ///
    /// # Panics
    /// The call is made inside a tokio runtime, or the case of [`Trial::only`] does not exist.
    pub fn check(&self) -> Result<Report<J::Output>, Failure> {
        let mut expected = vec![self.undisturbed(&Arc::new(self.setup.clone()), Build::Old)?];
        if self.setup.has_new_build() {
            expected.push(self.undisturbed(&Arc::clone(&expected[0].harness.setup), Build::New)?);
        }
        let (mut time, mut points) = (Duration::from_secs(24 * 3600), 10_000);
        for run in &expected {
            (time, points) = (time + run.took * 2, points + run.points() * 4);
        }
        let play = |faults: &[(usize, Fault)]| {
            let fault = faults[0].1;
            let expected = if fault.is_deploy() { &expected } else { &expected[..1] };
            let setup = &expected[expected.len() - 1].harness.setup;
            let played = TrialRun::new(setup, Build::Old, faults, (time, points))?;
            played.fails_with(match fault.causes_undo() {
                true => self.flaw_of_undo(&played, fault, expected),
                false => self.difference(&played, expected),
            })?;
            Ok(played)
        };
        let (chosen, mut cases) = self.choose_cases(&expected[0]);
        let (mut tried, mut second_runs) = (TriedUndos::default(), 0);
        for case in &chosen {
            let played = play(&[*case])?;
            if case.1.causes_undo() {
                let mut seconds = tried.new_cases(&played, case.0);
                seconds.retain(|(_, fault)| self.is_tried(*fault));
                cases += seconds.len();
                for second in seconds.into_iter().take(self.most_runs(&expected[0]) - second_runs) {
                    play(&[*case, second])?;
                    second_runs += 1;
                }
            }
        }
        let (undisturbed, points) = (expected[0].outcome(), expected[0].points());
        Ok(Report { undisturbed, points, cases, runs: chosen.len() + second_runs })
    }

    /// Returns a run whose setup has what the disturbed runs need to know about the task.
    fn undisturbed(&self, setup: &Arc<Setup>, build: Build) -> Result<TrialRun, Failure> {
        let play =
            |setup: &_| TrialRun::new(setup, build, &[], (self.setup.time_limit, MAX_POINTS));
        let first = play(setup)?;
        if build == Build::Old && !setup.has_undos && first.has_undos() {
            let mut setup = Setup::clone(setup);
            setup.has_undos = true;
            return self.undisturbed(&Arc::new(setup), build);
        }
        first.fails_with(match (&first.output, self.must_fail) {
            (Err(error), false) => Some(format!("the run fails: {error}")),
            (Ok(_), true) => Some("the run finishes, although it is expected to fail".to_owned()),
            (Ok(_), false) if first.has_undone() => first.left_behind(),
            _ => None,
        })?;
        let has_panicked =
            |it: &&String| it.starts_with("error: ") && it.contains("the handler panicked");
        let panic =
            first.harness.answers.iter().find(has_panicked).filter(|_| self.judge.is_none());
        first.fails_with(panic.map(|error| format!("a call returns {error}")))?;
        // A new build may have another type of output.
        if build == Build::Old && first.output.is_ok() && first.harness.root().end.is_some() {
            let why = first.outcome::<J::Output>().output.err();
            first.fails_with(why.map(|why| format!("no caller can read the output: {why}")))?;
        }
        let second = play(setup)?;
        let second = ids::pin((&first, &second), |setup| play(setup).ok()).unwrap_or(second);
        let lead = if self.judge.is_some() { "" } else { "two runs differ: " };
        let difference = self.difference(&second, std::slice::from_ref(&first));
        second.fails_with(difference.map(|it| format!("{lead}{it}")))?;
        Ok(if Arc::ptr_eq(&second.harness.setup, setup) { first } else { second })
    }

    /// Judges a run after a cancel or a failed step.
    fn flaw_of_undo(
        &self,
        played: &TrialRun,
        fault: Fault,
        expected: &[TrialRun],
    ) -> Option<String> {
        match (&played.output, fault, &self.judge) {
            // The flow has handled the error, and only its author knows what is right.
            (Ok(_), Fault::FailedStep, None) if !played.has_undone() => None,
            (Ok(_), ..) if !played.has_undone() => self.difference(played, expected),
            (.., judge) => (played.left_behind())
                .or_else(|| played.undone_in_vain(&expected[0]))
                .or_else(|| played.repeated_by_undo().filter(|_| judge.is_none())),
        }
    }

    fn is_tried(&self, fault: Fault) -> bool {
        !self.skipped.iter().any(|is_skipped| is_skipped(fault))
    }

    fn most_runs(&self, undisturbed: &TrialRun) -> usize {
        self.max_runs.unwrap_or((BUDGET.0 / undisturbed.points().max(1)).max(BUDGET.1))
    }

    fn difference(&self, played: &TrialRun, expected: &[TrialRun]) -> Option<String> {
        let output = |run: &TrialRun| run.outcome::<J::Output>().output;
        if let Some(is_correct) = &self.judge {
            let outcome = played.outcome();
            return (!is_correct(&outcome)).then(|| format!("your check rejects {outcome:?}"));
        }
        let is_same = |run: &TrialRun| {
            run.output == played.output || output(run).is_ok_and(|it| Ok(it) == output(played))
        };
        match &played.output {
            Err(_) if self.must_fail => played.other_effects(expected),
            Err(error) => Some(format!("the run fails: {error}")),
            Ok(_) => played.other_effects(expected).or_else(|| {
                let describe = || {
                    format!(
                        "the output is {:?} instead of {:?}",
                        output(played),
                        output(&expected[0])
                    )
                };
                (!expected.iter().any(is_same)).then(describe)
            }),
        }
    }

    /// Returns the cases to try, the earliest first, and the number of all cases.
    fn choose_cases(&self, run: &TrialRun) -> (Vec<(usize, Fault)>, usize) {
        let is_tried = |fault: &Fault| self.is_tried(*fault);
        // Crashes are counted and not listed, because their number can be quadratic.
        let at = |point| {
            let (faults, lost) = run.faults_at(point);
            (faults, lost.map_or(0, |lost| lost + 1))
        };
        if let Some((point, fault)) = self.only {
            let exists = (1..=run.points()).contains(&point)
                && match (fault, at(point)) {
                    (Fault::Crash(lost), (_, crashes)) => lost < crashes,
                    (_, (faults, _)) => faults.contains(&fault),
                };
            assert!(
                exists,
                "{fault:?} cannot strike at point {point}: remove `only` after a change to the task"
            );
            return (vec![(point, fault)], 1);
        }
        let all: usize =
            (1..=run.points()).map(at).map(|(faults, crashes)| faults.len() + crashes).sum();
        let runs = self.most_runs(run).min(all);
        let mut chosen = Vec::new();
        if runs == all {
            for point in 1..=run.points() {
                let faults = run.all_faults_at(point).into_iter();
                chosen.extend(faults.filter(is_tried).map(|fault| (point, fault)));
            }
            let cases = chosen.len();
            return (chosen, cases);
        }
        for turn in 0..runs {
            let draw = |salt: usize, below: usize| {
                xxh3_64(&(turn * 4 + salt).to_le_bytes()) as usize % below.max(1)
            };
            let point = 1 + (turn * run.points() + draw(0, run.points())) / runs;
            let (mut faults, crashes) = at(point);
            faults.extend((crashes > 0).then(|| Fault::Crash(draw(1, crashes))));
            faults.retain(is_tried);
            let case = faults.get(draw(2, faults.len())).map(|fault| (point, *fault));
            let is_new = |case: &_| {
                !chosen
                    .iter()
                    .rev()
                    .take_while(|it: &&(usize, _)| it.0 == point)
                    .any(|it| it == case)
            };
            chosen.extend(case.filter(is_new));
        }
        (chosen, all)
    }
}
