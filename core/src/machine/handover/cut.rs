//! Steps that drains cut off. How often in a row travels with the task, so that a step that never ends is told of.

use std::time::Duration;

use crate::claim::Cut;
use crate::ids::RunId;
use crate::io::{CutStep, Notice};
use crate::machine::Env;
use crate::machine::task::Task;

impl Task {
    /// A step was dropped, and so much work with it. Its claim says so before anybody else can have the task.
    pub(crate) fn cut_off(&mut self, env: &mut Env, lost: Duration) {
        let Some(local) = self.local.as_deref_mut().filter(|_| env.drain.is_some()) else { return };
        let kept = local.latest.as_deref().map_or(0, |latest| latest.position.seq);
        let step = kept.saturating_add(1);
        let before = local.draft.cut.filter(|cut| cut.step == step).map_or(0, |cut| cut.times);
        let times = before.saturating_add(1);
        local.draft.cut = Some(Cut { step, times });
        env.tell(Notice::StepCut(CutStep { name: self.name.clone(), step, lost, times }));
        // All nodes may restart at once, or there is only this one.
        self.keep_run(env);
    }

    /// The last step of a run that a drain has cut off, by all claims that are known and by the disk.
    pub(crate) fn last_cut(&self, run: RunId) -> Option<Cut> {
        let stored = self.blame.cut.as_deref().filter(|(of, _)| *of == run).map(|(_, cut)| *cut);
        let claims = self.claims.iter().filter(|claim| claim.run == run);
        claims.filter_map(|claim| claim.cut).chain(stored).max()
    }

    /// That a claim has stopped can be heard before what it said last: whoever has taken the task by then catches up.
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
