//! A node returns after the cluster has resumed its tasks from other nodes' disks (Rule 14).
//!
//! The node compares each of its checkpoints with the owner's. If the owner's history lacks a checkpoint, the node
//! sends it like the loser of a conflict, and the owner reconciles it (Rule 22).

use crate::branch::Header;
use crate::claim::{Claim, Phase};
use crate::ids::{Name, RunId, SessionId};
use crate::interface::Notice;
use crate::machine::begin::found::FoundRun;
use crate::machine::conflict::PendingBranch;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::message::Message;
use crate::mode::Mode;
use crate::time::Time;

const MAX_NAMES_LISTED: usize = 3;

/// The tasks whose checkpoints on this node's disk could not be reconciled, because the node returned too late.
#[derive(Clone, Debug)]
pub struct UnmergedStates {
    /// The names of the first few affected tasks.
    pub names: Vec<Name>,
    /// The number of affected tasks.
    pub count: usize,
    /// When the last such checkpoint was found.
    pub last_found_at: Time,
}

impl Machine {
    /// The checkpoints on this node's disk that came too late to be reconciled, if there are any.
    pub const fn unmerged_states(&self) -> Option<&UnmergedStates> {
        self.env.restart.unmerged.as_ref()
    }
}

impl Task {
    /// Gives up a found run that another node has claimed. If the local checkpoint may be newer, first asks the owner
    /// for its checkpoints.
    pub(super) fn yield_found_run(&mut self, env: &mut Env) {
        let run = self.found_run();
        let can_reconcile = |owner: &&Claim| {
            Some(owner.run) == run
                && !owner.phase.is_terminal()
                && owner.terms.mode != Mode::External
        };
        let Some(owner) = self.claims.owner().filter(can_reconcile) else {
            if !self.report_fresh_start(env) {
                self.report_late_state(env);
            }
            return self.drop_found_run(env);
        };
        // No comparison is needed if this node is the owner, because an owner reconciles its own branches anyway.
        if self.boot_checkpoint(env).is_none() || self.active_local().is_some() {
            self.report_fresh_start(env);
            return self.drop_found_run(env);
        }
        let run = owner.run;
        let has_state = owner.phase == Phase::Running || owner.phase.is_suspended();
        if let Some(found) =
            self.found_on_disk.as_deref_mut().filter(|it| env.now.at >= it.next_compare_at)
            && has_state
            && !env.is_void(owner)
        {
            found.next_compare_at = env.now.at + env.config.timing.silence_floor;
            env.send(&owner.session, Message::FindState { name: self.name.clone(), run });
        }
    }

    /// Reports the state on this disk as lost if a fresh run has replaced its run. Returns whether that is the case.
    pub(super) fn report_fresh_start(&self, env: &mut Env) -> bool {
        let Some(run) = self.boot_checkpoint(env).map(|header| header.run) else { return false };
        let is_fresh = |it: &Claim| {
            it.is_established() && it.run.number <= run.number && it.run.uuid > run.uuid
        };
        let has_started_afresh = self.claims.iter().any(is_fresh);
        if has_started_afresh {
            let what = format!(
                "started afresh while {} was away with the state of an earlier run, which is \
                 not merged",
                env.config.me.node
            );
            self.report_unmerged(env, what);
        }
        has_started_afresh
    }

    /// Reports the state on this disk as lost if the cluster resumed without this node. The run has since ended or
    /// moved into the store, so no owner reconciles that state.
    pub(crate) fn report_late_state(&self, env: &mut Env) {
        let in_store = &env.config.last_stop.kinds_in_store;
        let had_state =
            |it: &FoundRun| it.best_position.is_some() && !in_store.contains(&it.spec.kind);
        if env.restart.was_skipped && self.found_on_disk.as_deref().is_some_and(had_state) {
            let what = format!(
                "ended or moved into the store while {} was away with a state that may be newer, \
                 which is not merged",
                env.config.me.node
            );
            self.report_unmerged(env, what);
        }
    }

    fn report_unmerged(&self, env: &mut Env, fallback: String) {
        let at = env.now.at;
        let none = || UnmergedStates { names: Vec::new(), count: 0, last_found_at: at };
        let all = env.restart.unmerged.get_or_insert_with(none);
        (all.count, all.last_found_at) = (all.count + 1, at);
        if all.names.len() < MAX_NAMES_LISTED {
            all.names.push(self.name.clone());
        }
        env.notify(Notice::StateLost { name: self.name.clone(), fallback });
    }

    /// Compares the found checkpoint with the owner's list `theirs`, and sends it as a branch if the owner lacks it.
    pub(super) fn compare_with_owner(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        run: RunId,
        theirs: &[Header],
    ) {
        let Some(mine) = self.boot_checkpoint(env).filter(|it| it.run == run).cloned() else {
            return;
        };
        let Some(owner) = self.claims.owner().filter(|it| it.session == *from) else { return };
        if !theirs.iter().any(|header| header.has_ancestor(&mine.as_ancestor())) {
            let (session, epoch) = (env.config.me.clone(), mine.position.epoch);
            let claim = Claim { session, epoch, phase: Phase::Released, ..owner.clone() };
            env.notify(Notice::Warning(format!(
                "{} has resumed on {} without the newer checkpoint that this node has: the two \
                 states will be reconciled",
                self.name, from.node
            )));
            self.rare.pending_branch = Some(Box::new(PendingBranch::new(mine, claim, env.now.at)));
            env.scheduler.dirty.insert(self.name.clone());
        }
        self.drop_found_run(env);
    }

    /// The found run's best checkpoint at startup, if it is still here and may be newer than the cluster's state.
    fn boot_checkpoint(&self, env: &Env) -> Option<&Header> {
        let found = self.found_on_disk.as_deref().filter(|_| env.restart.may_be_ahead)?;
        self.checkpoints(found.spec.run).find(|header| Some(header.position) == found.best_position)
    }
}
