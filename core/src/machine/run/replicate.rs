//! The commits of a task that is here, and the replicas that are to have them (Rules 19 and 20).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::deliver::Gift;
use super::keep::writing;
use crate::branch::{Ancestor, Header, Position, Wait, higher};
use crate::claim::{Claim, Phase};
use crate::deaths;
use crate::ids::{RunId, SessionId};
use crate::io::{Action, Notice};
use crate::limits;
use crate::machine::Env;
use crate::machine::begin::recover::transfer_time;
use crate::machine::copies::Copies;
use crate::machine::doing::{Doing, Why};
use crate::machine::local::Local;
use crate::machine::spread::Doubts;
use crate::machine::task::Task;
use crate::message::{Message, Rejection};
use crate::mode::Mode;
use crate::time::Time;
use crate::undo::UndoStage;

/// The number of failure timeouts after which a failed replica is tried again, if no other covers it.
const RETRY_AFTER: u32 = 6;

/// The replicas of a task that is here.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replicas {
    /// Counts the target of a handover too, once that has a commit.
    pub copies: Copies,
    /// Their store has failed.
    refused: BTreeSet<SessionId>,
    /// They have left a commit unanswered for long.
    slow: BTreeSet<SessionId>,
    /// When a replica last refused a commit, or was found slow.
    failed_at: Time,
    /// The newest commit that some replicas have, while a better placed replica lacks it.
    withheld: Option<Position>,
    /// The replicas that were asked to store the run before its first commit.
    recorded: Vec<SessionId>,
    /// A forced commit that waits for its acknowledgement.
    pub forced: Option<Position>,
    /// The task has just begun from a state that others wrote. Its copies are seen to once nothing is more urgent: after a
    /// crash there are other tasks to be started.
    pub fresh: bool,
}

impl Replicas {
    /// Replicas that take what they are given: one that keeps nothing cannot be waited for.
    pub(crate) fn willing(&self) -> usize {
        self.copies.to.iter().filter(|to| !self.refused.contains(*to)).count()
    }

    /// Whether the task waits for a better placed replica than those that have its commit.
    pub(crate) fn delays_forced_commit(&self) -> bool {
        self.forced.is_some() && self.withheld >= self.forced
    }

    pub(crate) fn has_failed(&self, peer: &SessionId) -> bool {
        self.refused.contains(peer) || self.slow.contains(peer)
    }

    /// Adds this task's experience with a peer to the general doubts.
    fn doubts(&self, peer: &SessionId, general: Doubts) -> Doubts {
        // Moving all copies at each short stall would add load to an overloaded cluster.
        let may_replace = || self.delays_forced_commit() || !self.copies.to.contains(peer);
        Doubts {
            refused: self.refused.contains(peer),
            slow: self.slow.contains(peer),
            unresponsive: general.unresponsive && may_replace(),
            ..general
        }
    }

    /// A replica that was passed over has stored a commit after all: it takes the place of one that has not.
    fn stand_in(&mut self, late: &SessionId, position: Position) {
        if self.copies.to.contains(late) || !self.slow.contains(late) {
            return;
        }
        let silent = self.copies.lacking(position).next().cloned();
        if let Some(place) = self.copies.to.iter_mut().find(|to| Some(&**to) == silent.as_ref()) {
            self.slow.remove(late);
            self.slow.insert(std::mem::replace(place, late.clone()));
        }
    }

    /// A session is gone, or has come: it may have lost what it had, and others may have room now.
    pub(crate) fn forget(&mut self, session: &SessionId) {
        self.copies.forget(session);
        self.refused.clear();
        self.slow.remove(session);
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
        local.steps.went_on = env.now.at;
        local.draft.failed.take_if(|it| it.backoff.is_none() || it.is_before(header.position.seq));
        if header.undo() == Some(UndoStage::Begun) {
            env.agenda.dirty.insert(self.name.clone());
        }
        // The claim is published anyway when its first checkpoint is acknowledged.
        local.draft.waits |= !local.draft.checkpointed && header.wait.is_some_and(Wait::is_long);
        // An answer to it may come much later.
        let ran = env.now.at.since(local.steps.since);
        if local.steps.past.is_none() && ran >= env.proof(local, header.len) {
            local.steps.past = Some(header.position);
        }
        if forced {
            local.replicas.forced = Some(header.position);
        }
        let spec = local.spec.clone();
        let others = local.replicas.copies.to != targets;
        self.keep(env, &spec, Arc::clone(&header), state.clone(), None);
        self.replicate_now(env, targets, &header, &state);
        if others {
            self.load_pins(env);
        }
    }

    /// The newest commit of a task goes to those that are to keep it.
    pub(crate) fn replicate_now(
        &mut self,
        env: &mut Env,
        targets: Vec<SessionId>,
        header: &Header,
        state: &Bytes,
    ) {
        let Some(local) = &mut self.local else { return };
        // One that waits for its answers is not forgotten over those that follow.
        if local.replicas.copies.to != targets || local.replicas.copies.is_complete() {
            local.replicas.copies.expect(header.position, env.now.at);
        }
        // Without replicas the disk alone counts, and what it refuses is tried again; so is what is waited for.
        let alone = targets.is_empty() && env.config.durable;
        let waited_for = local.replicas.forced == Some(header.position);
        local.bytes = (alone || waited_for).then(|| state.clone());
        if local.replicas.copies.to != targets {
            // A clone has no spare capacity.
            local.replicas.copies.to = targets.clone();
        }
        self.deliver_loaded(env, header, state);
        if targets.is_empty() && !alone {
            self.replicated(env, header.position);
        }
        env.alarm_in(&self.name, env.config.timing.silence_floor);
    }

    /// The peers that should hold the task's commits (Rule 35).
    pub(crate) fn replica_targets(&self, env: &Env) -> Vec<SessionId> {
        let outlasts = env.outlasting();
        let replicas = self.local.as_deref().map(|local| &local.replicas);
        let mut targets = self.spread(env).choose(&[], env.config.replicas, |session, peer| {
            let doubts = outlasts(peer).then(|| env.doubts(session))?;
            Some(replicas.map_or(doubts, |replicas| replicas.doubts(session, doubts)))
        });
        targets.extend(self.draining_replicas(env));
        targets.truncate(limits::OF_ONE);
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
        env.drain_answered(from);
        if result.is_ok() {
            env.note_saved(from, &self.name, position);
        }
        let is_of = |gift: &&mut Gift| (gift.header.run, gift.header.position) == (run, position);
        for gift in self.gifts_mut().filter(is_of).filter(|_| result.is_ok()) {
            gift.copies.acknowledge(from, position);
        }
        self.relief_answered(env, from, run, position, &result);
        let Some(local) = &mut self.local else { return };
        if local.draft.run != run {
            return;
        }
        match result {
            // Of a branch that went along: it says nothing of this line.
            Ok(()) if local.latest.as_deref().is_none_or(|latest| position > latest.position) => {}
            Ok(()) => {
                // One that is neither may have been told meanwhile that it need not keep it.
                let target = local.is_offered_to(from);
                local.replicas.stand_in(from, position);
                if target || local.replicas.copies.to.contains(from) {
                    local.replicas.copies.acknowledge(from, position);
                }
                self.replicated(env, position);
                self.sealed_at(env, from, position);
                self.parted(env);
            }
            Err(Rejection::Superseded(claim)) => {
                if claim.name == self.name {
                    self.learn_claim(env, *claim);
                }
            }
            Err(Rejection::Unavailable(why)) => {
                local.replicas.refused.insert(from.clone());
                local.replicas.failed_at = env.now.at;
                let text = format!("{from} keeps no checkpoint of {}: {why}", self.name);
                env.tell(Notice::Unstored { text, elsewhere: true });
                self.seal_refused(env, from);
                self.parted(env);
                self.nobody_keeps(env);
                env.agenda.dirty.insert(self.name.clone());
            }
        }
    }

    /// Every node that could keep the newest commit has refused: as where there is no other node, this one's
    /// own store has to do.
    pub(crate) fn nobody_keeps(&mut self, env: &mut Env) {
        let targets = self.replica_targets(env);
        let Some(local) = &self.local else { return };
        let Some(latest) = &local.latest else { return };
        let refused = targets.iter().all(|target| local.replicas.refused.contains(target));
        if refused && self.is_stored(latest) && local.replicas.forced.is_some() {
            let position = latest.position;
            self.replicated(env, position);
        }
    }

    /// Whether the newest state of a task that this node has, or has let go of, outlasts it on its disk. Of one that
    /// has committed nothing yet that is the record of its run, which was given to the disk when it began.
    pub(crate) fn is_on_disk(&self, env: &Env) -> bool {
        let Some(local) = self.local.as_deref().filter(|_| env.config.durable) else {
            return false;
        };
        let recorded = || !local.draft.checkpointed && self.held.contains_key(&local.draft.run);
        self.newest_here(local).map_or_else(recorded, |newest| self.is_stored(newest))
    }

    /// Whether that is still being written, and nobody else has it.
    pub(crate) fn is_being_stored(&self, env: &Env, local: &Local) -> bool {
        let mine = local.phase().is_held() || *local.phase() == Phase::Released;
        let newest = self.newest_here(local);
        env.config.durable
            && mine
            && newest.is_some_and(|newest| self.rare.writing.contains_key(&writing(newest)))
            && env.holders(local) == 0
    }

    /// The last commit of a task; or what is held here, where it has made none on this node.
    pub(crate) fn newest_here<'a>(&'a self, local: &'a Local) -> Option<&'a Header> {
        let held = || self.held.get(&local.draft.run)?.best_from(local.prior.floor.as_ref());
        local.latest.as_deref().or_else(held)
    }

    /// A replica that lacks a commit, and that none of the commit's holders covers.
    fn awaited_replica(&self, env: &Env, position: Position) -> Option<&SessionId> {
        let (replicas, spread) = (&self.local.as_deref()?.replicas, self.spread(env));
        let holders = || replicas.copies.to.iter().filter(|to| replicas.copies.has(to, position));
        holders().next()?;
        let mut lacking = replicas.copies.lacking(position);
        lacking.find(|to| !replicas.has_failed(to) && !spread.covers(holders(), to))
    }

    /// Whether a later owner runs the task that still has a loop here. Replicas store this copy's
    /// commits only as a branch, which may be dropped, so the loop must not rely on them (Rule 42).
    fn is_outranked(&self, env: &Env) -> bool {
        let Some(local) = self.local.as_deref() else { return false };
        let is_later = |other: &Claim| {
            other.run == local.draft.run
                && other.epoch > local.draft.epoch
                && other.phase == Phase::Running
                && !env.is_void(other)
        };
        match local.doing {
            Doing::Stopping(Why::Yield { .. } | Why::Lost) => true,
            Doing::Running | Doing::Stopping(_) => self.claims.iter().any(is_later),
            _ => false,
        }
    }

    /// A commit has reached a replica (or there is none to reach): the claim says so before the
    /// task is told.
    fn replicated(&mut self, env: &mut Env, position: Position) {
        let durable = env.config.durable;
        let awaited = self.awaited_replica(env, position).cloned();
        let is_outranked = self.is_outranked(env);
        let Some(local) = &mut self.local else { return };
        if is_outranked {
            local.replicas.withheld = local.replicas.withheld.max(Some(position));
            return;
        }
        if let Some(awaited) = awaited {
            if local.replicas.withheld < Some(position) {
                local.replicas.withheld = Some(position);
                if env.unresponsive.contains(&awaited) {
                    env.agenda.dirty.insert(self.name.clone());
                }
            }
            return;
        }
        local.replicas.withheld.take_if(|withheld| *withheld <= position);
        let copies = &local.replicas.copies;
        let holders = copies.to.iter().filter(|to| copies.has(to, position));
        let holders: Vec<SessionId> = holders.cloned().collect();
        let wanted = local.replicas.willing();
        let (replicas, mut changed) = (holders.len(), false);
        let mut obsolete: Vec<SessionId> = Vec::new();
        let latest = local.latest.as_deref().cloned();
        let outlasts = replicas > 0 || (wanted == 0 && durable);
        let done_here = outlasts && local.steps.began.is_some_and(|began| position.epoch >= began);
        if outlasts {
            changed |= !std::mem::replace(&mut local.draft.checkpointed, true);
        }
        let tried = local.draft.deaths.is_on_trial();
        let revision = deaths::revision(&env.config.record.revision);
        let blamed = local.draft.is_blamed() || local.draft.deaths.mark(revision).is_some();
        let mut forgiven = false;
        if done_here && blamed && local.steps.past.is_some_and(|past| position >= past) {
            // Whoever takes it over next may not find that, nor who takes it after them (Rule 28).
            local.draft.forgive(Some(revision));
            changed = true;
            forgiven = true;
        }
        // It went on without what the floor names: from here on this is what must not be lost (Rule 20).
        let lost = |floor: &Ancestor| latest.as_ref().is_some_and(|mine| !mine.contains(floor));
        if done_here && local.draft.floor.as_ref().is_some_and(lost) {
            let writer = env.config.me.clone();
            let point = Ancestor { epoch: position.epoch, writer, seq: position.seq };
            local.draft.floor = higher(local.draft.floor.take(), Some(point));
            changed = true;
        }
        let newest = latest.as_ref().is_some_and(|latest| latest.position == position);
        if newest && wanted > 0 && replicas == wanted {
            // Those that had copies for whoever had the task before.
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
        if let Some(forced) = local.replicas.forced
            && position >= forced
            && (replicas > 0 || wanted == 0)
        {
            local.replicas.forced = None;
            let is_latest = latest.as_ref().is_some_and(|latest| latest.position == position);
            let held_for_it = is_latest && matches!(local.doing, Doing::Running);
            local.bytes.take_if(|_| held_for_it);
            if replicas > 0 || durable {
                let point = Ancestor {
                    epoch: forced.epoch,
                    writer: env.config.me.clone(),
                    seq: forced.seq,
                };
                local.draft.floor = higher(local.draft.floor.take(), Some(point));
                changed = true;
            }
        }
        if changed && local.phase().is_held() {
            self.publish(env);
        }
        env.push(Action::Replicated { name: self.name.clone(), position, replicas, wanted });
        if let Some(header) = latest.filter(|latest| latest.position == position) {
            obsolete.retain(|old| !holders.contains(old));
            self.tell_obsolete(env, obsolete, &header);
            if replicas > 0 || wanted == 0 {
                self.tell_reconciled(env, &header);
            }
        }
        if forgiven {
            self.keep_run(env);
        }
        if tried {
            env.trials.on_passed();
        }
    }

    /// These need keep no copy any more of what this checkpoint contains, itself included: none of them counts as a
    /// holder from now on.
    pub(crate) fn tell_obsolete(&mut self, env: &mut Env, old: Vec<SessionId>, header: &Header) {
        for old in old {
            self.edit(|local| _ = local.replicas.copies.forget(&old));
            env.send(
                &old,
                Message::Obsolete { header: Header { attachment: None, ..header.clone() } },
            );
        }
    }

    /// Follows changes of the members, and failures of replicas.
    pub(crate) fn look_replicas(&mut self, env: &mut Env) {
        self.retry_failed_replicas(env);
        self.renew_replicas(env);
        self.release_withheld(env);
    }

    /// The awaited replica may have failed or gone, and so may a later owner.
    pub(crate) fn release_withheld(&mut self, env: &mut Env) {
        if let Some(position) = self.local.as_deref().and_then(|local| local.replicas.withheld) {
            self.replicated(env, position);
        }
    }

    /// One failure must not cost a task its only other zone, or its only disk, for ever.
    fn retry_failed_replicas(&mut self, env: &mut Env) {
        let Some(Local { replicas, .. }) = self.local.as_deref() else { return };
        let spread = self.spread(env);
        let working = || replicas.copies.to.iter().filter(|to| !replicas.has_failed(to));
        let failed = replicas.slow.union(&replicas.refused);
        let missed: Vec<_> = failed.filter(|it| !spread.covers(working(), it)).cloned().collect();
        // Without a working replica, `look_unacknowledged` tries all peers in turn.
        if missed.is_empty() || working().next().is_none() {
            return;
        }
        let due = replicas.failed_at + env.config.timing.silence_floor * RETRY_AFTER;
        if env.now.at < due {
            return env.alarm(&self.name, due);
        }
        self.edit(|local| {
            local.replicas.slow.retain(|peer| !missed.contains(peer));
            local.replicas.refused.retain(|peer| !missed.contains(peer));
        });
        env.alarm_in(&self.name, env.config.timing.silence_floor);
    }

    /// Before its first commit, a run on a diskless node is on no disk. A replica with a disk stores
    /// the run when it is asked about the settled claim.
    fn record_on_disks(&mut self, env: &mut Env, mut targets: Vec<SessionId>) {
        let Some(local) = &mut self.local else { return };
        if env.config.durable || local.draft.terms.mode == Mode::External {
            return;
        }
        targets.retain(|to| env.has_disk(to) == Some(true));
        for to in targets.iter().filter(|to| !local.replicas.recorded.contains(to)) {
            env.out.ask(to.clone(), local);
        }
        local.replicas.recorded = targets;
    }

    /// Membership changed: commits go to other nodes from now on, the newest at once.
    fn renew_replicas(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        if !matches!(local.doing, Doing::Running | Doing::Kept(_) | Doing::Stopping(_)) {
            return;
        }
        // What is about to go has a target; until that has the state, somebody who stays must.
        let leaving = local.hand.is_some() || matches!(local.doing, Doing::Stopping(_));
        if leaving && env.holders(local) > 0 {
            return;
        }
        let targets = self.replica_targets(env);
        let Some(local) = &mut self.local else { return };
        if local.replicas.copies.to == targets && local.latest.is_some() {
            return self.look_unacknowledged(env);
        }
        let Some(latest) = local.latest.as_deref().cloned() else {
            return self.record_on_disks(env, targets);
        };
        let missing = targets.iter().any(|new| !local.replicas.copies.has(new, latest.position));
        if std::mem::take(&mut local.replicas.fresh) && missing {
            env.agenda.later.insert(self.name.clone());
            return;
        }
        if missing && self.postpone_copies(env, &targets) {
            return;
        }
        let Some(local) = &mut self.local else { return };
        local.replicas.copies.to = targets;
        local.replicas.copies.expect(latest.position, env.now.at);
        let waits = local.replicas.copies.to.is_empty() && local.replicas.forced.is_some();
        if missing {
            env.push(Action::Load { header: latest.clone() });
            self.load_pins(env);
        } else if waits {
            self.nobody_keeps(env);
        } else {
            self.replicated(env, latest.position);
        }
    }

    /// A commit that somebody has not acknowledged for long was lost on its way, or refused, or its disk
    /// hangs: once more, and to another node where there is one.
    fn look_unacknowledged(&mut self, env: &mut Env) {
        let now = env.now.at;
        let Some(local) = &mut self.local else { return };
        let Some(latest) = local.latest.as_deref().cloned() else { return };
        if local.replicas.copies.lacking(latest.position).next().is_none() && local.bytes.is_none()
        {
            return;
        }
        let patience = env.config.timing.silence_floor.max(transfer_time(latest.len));
        let since = local.replicas.copies.sent;
        if now < since + patience {
            return env.alarm(&self.name, since + patience);
        }
        let silent: BTreeSet<SessionId> = local.replicas.copies.silent().cloned().collect();
        local.replicas.copies.expect(latest.position, now);
        if silent.is_empty() && local.bytes.is_none() {
            return env.alarm_in(&self.name, patience);
        }
        local.replicas.failed_at = now;
        local.replicas.slow.append(&mut local.replicas.refused);
        local.replicas.slow.extend(silent.iter().cloned());
        let mut targets = self.replica_targets(env);
        let Some(local) = &mut self.local else { return };
        if targets.iter().any(|to| local.replicas.slow.contains(to)) {
            // All have had their turn: from the beginning, and the last ones once more at the end.
            local.replicas.slow = silent;
            targets = self.replica_targets(env);
        }
        let Some(local) = &mut self.local else { return };
        let others = local.replicas.copies.to != targets;
        local.replicas.copies.to = targets;
        let (bytes, spec) = (local.bytes.clone(), local.spec.clone());
        if others {
            self.load_pins(env);
        }
        match bytes {
            Some(state) => {
                self.keep(env, &spec, latest.clone(), state.clone(), None);
                self.deliver_loaded(env, &latest, &state);
            }
            None => env.push(Action::Load { header: latest }),
        }
        env.alarm_in(&self.name, patience);
    }

    /// My newest commit is on the disk, and there is no replica to wait for.
    pub(crate) fn stored_alone(&mut self, env: &mut Env, header: &Header) {
        let Some(local) = &mut self.local else { return };
        if local.latest.as_deref() == Some(header)
            && local.replicas.copies.to.is_empty()
            && matches!(local.doing, Doing::Running | Doing::Kept(_))
            && local.bytes.take().is_some()
        {
            self.replicated(env, header.position);
        }
    }
}
