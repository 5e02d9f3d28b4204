//! One run of a sweep, from its start to its end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::harness::{Build, Harness, HarnessTask, runtime};
use super::probe::Moment;
use super::trial::Setup;
use super::world::World;
use super::{Failure, Fault, Outcome};
use crate::codec;
use crate::inspect::words::count;
use crate::messaging::attachment::own_state;
use crate::registry::TaskState;
use crate::task::{SMALL, Throttle};

/// The numbers of checkpoints after which a deploy is rolled back.
const ROLLBACKS: [usize; 3] = [1, 2, 3];

/// A run that has ended.
pub(super) struct TrialRun {
    pub(super) harness: Harness,
    /// The first fault.
    case: Option<(usize, Fault)>,
    /// Empty if the task still runs.
    pub(super) output: Result<Bytes, String>,
    pub(super) world: World,
    events: Vec<String>,
    /// The backlog no longer has the first events.
    lacks_events: bool,
    pub(super) took: Duration,
}

impl TrialRun {
    pub(super) fn new(
        setup: &Arc<Setup>,
        build: Build,
        faults: &[(usize, Fault)],
        (time_limit, max_points): (Duration, usize),
    ) -> Result<Self, Failure> {
        runtime().block_on(async {
            let mut harness = Harness::new(Arc::clone(setup), build, faults, max_points);
            let mut has_ended = harness.run_until(time_limit, Harness::is_idle).await;
            let case = faults.first().copied();
            if matches!(case, Some((_, Fault::FailedStep)))
                && !harness.has_finished(&setup.root.name)
            {
                harness.give_up();
                has_ended = harness.run_until(time_limit, Harness::is_idle).await;
            }
            if has_ended && (setup.ends_when_answered || !setup.actors.is_empty()) {
                harness.run_until(setup.last_steps, |_| false).await;
                has_ended = harness.run_until(time_limit, Harness::is_idle).await;
            }
            let ends = || harness.tasks.values().filter_map(|task| task.end.as_ref());
            let parked = ends().find(|(state, _)| *state == TaskState::Parked);
            let (world, took) = {
                let mut log = harness.probe.lock();
                (std::mem::take(&mut log.world), log.began.elapsed())
            };
            let problem = (harness.problem.clone())
                .or_else(|| parked?.1.clone().err())
                .or_else(|| world.conflict.clone())
                .or_else(|| (!has_ended).then(|| harness.why_unfinished()));
            let output = harness.root().end.clone().map_or(Ok(Bytes::new()), |(_, output)| output);
            let (events, lacks_events) =
                if problem.is_none() { harness.events().await } else { Default::default() };
            let played = Self { harness, case, output, world, events, lacks_events, took };
            played.fails_with(problem)?;
            Ok(played)
        })
    }

    pub(super) fn fails_with(&self, problem: Option<String>) -> Result<(), Failure> {
        let story = || self.harness.probe.lock().story();
        problem.map_or(Ok(()), |problem| Err(Failure { problem, case: self.case, story: story() }))
    }

    pub(super) fn points(&self) -> usize {
        self.harness.probe.lock().points.len()
    }

    pub(super) fn has_undos(&self) -> bool {
        let mut commits = self.harness.tasks.values().flat_map(|task| &task.commits);
        // No cancel of an actor reaches the flows that it has started.
        !self.harness.setup.is_actor(&self.harness.setup.root.kind)
            && commits.any(|it| it.checkpoint.0.undo_stage().is_some())
    }

    pub(super) fn outcome<O: serde::de::DeserializeOwned>(&self) -> Outcome<O> {
        let (effects, values) = (self.world.effects.clone(), self.world.values.clone());
        let output = self.output.clone().and_then(|it| match self.harness.root().end {
            Some(_) => codec::decode(&it).map_err(codec::DecodeError::into_cause),
            None => Err("the task has not ended".to_owned()),
        });
        let (answers, events) = (self.harness.answers.clone(), self.events.clone());
        Outcome { output, effects, values, answers, events }
    }

    /// The faults that can strike at a point, in the order in which they are tried.
    pub(super) fn all_faults_at(&self, number: usize) -> Vec<Fault> {
        let (mut faults, lost) = self.faults_at(number);
        let at = faults.len().min(2);
        faults.splice(at..at, (0..lost.map_or(0, |lost| lost + 1)).map(Fault::Crash));
        faults
    }

    /// The faults that can strike at a point, except crashes, and the most checkpoints that a crash
    /// can lose there.
    pub(super) fn faults_at(&self, number: usize) -> (Vec<Fault>, Option<usize>) {
        let point = self.harness.probe.lock().points[number - 1].clone();
        match point.moment {
            Moment::Effect => return (vec![Fault::LostAnswer], None),
            Moment::Work => return (vec![Fault::FailedStep], None),
            Moment::Start | Moment::Await | Moment::End => {}
        }
        let mut faults =
            vec![Fault::Handover, Fault::DroppedStep, Fault::SecondCopy, Fault::StalledCopy];
        if self.harness.setup.has_new_build() {
            faults.extend([Fault::Deploy, Fault::DeployInStep]);
            faults.extend(ROLLBACKS.map(Fault::Rollback));
        }
        if self.harness.setup.has_undos {
            faults.extend([Fault::Cancel, Fault::CancelInStep]);
        }
        let HarnessTask { commits, lazy_encoding, .. } = &self.harness.tasks[&point.task];
        let commits = &commits[..commits.partition_point(|it| it.after_point < number)];
        let len = commits.last().map_or(0, |it| own_state(&it.checkpoint.1).len());
        let mut last_chance = point.at;
        if *lazy_encoding && len > SMALL {
            // Such a state cannot be committed while a step runs.
            let log = self.harness.probe.lock();
            let start = log.points[..number]
                .iter()
                .rfind(|it| it.task == point.task && it.moment == Moment::Start);
            last_chance = start.map_or(point.at, |start| start.at);
        }
        let interval = Throttle::default().interval_for(len);
        let old = commits.partition_point(|it| it.at + interval < last_chance);
        (faults, Some(commits.len() - old.max(commits.last().map_or(0, |it| it.forced))))
    }

    /// Compares the answers, effects and events with those of undisturbed runs. Each may follow any run.
    pub(super) fn other_effects(&self, expected: &[Self]) -> Option<String> {
        let runs = || [self].into_iter().chain(expected);
        let wrong_count = || {
            let (effect, count) = self.wrong_count(expected, |run| &run.world.effects)?;
            Some(format!("the effect {effect:?} happened {count}"))
        };
        let wrong_event = || {
            let compared = self.wrong_count(expected, |run| &run.events);
            let (event, count) = compared.filter(|_| runs().all(|run| !run.lacks_events))?;
            Some(format!("the event {event} was emitted {count}"))
        };
        self.wrong_answer(expected).or_else(wrong_count).or_else(wrong_event).or_else(|| {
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

    fn wrong_answer(&self, expected: &[Self]) -> Option<String> {
        self.harness.answers.iter().enumerate().find_map(|(at, answer)| {
            let right =
                Vec::from_iter(expected.iter().filter_map(|run| run.harness.answers.get(at)));
            let first = right.first().filter(|_| !right.contains(&answer))?;
            Some(format!("call {} returns {answer} instead of {first}", at + 1))
        })
    }

    /// The first text that this run has more or less often than all others, and words for that.
    fn wrong_count<'a>(
        &'a self,
        expected: &'a [Self],
        texts: fn(&Self) -> &Vec<String>,
    ) -> Option<(&'a str, String)> {
        let mut counts = BTreeMap::<&str, Vec<usize>>::new();
        let runs = || [self].into_iter().chain(expected);
        for (at, run) in runs().enumerate() {
            for text in texts(run) {
                counts.entry(text).or_insert_with(|| vec![0; expected.len() + 1])[at] += 1;
            }
        }
        runs().flat_map(texts).find_map(|text| {
            let (found, right) = counts[text.as_str()].split_first()?;
            let (least, most) = (right.iter().min()?, right.iter().max()?);
            let times = count(*found, "time", "times");
            (found < least || found > most)
                .then(|| (text.as_str(), format!("{times} instead of {most}")))
        })
    }
}
