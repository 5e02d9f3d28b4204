//! The owner's side of a commit: it chooses the replicas, and tracks their acknowledgements (Rules 19 and 20).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::deliver::ForwardedCheckpoint;
use super::unacknowledged::AckWait;
use crate::branch::{Ancestor, Header, Position, Wait, higher_floor};
use crate::claim::{Claim, Phase};
use crate::deaths;
use crate::ids::{RunId, SessionId};
use crate::interface::{Action, Notice};
use crate::limits;
use crate::machine::Env;
use crate::machine::activity::{Activity, StopReason};
use crate::machine::begin::recover::transfer_timeout;
use crate::machine::copies::Copies;
use crate::machine::local::Local;
use crate::machine::spread::ReplicaRisks;
use crate::machine::task::Task;
use crate::message::{Message, Rejection};
use crate::mode::Mode;
use crate::time::Time;
use crate::undo::UndoStage;

/// After this many failure timeouts, a failed replica is tried again, unless a working one protects the task as well.
const REPLICA_RETRY_TIMEOUTS: u32 = 6;

/// The replicas of a task that this node owns.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replicas {
    /// Which peers have which commit. Includes the target of a handover, once the target has a commit.
    pub copies: Copies,
    /// The peers that could not store a commit.
    refused_by: BTreeSet<SessionId>,
    /// The peers that let a commit time out.
    slow_peers: BTreeSet<SessionId>,
    /// When a replica last refused a commit, or was found slow.
    failed_at: Time,
    /// The newest commit that replicas have, but that is not reported as replicated yet: a replica that protects the
    /// task better (by zone or disk) lacks it, or a later owner runs the task.
    withheld_commit: Option<Position>,
    /// The replicas that were asked to store the run before its first commit.
    asked_to_store_run: Vec<SessionId>,
    /// A commit that the task waits for: it continues only once the commit is reported as replicated.
    pub forced_commit: Option<Position>,
    /// The task has just started from another node's state. Its replication is deferred, because after a crash the
    /// start of other tasks is more urgent.
    pub is_just_started: bool,
    pub ack_wait: Option<AckWait>,
}

impl Replicas {
    /// The number of replicas that have not refused a commit. Only those are waited for.
    pub(crate) fn accepting_count(&self) -> usize {
        self.copies.to.iter().filter(|to| !self.refused_by.contains(*to)).count()
    }

    /// Whether the commit that the task waits for has reached a replica, but is not yet reported as replicated.
    pub(crate) fn delays_forced_commit(&self) -> bool {
        self.forced_commit.is_some() && self.withheld_commit >= self.forced_commit
    }

    pub(crate) fn has_failed(&self, peer: &SessionId) -> bool {
        self.refused_by.contains(peer) || self.slow_peers.contains(peer)
    }

    /// Adds this task's failures with a peer to the node's `general` reasons for avoiding that peer as a replica.
    fn risks(&self, peer: &SessionId, general: ReplicaRisks) -> ReplicaRisks {
        // Replace an unresponsive replica only if it delays the task: moving copies at each stall adds to an overload.
        let may_replace = || self.delays_forced_commit() || !self.copies.to.contains(peer);
        ReplicaRisks {
            has_store_error: self.refused_by.contains(peer),
            is_slow: self.slow_peers.contains(peer),
            is_unresponsive: general.is_unresponsive && may_replace(),
            ..general
        }
    }

    /// Restores a replica that was dropped as slow and has stored a commit after all, in place of one that has not.
    fn restore_late_replica(&mut self, late: &SessionId, position: Position) {
        if self.copies.to.contains(late) || !self.slow_peers.contains(late) {
            return;
        }
        let silent = self.copies.peers_lacking(position).next().cloned();
        if let Some(entry) = self.copies.to.iter_mut().find(|to| Some(&**to) == silent.as_ref()) {
            self.slow_peers.remove(late);
            self.slow_peers.insert(std::mem::replace(entry, late.clone()));
        }
    }

    /// Forgets the copies of a session that has gone or joined. All refusals are reset, since peers may have space now.
    pub(crate) fn forget(&mut self, session: &SessionId) {
        // The replica's successor gets a whole timeout for its acknowledgement.
        self.ack_wait.take_if(|wait| !wait.is_overdue && self.copies.to.contains(session));
        self.copies.forget_ack(session);
        self.refused_by.clear();
        self.slow_peers.remove(session);
    }
}

impl Task {
    pub(crate) fn on_committed(
        &mut self,
        env: &mut Env,
        header: Header,
        state: Bytes,
        forced: bool,
    ) {
        let targets = self.replica_targets(env);
        let Some(local) = &mut self.local else { return };
        if !local.runs() || header.run != local.draft.run {
            return;
        }
        let header = Arc::new(header);
        local.latest = Some(Arc::clone(&header));
        local.loop_state.progressed_at = env.now.at;
        local
            .draft
            .failed_attempts
            .take_if(|it| it.delay.is_none() || it.is_resolved_by(header.position.seq));
        if header.undo_stage() == Some(UndoStage::Begun) {
            env.scheduler.dirty.insert(self.name.clone());
        }
        // This change needs no `publish`, because the claim is published when its first checkpoint is acknowledged.
        local.draft.mostly_waits |=
            !local.draft.checkpointed && header.wait.is_some_and(Wait::is_long);
        // Measure the running time now, because the acknowledgement may come much later.
        let ran = env.now.at.since(local.loop_state.started_at);
        if local.loop_state.survival_commit.is_none()
            && ran >= env.min_survival_time(local, header.len)
        {
            local.loop_state.survival_commit = Some(header.position);
        }
        if forced {
            local.replicas.forced_commit = Some(header.position);
        }
        let spec = local.spec.clone();
        let have_targets_changed = local.replicas.copies.to != targets;
        self.keep_checkpoint(env, &spec, Arc::clone(&header), state.clone(), None);
        self.replicate_now(env, targets, &header, &state);
        if have_targets_changed {
            self.send_extra_checkpoints(env);
        }
    }

    /// Sends the task's newest commit to `targets`, which become its replicas.
    pub(crate) fn replicate_now(
        &mut self,
        env: &mut Env,
        targets: Vec<SessionId>,
        header: &Header,
        state: &Bytes,
    ) {
        let Some(local) = &mut self.local else { return };
        // Keep waiting for an unacknowledged commit, so that later commits do not restart its timeout.
        if local.replicas.copies.to != targets || local.replicas.copies.is_complete() {
            local.replicas.copies.await_position(header.position, env.now.at);
        }
        // Keep the bytes for a retry if the disk is the only copy, or if the task waits for this commit.
        let alone = targets.is_empty() && env.config.durable;
        let waited_for = local.replicas.forced_commit == Some(header.position);
        local.latest_state = (alone || waited_for).then(|| state.clone());
        if local.replicas.copies.to != targets {
            // Clone rather than move, because a clone has no spare capacity and so saves memory.
            local.replicas.copies.to = targets.clone();
        }
        self.deliver_loaded(env, header, state);
        if targets.is_empty() && !alone {
            self.on_replicated(env, header.position);
        }
        self.track_ack_wait(env);
        env.set_alarm_in(&self.name, env.config.timing.silence_floor);
    }

    /// The peers that should hold the task's commits (Rule 35).
    pub(crate) fn replica_targets(&self, env: &Env) -> Vec<SessionId> {
        let survives = env.replica_filter();
        let replicas = self.local.as_deref().map(|local| &local.replicas);
        let mut targets =
            self.replica_picker(env).choose(&[], env.config.replicas, |session, peer| {
                let risks = survives(peer).then(|| env.risks_about(session))?;
                Some(replicas.map_or(risks, |replicas| replicas.risks(session, risks)))
            });
        targets.extend(self.draining_replicas(env));
        targets.truncate(limits::PER_NAME);
        targets
    }

    pub(crate) fn on_checkpoint_reply(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        run: RunId,
        position: Position,
        result: Result<(), Rejection>,
    ) {
        env.record_drain_ack(from);
        if result.is_ok() {
            env.mark_state_saved(from, &self.name, position);
            if env.backpressure.has_backlog(from) {
                env.ack_waits.backlog_moved_at = env.now.at;
            }
        }
        let is_same_checkpoint = |forwarded: &&mut ForwardedCheckpoint| {
            (forwarded.header.run, forwarded.header.position) == (run, position)
        };
        for forwarded in
            self.forwarded_checkpoints_mut().filter(is_same_checkpoint).filter(|_| result.is_ok())
        {
            forwarded.copies.acknowledge(from, position);
        }
        self.on_replacement_reply(env, from, run, position, &result);
        let Some(local) = &mut self.local else { return };
        if local.draft.run != run {
            return;
        }
        match result {
            // The reply is for another branch that was sent along, not for this node's commits.
            Ok(()) if local.latest.as_deref().is_none_or(|latest| position > latest.position) => {}
            Ok(()) => {
                // Count only replicas and the handover's target. Any other peer may have been told to drop its copy.
                let target = local.is_offered_to(from);
                local.replicas.restore_late_replica(from, position);
                if target || local.replicas.copies.to.contains(from) {
                    local.replicas.copies.acknowledge(from, position);
                }
                local.replicas.ack_wait = None;
                self.on_replicated(env, position);
                self.track_ack_wait(env);
                self.on_final_checkpoint_stored(env, from, position);
                self.release_if_replicated(env);
            }
            Err(Rejection::Superseded(claim)) => {
                if claim.name == self.name {
                    self.learn_claim(env, *claim);
                }
            }
            Err(Rejection::Unavailable(why)) => {
                local.replicas.refused_by.insert(from.clone());
                local.replicas.failed_at = env.now.at;
                let text = format!("{from} keeps no checkpoint of {}: {why}", self.name);
                env.notify(Notice::WriteFailed { text, on_peer: true });
                self.on_final_checkpoint_refused(env, from);
                self.release_if_replicated(env);
                self.accept_local_copy_if_refused(env);
                env.scheduler.dirty.insert(self.name.clone());
            }
        }
    }

    /// Lets a commit that the task waits for succeed with only the local copy, if all replicas have refused it.
    pub(super) fn accept_local_copy_if_refused(&mut self, env: &mut Env) {
        let targets = self.replica_targets(env);
        let Some(local) = &self.local else { return };
        let Some(latest) = &local.latest else { return };
        let refused = targets.iter().all(|target| local.replicas.refused_by.contains(target));
        if refused && self.is_stored(latest) && local.replicas.forced_commit.is_some() {
            let position = latest.position;
            self.on_replicated(env, position);
        }
    }

    /// Whether the task's newest state is on this node's disk. Before the first commit, the stored run record counts.
    pub(crate) fn is_on_disk(&self, env: &Env) -> bool {
        let Some(local) = self.local.as_deref().filter(|_| env.config.durable) else {
            return false;
        };
        let recorded = || !local.draft.checkpointed && self.branches.contains_key(&local.draft.run);
        self.newest_checkpoint(local).map_or_else(recorded, |newest| self.is_stored(newest))
    }

    /// The task's last commit on this node, or else the best checkpoint that this node has.
    pub(crate) fn newest_checkpoint<'a>(&'a self, local: &'a Local) -> Option<&'a Header> {
        let held = || self.branches.get(&local.draft.run)?.best_from(local.prior.floor.as_ref());
        local.latest.as_deref().or_else(held)
    }

    /// A replica that lacks a commit, and would protect it better (by zone or disk) than its holders do (Rule 35).
    fn awaited_replica(&self, env: &Env, position: Position) -> Option<&SessionId> {
        let (replicas, spread) = (&self.local.as_deref()?.replicas, self.replica_picker(env));
        let holders =
            || replicas.copies.to.iter().filter(|to| replicas.copies.has_acked(to, position));
        holders().next()?;
        let mut lacking = replicas.copies.peers_lacking(position);
        lacking.find(|to| !replicas.has_failed(to) && !spread.covers(holders(), to))
    }

    /// Whether a later owner runs the task while its loop is still alive on this node. Replicas then store this node's
    /// commits only as a branch that may be dropped, so the loop must not rely on them (Rule 42).
    pub(super) fn is_outranked(&self, env: &Env) -> bool {
        let Some(local) = self.local.as_deref() else { return false };
        let is_later = |other: &Claim| {
            other.run == local.draft.run
                && other.epoch > local.draft.epoch
                && other.phase == Phase::Running
                && !env.is_void(other)
        };
        match local.activity {
            Activity::Stopping(StopReason::Yield { .. } | StopReason::Lost) => true,
            Activity::Running | Activity::Stopping(_) => self.claims.iter().any(is_later),
            _ => false,
        }
    }

    /// Handles a commit that has reached a replica, or needs none. Updates the claim before it notifies the task.
    pub(super) fn on_replicated(&mut self, env: &mut Env, position: Position) {
        let durable = env.config.durable;
        let awaited = self.awaited_replica(env, position).cloned();
        let is_outranked = self.is_outranked(env);
        let Some(local) = &mut self.local else { return };
        if is_outranked {
            local.replicas.withheld_commit = local.replicas.withheld_commit.max(Some(position));
            return;
        }
        if let Some(awaited) = awaited {
            if local.replicas.withheld_commit < Some(position) {
                local.replicas.withheld_commit = Some(position);
                if env.unresponsive.is_unresponsive(&awaited) {
                    env.scheduler.dirty.insert(self.name.clone());
                }
            }
            return;
        }
        local.replicas.withheld_commit.take_if(|withheld| *withheld <= position);
        let is_confirmed = self.confirm_commit(env, position);
        let Some(local) = &mut self.local else { return };
        let copies = &local.replicas.copies;
        let holders = copies.to.iter().filter(|to| copies.has_acked(to, position));
        let holders: Vec<SessionId> = holders.cloned().collect();
        let wanted = local.replicas.accepting_count();
        let (replicas, mut changed) = (holders.len(), false);
        let mut obsolete: Vec<SessionId> = Vec::new();
        let latest = local.latest.as_deref().cloned();
        let survives = replicas > 0 || (wanted == 0 && durable);
        let done_here =
            survives && local.loop_state.start_epoch.is_some_and(|began| position.epoch >= began);
        if survives {
            changed |= !std::mem::replace(&mut local.draft.checkpointed, true);
        }
        let was_isolated_retry = local.draft.deaths.is_in_isolated_retry();
        let revision = deaths::revision_hash(&env.config.record.revision);
        let blamed =
            local.draft.is_blamed() || local.draft.deaths.crashes_on_revision(revision).is_some();
        let mut forgiven = false;
        if done_here
            && blamed
            && local.loop_state.survival_commit.is_some_and(|past| position >= past)
        {
            // Reset the crash count in the claim, because later owners may never see this commit (Rule 28).
            local.draft.clear_strikes(Some(revision));
            changed = true;
            forgiven = true;
        }
        // The task resumed without its last confirmed checkpoint (`floor`), so this commit becomes the floor (Rule 20).
        let lost = |floor: &Ancestor| latest.as_ref().is_some_and(|mine| !mine.has_ancestor(floor));
        if done_here && local.draft.floor.as_ref().is_some_and(lost) {
            let writer = env.config.me.clone();
            let point = Ancestor { epoch: position.epoch, writer, seq: position.seq };
            local.draft.floor = higher_floor(local.draft.floor.take(), Some(point));
            changed = true;
        }
        let newest = latest.as_ref().is_some_and(|latest| latest.position == position);
        if newest && wanted > 0 && replicas == wanted {
            // The previous owner's replicas may drop their copies.
            for old in std::mem::take(&mut local.prior.replicas) {
                obsolete.extend(env.members.session_of(&old).cloned());
            }
        }
        if replicas == wanted {
            let nodes: Vec<_> = holders.iter().map(|session| session.node.clone()).collect();
            if wanted > 0 && local.draft.replicas != nodes {
                for old in std::mem::replace(&mut local.draft.replicas, nodes) {
                    obsolete.extend(env.members.session_of(&old).cloned());
                }
                changed = true;
            }
        }
        if let Some(forced) = local.replicas.forced_commit
            && position >= forced
            && (replicas > 0 || wanted == 0)
        {
            local.replicas.forced_commit = None;
            let is_latest = latest.as_ref().is_some_and(|latest| latest.position == position);
            let held_for_it = is_latest && matches!(local.activity, Activity::Running);
            local.latest_state.take_if(|_| held_for_it);
            if replicas > 0 || durable {
                let point = Ancestor {
                    epoch: forced.epoch,
                    writer: env.config.me.clone(),
                    seq: forced.seq,
                };
                local.draft.floor = higher_floor(local.draft.floor.take(), Some(point));
                changed = true;
            }
        }
        if changed && local.phase().holds_name() {
            self.publish(env);
        }
        let name = self.name.clone();
        env.push(Action::Replicated { name, position, replicas, wanted, is_confirmed });
        if let Some(header) = latest.filter(|latest| latest.position == position) {
            obsolete.retain(|old| !holders.contains(old));
            self.send_obsolete(env, obsolete, &header);
            if replicas > 0 || wanted == 0 {
                self.notify_losers(env, &header);
            }
        }
        if forgiven {
            self.store_run_record(env);
        }
        if was_isolated_retry {
            env.isolated_retries.on_retry_passed();
        }
    }

    /// Tells former replicas to drop this checkpoint and all that it contains, and stops counting them as holders.
    pub(crate) fn send_obsolete(&mut self, env: &mut Env, old: Vec<SessionId>, header: &Header) {
        for old in old {
            self.edit_local(|local| _ = local.replicas.copies.forget_ack(&old));
            env.send(
                &old,
                Message::Obsolete { header: Header { attachment: None, ..header.clone() } },
            );
        }
    }

    pub(crate) fn evaluate_replicas(&mut self, env: &mut Env) {
        self.retry_failed_replicas(env);
        self.renew_replicas(env);
        self.recheck_withheld(env);
    }

    /// Checks whether `withheld_commit` can be reported, because the awaited replica or later owner may be gone.
    pub(crate) fn recheck_withheld(&mut self, env: &mut Env) {
        if let Some(position) =
            self.local.as_deref().and_then(|local| local.replicas.withheld_commit)
        {
            self.on_replicated(env, position);
        }
    }

    /// Tries failed replicas again, so that one failure does not cost a task its only other zone or disk for ever.
    fn retry_failed_replicas(&mut self, env: &mut Env) {
        let Some(Local { replicas, .. }) = self.local.as_deref() else { return };
        let spread = self.replica_picker(env);
        let working = || replicas.copies.to.iter().filter(|to| !replicas.has_failed(to));
        let failed = replicas.slow_peers.union(&replicas.refused_by);
        let missed: Vec<_> = failed.filter(|it| !spread.covers(working(), it)).cloned().collect();
        // Without a working replica, `resend_overdue_commit` tries all peers in turn.
        if missed.is_empty() || working().next().is_none() {
            return;
        }
        let due = replicas.failed_at + env.config.timing.silence_floor * REPLICA_RETRY_TIMEOUTS;
        if env.now.at < due {
            return env.set_alarm(&self.name, due);
        }
        self.edit_local(|local| {
            local.replicas.slow_peers.retain(|peer| !missed.contains(peer));
            local.replicas.refused_by.retain(|peer| !missed.contains(peer));
        });
        env.set_alarm_in(&self.name, env.config.timing.silence_floor);
    }

    /// Makes replicas with disks store a diskless owner's run before its first commit, by asking them about the claim.
    fn store_run_on_replicas(&mut self, env: &mut Env, mut targets: Vec<SessionId>) {
        let Some(local) = &mut self.local else { return };
        if env.config.durable || local.draft.terms.mode == Mode::External {
            return;
        }
        targets.retain(|to| env.has_disk(to) == Some(true));
        for to in targets.iter().filter(|to| !local.replicas.asked_to_store_run.contains(to)) {
            env.out.ask(to.clone(), local);
        }
        local.replicas.asked_to_store_run = targets;
    }

    /// Chooses the replicas again, and sends the newest commit to the new ones.
    fn renew_replicas(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        if !matches!(local.activity, Activity::Running | Activity::Kept(_) | Activity::Stopping(_))
        {
            return;
        }
        // A task that is stopping or moving needs no new replicas, as long as one peer that stays has its state.
        let leaving = local.handover.is_some() || matches!(local.activity, Activity::Stopping(_));
        if leaving && !local.finishes_step() && env.commit_holder_count(local) > 0 {
            return;
        }
        let targets = self.replica_targets(env);
        let Some(local) = &mut self.local else { return };
        if local.replicas.copies.to == targets && local.latest.is_some() {
            return self.resend_overdue_commit(env);
        }
        let Some(latest) = local.latest.as_deref().cloned() else {
            return self.store_run_on_replicas(env, targets);
        };
        let missing =
            targets.iter().any(|new| !local.replicas.copies.has_acked(new, latest.position));
        if std::mem::take(&mut local.replicas.is_just_started) && missing {
            env.scheduler.deferred.insert(self.name.clone());
            return;
        }
        if missing && self.postpone_copies(env, &targets) {
            return;
        }
        let Some(local) = &mut self.local else { return };
        local.replicas.copies.to = targets;
        local.replicas.copies.await_position(latest.position, env.now.at);
        let waits = local.replicas.copies.to.is_empty() && local.replicas.forced_commit.is_some();
        if missing {
            env.push(Action::LoadState { header: latest.clone() });
            self.send_extra_checkpoints(env);
        } else if waits {
            self.accept_local_copy_if_refused(env);
        } else {
            self.on_replicated(env, latest.position);
        }
    }

    /// Resends a commit that has timed out, to another node if there is one. It may have been lost or refused, or the
    /// replica's disk may hang.
    fn resend_overdue_commit(&mut self, env: &mut Env) {
        let now = env.now.at;
        let Some(local) = &mut self.local else { return };
        let Some(latest) = local.latest.as_deref().cloned() else { return };
        if local.replicas.copies.peers_lacking(latest.position).next().is_none()
            && local.latest_state.is_none()
        {
            return;
        }
        let timeout = env.config.timing.silence_floor.max(transfer_timeout(latest.len));
        let since = local.replicas.copies.sent_at;
        if now < since + timeout {
            return env.set_alarm(&self.name, since + timeout);
        }
        let silent: BTreeSet<SessionId> = local.replicas.copies.awaited_peers().cloned().collect();
        local.replicas.copies.await_position(latest.position, now);
        if silent.is_empty() && local.latest_state.is_none() {
            return env.set_alarm_in(&self.name, timeout);
        }
        local.replicas.failed_at = now;
        local.replicas.slow_peers.append(&mut local.replicas.refused_by);
        local.replicas.slow_peers.extend(silent.iter().cloned());
        let mut targets = self.replica_targets(env);
        let Some(local) = &mut self.local else { return };
        if targets.iter().any(|to| local.replicas.slow_peers.contains(to)) {
            // Every candidate has failed once. Try them all again, except that those that just timed out come last.
            local.replicas.slow_peers = silent;
            targets = self.replica_targets(env);
        }
        let Some(local) = &mut self.local else { return };
        let have_targets_changed = local.replicas.copies.to != targets;
        local.replicas.copies.to = targets;
        let (bytes, spec) = (local.latest_state.clone(), local.spec.clone());
        if have_targets_changed {
            self.send_extra_checkpoints(env);
        }
        match bytes {
            Some(state) => {
                self.keep_checkpoint(env, &spec, latest.clone(), state.clone(), None);
                self.deliver_loaded(env, &latest, &state);
            }
            None => env.push(Action::LoadState { header: latest }),
        }
        env.set_alarm_in(&self.name, timeout);
    }

    /// Reports the newest commit as saved once it is on disk, if there is no replica to wait for.
    pub(super) fn on_stored_without_replicas(&mut self, env: &mut Env, header: &Header) {
        let Some(local) = &mut self.local else { return };
        if local.latest.as_deref() == Some(header)
            && local.replicas.copies.to.is_empty()
            && (matches!(local.activity, Activity::Running | Activity::Kept(_))
                || local.finishes_step())
            && local.latest_state.take().is_some()
        {
            self.on_replicated(env, header.position);
        }
    }
}
