//! Gives a step that generates an id the same result in each run, so that runs can be compared.
//!
//! The step still runs, with its effects. Only its result is replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::probe::Log;
use super::trial::Setup;
use super::trial_run::TrialRun;
use super::world::RecordedEffect;
use crate::flow::watch::Role;
use crate::rules::ids::Name;

/// So many steps are pinned one by one, which spares the steps that only pass an id on. Each costs
/// a run, so further steps are pinned together.
const ONE_BY_ONE: usize = 16;

type StepId = (Name, String);

/// What the steps generated in the first undisturbed run.
#[derive(Clone, Default)]
pub(super) struct Ids {
    results: BTreeMap<StepId, Bytes>,
    /// The keys and texts of the effects that depend on those results.
    uses: BTreeSet<(Option<String>, String)>,
}

impl Ids {
    /// The result that replaces that of an attempt.
    pub(super) fn result_of(&self, log: &Log, attempt: usize) -> Option<Bytes> {
        let this = Some(&log.attempts[attempt]).filter(|it| !it.is_undo())?;
        let pinned = self.results.get(&(this.task.clone(), this.path.clone()))?;
        // A crash can lose a cheap step's id after its use. That is a bug, so the step gets a new id.
        let is_lost = this.role == Role::Step { is_cheap: true } && log.has_crashed && {
            let mut earlier = log.attempts.iter().filter(|it| it.has_step_of(this));
            let since = earlier.find_map(|it| Some(&log.world.deeds[it.end.as_ref()?.1..]));
            since.into_iter().flatten().any(|deed| self.uses.contains(&deed.request()))
        };
        (!is_lost).then(|| pinned.clone())
    }
}

/// Pins the results that differ between two undisturbed runs. Returns a run with those
/// results, unless that run still differs from the first: an id then has another source than a result.
pub(super) fn pin(
    (first, second): (&TrialRun, &TrialRun),
    play: impl Fn(&Arc<Setup>) -> Option<TrialRun>,
) -> Option<TrialRun> {
    let (mut setup, wanted) = (Setup::clone(&first.harness.setup), results(first));
    setup.ids.uses.extend(requests(first).difference(&requests(second)).cloned());
    let mut last = None;
    for round in 0.. {
        let found = BTreeMap::from_iter(results(last.as_ref().unwrap_or(second)));
        let differing = wanted.iter().filter(|(step, result)| {
            !setup.ids.results.contains_key(step) && found.get(step).is_some_and(|it| it != result)
        });
        let most = if round < ONE_BY_ONE { 1 } else { usize::MAX };
        let new = Vec::from_iter(differing.take(most).cloned());
        if new.is_empty() {
            break;
        }
        setup.ids.results.extend(new);
        last = Some(play(&Arc::new(setup.clone()))?);
    }
    last.filter(|run| requests(run) == requests(first))
}

/// The results of a run's steps, in the order of their beginnings.
fn results(run: &TrialRun) -> Vec<(StepId, Bytes)> {
    let log = run.harness.probe.lock();
    let steps = log.attempts.iter().filter(|it| !it.is_undo());
    steps.filter_map(|it| Some(((it.task.clone(), it.path.clone()), it.end.clone()?.0))).collect()
}

fn requests(run: &TrialRun) -> BTreeSet<(Option<String>, String)> {
    run.world.deeds.iter().map(RecordedEffect::request).collect()
}
