//! Counts in the claim how often drains interrupt a step, so that a step that never gets to finish is reported.

use std::time::Duration;

use crate::claim::InterruptedStep;
use crate::ids::RunId;
use crate::interface::{CutStep, Notice};
use crate::machine::Env;
use crate::machine::task::Task;

impl Task {
    /// Records that the drain has interrupted a step after `lost` of work, before another node can get the task.
    pub(crate) fn record_interrupted_step(&mut self, env: &mut Env, lost: Duration) {
        let Some(local) = self.local.as_deref_mut().filter(|_| env.drain.is_some()) else { return };
        let kept = local.latest.as_deref().map_or(0, |latest| latest.position.seq);
        let step = kept.saturating_add(1);
        let before = local
            .draft
            .interrupted_step
            .filter(|interrupted| interrupted.step == step)
            .map_or(0, |interrupted| interrupted.times);
        let times = before.saturating_add(1);
        local.draft.interrupted_step = Some(InterruptedStep { step, times });
        env.notify(Notice::StepInterrupted(CutStep { name: self.name.clone(), step, lost, times }));
        // Also store the count, in case all nodes restart at once or this is the only node.
        self.store_run_record(env);
    }

    pub(crate) fn last_interrupted_step(&self, run: RunId) -> Option<InterruptedStep> {
        let stored = self
            .blame
            .interrupted_step
            .as_deref()
            .filter(|(of, _)| *of == run)
            .map(|(_, interrupted)| *interrupted);
        let claims = self.claims.iter().filter(|claim| claim.run == run);
        claims.filter_map(|claim| claim.interrupted_step).chain(stored).max()
    }

    /// Adopts an interrupted step from the old owner's last claim, which can arrive after the takeover.
    pub(crate) fn evaluate_interrupted_step(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref().filter(|local| local.phase().is_active_owner())
        else {
            return;
        };
        let known = self.last_interrupted_step(local.draft.run);
        if known <= local.draft.interrupted_step {
            return;
        }
        self.edit_local(|local| local.draft.interrupted_step = known);
        self.publish(env);
    }
}
