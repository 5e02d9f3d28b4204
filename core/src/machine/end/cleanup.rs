//! Removes expired records, and republishes the ends whose publishers are gone (Rules 8 and 12).

use std::time::Duration;

use bytes::Bytes;

use super::outputs::End;
use crate::archive::Tombstone;
use crate::branch::{Branches, Header};
use crate::claim::{Claim, Phase, Spec};
use crate::ids::{Kind, RunId};
use crate::interface::{Action, Cause, Notice};
use crate::machine::Env;
use crate::machine::activity::Activity;
use crate::machine::copies::Copies;
use crate::machine::local::{Arrival, Local, Purpose};
use crate::machine::phases::{FinalPhase, PhaseSubset};
use crate::machine::quarantine::Blame;
use crate::machine::task::Task;
use crate::record::{NodeRecord, NodeState};

impl Env {
    pub(super) fn retention_of(&self, kind: &Kind) -> Duration {
        self.own_retention_of(kind).unwrap_or(self.config.timing.retention)
    }

    /// The retention that a kind sets. A node that does not run the kind uses the longest retention among the peers
    /// that do, because it keeps copies for them.
    pub(super) fn own_retention_of(&self, kind: &Kind) -> Option<Duration> {
        let retention_in = |record: &NodeRecord| record.retention.get(kind).copied();
        let of_kind = match self.config.record.kinds.contains_key(kind) {
            true => retention_in(&self.config.record),
            false => self
                .members
                .iter()
                .filter_map(|(_, peer)| retention_in(peer.record.as_ref()?))
                .max(),
        };
        of_kind.map(|time| time.min(NodeRecord::MAX_RETENTION))
    }
}

impl Task {
    /// How long a run's output is kept. It does not expire while the parent lives (Rule 29), undos remain (Rule 39), a
    /// node declares the task (Rule 49), or its failure needs an operator.
    pub(super) fn retention(&self, env: &Env) -> Duration {
        if self.end.as_deref().is_some_and(|end| end.claim.is_deletion()) {
            return Duration::ZERO;
        }
        if env.has_living_parent(&self.name)
            || self.has_declared_end(env)
            || (self.is_failed_with_undos() && !self.is_in_store(env))
        {
            return NodeRecord::MAX_RETENTION;
        }
        self.retention_of_failure(env)
            .or_else(|| Some(env.retention_of(&self.spec.as_ref()?.kind)))
            .unwrap_or(env.config.timing.retention)
    }

    /// Republishes an end whose publisher is gone. A node with a copy does that, or else the name's home node.
    pub(crate) fn republish_end(&mut self, env: &mut Env) {
        self.mark_overridden_failures(env);
        if env.status.state == NodeState::Joining {
            return;
        }
        self.revoke_failure(env);
        // This node's own claim prevents republishing, unless the node has given that claim up.
        let is_active = |local: &Local| {
            let phase = local.phase();
            // A released claim counts as given up only if a known end covers it.
            let open =
                *phase == Phase::Released && self.end_covering(env, &local.claim()).is_none();
            let over = local.is_closed();
            !over || phase.holds_name() || phase.is_terminal() || open
        };
        if self.local.as_deref().is_some_and(is_active) {
            return;
        }
        let Some(end) = self.end.as_deref() else { return self.republish_gossiped_end(env) };
        let end = end.claim.clone();
        if end.phase == Phase::Failed && env.awaits_successors() {
            // The node that stopped last may have retried the run.
            return env.set_alarm_in(&self.name, env.config.timing.gossip_interval);
        }
        let writer = env.members.get(&end.session);
        let has_publisher =
            end.session != env.config.me && writer.is_some_and(|p| p.gone.is_none());
        let newer = self.claims.iter().any(|claim| claim.run > end.run && claim.replaces(&end));
        let lives = |claim: &Claim| {
            claim.phase.is_terminal() || (claim.phase.holds_name() && !env.is_void(claim))
        };
        // A run that began later counts even without a live claim, because its owner may just have died.
        let continues = |claim: &Claim| {
            lives(claim) || (claim.run.uuid > end.run.uuid && claim.phase != Phase::Superseded)
        };
        let later = |claim: &Claim| {
            claim.run != end.run && continues(claim) && self.end_covering(env, claim).is_none()
        };
        let newer = newer || self.claims.iter().any(later);
        if has_publisher || newer || self.has_live_publisher(env, &end) {
            return;
        }
        // If the run's spec is forgotten, another run's spec will do, because an ended run never starts again.
        let other = || self.spec.clone().map(|spec| Spec { run: end.run, ..spec });
        if let Some(spec) = self.spec_of(end.run).cloned().or_else(other) {
            self.adopt_end(env, end, spec);
        }
    }

    /// Republishes an end that only gossip remembers, so that it is not forgotten with its publisher.
    fn republish_gossiped_end(&mut self, env: &mut Env) {
        let Some(end) = self.claims.ended().filter(|end| env.is_void(end)).cloned() else { return };
        // Count from the departure of the last publisher.
        let ends = self.claims.iter().filter(|c| c.run == end.run && c.phase.is_terminal());
        let gone = ends.filter_map(|claim| env.members.get(&claim.session)?.gone);
        let gone = gone.map(|(_, at)| at).max();
        let (Some(at), false) = (gone, self.has_live_publisher(env, &end)) else { return };
        // Give the end's replicas time to republish it first, because they have its output.
        let due = at + env.config.timing.silence_floor;
        if env.now.at < due {
            return env.set_alarm(&self.name, due);
        }
        let home = env.is_home_of(&self.name);
        if let Some(spec) = self.spec.as_ref().filter(|spec| home && spec.run == end.run).cloned() {
            self.store_gossiped_end(env, &end, &spec);
            self.adopt_end(env, end, spec);
        }
    }

    /// Whether a live node publishes the run's end. A failure from before a retry does not count.
    fn has_live_publisher(&self, env: &Env, end: &Claim) -> bool {
        let was_retried = |claim: &Claim| {
            claim.phase == Phase::Failed && (claim.epoch < end.epoch || end.phase != Phase::Failed)
        };
        self.claims.iter().any(|claim| {
            claim.run == end.run
                && !was_retried(claim)
                && claim.phase.is_terminal()
                && !env.is_void(claim)
        })
    }

    /// Publishes an end that this node has a copy of, as this node's own claim.
    pub(super) fn adopt_end(&mut self, env: &mut Env, end: Claim, spec: Spec) {
        let Some(phase) = FinalPhase::of(&end.phase) else { return };
        let number = env.next_claim_number();
        // The last publisher's replicas may be gone. Those that remain report their copies.
        let replicas = Vec::new();
        let claim = Claim { session: env.config.me.clone(), number, version: 0, replicas, ..end };
        let activity = Activity::closed(phase);
        let arrival = Arrival::new(Cause::Start, Purpose::Custody);
        self.local =
            Some(Box::new(Local::new(claim.with_phase(()), spec.clone(), activity, arrival)));
        self.start_replicating_end(env, Copies::default());
        env.push(Action::PublishSpec(spec));
        self.publish(env);
    }

    fn store_gossiped_end(&mut self, env: &mut Env, end: &Claim, spec: &Spec) {
        self.set_end(env, End::new(end.clone(), env.now.at, true));
        self.forget_runs_up_to(env, end.run);
        self.store_end(env, spec.clone(), None, None);
    }

    /// This node's copy of the end, if that end applies to `claim`. Once even its tombstone would have expired, it does
    /// not apply to a run that began later, because nodes that have forgotten the name restart its run numbers.
    pub(crate) fn end_covering(&self, env: &Env, claim: &Claim) -> Option<&Claim> {
        let End { claim: end, ended_at: at, .. } = self.end.as_deref()?;
        let keep_for = self.retention(env) + env.config.timing.tombstone_retention;
        let over = env.now.at.since(*at) >= keep_for;
        (end.ends_run_of(claim) && !(over && claim.run.uuid > end.run.uuid)).then_some(end)
    }

    pub(crate) fn set_end(&mut self, env: &mut Env, mut end: End) {
        match self.end.take() {
            Some(old) if old.claim.run == end.claim.run => {
                (end.copies, end.informed_publisher) = (old.copies, old.informed_publisher);
                if old.claim.phase == end.claim.phase && old.claim.epoch == end.claim.epoch {
                    end.flow_record = end.flow_record.or(old.flow_record);
                }
            }
            Some(old) => self.discard_run(env, old.claim.run),
            None => {}
        }
        self.end = Some(Box::new(end));
    }

    pub(crate) fn drop_end(&mut self, env: &mut Env) {
        self.end = None;
        env.scheduler.end_copies_due.remove(&self.name);
    }

    pub(crate) fn discard_run(&mut self, env: &mut Env, run: RunId) {
        env.push(Action::DiscardStates { name: self.name.clone(), run, headers: Vec::new() });
    }

    /// Whether a failure no longer ends its run, because the run has continued at a higher epoch (Rule 9).
    pub(crate) fn is_failure_revoked(&self, env: &Env, end: &Claim) -> bool {
        let lives = |claim: &Claim| claim.phase.holds_name() && !env.is_void(claim);
        let above = |claim: &Claim| claim.run == end.run && claim.outranks(end) && lives(claim);
        end.phase == Phase::Failed
            && (self.has_passed_failure(end) || self.claims.iter().any(above))
    }

    pub(crate) fn has_passed_failure(&self, end: &Claim) -> bool {
        let held = self.branches.get(&end.run);
        let above = |header: &Header| header.position.epoch > end.epoch;
        let is_retried = || self.claims.retried_epoch(end.run) >= Some(end.epoch);
        end.phase == Phase::Failed
            && (is_retried() || held.is_some_and(|held| held.iter().any(above)))
    }

    /// Whether a failed run is still running on another node, which overrides the failure as soon as it learns of it.
    pub(crate) fn is_failure_contested(&self, env: &Env, end: &Claim) -> bool {
        let lives = |claim: &Claim| {
            claim.session != end.session
                && claim.run == end.run
                && claim.phase.is_active_owner()
                && !env.is_void(claim)
        };
        end.phase == Phase::Failed && self.claims.iter().any(lives)
    }

    /// Marks overridden failures, so that they stay overridden when the node that continued the run stops too.
    fn mark_overridden_failures(&mut self, env: &mut Env) {
        let lives = |claim: &&Claim| claim.phase.is_active_owner() && !env.is_void(claim);
        let top = self.claims.iter().filter(lives).max_by(|a, b| a.order(b));
        let below = |failed: &Claim| {
            top.is_some_and(|top| top.run == failed.run && top.outranks(failed))
                || self.has_passed_failure(failed)
        };
        let others = self.claims.iter().filter(|claim| claim.session != env.config.me);
        let failed = others.filter(|claim| claim.phase == Phase::Failed && below(claim));
        for session in failed.map(|claim| claim.session.clone()).collect::<Vec<_>>() {
            self.claims.revoke_failure(&session);
            env.scheduler.dirty.insert(self.name.clone());
        }
    }

    /// Drops the end if it is a revoked failure. The failure's last state is kept as a checkpoint if it may be needed.
    pub(crate) fn revoke_failure(&mut self, env: &mut Env) {
        let is_revoked = |end: &&End| self.is_failure_revoked(env, &end.claim);
        let Some(end) = self.end.as_deref().filter(is_revoked) else { return };
        if self.is_ending() {
            return;
        }
        let run = end.claim.run;
        // A node that took the task over behind a partition may still be looking for its state.
        let runs = |claim: &Claim| {
            let is_running = claim.phase == Phase::Running && !env.is_void(claim);
            claim.run == run && is_running && claim.outranks(&end.claim)
        };
        if !end.lacks_output
            && !self.has_passed_failure(&end.claim)
            && !self.claims.iter().any(runs)
        {
            env.push(Action::LoadLastState { name: self.name.clone(), run });
        }
        self.drop_end(env);
        // Any remaining checkpoints were written after the failure, and must not be discarded with it.
        let held = self.branches.get(&run);
        if held.is_none_or(Branches::is_empty) {
            self.discard_run(env, run);
        }
    }

    /// Keeps the last state of a revoked failure as a checkpoint, which the new owner can find.
    pub(crate) fn on_loaded_last_state(&mut self, env: &mut Env, header: Header, state: Bytes) {
        if self.start_undoing_failure(env, &header, &state) {
            return;
        }
        if let Some(spec) =
            self.spec_of(header.run).filter(|_| header.matches_state(&state)).cloned()
        {
            let header = Header { wait: header.ended_wait, ended_wait: None, ..header };
            self.keep_checkpoint(env, &spec, header, state, None);
            self.store_run_record(env);
        }
    }

    /// Forgets the checkpoints of an ended run and of the runs before it. In the checkpoint store, the end itself
    /// replaces those of its own run.
    pub(super) fn forget_runs_up_to(&mut self, env: &mut Env, ended: RunId) {
        let older: Vec<RunId> = self.branches.keys().copied().filter(|run| *run < ended).collect();
        self.branches.retain(|run, _| *run > ended);
        older.into_iter().for_each(|run| self.discard_run(env, run));
    }

    pub(crate) fn evaluate_cleanup(&mut self, env: &mut Env) {
        self.clean_own_claim(env);
        self.clean_end(env);
        self.clean_checkpoints(env);
    }

    fn clean_own_claim(&mut self, env: &mut Env) {
        let now = env.now.at;
        let delay = env.config.timing.convergence();
        let Some(local) = &mut self.local else { return };
        let Activity::Closed { outranked_since, .. } = &local.activity else { return };
        let above = self
            .claims
            .iter()
            .filter(|other| other.session != env.config.me && !env.is_void(other))
            .find(|other| other.replaces(&local.claim()));
        let duplicate = above
            .filter(|above| {
                *local.phase() == Phase::Finished
                    && above.phase == Phase::Finished
                    && above.run == local.draft.run
                    && above.epoch != local.draft.epoch
            })
            .map(|above| above.session.clone());
        // A superseded claim is retracted after `delay` even if none replaces it, unless a claimant is still undecided.
        let is_obsolete = *local.phase() == Phase::Superseded
            && self.claims.iter().all(|other| {
                other.session == env.config.me
                    || env.is_forgotten(&other.session)
                    || other.phase == Phase::Superseded
                    || other.is_established()
            });
        let is_for_goodbye = env.drain.as_ref().is_some_and(|drain| {
            let has_moved = matches!(local.phase(), Phase::Transferred { .. });
            !drain.is_finished() && (has_moved || drain.unsaved_tasks.contains_key(&self.name))
        });
        let (above, outranked_since) = (above.is_some() || is_obsolete, *outranked_since);
        let Activity::Closed { outranked_since: since, .. } = &mut local.activity else { return };
        match (above, outranked_since) {
            (false, _) => *since = None,
            (true, None) => {
                *since = Some(now);
                env.set_alarm_in(&self.name, delay);
                if let Some(kept) = duplicate {
                    let stopped = env.config.me.clone();
                    env.notify(Notice::Conflict { name: self.name.clone(), kept, stopped });
                }
            }
            (true, Some(at)) if now.since(at) < delay => env.set_alarm(&self.name, at + delay),
            // The drain's report and the goodbye need this claim.
            (true, Some(_)) if is_for_goodbye => env.set_alarm_in(&self.name, delay),
            // Wait until the end's publisher has this node's copy of the output.
            (true, Some(_)) if self.uninformed_publisher(env).is_some() => {
                env.set_alarm_in(&self.name, delay);
            }
            (true, Some(_)) => {
                if let Some(local) = self.local.take() {
                    env.own_claims.held.remove(local.draft.number);
                }
                if let Some(end) = self.end.as_deref_mut() {
                    (end.copies, end.informed_publisher) = (None, None);
                }
                self.drop_claim(env, &env.config.me.clone());
                env.push(Action::RetractClaim(self.name.clone()));
                env.push(Action::RetractSpec(self.name.clone()));
            }
        }
    }

    fn clean_end(&mut self, env: &mut Env) {
        // This node's own end is needed until it is published, whatever age a peer reports for it.
        let Some(end) = self.end.as_deref().filter(|_| !self.is_ending()) else { return };
        let (run, at) = (end.claim.run, end.ended_at);
        let timing = &env.config.timing;
        let (retention, keep_for) = (self.retention(env), timing.tombstone_retention);
        if env.now.at.since(at) < retention {
            if end.claim.phase == Phase::Failed {
                // A dismissal shortens the retention, but does not wake this task.
                env.set_alarm_in(&self.name, timing.retention.min(keep_for));
            }
            return env.set_alarm(&self.name, at + retention);
        }
        // A node that has just started may still meet a peer that resumed the run without knowing its end (Rule 14).
        let boot_ends = env.boot.up_since().unwrap_or(env.now.at) + timing.boot_wait;
        let forget_at = (at + retention + keep_for).max(boot_ends);
        let lower = self.claims.iter().any(|other| {
            other.session != env.config.me
                && !other.phase.is_terminal()
                && self.end_covering(env, other).is_some()
        });
        if env.now.at < forget_at || lower {
            self.expire_output(env);
            return env.set_alarm(&self.name, forget_at.max(env.now.at + retention.min(keep_for)));
        }
        self.drop_end(env);
        self.discard_run(env, run);
        // If the run numbers have restarted, a later run can have a lower number, so compare the UUIDs too.
        let later = |claim: &Claim| claim.run > run || claim.run.uuid > run.uuid;
        if self.claims.iter().any(later) {
            return;
        }
        if self.active_local().is_none() {
            self.forget(env);
        }
    }

    /// Drops an end's output, and publishes the expiry for the nodes that have no copy of the end.
    fn expire_output(&mut self, env: &mut Env) {
        let Some(end) = self.end.as_deref_mut() else { return };
        let run = end.claim.run;
        let had_record = end.flow_record.take().is_some();
        if !std::mem::replace(&mut end.lacks_output, true) || had_record {
            env.push(Action::DropOutput { name: self.name.clone(), run });
        }
        // Mark the claim even if there was no output to drop, because other nodes cannot tell that it has expired.
        if std::mem::replace(&mut end.claim.output_expired, true) {
            return;
        }
        let published = self.local.as_deref_mut().filter(|local| {
            local.draft.run == run && local.phase().is_terminal() && local.is_closed()
        });
        if let Some(local) = published {
            local.draft.output_expired = true;
            self.publish(env);
        }
    }

    /// Removes the checkpoints of a run that has ended elsewhere, or that another run has replaced.
    fn clean_checkpoints(&mut self, env: &mut Env) {
        if self.branches.is_empty() {
            return;
        }
        let mine = self.active_local().map(|local| local.draft.run);
        let ended = self
            .claims
            .ended()
            .filter(|end| Some(end.run) != mine && self.branches.contains_key(&end.run))
            .filter(|end| self.end.as_deref().is_none_or(|known| end.outranks(&known.claim)))
            .filter(|end| !self.is_failure_contested(env, end))
            .cloned();
        // A finished end may have its output, so do not replace it with one that is known only from gossip.
        let has_finished_end = |end: &Claim| {
            let kept = self.end.as_deref().map(|kept| &kept.claim);
            kept.is_some_and(|kept| kept.run == end.run && kept.phase == Phase::Finished)
        };
        if let Some(end) = ended.filter(|end| !has_finished_end(end))
            && let Some(spec) = self.spec_of(end.run).cloned()
        {
            return self.store_gossiped_end(env, &end, &spec);
        }
        let won = self.claims.iter().filter(|claim| claim.is_established()).map(|c| c.run).max();
        let replaced: Vec<RunId> =
            self.branches.keys().copied().filter(|run| won.is_some_and(|won| *run < won)).collect();
        for run in replaced {
            self.clean_replaced_run(env, run);
        }
        self.clean_withdrawn(env, won);
    }

    /// Removes the stored record of a run without checkpoints that has withdrawn in favour of a lower run of the same
    /// number (Rule 8). The winner's end and tombstone do not remove it, because they cover no higher run.
    fn clean_withdrawn(&mut self, env: &mut Env, won: Option<RunId>) {
        let is_needed = |run: RunId| {
            self.claims.iter().any(|claim| claim.run == run && claim.phase != Phase::Superseded)
                || self.found_run() == Some(run)
                || self.end.as_deref().is_some_and(|end| end.claim.run == run)
        };
        let has_lost = |run: RunId| {
            let won = won.or_else(|| Some(env.tombstone(&self.name)?.run));
            won.is_some_and(|won| run > won && run.number == won.number)
        };
        let empty = self.branches.iter().filter(|(_, it)| it.is_empty()).map(|(run, _)| *run);
        for run in empty.filter(|run| !is_needed(*run) && has_lost(*run)).collect::<Vec<_>>() {
            self.branches.remove(&run);
            self.discard_run(env, run);
        }
    }

    /// The checkpoints of a run that lost against another are kept for the retention (Rule 8).
    fn clean_replaced_run(&mut self, env: &mut Env, run: RunId) {
        let since = *self.rare.replaced_runs.entry(run).or_insert(env.now.at);
        let due = since + self.retention(env);
        if env.now.at < due {
            return env.set_alarm(&self.name, due);
        }
        self.rare.replaced_runs.remove(&run);
        self.branches.remove(&run);
        self.discard_run(env, run);
    }

    /// Forgets a name of which only the highest epoch, the spec or the command is left. They are kept as long as a
    /// tombstone, so that memory does not grow for ever.
    pub(crate) fn forget_if_unused(&mut self, env: &mut Env) {
        let remembered = self.claims.highest_epoch().is_some()
            || self.spec.is_some()
            || self.command.is_some()
            || !self.rare.askers.is_empty();
        if self.is_in_use() || !remembered {
            self.rare.unused_since = None;
            return;
        }
        let tombstone = env.tombstone(&self.name);
        // The spec of a failed run may be that of a retry, whose claim is on its way.
        let is_final = |it: &&Tombstone| it.in_store || it.phase != Phase::Failed;
        if tombstone.as_ref().filter(is_final).is_some_and(|it| self.forget_if_retired(env, it)) {
            return;
        }
        let timing = &env.config.timing;
        let is_remembered = tombstone.is_some() || self.is_in_store(env) && env.may_retire();
        let keep_for =
            if is_remembered { timing.silence_floor } else { timing.tombstone_retention };
        let due = *self.rare.unused_since.get_or_insert(env.now.at) + keep_for;
        if env.now.at < due {
            // Check again soon: once this node may retire runs, as after joining, the shorter `keep_for` applies.
            let again = self.is_in_store(env).then(|| env.now.at + timing.silence_floor);
            return env.set_alarm(&self.name, again.map_or(due, |again| again.min(due)));
        }
        self.forget(env);
    }

    pub(crate) fn forget(&mut self, env: &mut Env) {
        if let Some(local) = self.local.take() {
            env.own_claims.held.remove(local.draft.number);
            env.push(Action::RetractClaim(self.name.clone()));
        }
        self.rare.other_specs.clear();
        self.rare.replaced_runs.clear();
        if self.spec.take().is_some() {
            env.push(Action::RetractSpec(self.name.clone()));
        }
        if self.command.take().is_some() {
            self.rare.publishes_command = false;
            env.push(Action::RetractDesired(self.name.clone()));
        }
        env.known.claims.forget(&mut self.claims);
        self.blame = Blame::default();
        self.branches.clear();
        self.rare.askers.clear();
        self.rare.free_since = None;
        self.has_unsupported_mode = false;
        self.rare.claim_again_at = None;
        self.rare.unreadable_run = None;
        self.rare.unused_since = None;
    }
}
