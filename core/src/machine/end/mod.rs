//! A task's loop stops, or its run ends (Rules 12 and 15).
//!
//! Start at `Task::stop_for` and `Task::end`. A loop that was told to stop is in `Activity::Stopping`. A run's *end* is
//! its terminal claim with its output. It is stored and replicated in `Ending`, and then published in `Closed`.
//!
//! `outputs.rs` maintains the end's copies, `records.rs` adds a flow's record, `retry.rs` continues a failed run,
//! `aside.rs` keeps a failure under a second name, `failures.rs` keeps it until it is resolved, and `cleanup.rs`
//! removes expired records. `retire.rs` replaces the end with a tombstone, which `archiving.rs` keeps, `exchange.rs`
//! and `reminders.rs` send to new peers, and `restore.rs` turns back into an end.
//!
//! # Entry points
//!
//! The rest of the machine calls only these methods. `tests/entry_points.rs` checks the list.
//!
//! - `mod.rs`: `Task::{stop_for, on_stopped, on_unstoppable, on_ended, on_stuck, end, is_ending, evaluate_ending,
//!   on_stored_end, on_ended_reply, on_end_from_peer, is_retained, current_command}`
//! - `archiving.rs`: `Env::{tombstone, archive, unarchive, announce_retired, send_due_tombstones, flush_tombstones}`,
//!   `Machine::{archived_kind, tick_archive}`
//! - `aside.rs`: `Machine::set_failure_aside`
//! - `cleanup.rs`: `Task::{republish_end, end_covering, set_end, drop_end, discard_run, is_failure_revoked,
//!   has_passed_failure, is_failure_contested, revoke_failure, on_loaded_last_state, evaluate_cleanup,
//!   forget_if_unused, forget}`
//! - `exchange.rs`: `Env::{tick_archive_exchange, offer_archive_for_drain, must_pass_archive_on, lacks_archive,
//!   on_archive_offer, pull_archive, on_archive_pull}`, `Machine::on_archive_page`
//! - `outputs.rs`: `Task::{start_replicating_end, end_copies, evaluate_end_copies, run_with_output,
//!   uninformed_publisher, on_loaded_end}`, `Machine::{schedule_end_copies, tick_end_copies}`
//! - `records.rs`: `Task::{on_flow_record, commands}`
//! - `reminders.rs`: `Task::tombstone_wait_until`, `Env::tick_tombstone_relay`
//! - `restore.rs`: `Task::{absorb_late_gossip, unretire_for_claim, restore_end_of_run, restore_end, last_tombstone}`,
//!   `Env::is_archived`
//! - `retire.rs`: `Task::{is_in_store, update_end_counts, published_end_at, retire_if_due, on_loaded_for_retirement,
//!   make_tombstone, retire, purge_if_stopped, has_continued_past_tombstone}`, `Env::{may_retire, has_name_capacity,
//!   exempt_name_count}`, `Machine::{on_tombstones, tick_retirement}`
//! - `retry.rs`: `Task::{on_retry, continue_failed_run}`

pub(crate) mod archiving;
mod aside;
mod cleanup;
mod exchange;
pub(crate) mod failures;
pub(crate) mod outputs;
mod records;
mod reminders;
mod restore;
pub(crate) mod retire;
mod retry;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use self::outputs::End;
use crate::actors::{DELETED_NOTE, DELETED_OUTPUT};
use crate::branch::Header;
use crate::claim::{Claim, Phase, RunCommand, Spec};
use crate::declared::UNDECLARED;
use crate::ids::{RunId, SessionId};
use crate::interface::{Action, CallError, Cause, Notice, Outcome, Stop, Stuck};
use crate::lease::Epoch;
use crate::limits;
use crate::machine::Env;
use crate::machine::activity::{Activity, StopReason};
use crate::machine::copies::{Copies, END_POSITION};
use crate::machine::local::Local;
use crate::machine::phases::{FinalPhase, PhaseSubset, StoppedPhase};
use crate::machine::task::Task;
use crate::message::Message;
use crate::planted::{Bug, planted};
use crate::stored::StoredEnd;
use crate::timeline::FlowRecord;

impl Task {
    /// Tells the task's loop to stop. If no loop runs, acts on `why` at once.
    pub(crate) fn stop_for(&mut self, env: &mut Env, why: StopReason, grace: Duration) {
        let has_waited = self.local.as_deref().is_some_and(Local::finishes_step);
        let is_urgent =
            matches!(why, StopReason::Lost | StopReason::Yield { .. } | StopReason::Cancel);
        if is_urgent {
            self.overrule_protection();
        }
        let Some(local) = &mut self.local else { return };
        match &mut local.activity {
            Activity::Running => {
                local.activity = Activity::Stopping(why);
                env.push(Action::Stop { name: self.name.clone(), how: Stop::AtStepEnd { grace } });
            }
            Activity::Stopping(current) => {
                // Any reason replaces a transfer or a reconciliation, and `Lost` and `Cancel` replace any reason.
                let hurry = matches!(current, StopReason::Transfer | StopReason::Reconcile);
                if hurry
                    || (has_waited && is_urgent)
                    || matches!(why, StopReason::Lost | StopReason::Cancel)
                {
                    *current = why;
                } else if why != StopReason::Release {
                    return;
                }
                // The loop keeps the earlier of its two deadlines.
                env.push(Action::Stop { name: self.name.clone(), how: Stop::AtStepEnd { grace } });
            }
            Activity::Settling(_)
            | Activity::Finding(_)
            | Activity::Fetching { .. }
            | Activity::Voting(_)
            | Activity::Reconciling(_)
            | Activity::Kept(_) => {
                self.finish_stop(env, why);
            }
            Activity::Incoming { is_transferred: false, .. } => self.finish_stop(env, why),
            Activity::Incoming { .. }
            | Activity::SendingCheckpoint { .. }
            | Activity::Releasing { .. }
            | Activity::Transferring { .. }
            | Activity::Ending { .. }
            | Activity::Closed { .. } => {}
        }
    }

    pub(crate) fn on_stopped(
        &mut self,
        env: &mut Env,
        epoch: Epoch,
        final_checkpoint: Option<(Header, Bytes)>,
        lost: Option<Duration>,
    ) {
        let Some(local) = &self.local else { return };
        if !local.is_loop_epoch(epoch) {
            return;
        }
        let why = match &local.activity {
            Activity::Stopping(why) => why.clone(),
            // The target of the open offer may still take the task.
            _ if local.handover.is_some() => StopReason::Transfer,
            _ => StopReason::Release,
        };
        // An unstoppable step was already counted in `on_unstoppable`.
        let lost = lost.filter(|_| !local.loop_state.is_unstoppable);
        self.keep_final_checkpoint(env, final_checkpoint);
        if let (Some(lost), StopReason::Release | StopReason::Transfer) = (lost, &why) {
            self.record_interrupted_step(env, lost);
        }
        self.finish_stop(env, why);
    }

    /// Acts on the reason for a stop, once none of the task's code runs here.
    fn finish_stop(&mut self, env: &mut Env, why: StopReason) {
        match why {
            StopReason::Transfer => self.send_final_checkpoint(env),
            StopReason::Release => self.replicate_and_release(env),
            StopReason::Yield { to } => self.release_to_winner(env, &to),
            StopReason::Lost => self.close_as_superseded(env),
            StopReason::Reconcile => self.load_branches(env),
            StopReason::Pause => {
                let Some(local) = &mut self.local else { return };
                local.activity = Activity::Kept(StoppedPhase::PAUSED);
                // Store the stop, or the next process would blame the task for a crash of this one (Rule 28).
                self.store_run_record(env);
                self.publish(env);
                self.republish_command(env);
                self.replicate_final_checkpoint(env);
            }
            StopReason::Cancel => self.end_or_undo(env),
        }
    }

    pub(crate) fn on_unstoppable(&mut self, env: &mut Env, epoch: Epoch) {
        let Some(local) = &mut self.local else { return };
        // This event comes twice: when a drain gives up on the task, and from the task's loop.
        if local.is_loop_epoch(epoch) && !local.loop_state.is_unstoppable {
            local.loop_state.is_unstoppable = true;
            env.notify(Notice::Unstoppable { name: self.name.clone() });
            // Publish this node's status at once, because the process may exit next and peers should know why.
            env.status.must_announce = true;
            if env.drain.is_some()
                && matches!(
                    local.activity,
                    Activity::Stopping(StopReason::Release | StopReason::Transfer)
                )
            {
                let lost = env.now.at.since(local.loop_state.progressed_at);
                self.record_interrupted_step(env, lost);
                self.publish(env);
            }
        }
    }

    pub(crate) fn on_ended(
        &mut self,
        env: &mut Env,
        epoch: Epoch,
        outcome: Outcome,
        last: Option<Bytes>,
    ) {
        let Some(local) = &self.local else { return };
        if !local.is_loop_epoch(epoch) {
            return;
        }
        match &local.activity {
            Activity::Stopping(StopReason::Lost) => return self.close_as_superseded(env),
            // Ignore a failure while yielding to a duplicate of the run, which may be past the failed step (Rule 9).
            Activity::Stopping(why @ StopReason::Yield { .. })
                if matches!(outcome, Outcome::Failed(_)) =>
            {
                let why = why.clone();
                return self.finish_stop(env, why);
            }
            _ => {}
        }
        let is_actor = env.config.actor_kinds.contains(&local.spec.kind);
        let (phase, output, note) = match outcome {
            Outcome::Done(output) if is_actor && output == DELETED_OUTPUT => {
                self.edit_local(|local| local.draft.output_expired = true);
                (Phase::Finished, Some(output), DELETED_NOTE.to_owned())
            }
            Outcome::Done(output) if local.may_finish_quietly(env, &output) => {
                return self.finish_quietly(env, output);
            }
            Outcome::Done(output) => (Phase::Finished, Some(output), String::new()),
            Outcome::Failed(error) => (Phase::Failed, last, error),
            Outcome::Cancelled => (Phase::Cancelled, last, String::new()),
        };
        // Forget which builds could not read the args, so that each tries them again after a retry.
        self.edit_local(|local| drop(local.draft.unreadable_by.take_if(|unread| unread.only_args)));
        self.end(env, phase, output, note);
    }

    pub(crate) fn on_stuck(
        &mut self,
        env: &mut Env,
        epoch: Epoch,
        final_checkpoint: Option<(Header, Bytes)>,
        why: Stuck,
    ) {
        if !self.local.as_deref().is_some_and(|local| local.is_loop_epoch(epoch)) {
            return;
        }
        self.keep_final_checkpoint(env, final_checkpoint);
        let Some(local) = &self.local else { return };
        // The task is being given up or cancelled anyway, so do not park it.
        if let Activity::Stopping(
            reason @ (StopReason::Lost | StopReason::Yield { .. } | StopReason::Cancel),
        ) = &local.activity
        {
            let reason = reason.clone();
            return self.finish_stop(env, reason);
        }
        let (until_resumed, why) = match why {
            // Another build may be able to read the state or args, so the run does not wait for `resume`.
            Stuck::UnreadableState(why) => (false, self.record_unreadable(env, why, false)),
            Stuck::UnreadableArgs(why) => (false, self.record_unreadable(env, why, true)),
            Stuck::Unsavable(why) => (true, why),
            Stuck::Undeclared => {
                self.edit_local(|local| local.draft.is_declared = true);
                (false, UNDECLARED.to_owned())
            }
            Stuck::Quarantined(why) => {
                self.withdraw_offer(env);
                return self.quarantine_by_store(env, why);
            }
        };
        self.withdraw_offer(env);
        self.park(env, until_resumed, &why);
        self.replicate_final_checkpoint(env);
    }

    /// Replicates the final checkpoint of a paused or parked task, because no further commit will carry that work.
    fn replicate_final_checkpoint(&mut self, env: &mut Env) {
        let targets = self.replica_targets(env);
        let local =
            self.local.as_deref().filter(|local| matches!(local.activity, Activity::Kept(_)));
        let final_checkpoint = local
            .and_then(|local| local.latest.as_deref().cloned().zip(local.latest_state.clone()));
        if let Some((header, state)) = final_checkpoint {
            self.replicate_now(env, targets, &header, &state);
        }
    }

    fn keep_final_checkpoint(&mut self, env: &mut Env, final_checkpoint: Option<(Header, Bytes)>) {
        if let Some((header, state)) = final_checkpoint.filter(|_| !planted(Bug::Unsealed))
            && let Some(local) = &mut self.local
        {
            let spec = local.spec.clone();
            // Build the flow record now, because a paused flow can be cancelled after its state has left memory.
            local.flow_record = FlowRecord::from_checkpoint(&header, Some(&state)).map(Box::new);
            local.latest = Some(header.clone().into());
            local.latest_state = Some(state.clone());
            self.keep_checkpoint(env, &spec, header, state, None);
        }
    }

    /// Ends this node's run. The end is stored and replicated first, and only then published and reported.
    pub(crate) fn end(&mut self, env: &mut Env, phase: Phase, output: Option<Bytes>, note: String) {
        if phase == Phase::Failed {
            self.outrank_offers(env);
        }
        self.withdraw_offer(env);
        // Outrank any duplicate, which would repeat the work, but not after a failure: it may yet succeed (Rule 9).
        if phase != Phase::Failed {
            self.renumber_run(env, true);
        }
        let (targets, record) = (self.replica_targets(env), self.take_flow_record(env, &phase));
        let Some(local) = &mut self.local else { return };
        let mut waiting: BTreeSet<SessionId> =
            local.replicas.copies.to.iter().filter(|s| !env.members.is_gone(s)).cloned().collect();
        if waiting.is_empty() {
            waiting.extend(targets);
        }
        local.draft.failed_attempts.take_if(|failed| failed.delay.is_some());
        // The mark on a cancelled end tells operators that a retry has a state to continue from.
        local.draft.is_declared &= phase != Phase::Cancelled || output.is_some();
        let mut claim = local.draft.clone().with_phase(phase);
        let Some(phase) = local.activity.phase_as() else { return };
        claim.note = limits::clipped(note, Claim::MAX_NOTE);
        let copies = Copies::new(waiting.iter().cloned(), END_POSITION, env.now.at);
        local.activity = Activity::Ending { phase, output, copies, asked_non_replicas: false };
        local.draft.note.clone_from(&claim.note);
        let run = claim.run;
        self.set_end(env, End { flow_record: record, ..End::new(claim, env.now.at, false) });
        self.forget_runs_up_to(env, run);
        self.store_own_end(env);
        self.send_end_to_replicas(env, waiting);
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.local.as_deref().is_some_and(|local| matches!(local.activity, Activity::Ending { .. }))
    }

    /// Publishes the end once it is stored and replicated, or once the wait has timed out with at least one copy.
    pub(crate) fn evaluate_ending(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let Activity::Ending { copies, asked_non_replicas, .. } = &local.activity else { return };
        let stored = self.end.as_deref().is_some_and(|end| end.is_stored);
        let until = copies.sent_at + env.config.timing.convergence();
        let is_dispensable = |to: &SessionId| {
            env.unresponsive.is_unresponsive(to)
                && self.replica_picker(env).covers(copies.holders(END_POSITION), to)
        };
        if !(stored && copies.awaited_peers().all(is_dispensable)) && env.now.at < until {
            return env.set_alarm(&self.name, until);
        }
        let (copies, asked_non_replicas) = (copies.clone(), *asked_non_replicas);
        if copies.holders(END_POSITION).next().is_none() {
            if !asked_non_replicas && self.send_end_to_other_peers(env) {
                return;
            }
            // Without any copy, a crash would lose an end that was already reported (Rule 12).
            if !stored {
                return self.store_end_again(env);
            }
        }
        let Some(local) = &mut self.local else { return };
        let Some(End { claim: end, .. }) = self.end.as_deref() else { return };
        let Some(last) = FinalPhase::of(&end.phase) else { return };
        local.draft.note.clone_from(&end.note);
        local.draft.replicas =
            copies.holders(END_POSITION).map(|session| session.node.clone()).collect();
        local.activity = Activity::closed(last);
        let (phase, run) = (end.phase.clone(), local.draft.run);
        self.publish(env);
        self.start_replicating_end(env, copies);
        self.answer_callers(env, Ok(run));
        env.notify(Notice::Ended { name: self.name.clone(), phase });
        let retention = self.retention(env);
        env.set_alarm_in(&self.name, retention);
    }

    fn store_end(
        &mut self,
        env: &mut Env,
        spec: Spec,
        output: Option<Bytes>,
        from: Option<SessionId>,
    ) {
        let Some(end) = self.end.as_deref_mut() else { return };
        end.is_stored = false;
        let at = env.now.unix_secs().saturating_sub(env.now.at.since(end.ended_at).as_secs());
        let end = StoredEnd {
            claim: end.claim.clone(),
            at_unix_secs: at,
            record: end.flow_record.clone(),
        };
        env.push(Action::StoreEnd { end, spec, output, from });
    }

    fn store_own_end(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        if let Activity::Ending { output, .. } = &local.activity {
            self.store_end(env, local.spec.clone(), output.clone(), None);
        }
    }

    fn send_end_to_replicas(&mut self, env: &mut Env, ask: impl IntoIterator<Item = SessionId>) {
        let (Some(local), Some(end)) = (self.local.as_deref_mut(), self.end.as_deref()) else {
            return;
        };
        let Activity::Ending { output, copies, .. } = &mut local.activity else { return };
        copies.await_position(END_POSITION, env.now.at);
        for to in ask {
            env.send_end(&to, end, &local.spec, output.as_ref(), Duration::ZERO);
        }
        env.set_alarm_in(&self.name, env.config.timing.convergence());
    }

    /// Stores and sends the end again, because neither the checkpoint store nor any peer has taken it.
    fn store_end_again(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        let Activity::Ending { copies, .. } = &mut local.activity else { return };
        // Include the peers that have joined since the last attempt.
        let ask: BTreeSet<SessionId> =
            copies.to.iter().chain(env.members.live()).cloned().collect();
        copies.to = ask.iter().cloned().collect();
        self.store_own_end(env);
        self.send_end_to_replicas(env, ask);
    }

    /// Sends the end to all other live peers, because no replica has taken it. Returns false if there are none.
    fn send_end_to_other_peers(&mut self, env: &mut Env) -> bool {
        let Some(local) = &mut self.local else { return false };
        let Activity::Ending { copies, asked_non_replicas, .. } = &mut local.activity else {
            return false;
        };
        *asked_non_replicas = true;
        let others: Vec<_> =
            env.members.live().filter(|s| !copies.to.contains(s)).cloned().collect();
        if others.is_empty() {
            return false;
        }
        copies.to = env.members.live().cloned().collect();
        self.send_end_to_replicas(env, others);
        true
    }

    pub(crate) fn on_stored_end(
        &mut self,
        env: &mut Env,
        run: RunId,
        from: Option<SessionId>,
        error: Option<String>,
    ) {
        if let Some(why) = &error {
            let text = format!("the result of {} could not be stored: {why}", self.name);
            env.notify(Notice::WriteFailed { text, on_peer: false });
        } else if let Some(end) = self.end.as_deref_mut().filter(|end| end.claim.run == run) {
            end.is_stored = true;
        }
        if self.is_ending() {
            env.scheduler.dirty.insert(self.name.clone());
        }
        if let Some(from) = from.filter(|_| error.is_none()) {
            env.send(&from, Message::EndedReply { name: self.name.clone(), run });
        }
    }

    pub(crate) fn on_ended_reply(&mut self, env: &mut Env, from: &SessionId, run: RunId) {
        let ending = |local: &&mut Local| {
            matches!(local.activity, Activity::Ending { .. }) && local.draft.run == run
        };
        let Some(local) = self.local.as_deref_mut().filter(ending) else {
            return self.record_end_holder(env, from, run);
        };
        if let Activity::Ending { copies, asked_non_replicas, .. } = &mut local.activity
            && copies.awaited_peers().any(|silent| silent == from)
        {
            copies.acknowledge(from, END_POSITION);
            // Once peers other than the replicas were asked, one acknowledgement is enough.
            if *asked_non_replicas {
                copies.to.clear();
            }
            env.scheduler.dirty.insert(self.name.clone());
        }
    }

    pub(crate) fn on_end_from_peer(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        claim: Claim,
        spec: Spec,
        (output, record): (Option<Bytes>, Option<Bytes>),
        age: Duration,
    ) {
        if !claim.phase.is_terminal() || spec.name != claim.name || spec.run != claim.run {
            return;
        }
        let name = claim.name.clone();
        if self.covering_tombstone(env, &claim).is_some() {
            return env.send(from, Message::EndedReply { name, run: claim.run });
        }
        // Do not acknowledge a failure that a live claim overrides. Its sender learns of that claim by gossip.
        if !self.admit_name(env)
            || self.is_failure_revoked(env, &claim)
            || self.is_failure_contested(env, &claim)
        {
            return;
        }
        self.claims.raise_epoch(claim.epoch);
        self.learn_spec(env, spec.clone());
        let known = self.end_covering(env, &claim).is_some_and(|end| !claim.outranks(end));
        // This node keeps the end of another run, which has replaced this one.
        if known && self.end.as_deref().is_some_and(|end| end.claim.run != claim.run) {
            return env.send(from, Message::EndedReply { name, run: claim.run });
        }
        let lacks_output = self.end.as_deref().is_some_and(|end| end.lacks_output);
        let lacks = |end: &End| end.flow_record.is_none() && !end.claim.output_expired;
        let lacks_record = self.end.as_deref().is_some_and(|end| {
            lacks(end) && end.claim.run == claim.run && end.claim.phase == claim.phase
        });
        let record = record.filter(|_| !claim.output_expired);
        let has_all =
            known && !(output.is_some() && lacks_output) && !(record.is_some() && lacks_record);
        if output.is_some() || claim.phase != Phase::Finished {
            // The sender has a complete copy.
            self.record_end_holder(env, from, claim.run);
        }
        if has_all && self.end.as_deref().is_some_and(|end| !end.is_stored) {
            // The end is not stored yet. `on_stored_end` acknowledges it once it is.
            return self.store_end(env, spec, output, Some(from.clone()));
        }
        if has_all {
            return env.send(from, Message::EndedReply { name, run: claim.run });
        }
        // This node may already have the output, from another publisher of the same end.
        let of = |end: &Claim| (end.run, end.epoch, end.phase.clone());
        let here = |end: &End| !end.lacks_output && of(&end.claim) == of(&claim);
        let here = self.end.as_deref().is_some_and(here);
        let bare = output.is_none() && claim.phase == Phase::Finished && !here;
        let run = claim.run;
        match self.end.as_deref_mut().filter(|_| known) {
            // The end was known, and only its output or its flow record was missing.
            Some(end) => {
                (end.lacks_output, end.flow_record) = (bare, end.flow_record.take().or(record));
            }
            None => {
                self.set_end(
                    env,
                    End { flow_record: record, ..End::new(claim, env.now.at.back(age), bare) },
                );
            }
        }
        self.forget_runs_up_to(env, run);
        let retention = self.retention(env);
        env.set_alarm_in(&name, retention);
        self.store_end(env, spec, output, Some(from.clone()));
        env.scheduler.dirty.insert(name);
    }

    pub(crate) fn is_retained(&self, env: &Env) -> bool {
        // A node without a copy of the end does not know its age, and relies on `Claim::output_expired`.
        let ended = self.claims.ended();
        // Ignore this node's copy if it is the end of another run.
        let same = |end: &Claim| ended.is_none_or(|known| known.run == end.run);
        let kept = self.end.as_deref().filter(|end| same(&end.claim));
        let retention = self.retention(env);
        !ended.is_some_and(|end| end.output_expired)
            && kept.is_none_or(|end| env.now.at.since(end.ended_at) < retention)
    }

    /// Gives up this node's run, because another run of the name has won, or this run has ended elsewhere.
    fn close_as_superseded(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let (run, reborn) = (local.draft.run, local.arrival.cause == Cause::Boot);
        self.close_claim(env, FinalPhase::SUPERSEDED);
        self.answer_callers(env, Err(CallError::Superseded));
        let ended = self.claims.iter().any(|c| c.run == run && c.phase.is_terminal());
        if ended && reborn {
            env.notify(Notice::EndedRunRestarted { name: self.name.clone() });
        } else {
            env.notify(Notice::Ended { name: self.name.clone(), phase: Phase::Superseded });
        }
    }

    pub(crate) fn current_command(&self) -> RunCommand {
        let run = self.local.as_deref().map(|local| local.draft.run);
        self.command
            .as_deref()
            .filter(|desired| run.is_none_or(|run| run == desired.run))
            .map_or(RunCommand::Run, |desired| desired.command)
    }

    /// Raises the claim's epoch above that of its open offer, and of any released claim of the run, such as a former
    /// target's. A failure at a lower epoch than such a release would not end the run (Rule 9).
    fn outrank_offers(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        let is_release = |it: &&Claim| it.run == local.draft.run && it.phase == Phase::Released;
        let released = self.claims.iter().filter(is_release).map(|it| it.epoch);
        let highest = released.chain(local.handover.as_ref().map(|handover| handover.epoch)).max();
        if let Some(highest) = highest.filter(|it| *it > local.draft.epoch) {
            local.draft.epoch = highest.next();
            self.publish(env);
        }
    }
}
