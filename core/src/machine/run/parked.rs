//! Paused, parked and quarantined tasks: this node owns them, but does not run them until they are resumed or can run.

use crate::branch::{Branches, Header};
use crate::claim::{Claim, Phase, RunCommand, Spec};
use crate::declared::UNDECLARED;
use crate::ids::{Name, SessionId};
use crate::interface::{Cause, Notice};
use crate::limits;
use crate::machine::activity::Activity;
use crate::machine::begin::recover::FETCH_RETRY_INTERVAL;
use crate::machine::local::Purpose;
use crate::machine::phases::StoppedPhase;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::message::Message;
use crate::undo::UndoStage;

impl Task {
    /// Cancels, pauses or parks a newly claimed task that is not to run. Returns false if the task's state must be
    /// found first, either to run the task or to replicate what may be its last copy.
    pub(crate) fn cancel_or_suspend(&mut self, env: &mut Env) -> bool {
        if self.cancel_on_arrival(env) {
            return true;
        }
        let Some(local) = &self.local else { return true };
        let held = self.branches.get(&local.draft.run);
        let is_here = held.is_some_and(|held| held.best_from(local.prior.floor.as_ref()).is_some());
        // Only its newest state tells whether a cancelled run has undos.
        let is_known =
            (is_here || !local.prior.checkpointed) && self.current_command() != RunCommand::Cancel;
        is_known && self.suspend_if_needed(env)
    }

    /// Pauses or parks a task that is not to run, once the search for its state is over. Returns whether it did.
    pub(crate) fn suspend_if_needed(&mut self, env: &mut Env) -> bool {
        let Some(local) = &self.local else { return true };
        let (phase, note) = match (self.current_command(), &local.arrival.keep_as) {
            (_, Some(keep)) if keep.waits_for_resume() => {
                let note = Some(local.draft.failed_undo_note()).filter(|note| !note.is_empty());
                (
                    keep.clone(),
                    note.unwrap_or_else(|| "it is parked until `resume` is called".to_owned()),
                )
            }
            (RunCommand::Pause, _) => (StoppedPhase::PAUSED, String::new()),
            (_, Some(keep)) => (keep.clone(), self.why_parked(env, local)),
            (_, None) if self.is_undeclared_here(env, &local.spec) => {
                self.park(env, false, UNDECLARED);
                return true;
            }
            (_, None) => return false,
        };
        self.suspend_as(env, phase, note);
        true
    }

    /// Like `Task::set_stopped_phase`, but also emits a notice if the task is parked or quarantined.
    pub(crate) fn suspend_as(&mut self, env: &mut Env, phase: StoppedPhase, note: String) {
        let note = match self.local.as_deref() {
            Some(local) if *phase == Phase::Quarantined => self.why_quarantined(local),
            _ => note,
        };
        self.set_stopped_phase(env, phase.clone(), note.clone());
        match *phase {
            Phase::Quarantined => {
                env.isolated_retries.on_quarantined(&self.name, env.now.at);
                env.notify(Notice::Quarantined { name: self.name.clone(), why: note });
            }
            Phase::Parked { .. } => {
                env.notify(Notice::Parked { name: self.name.clone(), why: note });
            }
            _ => {}
        }
    }

    /// Keeps the task in `phase` without running it, and publishes the claim.
    pub(crate) fn set_stopped_phase(&mut self, env: &mut Env, phase: StoppedPhase, note: String) {
        let Some(local) = &mut self.local else { return };
        local.draft.note = limits::clipped(note, Claim::MAX_NOTE);
        local.activity = Activity::Kept(phase);
        local.parking.get_or_insert_default().since = Some(env.now.at);
        // A parked task is replicated like a running one, because this may be the last copy.
        if local.latest.is_none() {
            let branches = self.branches.get(&local.draft.run);
            local.latest = branches
                .and_then(|b| b.best_from(local.draft.floor.as_ref()))
                .cloned()
                .map(Into::into);
        }
        self.store_run_record(env);
        self.publish(env);
    }

    /// Parks the task until a node can run it, or with `until_resumed` until a later `resume`.
    pub(crate) fn park(&mut self, env: &mut Env, until_resumed: bool, why: &str) {
        self.record_command_version();
        self.suspend_as(env, StoppedPhase::parked(until_resumed), why.to_owned());
    }

    /// Starts a paused or parked task here. If this node cannot take it, parks it for a node that can.
    pub(super) fn unpark(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let (spec, version) = (local.spec.clone(), self.state_version(local));
        if self.may_take(env, &spec, version) {
            // Put an isolated retry in the claim that peers are asked about, because gossip may not outrun a crash.
            let purpose =
                if local.needs_isolated_retry() { Purpose::IsolatedRetry } else { Purpose::Run };
            // Claim a new epoch, because a task never starts twice under one.
            return self.claim_kept(env, spec, purpose);
        }
        let why = self.why_parked(env, local);
        // The task was resumed after some builds failed to read it, so offer it to a peer even with such a build.
        if local.draft.unreadable_by.is_some()
            && local.handover.is_none()
            && self.offer_to_best_node(env)
        {
            return self.record_command_version();
        }
        self.edit_local(|local| local.draft.state_lost = false);
        self.park(env, false, &why);
    }

    /// Claims a parked task again. A task suspected of crashes stops waiting for an isolated retry, for any `purpose`.
    pub(crate) fn unpark_for(&mut self, env: &mut Env, spec: Spec, purpose: Purpose) {
        self.dequeue_suspect(env, purpose);
        self.claim_kept(env, spec, purpose);
    }

    /// Claims a paused or parked task again. If it never ran here, the session that handed it over is remembered,
    /// because that session may still have the store's grant long after gossip dropped its claim (Rule 30).
    fn claim_kept(&mut self, env: &mut Env, spec: Spec, purpose: Purpose) {
        let handed_over = self.local.as_deref().filter(|local| {
            env.config.is_in_store(&spec.kind)
                && local.loop_state.start_epoch.is_none()
                && local.arrival.cause != Cause::Crash
        });
        let source = handed_over.and_then(|local| local.arrival.from.clone());
        self.claim(env, spec, Cause::Unparked, purpose);
        self.edit_local(|local| local.arrival.from = local.arrival.from.take().or(source));
    }

    /// Whether the task is parked because its state is lost, and no other node owns it.
    fn is_state_lost(&self, env: &Env) -> bool {
        let mut others = self.claims.iter().filter(|claim| claim.session != env.config.me);
        let is_held = others.any(|claim| claim.phase.holds_name() && !env.is_void(claim));
        !is_held
            && self.local.as_deref().is_some_and(|local| {
                *local.phase() == (Phase::Parked { until_resumed: true })
                    && matches!(local.activity, Activity::Kept(_))
                    && (local.draft.state_lost || local.latest.is_none())
                    && local.handover.is_none()
            })
    }

    /// Asks all peers again for a lost state, because its holder may only have been unreachable or fenced. Also called
    /// when a node returns.
    fn search_lost_state(&mut self, env: &mut Env) {
        let (now, every) = (env.now.at, env.config.timing.silence_floor);
        let Some(local) = &mut self.local else { return };
        let (run, floor) = (local.draft.run, local.draft.floor.as_ref());
        // This node may have a checkpoint that the previous owner lacked.
        let held = self.branches.get(&run);
        if held.is_some_and(|held| held.best_from(floor).is_some()) {
            return self.unpark(env);
        }
        let parking = local.parking.get_or_insert_default();
        if parking.asked_at.is_some_and(|asked| now.since(asked) < FETCH_RETRY_INTERVAL) {
            return env.set_alarm_in(&self.name, FETCH_RETRY_INTERVAL);
        }
        parking.asked_at = Some(now);
        let live: Vec<SessionId> = env.members.live().cloned().collect();
        env.send_all(&live, &Message::FindState { name: self.name.clone(), run });
        env.set_alarm_in(&self.name, every);
    }

    /// Unparks a task whose state was lost, if a peer reports a checkpoint that descends from the last confirmed one.
    pub(crate) fn unpark_if_state_found(&mut self, env: &mut Env, headers: &[Header]) {
        if !self.is_state_lost(env) {
            return;
        }
        let floor = self.local.as_deref().and_then(|local| local.draft.floor.clone());
        let mut found = Branches::default();
        headers.iter().take(Branches::MAX).for_each(|header| drop(found.admit(header.clone())));
        if found.best_from(floor.as_ref()).is_some() {
            self.unpark(env);
        }
    }

    /// Starts a parked task here, or offers it to a node that can run it.
    pub(crate) fn evaluate_parked(&mut self, env: &mut Env) {
        if self.is_state_lost(env) {
            return self.search_lost_state(env);
        }
        let Some(local) = &self.local else { return };
        if local.is_kept_unoffered() && !local.phase().is_suspended() {
            // The task had stopped for a move, and the offer was withdrawn.
            return self.on_no_target(env);
        }
        if !(local.is_kept_unoffered() && local.is_parked()) {
            return;
        }
        let version = self.state_version(local);
        let spec = local.spec.clone();
        self.evaluate_unreadable_args(env);
        if self.may_take(env, &spec, version) {
            if self.queue_if_suspect(env) {
                return;
            }
            return self.unpark_for(env, spec, Purpose::Run);
        }
        if self.is_full_here(env, &spec) {
            env.scheduler.waiting_for_slot.insert(self.name.clone());
        }
        if !self.offer_to_best_node(env) {
            self.try_older_version(env);
        }
    }

    /// Falls back to a checkpoint of an older state version, if the task was parked for a failure timeout and no live
    /// node reads the newest. That checkpoint must contain all confirmed work. The newest state stays as a branch.
    fn try_older_version(&mut self, env: &mut Env) {
        let timeout = env.config.timing.silence_floor;
        let Some(local) = &self.local else { return };
        let Some(newest) = self.state_version(local) else { return };
        if UndoStage::of_version(newest).is_some() {
            return;
        }
        let parking = local.parking.as_deref();
        let since = parking.and_then(|parking| parking.since);
        let due = since.unwrap_or(env.now.at) + timeout;
        if env.now.at < due {
            return env.set_alarm(&self.name, due);
        }
        if env.has_reader(&local.spec.kind, newest) {
            return env.set_alarm_in(&self.name, timeout);
        }
        let (spec, floor) = (local.spec.clone(), local.draft.floor.clone());
        let mut known =
            parking.map(|parking| parking.found_checkpoints.clone()).unwrap_or_default();
        self.checkpoints(spec.run).for_each(|h| drop(known.admit(h.clone())));
        let read = |version: u32| version != newest && env.has_reader(&spec.kind, version);
        let Some(older) = known.best_readable(floor.as_ref(), read).cloned() else { return };
        if self.may_take(env, &spec, Some(older.state_version)) {
            return self.claim(env, spec, Cause::Unparked, Purpose::RunOlderVersion);
        }
        let here = self.has_checkpoint(&older);
        env.report_older_version(&self.name, newest, &older);
        if let Some(local) = &mut self.local {
            local.latest = here.then(|| older.into());
            local.latest_state = None;
        }
        if !self.offer_to_best_node(env) {
            env.set_alarm_in(&self.name, timeout);
        }
    }
}

impl Machine {
    pub(crate) fn schedule_kept_and_running(&mut self) {
        let kept = self.tasks.local_names(|local| {
            matches!(local.activity, Activity::Kept(_) | Activity::Running) || local.finishes_step()
        });
        self.env.scheduler.deferred.extend(kept);
    }
}

impl Env {
    pub(crate) fn report_older_version(&mut self, name: &Name, newest: u32, older: &Header) {
        let fallback = format!(
            "continued from its last checkpoint of version {}: no live node reads version {newest}",
            older.state_version
        );
        self.notify(Notice::StateLost { name: name.clone(), fallback });
    }
}
