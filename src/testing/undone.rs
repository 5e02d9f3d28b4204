//! Judges a run that was cancelled or has failed, and finds the faults to try in its undos.

use std::collections::{BTreeMap, BTreeSet};

use super::Fault;
use super::steps::Attempt;
use super::trial_run::TrialRun;
use super::world::RecordedEffect;
use crate::flow::watch::Role;
use crate::rules::ids::Name;
use crate::rules::undo::UndoStage;

const MAY_STAY: &str = "If the effect may stay, make it through `Effects::lasting`";

/// The undos that have met a second fault: the task, the step, whether its result was known, and
/// whether it had an effect. An undo does the same wherever the first fault has struck.
#[derive(Default)]
pub(super) struct TriedUndos(BTreeSet<(Name, String, Role, bool)>);

impl TriedUndos {
    /// Returns the cases within those undos of a run that are new.
    pub(super) fn new_cases(&mut self, run: &TrialRun, after: usize) -> Vec<(usize, Fault)> {
        let points: Vec<usize> = {
            let log = run.harness.probe.lock();
            let mut is_new = |undo: &Attempt| {
                let of_step =
                    |at: usize| !log.attempts[at].is_undo() && log.attempts[at].has_step_of(undo);
                let has_effect =
                    run.world.deeds.iter().any(|it| it.source.attempt.is_some_and(of_step));
                self.0.insert((undo.task.clone(), undo.path.clone(), undo.role, has_effect))
            };
            let mut verdicts = BTreeMap::new();
            let undos = log.points.iter().zip(1..).filter_map(|(it, at)| Some((it.undo?, at)));
            undos
                .filter(|(_, point)| *point > after)
                .filter(|&(at, _)| *verdicts.entry(at).or_insert_with(|| is_new(&log.attempts[at])))
                .map(|(_, point)| point)
                .collect()
        };
        let faults = |point| run.all_faults_at(point).into_iter().map(move |fault| (point, fault));
        let cases = points.into_iter().flat_map(faults);
        cases.filter(|(_, fault)| !fault.causes_undo() && !fault.is_deploy()).collect()
    }
}

impl TrialRun {
    /// Whether the trial's task has turned to its undos.
    pub(super) fn has_undone(&self) -> bool {
        let stage = self.harness.root().commits.last().and_then(|it| it.checkpoint.0.undo_stage());
        stage.is_some_and(|it| it != UndoStage::Pending)
    }

    /// Describes the effects that are not undone, and what to do about the first.
    pub(super) fn left_behind(&self) -> Option<String> {
        let log = self.harness.probe.lock();
        let attempt = |deed: &RecordedEffect| deed.source.attempt.map(|at| &log.attempts[at]);
        let mut left = self.world.deeds.iter().filter(|deed| {
            deed.needs_undo()
                && self.harness.is_in_family(&deed.source.task)
                && !attempt(deed).is_some_and(Attempt::is_undo)
        });
        let first = left.next()?;
        let (task, step) = (&first.source.task, attempt(first));
        let undo = step.and_then(|step| {
            log.attempts.iter().rfind(|it| it.is_undo() && it.has_step_of(step)).map(|it| it.role)
        });
        let is_child = *task != self.harness.setup.root.name;
        let advice = match undo {
            Some(Role::Undo { has_result: false }) => {
                "The step's undo got `None`, and did not take the effect back. A step without a \
                 result may have had its effect: find that by `s.step_key()`. The fake of an undo \
                 must name the effect in `Effects::undoing`"
            }
            Some(_) => {
                "The step's undo did not take the effect back. The fake of an undo must name the \
                 effect in `Effects::undoing`, and the key of the step is `s.step_key()`"
            }
            None if is_child && self.harness.has_finished(task) => {
                "The child has finished, so its own undos do not run. Undo its work in its parent, \
                 with `.undo` or `.undo_each`"
            }
            None if step.is_some() => {
                "No undo ran for the step: add `.undo`, or `.undo_each` for items"
            }
            None => {
                "Only the steps of flows have undos: move the effect into one, or undo it in the parent"
            }
        };
        let others = Vec::from_iter(left.take(5).map(|deed| format!("{:?}", deed.text)));
        let others = match others.is_empty() {
            true => String::new(),
            false => format!(" (also left: {})", others.join(", ")),
        };
        let of = step.map_or_else(|| task.to_string(), Attempt::describe);
        Some(format!("the effect {:?} of {of} is left{others}. {advice}. {MAY_STAY}", first.text))
    }

    /// Finds an undo that has reversed an effect which never happened. A receiver that is given no
    /// key, which shows in that the fake names the effect by its text, cannot notice that.
    pub(super) fn undone_in_vain(&self, undisturbed: &Self) -> Option<String> {
        self.world.misses.iter().find_map(|miss| {
            let is_text = |of: &&String| undisturbed.world.effects.contains(of);
            let of = miss.source.marks.undoes.iter().find(is_text)?;
            Some(format!(
                "{:?} undoes the effect {of:?}, which has not happened. A step without a result may \
                 have had no effect: let the receiver look it up by `s.step_key()`, and pass that key \
                 to `Effects::undoing`",
                miss.text
            ))
        })
    }

    /// Finds an effect that two attempts of one undo have had.
    pub(super) fn repeated_by_undo(&self) -> Option<String> {
        let (log, mut first) = (self.harness.probe.lock(), BTreeMap::new());
        self.world.deeds.iter().filter(|deed| !deed.is_put).find_map(|deed| {
            let at = deed.source.attempt.filter(|at| log.attempts[*at].is_undo())?;
            let undo = &log.attempts[at];
            let what = (&undo.task, &undo.path, &deed.text, &deed.source.marks.undoes);
            (*first.entry(what).or_insert(at) != at).then(|| {
                format!(
                    "the effect {:?} of {} happened twice: pass the undo's `s.key()` to the receiver",
                    deed.text,
                    undo.describe()
                )
            })
        })
    }
}
