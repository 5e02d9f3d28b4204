//! A task that sleeps for long leaves the cluster, and the store keeps it until it is due (Rule 30).

use bytes::Bytes;

use crate::branch::Header;
use crate::claim::{Claim, Phase, RunCommand};
use crate::lease::Epoch;
use crate::machine::Env;
use crate::machine::activity::{Activity, StopReason};
use crate::machine::phases::FinalPhase;
use crate::machine::task::Task;

impl Task {
    /// Whether this node is the task's only live claimant. A handover's source keeps its claim until it learns of the
    /// success. Claims of nodes that are gone do not matter, because the task's tombstone will override them.
    pub(crate) fn has_sole_claim(&self, env: &Env) -> bool {
        let run = self.local.as_deref().map(|local| local.draft.run);
        let is_harmless = |claim: &Claim| {
            claim.session == env.config.me
                || claim.phase == Phase::Superseded
                || env.is_forgotten(&claim.session)
                || (env.is_void(claim) && Some(claim.run) <= run)
        };
        self.claims.iter().all(is_harmless)
    }

    /// Whether the tombstone of an earlier sleep overrides the claim of the task that runs here, as after a stall or a
    /// standby. The store lets such a task run, but the peers drop its claim as late gossip.
    pub(crate) fn has_stale_sleep_tombstone(&self, env: &Env) -> bool {
        let running =
            self.local.as_deref().filter(|local| matches!(local.activity, Activity::Running));
        let Some(local) = running.filter(|_| self.is_in_store(env)) else { return false };
        let ran = env.now.at.since(local.loop_state.started_at);
        env.tombstone(&self.name).is_some_and(|sleep| {
            sleep.phase == Phase::Released
                && sleep.run.uuid == local.draft.run.uuid
                // The age leaves out the time from the sleep's write to the tombstone's arrival.
                && sleep.age + env.config.timing.gossip_interval > ran
                && sleep.covers_claim(&local.claim())
        })
    }

    /// Retires a task that has gone to sleep in the store. If anything else has happened to the task
    /// meanwhile, this is an ordinary stop, and the next claim takes the task from the store again.
    pub(crate) fn on_slept(
        &mut self,
        env: &mut Env,
        epoch: Epoch,
        final_checkpoint: Option<(Header, Bytes)>,
    ) {
        let Some(local) = self.local.as_deref().filter(|local| local.is_loop_epoch(epoch)) else {
            return;
        };
        let (run, progress) = (
            local.draft.run,
            final_checkpoint.as_ref().and_then(|(header, _)| header.progress.clone()),
        );
        let is_undisturbed =
            matches!(local.activity, Activity::Running | Activity::Stopping(StopReason::Release))
                && local.handover.is_none()
                && self.current_command() == RunCommand::Run
                && self.rare.pending_branch.is_none();
        if !(is_undisturbed && self.has_sole_claim(env) && env.may_retire()) {
            return self.on_stopped(env, epoch, final_checkpoint, None);
        }
        self.answer_callers(env, Ok(run));
        // Do not publish the release, because a peer would take the task over.
        self.edit_local(|local| local.activity = Activity::closed(FinalPhase::RELEASED));
        let Some(mut tombstone) = self.make_tombstone(env) else { return };
        tombstone.body.iter_mut().for_each(|body| body.progress.clone_from(&progress));
        self.retire(env, tombstone);
        // Send the tombstone at once, or peers would see the stopped claim in the next datagram and take the task over.
        env.flush_tombstones();
    }
}
