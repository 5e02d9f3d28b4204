//! The winner of a conflict merges the task's branches into one state (Rule 22).
//!
//! `Task::evaluate_branches` stops the task at the end of a step, once the other branches' writers have stopped. The
//! winner loads all branches, and the task's `reconcile` hook chooses the state. `Task::resume_from_chosen` saves that
//! state as a checkpoint that descends from all branches, and restarts the loop under a higher epoch.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::branch::{Header, Position};
use crate::claim::{Claim, DesiredState};
use crate::ids::{RunId, SessionId};
use crate::interface::{self, Action, Notice};
use crate::lease::Epoch;
use crate::machine::Env;
use crate::machine::activity::{Activity, StopReason};
use crate::machine::begin::recover::transfer_timeout;
use crate::machine::local::Local;
use crate::machine::phases::StoppedPhase;
use crate::machine::run::keep::checkpoint_id;
use crate::machine::task::Task;
use crate::reconcile::{Choice, Side, lineage_of, reconcile};
use crate::time::Time;

/// The progress of a reconciliation, during which the task is stopped.
#[derive(Clone, Debug)]
pub(crate) struct Reconciling {
    pub phase: StoppedPhase,
    /// The checkpoints to merge: first the winner's own, if it has one, and then the other branches.
    to_merge: Vec<Header>,
    loaded: Vec<(Header, Bytes)>,
    /// When to stop waiting for the checkpoint store or for the hook, and apply the default choice.
    until: Time,
    has_called_hook: bool,
}

impl Reconciling {
    fn branches(&self) -> Vec<(Header, Bytes)> {
        let loaded = |header: &Header| self.loaded.iter().find(|(of, _)| of == header).cloned();
        self.to_merge.iter().filter_map(loaded).collect()
    }
}

impl Task {
    /// Stops the task for a reconciliation if this node has other branches whose writers have all stopped. Also stops
    /// it if the run must be renumbered above a dead node's duplicate.
    pub(crate) fn evaluate_branches(&mut self, env: &mut Env) {
        let Some(from) = self.rare.reconcile_at else { return };
        let local = self.active_local();
        let Some(local) = local else {
            self.rare.reconcile_at = None;
            self.rare.reconciled_writers = None;
            return;
        };
        let busy = local.handover.is_some() || !local.rivals.is_empty() || env.drain.is_some();
        let is_kept = matches!(local.activity, Activity::Kept(_)) && local.renumber_at.is_some();
        if !(matches!(local.activity, Activity::Running) || is_kept) || busy {
            return;
        }
        if env.now.at < from {
            return env.set_alarm(&self.name, from);
        }
        let must_renumber = local.renumber_at.is_some_and(|due| due <= env.now.at);
        let mut foreign = self.foreign_branches();
        let unreadable = foreign.extract_if(.., |h| !env.can_read(&h.kind, h.state_version));
        let unreadable = unreadable
            .filter(|branch| !self.is_writer_active(env, branch))
            .map(|branch| branch.state_version);
        let unreadable = unreadable.max();
        // Two more epochs are needed: one to write the result, and one to resume.
        let next = self.next_epoch(env);
        let has_epochs = next > local.draft.epoch && next.next() > next;
        if let Some(version) = unreadable.filter(|_| has_epochs) {
            let later = env.now.at + env.config.timing.silence_floor;
            self.rare.reconcile_at = Some(later);
            if self.offer_to_able_node(env, version) {
                return;
            }
            env.set_alarm(&self.name, later);
        } else if foreign.is_empty() || !has_epochs {
            self.rare.reconcile_at = None;
        }
        let are_complete = !is_kept
            && !foreign.is_empty()
            && !foreign.iter().any(|branch| self.is_writer_active(env, branch));
        if has_epochs && (must_renumber || are_complete) {
            let grace = env.config.timing.stop_grace;
            self.stop_for(env, StopReason::Reconcile, grace);
        }
    }

    /// Offers the task to a node that can read both a branch of `version`, which this build cannot, and the current
    /// state. Returns false if there is no such node.
    fn offer_to_able_node(&mut self, env: &mut Env, version: u32) -> bool {
        let Some(local) = &self.local else { return false };
        let (spec, mine) = (local.spec.clone(), self.state_version(local));
        let mut tried = BTreeSet::from([env.config.me.clone()]);
        let able = self.candidates(env, &spec, Some(version), &tried);
        let unable = able.iter().filter(|candidate| !candidate.can_run(&spec, mine));
        let unable: Vec<SessionId> = unable.map(|candidate| candidate.session.clone()).collect();
        tried.extend(unable);
        let Some(to) = self.choose_node(env, &spec, Some(version), &tried) else { return false };
        tried.insert(to.clone());
        self.offer_to(env, to, tried)
    }

    /// Schedules a reconciliation if the task runs here, and this node has a checkpoint from another branch.
    pub(crate) fn schedule_reconcile(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref().filter(|local| {
            matches!(
                local.activity,
                Activity::Running | Activity::Stopping(_) | Activity::Reconciling(_)
            )
        }) else {
            return;
        };
        if self.foreign_checkpoints(local).next().is_some() {
            self.rare.reconcile_at.get_or_insert(env.now.at);
        }
    }

    /// The local checkpoints of the run that are not part of the running copy's own history.
    fn foreign_checkpoints<'a>(&'a self, local: &'a Local) -> impl Iterator<Item = &'a Header> {
        let held = self.branches.get(&local.draft.run);
        let is_mine = |h: &&Header| {
            local.latest.as_deref().is_some_and(|mine| {
                // A lineage lists only recent ancestors. A checkpoint too old to be listed counts as an ancestor,
                // unless it has more steps than the running copy.
                let behind = mine.position.seq >= h.position.seq;
                mine.descends_from(h) || behind && mine.has_ancestor(&h.as_ancestor())
            })
        };
        held.into_iter().flat_map(|branches| branches.iter()).filter(move |h| !is_mine(h))
    }

    /// The newest checkpoint of each branch other than the running copy's own.
    pub(crate) fn foreign_branches(&self) -> Vec<Header> {
        let Some(local) = &self.local else { return Vec::new() };
        let all: Vec<&Header> = self.foreign_checkpoints(local).collect();
        let newest = |h: &Header| !all.iter().any(|other| *other != h && other.descends_from(h));
        all.iter().filter(|h| newest(h)).map(|h| (*h).clone()).collect()
    }

    /// Whether a branch's writer still holds the task, and so may extend the branch.
    fn is_writer_active(&self, env: &Env, branch: &Header) -> bool {
        self.claims.get(&branch.writer).is_some_and(|claim| {
            let other = claim.session != env.config.me && claim.run == branch.run;
            other && claim.phase.holds_name() && !env.is_void(claim)
        })
    }

    /// Called when the task has stopped for a reconciliation. Loads the states of all readable branches.
    pub(crate) fn load_branches(&mut self, env: &mut Env) {
        let mut foreign = self.foreign_branches();
        foreign.retain(|branch| env.can_read(&branch.kind, branch.state_version));
        let Some(local) = &mut self.local else { return };
        let Some(phase) = local.activity.phase_as() else { return };
        let to_merge: Vec<Header> =
            local.latest.as_deref().cloned().into_iter().chain(foreign).collect();
        let longest = to_merge.iter().map(|header| header.len).max().unwrap_or_default();
        let until = env.now.at + transfer_timeout(longest);
        // Use the final checkpoint from memory, because the checkpoint store may have refused to write it.
        let loaded: Vec<(Header, Bytes)> =
            local.latest.as_deref().cloned().zip(local.latest_state.take()).into_iter().collect();
        let missing = to_merge.iter().filter(|header| loaded.iter().all(|(of, _)| of != *header));
        let missing: Vec<Header> = missing.cloned().collect();
        local.activity = Activity::Reconciling(Reconciling {
            phase,
            to_merge,
            loaded,
            until,
            has_called_hook: false,
        });
        env.set_alarm(&self.name, until);
        for header in missing {
            env.push(Action::LoadState { header });
        }
        self.call_reconcile_hook(env);
    }

    /// Records a branch's state for the reconciliation, or leaves the branch out if it could not be loaded.
    pub(crate) fn on_branch_loaded(
        &mut self,
        env: &mut Env,
        header: &Header,
        state: Option<&Bytes>,
    ) {
        let Some(local) = &mut self.local else { return };
        let Activity::Reconciling(reconciling) = &mut local.activity else { return };
        if !reconciling.to_merge.contains(header) || reconciling.has_called_hook {
            return;
        }
        match state {
            Some(state) => reconciling.loaded.push((header.clone(), state.clone())),
            None => reconciling.to_merge.retain(|wanted| wanted != header),
        }
        self.call_reconcile_hook(env);
    }

    fn call_reconcile_hook(&mut self, env: &mut Env) {
        let until = env.now.at + env.config.timing.stop_grace;
        let Some(local) = &mut self.local else { return };
        let Activity::Reconciling(reconciling) = &mut local.activity else { return };
        let branches = reconciling.branches();
        if reconciling.has_called_hook || branches.len() < reconciling.to_merge.len() {
            return;
        }
        (reconciling.has_called_hook, reconciling.until) = (true, until);
        let (spec, epoch) = (local.spec.clone(), local.draft.epoch);
        let had_majority =
            env.needs_majority(local.draft.terms.mode).then(|| !local.has_been_in_minority(env));
        env.set_alarm(&self.name, until);
        env.push(Action::Reconcile { spec, epoch, branches, had_majority });
    }

    pub(crate) fn evaluate_reconciling(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let Activity::Reconciling(reconciling) = &local.activity else { return };
        if env.now.at < reconciling.until {
            return env.set_alarm(&self.name, reconciling.until);
        }
        // A checkpoint store that does not answer, or a hook that does not return, must not stall the task.
        let chosen = reconcile(reconciling.branches(), |_, _| Choice::MoreProgress);
        self.resume_from_chosen(env, chosen);
    }

    /// Resumes from the hook's choice, or from the default choice if the hook gave no valid one.
    pub(crate) fn on_reconciled(&mut self, env: &mut Env, epoch: Epoch, chosen: Option<Side>) {
        let Some(local) = self.local.as_deref().filter(|local| local.draft.epoch == epoch) else {
            return;
        };
        let Activity::Reconciling(reconciling) = &local.activity else { return };
        let of_these = |side: &Side| reconciling.to_merge.contains(&side.header);
        let default = || reconcile(reconciling.branches(), |_, _| Choice::MoreProgress);
        let chosen = chosen.filter(of_these).or_else(default);
        self.resume_from_chosen(env, chosen);
    }

    /// Writes the chosen state as a checkpoint that descends from all branches, and restarts the loop from it.
    fn resume_from_chosen(&mut self, env: &mut Env, chosen: Option<Side>) {
        let Some(local) = &self.local else { return };
        let Activity::Reconciling(reconciling) = &local.activity else { return };
        let branches: Vec<Header> =
            reconciling.branches().into_iter().map(|(header, _)| header).collect();
        let must_renumber = local.renumber_at.is_some_and(|due| due <= env.now.at);
        let latest = local.latest.as_deref().cloned();
        // If its own state could not be loaded, the winner recovers that state like a taker, and reconciles later.
        let own = latest.as_ref().is_none_or(|own| branches.contains(own));
        let (Some(chosen), true) = (chosen, own) else {
            match latest {
                Some(latest) => {
                    self.edit_local(|local| local.update_prior(&latest));
                    // The recovered state may have a lower epoch, and no epoch may start twice.
                    self.raise_epoch(env);
                    if self.has_checkpoint(&latest) {
                        self.fetch_checkpoint(env, latest);
                    } else {
                        self.recover_state(env);
                    }
                }
                None => {
                    if must_renumber {
                        self.renumber_run(env, false);
                    }
                    self.raise_epoch(env);
                    self.start_loop(env, interface::Origin::Initial);
                }
            }
            let later = env.now.at + env.config.timing.silence_floor;
            self.rare.reconcile_at = Some(later);
            return;
        };
        if must_renumber {
            self.renumber_run(env, false);
        }
        // From here on, the task's fencing token outranks those of all branches.
        self.raise_epoch(env);
        let Some(local) = &mut self.local else { return };
        let (spec, state) = (local.spec.clone(), chosen.state);
        let header = Header {
            position: Position { epoch: local.draft.epoch, seq: chosen.seq },
            writer: env.config.me.clone(),
            lineage: lineage_of(&branches),
            state_version: chosen.state_version,
            revision: env.config.record.revision.clone(),
            // If the task is in a wait, keep the old time, from which that wait counts.
            wall_ms: chosen.header.wait.map_or(env.now.wall_ms, |_| chosen.header.wall_ms),
            len: state.len() as u64,
            hash: Header::hash_of(&state),
            progress: chosen.progress,
            run: spec.run,
            ..chosen.header
        };
        let me = &env.config.me;
        let others = branches.iter().map(|branch| &branch.writer).filter(|writer| *writer != me);
        let losers: BTreeSet<SessionId> = others.cloned().collect();
        self.keep_checkpoint(env, &spec, header.clone(), state.clone(), None);
        let count = branches.len();
        self.drop_merged_branches(&header, branches);
        let from = interface::Origin::Checkpoint { header: header.clone(), state: state.clone() };
        self.start_loop(env, from);
        // Retry the unreadable branches later, so that the task makes progress meanwhile.
        let later = env.now.at + env.config.timing.silence_floor;
        self.rare.reconcile_at = (!self.foreign_branches().is_empty()).then_some(later);
        self.rare.reconciled_writers = Some(losers);
        if count > 1 {
            env.notify(Notice::Reconciled {
                name: self.name.clone(),
                branches: count,
                seq: header.position.seq,
            });
        }
        let targets = self.replica_targets(env);
        self.replicate_now(env, targets, &header, &state);
    }

    /// Raises this run's number above a duplicate whose node has died, so that the surviving copy wins on every node
    /// (Rule 8). Such duplicates arise when both sides of a partition start the same job. If this run has `ended`, it
    /// is renumbered above any duplicate that holds the name, whether or not that node is alive.
    pub(crate) fn renumber_run(&mut self, env: &mut Env, ended: bool) {
        let Some(mine) = self.local.as_deref().map(Local::claim) else { return };
        let higher =
            |c: &&Claim| c.run > mine.run && c.is_established() && c.session != mine.session;
        let dead: Vec<bool> = (self.claims.iter().filter(higher))
            .map(|other| {
                let unproven = ended && mine.is_lower_duplicate(other) && other.phase.holds_name();
                unproven || env.is_dead_duplicate(other, &mine)
            })
            .collect();
        if dead.is_empty() || dead.contains(&false) {
            return;
        }
        let run = RunId { number: mine.run.number.saturating_add(1), ..mine.run };
        let Some(local) = &mut self.local else { return };
        (local.spec.run, local.draft.run, local.renumber_at) = (run, run, None);
        let spec = local.spec.clone();
        self.set_spec(spec.clone());
        env.push(Action::PublishSpec(spec));
        // A command for either duplicate was meant for the name, so it applies to the renumbered run.
        let command =
            self.command.as_deref().filter(|command| command.run.number == mine.run.number);
        if let Some(command) = command.cloned() {
            let version = command.version.saturating_add(1);
            let desired = DesiredState { run, version, writer: mine.session, ..command };
            self.publish_command(env, desired.clone());
            self.merge_command(env, desired);
        }
        env.notify(Notice::Warning(format!(
            "{} was started on both sides of a network partition, and the other node is gone: \
             this copy continues",
            self.name
        )));
    }

    /// Drops the merged branches that the result's lineage is too short to list, or they would be reconciled again. The
    /// checkpoint store deletes them once it has the result.
    fn drop_merged_branches(&mut self, merged: &Header, branches: Vec<Header>) {
        let held = self.branches.get_mut(&merged.run);
        let (Some(held), Some(before)) =
            (held, self.rare.pending_writes.get_mut(&checkpoint_id(merged)))
        else {
            return;
        };
        let left_out = |b: &Header| b.run == merged.run && !merged.descends_from(b);
        for branch in branches.into_iter().filter(left_out) {
            held.drop_exact(&branch);
            before.push(branch);
        }
    }

    /// Tells the losers that they may drop their branches, because a replica has the reconciled checkpoint.
    pub(crate) fn notify_losers(&mut self, env: &mut Env, header: &Header) {
        let losers = self.rare.reconciled_writers.take().unwrap_or_default();
        // A loser that is a replica needs no notice, because the new checkpoint replaces its branch.
        let replicas = self.local.as_deref().map(|local| local.replicas.copies.to.clone());
        let replicas = replicas.unwrap_or_default();
        let others = losers.into_iter().filter(|loser| !replicas.contains(loser)).collect();
        self.send_obsolete(env, others, header);
    }
}
