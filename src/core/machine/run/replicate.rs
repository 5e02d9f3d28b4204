//! Checkpoints on their way to their replicas, and as a replica's keeper (Rules 19 and 20).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use super::Env;
use super::local::{Doing, Local, Why};
use super::recover::transfer_time;
use super::task::Task;
use crate::rules::branch::{Admission, Ancestor, Header, Position, higher};
use crate::rules::claim::{Claim, Phase, Spec};
use crate::rules::deaths;
use crate::rules::ids::{RunId, SessionId};
use crate::rules::io::{Action, Notice};
use crate::rules::lease::Epoch;
use crate::rules::limits;
use crate::rules::members::Peer;
use crate::rules::message::{Message, Rejection};
use crate::rules::placement;

/// Bound on runs of a name of which checkpoints are held.
pub(super) const MAX_RUNS: usize = 4;

impl Task {
    pub(super) fn on_committed(
        &mut self,
        env: &mut Env,
        header: Header,
        state: Bytes,
        forced: bool,
    ) {
        let targets = self.replica_targets(env);
        let Some(local) = self.local.as_deref_mut() else { return };
        if !local.runs() || header.run != local.claim.run {
            return;
        }
        local.latest = Some(header.clone());
        local.went_on = env.now.at;
        local.claim.failed = None;
        // An answer to it may come much later.
        let ran = env.now.at.since(local.since);
        if local.past.is_none() && ran >= env.proof(local, header.len) {
            local.past = Some(header.position);
        }
        if forced {
            local.forced = Some(header.position);
        }
        let spec = local.spec.clone();
        let others = local.keepers.chosen != targets;
        self.keep(env, &spec, header.clone(), state.clone(), None);
        self.replicate_now(env, targets, &header, &state);
        if others {
            self.load_pins(env);
        }
    }

    /// The newest commit of a task goes to those that are to keep it.
    pub(super) fn replicate_now(
        &mut self,
        env: &mut Env,
        targets: Vec<SessionId>,
        header: &Header,
        state: &Bytes,
    ) {
        let Some(local) = self.local.as_deref_mut() else { return };
        // One that waits for its answers is not forgotten over those that follow.
        let waits = local.keepers.chosen == targets
            && local.keepers.lacking(local.keepers.expected.1).next().is_some();
        if !waits {
            local.keepers.expected = (env.now.at, header.position);
        }
        // Without replicas the disk alone counts, and what it refuses is tried again; so is what is waited for.
        let alone = targets.is_empty() && env.config.durable;
        let waited_for = local.forced == Some(header.position);
        local.bytes = (alone || waited_for).then(|| state.clone());
        local.keepers.chosen.clone_from(&targets);
        self.deliver_loaded(env, header, state);
        if targets.is_empty() && !alone {
            self.replicated(env, header.position);
        }
        env.alarm_in(&self.name, env.config.timing.silence_floor);
    }

    /// The next `replicas` nodes of the name's rendezvous order. Cordoned ones, which may be the next to
    /// go, come after those that are up, then for a draining node those that are joining, and those that may be
    /// dead for all that it has heard, and before these those that do not answer. Whose store has failed comes last.
    pub(super) fn replica_targets(&self, env: &Env) -> Vec<SessionId> {
        let outlasts = env.outlasting();
        let keeps = env.members.iter().filter(|(_, peer)| outlasts(peer));
        let mut order = placement::rendezvous(&self.name, keeps.map(|(session, _)| session));
        let local = self.local.as_deref();
        order.sort_by_key(|session| {
            let peer = env.members.get(session);
            let (up, keeps) = (peer.is_some_and(Peer::is_up), peer.is_some_and(Peer::keeps));
            let refused = local.is_some_and(|local| local.keepers.refused.contains(*session));
            let slow = local.is_some_and(|local| local.keepers.slow.contains(*session));
            (refused, env.is_doubted(session), slow, !up, !keeps)
        });
        order.into_iter().take(env.config.replicas).cloned().collect()
    }

    pub(super) fn on_checkpoint_reply(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        run: RunId,
        position: Position,
        result: Result<(), Rejection>,
    ) {
        env.drain_answered(from);
        if result.is_ok() {
            self.owed_acked(from, position);
        }
        self.relief_answered(env, from, run, position, &result);
        let Some(local) = self.local.as_deref_mut() else { return };
        if local.claim.run != run {
            return;
        }
        match result {
            // Of a branch that went along: it says nothing of this line.
            Ok(()) if local.latest.as_ref().is_none_or(|latest| position > latest.position) => {}
            Ok(()) => {
                // One that is neither may have been told meanwhile that it need not keep it.
                let target = local.hand.as_ref().is_some_and(|hand| hand.to == *from);
                local.keepers.stand_in(from, position);
                if target || local.keepers.chosen.contains(from) {
                    local.keepers.acknowledged(from, position);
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
                local.keepers.refused.insert(from.clone());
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
    fn nobody_keeps(&mut self, env: &mut Env) {
        let targets = self.replica_targets(env);
        let Some(local) = self.local.as_deref() else { return };
        let Some(latest) = &local.latest else { return };
        let refused = targets.iter().all(|target| local.keepers.refused.contains(target));
        if refused && self.is_stored(latest) && local.forced.is_some() {
            let position = latest.position;
            self.replicated(env, position);
        }
    }

    /// Whether this node's own store has a checkpoint.
    pub(super) fn is_stored(&self, header: &Header) -> bool {
        // One that could not be written is not held.
        let branches = self.held.get(&header.run);
        branches.is_some_and(|branches| branches.iter().any(|kept| kept == header))
            && !self.writing.contains_key(&writing(header))
    }

    /// Whether the newest state of a task that this node has, or has let go of, outlasts it on its disk. Of one that
    /// has committed nothing yet that is the record of its run, which was given to the disk when it began.
    pub(super) fn is_on_disk(&self, env: &Env) -> bool {
        let Some(local) = self.local.as_deref().filter(|_| env.config.durable) else {
            return false;
        };
        let recorded = || !local.claim.checkpointed && self.held.contains_key(&local.claim.run);
        self.newest_here(local).map_or_else(recorded, |newest| self.is_stored(newest))
    }

    /// Whether that is still being written, and nobody else has it.
    pub(super) fn is_being_stored(&self, env: &Env, local: &Local) -> bool {
        let mine = local.claim.phase.is_held() || local.claim.phase == Phase::Released;
        let newest = self.newest_here(local);
        env.config.durable
            && mine
            && newest.is_some_and(|newest| self.writing.contains_key(&writing(newest)))
            && env.holders(local) == 0
    }

    /// The last commit of a task; or what is held here, where it has made none on this node.
    pub(super) fn newest_here<'a>(&'a self, local: &'a Local) -> Option<&'a Header> {
        let held = || self.held.get(&local.claim.run)?.best_from(local.prior.floor.as_ref());
        local.latest.as_ref().or_else(held)
    }

    /// A commit has reached a replica (or there is none to reach): the claim says so before the
    /// task is told.
    fn replicated(&mut self, env: &mut Env, position: Position) {
        let durable = env.config.durable;
        let Some(local) = self.local.as_deref_mut() else { return };
        let keepers = &local.keepers;
        let holders = keepers.chosen.iter().filter(|to| keepers.has(to, position));
        let holders: Vec<SessionId> = holders.cloned().collect();
        let wanted = keepers.willing();
        let (replicas, mut changed) = (holders.len(), false);
        let mut obsolete: Vec<SessionId> = Vec::new();
        let latest = local.latest.clone();
        let outlasts = replicas > 0 || (wanted == 0 && durable);
        let done_here = outlasts && local.began > Epoch(0) && position.epoch >= local.began;
        if outlasts {
            changed |= !std::mem::replace(&mut local.claim.checkpointed, true);
        }
        let tried = local.claim.deaths.is_on_trial();
        let revision = deaths::revision(&env.config.record.revision);
        let blamed = local.claim.strikes > 0 || local.claim.deaths.mark(revision).is_some();
        let mut forgiven = false;
        if done_here && blamed && local.past.is_some_and(|past| position >= past) {
            // Whoever takes it over next may not find that, nor who takes it after them (Rule 28).
            local.claim.forgive(Some(revision));
            changed = true;
            forgiven = true;
        }
        // It went on without what the floor names: from here on this is what must not be lost (Rule 20).
        let lost = |floor: &Ancestor| latest.as_ref().is_some_and(|mine| !mine.contains(floor));
        if done_here && local.claim.floor.as_ref().is_some_and(lost) {
            let writer = env.config.me.clone();
            let point = Ancestor { epoch: position.epoch, writer, seq: position.seq };
            local.claim.floor = higher(local.claim.floor.take(), Some(point));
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
            if wanted > 0 && local.claim.replicas != nodes {
                for old in std::mem::replace(&mut local.claim.replicas, nodes) {
                    obsolete.extend(env.members.session_of(&old).cloned());
                }
                changed = true;
            }
        }
        if let Some(forced) = local.forced
            && position >= forced
            && (replicas > 0 || wanted == 0)
        {
            local.forced = None;
            let is_latest = latest.as_ref().is_some_and(|latest| latest.position == position);
            let held_for_it = is_latest && matches!(local.doing, Doing::Running);
            local.bytes.take_if(|_| held_for_it);
            if replicas > 0 || durable {
                let point = Ancestor {
                    epoch: forced.epoch,
                    writer: env.config.me.clone(),
                    seq: forced.seq,
                };
                local.claim.floor = higher(local.claim.floor.take(), Some(point));
                changed = true;
            }
        }
        if changed && local.claim.phase.is_held() {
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
            env.trials.due = true;
        }
    }

    /// These need keep no copy any more of what this checkpoint contains, itself included: none of them counts as a
    /// holder from now on.
    pub(super) fn tell_obsolete(&mut self, env: &mut Env, old: Vec<SessionId>, header: &Header) {
        for old in old {
            if let Some(local) = self.local.as_deref_mut() {
                local.keepers.acked.remove(&old);
            }
            env.send(&old, Message::Obsolete { header: header.clone() });
        }
    }

    /// Membership changed: commits go to other nodes from now on, the newest at once.
    pub(super) fn look_replicas(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref() else { return };
        if !matches!(local.doing, Doing::Running | Doing::Kept | Doing::Stopping(_)) {
            return;
        }
        // What is about to go has a target; until that has the state, somebody who stays must.
        let leaving = local.hand.is_some() || matches!(local.doing, Doing::Stopping(_));
        if leaving && env.holders(local) > 0 {
            return;
        }
        let targets = self.replica_targets(env);
        let Some(local) = self.local.as_deref_mut() else { return };
        if local.keepers.chosen == targets && local.latest.is_some() {
            return self.look_unacknowledged(env);
        }
        let Some(latest) = local.latest.clone() else { return };
        let missing = targets.iter().any(|new| !local.keepers.has(new, latest.position));
        if std::mem::take(&mut local.fresh) && missing {
            env.agenda.later.insert(self.name.clone());
            return;
        }
        local.keepers.chosen = targets;
        local.keepers.expected = (env.now.at, latest.position);
        let waits = local.keepers.chosen.is_empty() && local.forced.is_some();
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
        let Some(local) = self.local.as_deref_mut() else { return };
        let Some(latest) = local.latest.clone() else { return };
        if local.keepers.lacking(latest.position).next().is_none() && local.bytes.is_none() {
            return;
        }
        let patience = env.config.timing.silence_floor.max(transfer_time(latest.len));
        let (since, expected) = local.keepers.expected;
        if now < since + patience {
            return env.alarm(&self.name, since + patience);
        }
        let silent: BTreeSet<SessionId> = local.keepers.lacking(expected).cloned().collect();
        local.keepers.expected = (now, latest.position);
        if silent.is_empty() && local.bytes.is_none() {
            return env.alarm_in(&self.name, patience);
        }
        local.keepers.slow.append(&mut local.keepers.refused);
        local.keepers.slow.extend(silent.iter().cloned());
        let mut targets = self.replica_targets(env);
        let Some(local) = self.local.as_deref_mut() else { return };
        if targets.iter().any(|to| local.keepers.slow.contains(to)) {
            // All have had their turn: from the beginning, and the last ones once more at the end.
            local.keepers.slow = silent;
            targets = self.replica_targets(env);
        }
        let Some(local) = self.local.as_deref_mut() else { return };
        let others = local.keepers.chosen != targets;
        local.keepers.chosen = targets;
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
    fn stored_alone(&mut self, env: &mut Env, header: &Header) {
        let Some(local) = self.local.as_deref_mut() else { return };
        if local.latest.as_ref() == Some(header)
            && local.keepers.chosen.is_empty()
            && matches!(local.doing, Doing::Running | Doing::Kept)
            && local.bytes.take().is_some()
        {
            self.replicated(env, header.position);
        }
    }

    pub(super) fn on_checkpoint(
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
        // Of what was let go gossip tells, and forgets it in time; this may have been long on its way.
        let is_old = self.claims.epoch().is_some_and(|seen| seen > claim.epoch);
        if claim.session == *from && !claim.phase.is_free() && !is_old {
            self.learn_claim(env, claim.clone());
            self.blame.heard = Some(env.now.at.back(in_step));
        }
        self.revoke_failure(env);
        let reply = |result| Message::CheckpointReply { name: name.clone(), run, position, result };
        if !self.admits(env) {
            let why = "as many names as allowed are known here".to_owned();
            return env.send(from, reply(Err(Rejection::Unavailable(why))));
        }
        if let Some(over) = self.over_run(env, &claim) {
            return env.send(from, reply(Err(Rejection::Superseded(Box::new(over)))));
        }
        self.learn(env, spec.clone());
        // A zombie is told who has the name now; what it wrote is kept all the same, as a branch.
        let zombie = self
            .claims
            .owner()
            .filter(|owner| {
                owner.run == run
                    && owner.epoch > position.epoch
                    && owner.session != *from
                    && owner.phase.is_held()
                    // What it hands over is not a zombie's.
                    && !matches!(&owner.phase, Phase::Incoming { from: source } if source == from)
                    && !env.is_void(owner)
            })
            .cloned();
        let written = writing(&header);
        let is_first = !self.held.contains_key(&run);
        let kept = self.keep(env, &spec, header, state, Some(from.clone()));
        if is_first {
            // With what is wanted of it.
            self.keep_run(env);
        }
        match kept {
            // One that is still being written is answered when it is.
            Admission::Known if self.writing.contains_key(&written) => {}
            Admission::Known => env.send(from, reply(Ok(()))),
            Admission::Full => {
                let why = "too many unreconciled branches of this run are kept here".to_owned();
                env.send(from, reply(Err(Rejection::Unavailable(why))));
            }
            _ => {}
        }
        if let Some(zombie) = zombie {
            env.send(from, reply(Err(Rejection::Superseded(Box::new(zombie)))));
        }
    }

    /// The claim that shows that a run is over: its end, or a newer run that has won.
    fn over_run(&self, env: &Env, writer: &Claim) -> Option<Claim> {
        if let Some(end) = self.kept_end(env, writer) {
            return Some(end.clone());
        }
        self.claims
            .iter()
            .find(|claim| claim.ends(writer) || (claim.run > writer.run && claim.has_won()))
            .cloned()
    }

    /// Admits a checkpoint to its run's branches and stores it.
    pub(super) fn keep(
        &mut self,
        env: &mut Env,
        spec: &Spec,
        header: Header,
        state: Bytes,
        from: Option<SessionId>,
    ) -> Admission {
        // A copy may run on for a step after its node has heard of the end, which no store gives up for it.
        let over = |end: &Claim| {
            let above = end.phase == Phase::Failed && header.position.epoch > end.epoch;
            end.run == header.run && !above
        };
        if self.end.as_deref().is_some_and(|end| over(&end.claim)) {
            return Admission::Known;
        }
        if !self.has_room_for_run(env, header.run) {
            return Admission::Full;
        }
        self.claims.raise(header.position.epoch);
        let branches = self.held.entry(header.run).or_default();
        let admission = branches.admit(header.clone());
        let header_writer = header.writer.clone();
        if let Admission::Kept { superseded } = &admission {
            let run = header.run;
            self.writing.insert(writing(&header), superseded.clone());
            // What it contains goes with its being stored.
            env.push(Action::Store { spec: spec.clone(), header, state, from });
            self.note_pins(env, run);
            if header_writer != env.config.me {
                self.note_branches(env);
            }
        }
        admission
    }

    /// Makes room for the checkpoints of one more run of a name, where that needs be: the lowest run
    /// gives way that does not stand.
    fn has_room_for_run(&mut self, env: &mut Env, run: RunId) -> bool {
        let runs = &self.held;
        if runs.contains_key(&run) || runs.len() < MAX_RUNS {
            return true;
        }
        // Where none stands, what is held may be all that is left of the name.
        let Some(stands) = self.standing_run() else { return false };
        let least = runs.keys().copied().find(|held| *held != stands);
        let Some(least) = least.filter(|least| *least < run || run == stands) else { return false };
        self.held.remove(&least);
        self.outdated.remove(&least);
        self.discard(env, least);
        true
    }

    pub(super) fn on_stored(
        &mut self,
        env: &mut Env,
        header: Header,
        from: Option<SessionId>,
        error: Option<String>,
    ) {
        let (name, run, position) = (header.name.clone(), header.run, header.position);
        let superseded = self.writing.remove(&writing(&header)).unwrap_or_default();
        if error.is_none() {
            // What it contains has gone with that; what was taken in and is not named by its line has not.
            let is_left = |old: &Header| !header.descends_from(old);
            let headers: Vec<Header> = superseded.iter().filter(|h| is_left(h)).cloned().collect();
            if !headers.is_empty() {
                env.push(Action::Discard { name: name.clone(), run, headers });
            }
        }
        if error.is_none() && from.is_none() {
            self.stored_alone(env, &header);
            self.nobody_keeps(env);
        }
        if let Some(why) = &error {
            self.not_stored(&header, superseded);
            let text = format!("a checkpoint of {name} could not be stored: {why}");
            env.tell(Notice::Unstored { text, elsewhere: false });
        }
        if from.is_some() && self.forked.is_some() {
            env.agenda.dirty.insert(name.clone());
            // Whoever wrote it may be gone before it is taken in, and so may this node. Who yields takes nothing in.
            let doing = self.local.as_deref().map(|local| &local.doing);
            if !matches!(doing, None | Some(Doing::Stopping(Why::Yield { .. } | Why::Lost))) {
                self.load_pins(env);
            }
        }
        // Who was told meanwhile that it need not keep it does not say that it does.
        let held = self.held.get(&run);
        let is_held = held.is_some_and(|kept| kept.iter().any(|kept| kept.descends_from(&header)));
        if let Some(from) = from.filter(|_| is_held || error.is_some()) {
            let unavailable = |why| Err(Rejection::Unavailable(limits::clipped(why, limits::TEXT)));
            let result = error.map_or(Ok(()), unavailable);
            env.send(&from, Message::CheckpointReply { name, run, position, result });
        }
    }

    /// Not stored is not held, nobody must rely on it; and what it took the place of still is.
    fn not_stored(&mut self, header: &Header, superseded: Vec<Header>) {
        let mut later = self.writing.iter_mut().filter(|((of, ..), _)| *of == header.run);
        if let Some((_, before)) = later.find(|(_, before)| before.contains(header)) {
            before.retain(|old| old != header);
            return before.extend(superseded);
        }
        if let Some(branches) = self.held.get_mut(&header.run) {
            branches.drop_exact(header);
            superseded.into_iter().for_each(|old| drop(branches.admit(old)));
        }
    }

    /// The newest checkpoint of a branch cannot be read: the one before it stands for the branch.
    pub(super) fn on_fell_back(&mut self, damaged: &Header, to: Header) {
        self.claims.raise(to.position.epoch);
        let branches = self.held.entry(to.run).or_default();
        branches.drop_exact(damaged);
        branches.admit(to);
    }

    /// Others hold what I hold, and more.
    pub(super) fn on_obsolete(&mut self, env: &mut Env, header: &Header) {
        if self.needs_what_it_holds(header) {
            return;
        }
        let Some(branches) = self.held.get_mut(&header.run) else { return };
        let mut headers = branches.drop_replaced(header);
        let replaced = !headers.is_empty();
        if branches.is_empty() {
            self.held.remove(&header.run);
            // With the last one goes the run, and with it a revoked failure that lies beside them.
            if self.end.as_deref().is_none_or(|end| end.claim.run != header.run) {
                headers.clear();
            }
        }
        if replaced {
            let (name, run) = (header.name.clone(), header.run);
            env.push(Action::Discard { name, run, headers });
        }
    }

    /// Whether the task is here, under a higher epoch: who lost it may not know so yet, and takes the winner for a
    /// replica that need not keep the loser's branch.
    fn needs_what_it_holds(&self, header: &Header) -> bool {
        self.local.as_deref().is_some_and(|local| {
            let is_live = !matches!(local.doing, Doing::Over { .. });
            is_live && local.claim.run == header.run && local.claim.epoch >= header.position.epoch
        })
    }
}

/// Tells one checkpoint from any other.
pub(super) fn writing(header: &Header) -> Written {
    (header.run, header.position, header.writer.clone())
}

/// Which checkpoint of a task it is.
pub(super) type Written = (RunId, Position, SessionId);
