//! Steps that drains interrupt. The count travels in the claim, so that a step that never gets to finish is reported.

use std::time::Duration;

use crate::claim::Cut;
use crate::ids::RunId;
use crate::io::{CutStep, Notice};
use crate::machine::Env;
use crate::machine::task::Task;

impl Task {
    /// Records that the drain has interrupted a step after `lost` of work, before another node can get the task.
    pub(crate) fn cut_off(&mut self, env: &mut Env, lost: Duration) {
        let Some(local) = self.local.as_deref_mut().filter(|_| env.drain.is_some()) else { return };
        let kept = local.latest.as_deref().map_or(0, |latest| latest.position.seq);
        let step = kept.saturating_add(1);
        let before = local.draft.cut.filter(|cut| cut.step == step).map_or(0, |cut| cut.times);
        let times = before.saturating_add(1);
        local.draft.cut = Some(Cut { step, times });
        env.tell(Notice::StepCut(CutStep { name: self.name.clone(), step, lost, times }));
        // Also store the count, in case all nodes restart at once or this is the only node.
        self.keep_run(env);
    }

    /// The last step of a run that a drain has interrupted, according to all known claims and the disk.
    pub(crate) fn last_cut(&self, run: RunId) -> Option<Cut> {
        let stored = self.blame.cut.as_deref().filter(|(of, _)| *of == run).map(|(_, cut)| *cut);
        let claims = self.claims.iter().filter(|claim| claim.run == run);
        claims.filter_map(|claim| claim.cut).chain(stored).max()
    }

    /// Adopts an interrupted step from the old owner's last claim, which can arrive after the takeover.
    pub(crate) fn look_cut(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref().filter(|local| local.phase().has_begun()) else {
            return;
        };
        let known = self.last_cut(local.draft.run);
        if known <= local.draft.cut {
            return;
        }
        self.edit(|local| local.draft.cut = known);
        self.publish(env);
    }
}
