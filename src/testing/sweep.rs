//! Tries every fault at every point, and compares each run with the undisturbed run.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::bench::{Bench, BenchTask, Build, runtime};
use super::effects::World;
use super::probe::Moment;
use super::trial::Setup;
use super::{Fault, Trial, required};
use crate::codec;
use crate::inspect::words::count;
use crate::registry::TaskState;
use crate::task::{Job, SMALL, Throttle};

/// An undisturbed run with more points than this counts as endless.
const MAX_POINTS: usize = 100_000;
/// The default number of points that all disturbed runs pass together, and the fewest runs.
const BUDGET: (usize, usize) = (500_000, 20);
/// The numbers of checkpoints after which a deploy is rolled back.
const ROLLBACKS: [usize; 3] = [1, 2, 3];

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
    /// The difference from the undisturbed run, in one sentence.
    pub problem: String,
    /// The point and the fault for [`Trial::only`]. `None` if an undisturbed run has failed.
    pub case: Option<(usize, Fault)>,
    story: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { problem, story, .. } = self;
        let hint = match self.case {
            Some((_, Fault::Rollback(_))) if problem.contains(" is parked") => {
                "If a rollback may park the task, add: .may_park_in_rollback()\n"
            }
            _ => "",
        };
        match self.case {
            Some((point, fault)) => write!(
                f,
                "after a fault, {problem}\n\n{story}\n{hint}To repeat only this case, add: .only({point}, Fault::{fault:?})"
            ),
            None => write!(f, "without any fault, {problem}\n\n{story}"),
        }
    }
}

impl Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}

/// A run that has ended.
struct Played {
    bench: Bench,
    case: Option<(usize, Fault)>,
    output: Result<Bytes, String>,
    world: World,
    took: Duration,
}

impl Played {
    fn new(
        setup: &Arc<Setup>,
        build: Build,
        case: Option<(usize, Fault)>,
        (time_limit, max_points): (Duration, usize),
    ) -> Result<Self, Failure> {
        runtime().block_on(async {
            let mut bench = Bench::new(Arc::clone(setup), build, case, max_points);
            let has_ended = bench.run_until(time_limit, Bench::is_idle).await;
            let ends = || bench.tasks.values().filter_map(|task| task.end.as_ref());
            let parked = ends().find(|(state, _)| *state == TaskState::Parked);
            let (world, took) = {
                let mut log = bench.probe.lock();
                (std::mem::take(&mut log.world), log.began.elapsed())
            };
            let problem = (bench.problem.clone())
                .or_else(|| parked?.1.clone().err())
                .or_else(|| world.conflict.clone())
                .or_else(|| (!has_ended).then(|| bench.why_unfinished()));
            let output = bench.root().end.clone().map_or(Err(String::new()), |(_, output)| output);
            let played = Self { bench, case, output, world, took };
            played.fails_with(problem)?;
            Ok(played)
        })
    }

    fn fails_with(&self, problem: Option<String>) -> Result<(), Failure> {
        let story = || self.bench.probe.lock().story();
        problem.map_or(Ok(()), |problem| Err(Failure { problem, case: self.case, story: story() }))
    }

    fn points(&self) -> usize {
        self.bench.probe.lock().points.len()
    }

    fn outcome<O: serde::de::DeserializeOwned>(&self) -> Outcome<O> {
        let (effects, values) = (self.world.effects.clone(), self.world.values.clone());
        let output = self
            .output
            .clone()
            .and_then(|it| codec::decode(&it).map_err(|error| error.to_string()));
        Outcome { output, effects, values }
    }

    /// The faults that can strike at a point, except crashes, and the most checkpoints that a crash
    /// can lose there.
    fn faults_at(&self, number: usize) -> (Vec<Fault>, Option<usize>) {
        let point = self.bench.probe.lock().points[number - 1].clone();
        if point.moment == Moment::Effect {
            return (vec![Fault::LostAnswer], None);
        }
        let mut faults =
            vec![Fault::Handover, Fault::DroppedStep, Fault::SecondCopy, Fault::StalledCopy];
        if self.bench.setup.has_new_build() {
            faults.extend([Fault::Deploy, Fault::DeployInStep]);
            faults.extend(ROLLBACKS.map(Fault::Rollback));
        }
        let BenchTask { commits, lazy_encoding, .. } = &self.bench.tasks[&point.task];
        let commits = &commits[..commits.partition_point(|it| it.after_point < number)];
        let len = commits.last().map_or(0, |it| it.checkpoint.1.len());
        let mut last_chance = point.at;
        if *lazy_encoding && len > SMALL {
            // Such a state cannot be committed while a step runs.
            let log = self.bench.probe.lock();
            let start = log.points[..number]
                .iter()
                .rfind(|it| it.task == point.task && it.moment == Moment::Start);
            last_chance = start.map_or(point.at, |start| start.at);
        }
        let interval = Throttle::default().interval_for(len);
        let old = commits.partition_point(|it| it.at + interval < last_chance);
        (faults, Some(commits.len() - old.max(commits.last().map_or(0, |it| it.forced))))
    }

    /// Compares the effects with those of undisturbed runs, of which each effect may follow any.
    fn other_effects(&self, expected: &[Self]) -> Option<String> {
        let mut counts = BTreeMap::<&str, Vec<usize>>::new();
        let runs = || [self].into_iter().chain(expected);
        for (at, run) in runs().enumerate() {
            for effect in &run.world.effects {
                counts.entry(effect).or_insert_with(|| vec![0; expected.len() + 1])[at] += 1;
            }
        }
        let wrong_count = runs().flat_map(|run| &run.world.effects).find_map(|effect| {
            let (found, right) = counts[effect.as_str()].split_first()?;
            let (least, most) = (right.iter().min()?, right.iter().max()?);
            let times = count(*found, "time", "times");
            (found < least || found > most)
                .then(|| format!("the effect {effect:?} happened {times} instead of {most}"))
        });
        wrong_count.or_else(|| {
            runs().flat_map(|run| run.world.values.keys()).find_map(|key| {
                let value = |run: &Self| {
                    run.world.values.get(key).map_or("missing".to_owned(), |it| format!("{it:?}"))
                };
                let is_wrong = expected.iter().all(|run| value(run) != value(self));
                is_wrong.then(|| {
                    format!(
                        "the value of {key:?} is {} instead of {}",
                        value(self),
                        value(&expected[0])
                    )
                })
            })
        })
    }
}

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
    /// strikes in each run. The order of effects is not compared.
    ///
    /// # Errors
    /// Two undisturbed runs differ. Or in any run: an effect is missing or doubled, a key has two
    /// contents, a value or the output differs, the run fails, is parked or does not end, or a step
    /// outlasts the drain budget.
    ///
    /// # Panics
    /// The call is made inside a tokio runtime, or the case of [`Trial::only`] does not exist.
    pub fn check(&self) -> Result<Report<J::Output>, Failure> {
        let setup = Arc::new(self.setup.clone());
        let mut expected = vec![self.undisturbed(&setup, Build::Old)?];
        if setup.has_new_build() {
            expected.push(self.undisturbed(&setup, Build::New)?);
        }
        let (mut time, mut points) = (Duration::from_secs(24 * 3600), 10_000);
        for run in &expected {
            (time, points) = (time + run.took * 2, points + run.points() * 4);
        }
        let (chosen, cases) = self.choose_cases(&expected[0]);
        for case in &chosen {
            let played = Played::new(&setup, Build::Old, Some(*case), (time, points))?;
            let is_deploy =
                matches!(case.1, Fault::Deploy | Fault::DeployInStep | Fault::Rollback(_));
            played.fails_with(
                self.difference(&played, if is_deploy { &expected } else { &expected[..1] }),
            )?;
        }
        let (undisturbed, points) = (expected[0].outcome(), expected[0].points());
        Ok(Report { undisturbed, points, cases, runs: chosen.len() })
    }

    fn undisturbed(&self, setup: &Arc<Setup>, build: Build) -> Result<Played, Failure> {
        let play = || Played::new(setup, build, None, (setup.time_limit, MAX_POINTS));
        let first = play()?;
        first.fails_with(match (&first.output, self.must_fail) {
            (Err(error), false) => Some(format!("the run fails: {error}")),
            (Ok(_), true) => Some("the run finishes, although it is expected to fail".to_owned()),
            _ => None,
        })?;
        let second = play()?;
        let lead = if self.judge.is_some() { "" } else { "two runs differ: " };
        let difference = self.difference(&second, std::slice::from_ref(&first));
        second.fails_with(difference.map(|it| format!("{lead}{it}")))?;
        Ok(first)
    }

    fn difference(&self, played: &Played, expected: &[Played]) -> Option<String> {
        let output = |run: &Played| run.outcome::<J::Output>().output;
        if let Some(is_correct) = &self.judge {
            let outcome = played.outcome();
            return (!is_correct(&outcome)).then(|| format!("your check rejects {outcome:?}"));
        }
        let is_same = |run: &Played| {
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
    fn choose_cases(&self, run: &Played) -> (Vec<(usize, Fault)>, usize) {
        let is_tried = |fault: &Fault| !self.skipped.iter().any(|is_skipped| is_skipped(*fault));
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
        let runs = self.max_runs.unwrap_or((BUDGET.0 / run.points().max(1)).max(BUDGET.1)).min(all);
        let mut chosen = Vec::new();
        if runs == all {
            for point in 1..=run.points() {
                let (faults, crashes) = at(point);
                let (early, late) = faults.split_at(faults.len().min(2));
                let faults = early
                    .iter()
                    .copied()
                    .chain((0..crashes).map(Fault::Crash))
                    .chain(late.iter().copied());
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
