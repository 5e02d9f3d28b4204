//! Handles claims and retries of a retired run (Rule 32). Late gossip is dropped. If a node still runs the run, or it
//! is retried, the end is restored from the tombstone, so that the ordinary rules apply.

use super::outputs::End;
use crate::archive::Tombstone;
use crate::claim::{Claim, Phase};
use crate::ids::RunId;
use crate::machine::Env;
use crate::machine::task::Task;
use crate::mode::Mode;
use crate::stored::StoredRun;

impl Task {
    /// The tombstone that covers a claim, unless this node still has the end itself.
    pub(super) fn covering_tombstone(&self, env: &Env, claim: &Claim) -> Option<Tombstone> {
        let tombstone = env.tombstone(&self.name).filter(|it| it.covers_claim(claim))?;
        let is_restored = self.end.as_deref().is_some_and(|end| end.claim.run == tombstone.run);
        (!is_restored).then_some(tombstone)
    }

    /// Whether a peer's claim is only late gossip of a retired run, and can be dropped. If the peer still runs that
    /// run, this restores the end and returns false.
    pub(crate) fn absorb_late_gossip(&mut self, env: &mut Env, claim: &Claim) -> bool {
        let Some(tombstone) = self.covering_tombstone(env, claim) else { return false };
        let has_stopped = !claim.phase.holds_name()
            || env.is_void(claim)
            || env.known.claims.is_released(claim)
            || claim.session == tombstone.session && claim.run == tombstone.run;
        if has_stopped || tombstone.in_store {
            env.relay_tombstone(&tombstone, claim);
            return true;
        }
        self.restore_end(env, &tombstone);
        false
    }

    /// Restores a retired run's end, or drops its tombstone, before this node answers a peer that wants to start it.
    pub(crate) fn unretire_for_claim(&mut self, env: &mut Env, claim: &Claim) {
        self.drop_unpublished_end(env);
        let Some(tombstone) = self.covering_tombstone(env, claim) else { return };
        if (&claim.session, claim.run) == (&tombstone.session, tombstone.run) {
            return;
        }
        // The store may have granted the peer the task, so drop the tombstone and let it decide.
        if tombstone.in_store {
            env.unarchive(&self.name);
        } else {
            self.restore_end(env, &tombstone);
        }
    }

    /// For a task that a store records: drops an old end that no node publishes. A replica whose process was suspended
    /// can miss both the terminal claim and the tombstone, and would then refuse every claim for ever.
    fn drop_unpublished_end(&mut self, env: &mut Env) {
        let is_old = |end: &&End| env.now.at.since(end.ended_at) >= env.config.timing.convergence();
        if let Some(run) = self.end.as_deref().filter(is_old).map(|end| end.claim.run)
            && self.is_in_store(env)
            && self.active_local().is_none()
            && !self.claims.iter().any(|claim| claim.phase.is_terminal())
        {
            self.drop_end(env);
            self.discard_run(env, run);
        }
    }

    /// Restores the end of a run, or of a later one, if it is in the replicated archive.
    pub(crate) fn restore_end_of_run(&mut self, env: &mut Env, run: RunId) {
        let tombstone = env.tombstone(&self.name).filter(|it| !it.in_store && it.includes_run(run));
        if let Some(tombstone) = tombstone.filter(|it| !self.has_continued_past_tombstone(it)) {
            self.restore_end(env, &tombstone);
        }
    }

    /// Rebuilds the end from a tombstone, and publishes it unless this node has an active claim on the task.
    pub(crate) fn restore_end(&mut self, env: &mut Env, tombstone: &Tombstone) {
        if self.end.as_deref().is_some_and(|end| end.claim.run >= tombstone.run) {
            return;
        }
        let (mut claim, spec) = (tombstone.claim(), tombstone.spec());
        claim.terms = env.config.takeover_terms(&spec.kind);
        if env.config.has_store && claim.terms.mode == Mode::External {
            // The run ended outside the store, which has no row for it until it is imported.
            claim.terms.mode = Mode::Available;
        }
        let output = tombstone.body.as_ref().and_then(|body| body.output.clone());
        let at = env.now.at.back(tombstone.age);
        self.claims.raise_epoch(claim.epoch);
        let record = tombstone.body.as_ref().and_then(|body| body.record.clone());
        self.set_end(
            env,
            End { flow_record: record, ..End::new(claim.clone(), at, output.is_none()) },
        );
        self.learn_spec(env, spec.clone());
        self.forget_runs_up_to(env, tombstone.run);
        self.store_end(env, spec.clone(), output, None);
        if self.active_local().is_none() {
            self.adopt_end(env, claim, spec);
        }
        env.scheduler.dirty.insert(self.name.clone());
    }

    /// The tombstone of the name's last run, if nothing later is known.
    pub(crate) fn last_tombstone(&self, env: &Env) -> Option<Tombstone> {
        let is_last = |it: &Tombstone| {
            self.claims.iter().all(|claim| it.covers_claim(claim) && !claim.phase.is_terminal())
                && self.spec.as_ref().is_none_or(|spec| spec.run.number <= it.run.number)
                && self.found_run().is_none_or(|run| it.includes_run(run))
        };
        env.tombstone(&self.name).filter(is_last)
    }
}

impl Env {
    /// Whether a tombstone supersedes a run that is still on the disk, as after a crash before the run's deletion.
    pub(crate) fn is_archived(&self, stored: &StoredRun) -> bool {
        self.tombstone(&stored.spec.name).is_some_and(|tombstone| {
            let was_retried = tombstone.phase == Phase::Failed
                && stored.spec.run == tombstone.run
                && stored.checkpoints.iter().any(|it| it.position.epoch > tombstone.epoch);
            let end = stored.end.as_ref();
            tombstone.includes_run(stored.spec.run)
                && !was_retried
                && end.is_none_or(|(end, _)| tombstone.covers_claim(&end.claim))
        })
    }
}
