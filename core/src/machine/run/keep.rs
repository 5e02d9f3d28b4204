//! The checkpoints that this node keeps, as owner or replica: which are admitted, and how they are stored (Rule 19).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use litemap::LiteMap;

use crate::branch::{Admission, Header, Position};
use crate::claim::{Claim, Phase, Spec};
use crate::ids::{RunId, SessionId};
use crate::interface::{Action, Notice};
use crate::limits;
use crate::machine::Env;
use crate::machine::activity::{Activity, StopReason};
use crate::machine::task::Task;
use crate::message::{Message, Rejection};

const MAX_RUNS_PER_NAME: usize = 4;

impl Task {
    /// Handles a peer's checkpoint. `in_step` is the time since the task committed it. Without that, a commit that is
    /// resent to a restarted process would look new, and hide how long the task had run before a crash (Rule 28).
    pub(crate) fn on_checkpoint(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        (claim, in_step): (Claim, Duration),
        spec: Spec,
        header: Header,
        state: Bytes,
    ) {
        let (name, run, position) = (header.name.clone(), header.run, header.position);
        if spec.name != name || claim.name != name || spec.run != run || header.kind != spec.kind {
            return;
        }
        if self.absorb_late_gossip(env, &claim) {
            return;
        }
        // Do not learn a released claim from this message, which may be very late. Gossip brings and expires those.
        let is_old = self.claims.highest_epoch().is_some_and(|seen| seen > claim.epoch);
        if claim.session == *from && !claim.phase.is_free() && !is_old {
            self.learn_claim(env, claim.clone());
            self.blame.on_commit(env.now.at.back(in_step));
        }
        self.revoke_failure(env);
        let reply = |result| Message::CheckpointReply { name: name.clone(), run, position, result };
        if !self.admit_name(env) {
            let why = "the node has reached its limit of task names".to_owned();
            return env.send(from, reply(Err(Rejection::Unavailable(why))));
        }
        if let Some(over) = self.ending_claim(env, &claim) {
            return env.send(from, reply(Err(Rejection::Superseded(Box::new(over)))));
        }
        self.learn_spec(env, spec.clone());
        // Tell a writer that has lost the task (a zombie) of the new owner. Its checkpoint is still kept, as a branch.
        let zombie = self
            .claims
            .owner()
            .filter(|owner| {
                owner.run == run
                    && owner.epoch > position.epoch
                    && owner.session != *from
                    && owner.phase.holds_name()
                    // The source of a handover is no zombie.
                    && !matches!(&owner.phase, Phase::Incoming { from: source } if source == from)
                    && !env.is_void(owner)
            })
            .cloned();
        let id = checkpoint_id(&header);
        let is_first = !self.branches.contains_key(&run);
        let header = Arc::new(header);
        let kept = self.keep_checkpoint(
            env,
            &spec,
            Arc::clone(&header),
            state.clone(),
            Some(from.clone()),
        );
        if let Admission::Kept { superseded } = &kept {
            self.replace_inherited_state(env, superseded, header, &state);
        }
        if is_first {
            self.store_run_record(env);
        }
        match kept {
            // A checkpoint that is still being written is acknowledged when the write ends.
            Admission::Redundant if self.rare.pending_writes.contains_key(&id) => {}
            Admission::Redundant => env.send(from, reply(Ok(()))),
            Admission::Full => {
                let why = "the node keeps too many unreconciled branches of this run".to_owned();
                env.send(from, reply(Err(Rejection::Unavailable(why))));
            }
            _ => {}
        }
        if let Some(zombie) = zombie {
            env.send(from, reply(Err(Rejection::Superseded(Box::new(zombie)))));
        }
    }

    /// If `header` has replaced the state of a task that is paused or parked here, the replicas get it instead.
    fn replace_inherited_state(
        &mut self,
        env: &mut Env,
        replaced: &[Header],
        header: Arc<Header>,
        state: &Bytes,
    ) {
        let Some(local) = self.local.as_deref_mut() else { return };
        let is_stopped = matches!(local.activity, Activity::Kept(_) | Activity::Releasing { .. });
        if is_stopped && local.latest.as_deref().is_some_and(|it| replaced.contains(it)) {
            local.latest = Some(Arc::clone(&header));
            let targets = local.replicas.copies.to.clone();
            self.replicate_now(env, targets, &header, state);
        }
    }

    /// The claim that shows that a run is over: its end, or a newer run that has won.
    fn ending_claim(&self, env: &Env, writer: &Claim) -> Option<Claim> {
        if let Some(end) = self.end_covering(env, writer) {
            return Some(end.clone());
        }
        self.claims
            .iter()
            .find(|claim| {
                claim.ends_run_of(writer) || (claim.run > writer.run && claim.is_established())
            })
            .cloned()
    }

    pub(crate) fn keep_checkpoint(
        &mut self,
        env: &mut Env,
        spec: &Spec,
        header: impl Into<Arc<Header>>,
        state: Bytes,
        from: Option<SessionId>,
    ) -> Admission {
        let header = header.into();
        // A duplicate of the task may commit a step after the run has ended. That must not replace the stored end.
        let over = |end: &Claim| {
            let above = end.phase == Phase::Failed && header.position.epoch > end.epoch;
            end.run == header.run && !above
        };
        if self.end.as_deref().is_some_and(|end| over(&end.claim)) {
            return Admission::Redundant;
        }
        if !self.make_space_for_run(env, header.run) {
            return Admission::Full;
        }
        self.claims.raise_epoch(header.position.epoch);
        if self.branches.is_empty() {
            // Nearly every task has one run, and the map would allocate for four.
            self.branches = LiteMap::with_capacity(1);
        }
        let branches = self.branches.entry(header.run).or_default();
        let admission = branches.admit(Arc::clone(&header));
        let header_writer = header.writer.clone();
        if let Admission::Kept { superseded } = &admission {
            let run = header.run;
            self.rare.pending_writes.insert(checkpoint_id(&header), superseded.clone());
            // The checkpoint store drops the checkpoint's ancestors in the same write.
            env.push(Action::StoreState { spec: spec.clone(), header, state, from });
            self.note_pins(env, run);
            if header_writer != env.config.me {
                self.schedule_reconcile(env);
            }
        }
        admission
    }

    /// Whether checkpoints of `run` can be kept. At the limit, evicts the lowest run other than the current one.
    fn make_space_for_run(&mut self, env: &mut Env, run: RunId) -> bool {
        let runs = &self.branches;
        if runs.contains_key(&run) || runs.len() < MAX_RUNS_PER_NAME {
            return true;
        }
        // Without a current run, evict nothing: these checkpoints may be all that is left of the task.
        let Some(current) = self.current_run() else { return false };
        let lowest = runs.keys().copied().find(|held| *held != current);
        let Some(lowest) = lowest.filter(|lowest| *lowest < run || run == current) else {
            return false;
        };
        self.branches.remove(&lowest);
        self.rare.replaced_runs.remove(&lowest);
        self.discard_run(env, lowest);
        true
    }

    pub(crate) fn is_stored(&self, header: &Header) -> bool {
        // A failed write has removed the checkpoint from `Task::branches`.
        self.has_checkpoint(header)
            && !self.rare.pending_writes.contains_key(&checkpoint_id(header))
    }

    pub(crate) fn on_stored(
        &mut self,
        env: &mut Env,
        header: Header,
        from: Option<SessionId>,
        error: Option<String>,
    ) {
        let (name, run, position) = (header.name.clone(), header.run, header.position);
        let superseded =
            self.rare.pending_writes.remove(&checkpoint_id(&header)).unwrap_or_default();
        if error.is_none() {
            // The write dropped only the checkpoint's ancestors, so discard the branches that it merged too.
            let is_left = |old: &Header| !header.descends_from(old);
            let headers: Vec<Header> = superseded.iter().filter(|h| is_left(h)).cloned().collect();
            if !headers.is_empty() {
                env.push(Action::DiscardStates { name: name.clone(), run, headers });
            }
        }
        if error.is_none() && from.is_none() {
            self.on_stored_without_replicas(env, &header);
            self.accept_local_copy_if_refused(env);
        }
        if let Some(why) = &error {
            self.on_write_failed(&header, superseded);
            let text = format!("a checkpoint of {name} could not be stored: {why}");
            env.notify(Notice::WriteFailed { text, on_peer: false });
        }
        if from.is_some() && self.rare.reconcile_at.is_some() {
            env.scheduler.dirty.insert(name.clone());
            // Replicate the peer's branch, because its writer and this node may both die before it is reconciled. A
            // node that is giving up the task does not reconcile.
            let activity = self.local.as_deref().map(|local| &local.activity);
            if !matches!(
                activity,
                None | Some(Activity::Stopping(StopReason::Yield { .. } | StopReason::Lost))
            ) {
                self.send_extra_checkpoints(env);
            }
        }
        // A checkpoint that was dropped as obsolete meanwhile is not acknowledged.
        let is_held = self.checkpoints(run).any(|kept| kept.descends_from(&header));
        if let Some(from) = from.filter(|_| is_held || error.is_some()) {
            let unavailable = |why| Err(Rejection::Unavailable(limits::clipped(why, limits::TEXT)));
            let result = error.map_or(Ok(()), unavailable);
            env.send(&from, Message::CheckpointReply { name, run, position, result });
        }
    }

    /// Forgets a checkpoint whose write has failed, and restores the checkpoints that it would have replaced.
    fn on_write_failed(&mut self, header: &Header, superseded: Vec<Header>) {
        let mut later =
            self.rare.pending_writes.iter_mut().filter(|((of, ..), _)| *of == header.run);
        if let Some((_, before)) = later.find(|(_, before)| before.contains(header)) {
            before.retain(|old| old != header);
            return before.extend(superseded);
        }
        if let Some(branches) = self.branches.get_mut(&header.run) {
            branches.drop_exact(header);
            superseded.into_iter().for_each(|old| drop(branches.admit(old)));
        }
    }

    pub(crate) fn replace_damaged_checkpoint(&mut self, damaged: &Header, to: Header) {
        self.claims.raise_epoch(to.position.epoch);
        if self.branches.is_empty() {
            // Nearly every task has one run, and the map would allocate for four.
            self.branches = LiteMap::with_capacity(1);
        }
        let branches = self.branches.entry(to.run).or_default();
        branches.drop_exact(damaged);
        branches.admit(to);
    }

    /// Drops `header`'s checkpoint and those that it contains, because this node is no longer a replica.
    pub(crate) fn drop_obsolete_copies(&mut self, env: &mut Env, header: &Header) {
        if self.needs_own_checkpoints(header) || env.is_draining_last_disk() {
            return;
        }
        let Some(branches) = self.branches.get_mut(&header.run) else { return };
        let mut headers = branches.drop_replaced(header);
        let replaced = !headers.is_empty();
        if branches.is_empty() {
            self.branches.remove(&header.run);
            // An empty `headers` discards all files of the run, so use it only if no end record of the run is stored.
            if self.end.as_deref().is_none_or(|end| end.claim.run != header.run) {
                headers.clear();
            }
        }
        if replaced {
            let (name, run) = (header.name.clone(), header.run);
            env.push(Action::DiscardStates { name, run, headers });
        }
    }

    /// Whether this node has an open claim of the run at the checkpoint's epoch or above. It then keeps its copies: a
    /// conflict's loser, unaware that it has lost, may tell the winner to drop them as if it were a former replica.
    fn needs_own_checkpoints(&self, header: &Header) -> bool {
        self.local.as_deref().is_some_and(|local| {
            let is_live = !local.is_closed();
            is_live && local.draft.run == header.run && local.draft.epoch >= header.position.epoch
        })
    }
}

impl Env {
    /// Whether this node drains, and no node with a disk stays. Its copies are then the only ones
    /// that survive a stop of all nodes (Rule 35).
    fn is_draining_last_disk(&self) -> bool {
        let is_staying_disk = |peer| self.is_staying(peer) && self.has_disk(peer) == Some(true);
        self.config.durable && self.drain.is_some() && !self.members.live().any(is_staying_disk)
    }
}

pub(crate) fn checkpoint_id(header: &Header) -> CheckpointId {
    (header.run, header.position, header.writer.clone())
}

/// Identifies a checkpoint of a task: its run, position and writer.
pub(crate) type CheckpointId = (RunId, Position, SessionId);
