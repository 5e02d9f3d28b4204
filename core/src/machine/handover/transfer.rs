//! The source's side of a handover (Rule 18). The source offers the task, stops it, sends the final checkpoint, writes
//! `Transferred`, and waits for `Taken`.
//!
//! `Transferred` in the source's own claim is the single decision. Before it, any failure leaves the task with the
//! source. After it, the source never runs that epoch again.

use std::collections::BTreeSet;
use std::time::Duration;

use super::drain::Drain;
use crate::branch::Position;
use crate::claim::{Claim, Phase, RunCommand};
use crate::deaths::CrashStatus;
use crate::ids::SessionId;
use crate::interface::{Action, Cause, Notice, Stop};
use crate::lease::Epoch;
use crate::limits;
use crate::machine::Env;
use crate::machine::activity::{Activity, StopReason};
use crate::machine::begin::recover::transfer_timeout;
use crate::machine::local::{Handover, Local, Purpose};
use crate::machine::phases::{FinalPhase, HeldPhase, PhaseSubset, TransferredPhase};
use crate::machine::task::Task;
use crate::members::Peer;
use crate::message::{Message, Refusal};
use crate::placement::Candidate;
use crate::planted::{Bug, planted};

/// `Transferred` is resent at this interval. An offer that is unanswered for twice as long goes to the next node, or is
/// repeated if there is none.
pub(super) const RESEND_INTERVAL: Duration = Duration::from_millis(500);

impl Task {
    /// Offers the task to the best node that has not been tried. Returns false if no offer was made.
    pub(crate) fn offer_to_best_node(&mut self, env: &mut Env) -> bool {
        let Some(local) = &self.local else { return false };
        let mut tried = local
            .handover
            .as_deref()
            .map(|handover| handover.tried_peers.clone())
            .unwrap_or_default();
        tried.insert(env.config.me.clone());
        let version = local.state_version();
        let spec = local.spec.clone();
        let timed_out = env.drain.iter().flat_map(|drain| &drain.pacing.late_targets);
        let avoided = timed_out.chain(&tried).cloned().collect();
        let mut choose = |other_than| self.choose_node(env, &spec, version, other_than);
        let Some(to) = choose(&avoided).or_else(|| choose(&tried)) else { return false };
        tried.insert(to.clone());
        self.offer_to(env, to, tried)
    }

    /// Offers the task to `to` under a new epoch. Returns false if there is no higher epoch, or no local claim.
    pub(crate) fn offer_to(
        &mut self,
        env: &mut Env,
        to: SessionId,
        tried: BTreeSet<SessionId>,
    ) -> bool {
        let epoch = self.next_epoch(env);
        let current = self.local.as_deref().map_or(Epoch(0), |local| local.draft.epoch);
        if current >= epoch {
            // The target needs a higher epoch, and there is none. A drain releases the task instead.
            return false;
        }
        self.claims.raise_epoch(epoch);
        let since = env.now.at;
        let Some(local) = &mut self.local else { return false };
        local.handover =
            Some(Box::new(Handover { to, epoch, is_accepted: false, since, tried_peers: tried }));
        self.send_offer(env);
        env.set_alarm_in(&self.name, RESEND_INTERVAL);
        true
    }

    fn send_offer(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let Some(handover) = &local.handover else { return };
        let (to, epoch) = (handover.to.clone(), handover.epoch);
        let record = env.members.get(&to).and_then(|peer| peer.record.as_ref());
        let parked = local.is_parked();
        let cause = match record.is_some_and(|record| env.is_older_revision(&record.revision)) {
            _ if parked => Cause::Unparked,
            _ if env.drain.is_none() => Cause::Moved,
            true => Cause::Rollback,
            false => Cause::Drain,
        };
        let (claim, spec, idle) = (local.claim(), local.spec.clone(), !local.runs());
        let version = local.state_version();
        let command = self.command_of(spec.run).cloned();
        env.send(
            &to,
            Message::Offer {
                claim,
                epoch,
                spec,
                desired: command,
                idle,
                state_version: version,
                cause,
            },
        );
    }

    fn should_repeat_offer(&self, env: &Env, local: &Local, handover: &Handover) -> bool {
        let version = local.state_version();
        local.runs()
            && env.members.is_reachable(env.now.at, &handover.to)
            && env.drain.as_ref().is_none_or(|drain| drain.has_time(env.now.at))
            && self.candidates(env, &local.spec, version, &handover.tried_peers).is_empty()
    }

    pub(crate) fn withdraw_offer(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        let decided = matches!(local.activity, Activity::Transferring { .. });
        if decided && local.handover.as_deref().is_some_and(|handover| handover.is_accepted) {
            return;
        }
        let handover = local.handover.take();
        // Free the transfer slot even without an offer, which may have failed while the step ended.
        env.push(Action::FreeTransferSlot(self.name.clone()));
        if let Some(handover) = handover {
            env.send(
                &handover.to,
                Message::Withdraw { name: self.name.clone(), epoch: handover.epoch },
            );
        }
    }

    pub(crate) fn on_offer_reply(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        epoch: Epoch,
        result: Result<(), Refusal>,
    ) {
        let is_open = |handover: &Handover| handover.to == *from && handover.epoch == epoch;
        let offered = |local: &&mut Local| local.handover.as_deref().is_some_and(is_open);
        let Some(local) = self.local.as_deref_mut().filter(offered) else {
            // The offer was withdrawn, and the `Withdraw` was lost. Repeat it, or the peer would wait for ever.
            if result.is_ok() {
                env.send(from, Message::Withdraw { name: self.name.clone(), epoch });
            }
            return;
        };
        let Some(handover) = &mut local.handover else { return };
        if !handover.is_accepted {
            env.note_target_answer(from);
        }
        match result {
            Ok(()) if handover.is_accepted => {}
            Ok(()) => {
                handover.is_accepted = true;
                let activity = local.activity.clone();
                self.send_extra_checkpoints(env);
                let Some(local) = &mut self.local else { return };
                match activity {
                    Activity::Running => {
                        local.activity = Activity::Stopping(StopReason::Transfer);
                        let how = Stop::WhenSlotFree;
                        env.push(Action::Stop { name: self.name.clone(), how });
                        if planted(Bug::MovedBeforeStopped) {
                            self.send_final_checkpoint(env);
                        }
                    }
                    Activity::Kept(_) => self.send_final_checkpoint(env),
                    // `Transferred` named an earlier target that dropped out, and the next target has accepted.
                    Activity::Transferring { .. } => self.send_final_checkpoint(env),
                    _ => {}
                }
            }
            Err(refusal) => {
                if let Refusal::Held(held) = refusal {
                    self.claims.raise_epoch(held);
                }
                self.try_next_target(env);
            }
        }
    }

    fn try_next_target(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        match &local.activity {
            Activity::SendingCheckpoint { phase, .. } => {
                if let Some(phase) = TransferredPhase::of(phase) {
                    local.activity = Activity::Transferring { phase, sent_at: env.now.at };
                } else if let Some(phase) = local.activity.phase_as() {
                    local.activity = Activity::Kept(phase);
                }
            }
            Activity::Transferring { .. } => {}
            _ if local.handover.is_none() => return,
            _ => {}
        }
        let hurried = env.drain.as_ref().is_some_and(Drain::is_hurried);
        if hurried || !self.offer_to_best_node(env) {
            self.on_no_target(env);
        }
    }

    /// Handles a task that no node takes. A draining node releases it when its step ends. Any other node keeps it.
    pub(crate) fn on_no_target(&mut self, env: &mut Env) {
        let draining = env.drain.is_some();
        let stays = self.expects_target(env) || self.defer_internal_stop(env);
        let Some(local) = &mut self.local else { return };
        local.handover = None;
        env.out.actions.push_back(Action::FreeTransferSlot(self.name.clone()));
        match local.activity {
            Activity::Transferring { .. } => {
                // `Transferred` is published, but its target dropped out. Release the task to any node (Rule 18).
                self.replicate_and_release(env);
            }
            Activity::Running | Activity::Kept(_) | Activity::Stopping(StopReason::Transfer)
                if stays => {}
            _ if draining => {
                let grace = env.release_grace();
                self.stop_for(env, StopReason::Release, grace);
            }
            // The task stopped for a move that failed, so restart it. One that is still stopping is restarted later.
            Activity::Kept(_) if !local.phase().is_suspended() => {
                self.claim_again(env, Cause::Unparked, Purpose::Run);
            }
            _ => {}
        }
    }

    /// Whether the drain should wait for a target that is joining, has yet to pass its readiness check, or is expected
    /// soon, as when all nodes are replaced at once. If so, sets an alarm to check again.
    pub(super) fn expects_target(&mut self, env: &mut Env) -> bool {
        let Some(local) = &self.local else { return false };
        let version = local.state_version();
        let joins = |(session, peer): (&SessionId, &Peer)| {
            let able = |record| {
                self.can_run_on(
                    &Candidate { session, record, load: peer.load },
                    &local.spec,
                    version,
                )
            };
            let is_unchecked = peer.is_up() && !peer.passed_readiness();
            (peer.is_joining() || is_unchecked) && peer.record.as_ref().is_none_or(able)
        };
        let is_near =
            env.has_time_to_drain() && (env.members.iter().any(joins) || env.expects_joiners());
        let expects = is_near || env.awaits_successor_for(local);
        if expects {
            env.set_alarm_in(&self.name, RESEND_INTERVAL.min(env.config.timing.gossip_interval));
        }
        expects
    }

    pub(crate) fn send_final_checkpoint(&mut self, env: &mut Env) {
        let now = env.now.at;
        let Some(local) = &mut self.local else { return };
        let Some(handover) = local.handover.as_deref().filter(|handover| handover.is_accepted)
        else {
            // No target has accepted: the offer failed while the task was stopping.
            let Some(phase) = local.activity.phase_as() else { return };
            local.activity = Activity::Kept(phase);
            let open = local.handover.is_some();
            env.push(Action::FreeTransferSlot(self.name.clone()));
            // Outside a drain, the task stays on this node after a failed move.
            if !open
                && !self.resume_postponed_move(env)
                && (env.drain.is_none() || !self.offer_to_best_node(env))
            {
                self.on_no_target(env);
            }
            return;
        };
        let Some(phase) = local.activity.phase_as() else { return };
        local.activity = Activity::SendingCheckpoint { phase, since: now };
        let lacked = local
            .latest
            .as_deref()
            .cloned()
            .filter(|it| !local.replicas.copies.has_acked(&handover.to, it.position));
        let Some(latest) = lacked else { return self.decide_transfer(env) };
        env.set_alarm_in(&self.name, transfer_timeout(latest.len));
        self.deliver_checkpoint(env, latest);
    }

    pub(crate) fn on_final_checkpoint_stored(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        position: Position,
    ) {
        let Some(local) = &self.local else { return };
        let Activity::SendingCheckpoint { .. } = local.activity else { return };
        let is_final = local.latest.as_deref().is_some_and(|latest| latest.position == position);
        if is_final && local.is_offered_to(from) {
            env.note_target_answer(from);
            self.decide_transfer(env);
        }
    }

    /// Drops a target that could not store the final checkpoint, because the transfer cannot complete without it.
    pub(crate) fn on_final_checkpoint_refused(&mut self, env: &mut Env, from: &SessionId) {
        let is_sending =
            |local: &Local| matches!(local.activity, Activity::SendingCheckpoint { .. });
        if self.local.as_deref().is_some_and(|local| is_sending(local) && local.is_offered_to(from))
        {
            self.drop_target(env);
        }
    }

    fn drop_target(&mut self, env: &mut Env) {
        if let Some(handover) = self.local.as_ref().and_then(|local| local.handover.as_deref()) {
            env.send(
                &handover.to,
                Message::Withdraw { name: self.name.clone(), epoch: handover.epoch },
            );
        }
        self.try_next_target(env);
    }

    /// Publishes `Transferred`: this node never runs this epoch again, and the offered epoch belongs to the target.
    fn decide_transfer(&mut self, env: &mut Env) {
        let now = env.now.at;
        let Some(local) = &mut self.local else { return };
        let Some(handover) = &local.handover else { return };
        let to = handover.to.clone();
        let phase = TransferredPhase::new(to.clone(), handover.epoch);
        if local.latest.is_some() {
            local.draft.checkpointed = true;
            if !local.draft.replicas.contains(&to.node) {
                local.draft.replicas.insert(0, to.node.clone());
                local.draft.replicas.truncate(limits::PER_NAME);
            }
        }
        local.latest_state = None;
        local.activity = Activity::Transferring { phase, sent_at: now };
        self.publish(env);
        env.push(Action::FreeTransferSlot(self.name.clone()));
        self.send_transferred(env);
    }

    /// Resends `Transferred` over a new link, because the message may have been lost with the old one.
    pub(crate) fn resend_transferred(&mut self, env: &mut Env, session: &SessionId) {
        if self.local.as_deref().and_then(Local::accepted_target) == Some(session) {
            self.send_transferred(env);
        }
    }

    fn send_transferred(&mut self, env: &mut Env) {
        let now = env.now.at;
        let Some(local) = &mut self.local else { return };
        let Activity::Transferring { sent_at: sent, .. } = &mut local.activity else { return };
        *sent = now;
        let Some(handover) = &local.handover else { return };
        let copies = &local.replicas.copies;
        let holders = local.latest.iter().flat_map(|latest| copies.holders(latest.position));
        let holders = holders.filter(|it| **it != handover.to && copies.to.contains(it));
        let message = Message::Transferred {
            holders: holders.take(limits::PER_NAME).cloned().collect(),
            name: self.name.clone(),
            run: local.draft.run,
            epoch: handover.epoch,
            final_checkpoint: local.latest.as_deref().cloned(),
        };
        let (to, run) = (handover.to.clone(), local.draft.run);
        // If the task is in a retry backoff, send the claim too: attempts may have failed since the offer.
        let has_backoff =
            |claim: &&Claim| claim.failed_attempts.as_ref().is_some_and(|it| it.delay.is_some());
        env.send_claims(&to, self.claims.get(&env.config.me).filter(has_backoff));
        self.send_command_to_next_owner(env, &to, run);
        env.send(&to, message);
        env.set_alarm_in(&self.name, RESEND_INTERVAL);
    }

    pub(crate) fn on_taken(&mut self, env: &mut Env, from: &SessionId, epoch: Epoch) {
        let Some(local) = &mut self.local else { return };
        let mine = local.handover.as_deref().is_some_and(|h| h.to == *from && h.epoch == epoch);
        if mine && matches!(local.activity, Activity::Transferring { .. }) {
            if let Some(latest) =
                local.latest.as_deref().cloned().filter(|_| planted(Bug::TransferredIgnored))
            {
                // A deliberate bug for tests: restart the task here, although this node has published `Transferred`.
                let (phase, header, until) =
                    (HeldPhase::RECOVERING, Box::new(latest.clone()), env.now.at);
                let failed = BTreeSet::new();
                local.activity =
                    Activity::Fetching { phase, header, from: None, until, failed_peers: failed };
                local.handover = None;
                return self.fetch_checkpoint(env, latest);
            }
            self.finish_handover(env);
            let theirs = env.record_of(from).map(|record| &record.revision);
            let is_other = theirs.is_some_and(|theirs| *theirs != env.config.record.revision);
            if let Some(drain) = env.drain.as_mut().filter(|_| is_other) {
                drain.revision_move_at = Some(env.now.at);
            }
            env.notify(Notice::Moved { name: self.name.clone(), to: from.clone(), epoch });
        }
    }

    pub(crate) fn evaluate_handover(&mut self, env: &mut Env) {
        let now = env.now.at;
        let Some(local) = &self.local else { return };
        let Some(handover) = &local.handover else { return };
        let (to, epoch, accepted) = (handover.to.clone(), handover.epoch, handover.is_accepted);
        let since = env.timeout_start(&to, handover.since);
        let gone = env.members.is_gone(&to);
        match &local.activity {
            Activity::Transferring { sent_at: sent, .. } => {
                let sent = env.timeout_start(&to, *sent);
                let theirs = self.claims.get(&to).filter(|c| c.epoch >= epoch);
                // If the target released the task before it got `Transferred`, try the next node. If the release is
                // only inferred from a datagram header, keep asking the target: it may have made a later claim.
                let has_released = |c: &Claim| c.phase.is_free();
                if let Some(theirs) = theirs.filter(|theirs| has_released(theirs)) {
                    if !env.known.claims.is_released(theirs) {
                        return self.try_next_target(env);
                    }
                } else if theirs.is_some_and(|c| !is_about_to_start(&c.phase)) {
                    return self.on_taken(env, &to, epoch);
                }
                if gone {
                    if self.claims.owner().is_some_and(|owner| {
                        owner.session != to && owner.epoch > epoch && !env.is_void(owner)
                    }) {
                        return self.finish_handover(env);
                    }
                    if accepted {
                        self.count_target_death(env, &to, epoch);
                    }
                    self.try_next_target(env);
                } else if !accepted && now.since(since) >= RESEND_INTERVAL {
                    self.try_next_target(env);
                } else if accepted && now.since(sent) >= RESEND_INTERVAL {
                    self.send_transferred(env);
                } else {
                    env.set_alarm_in(&self.name, RESEND_INTERVAL);
                }
            }
            Activity::SendingCheckpoint { since, .. } => {
                let len = local.latest.as_deref().map_or(0, |latest| latest.len);
                let until = env.timeout_start(&to, *since) + transfer_timeout(len);
                if gone || now >= until {
                    self.drop_target(env);
                } else {
                    env.set_alarm(&self.name, until);
                }
            }
            Activity::Running | Activity::Kept(_) | Activity::Stopping(StopReason::Transfer) => {
                let late = !accepted && now.since(since) >= RESEND_INTERVAL * 2;
                if gone || (late && !self.should_repeat_offer(env, local, handover)) {
                    if let Some(drain) = env.drain.as_mut().filter(|_| !gone) {
                        drain.pacing.late_targets.insert(to);
                    }
                    self.drop_target(env);
                } else if late {
                    self.edit_local(|local| {
                        local.handover.iter_mut().for_each(|handover| handover.since = now);
                    });
                    self.send_offer(env);
                    env.set_alarm_in(&self.name, RESEND_INTERVAL * 2);
                } else if !accepted {
                    env.set_alarm_in(&self.name, RESEND_INTERVAL);
                }
            }
            _ => {}
        }
    }

    /// Counts against the task the death of a target that never confirmed `Transferred`. The task may have started
    /// there and crashed the process (Rule 28).
    fn count_target_death(&mut self, env: &mut Env, to: &SessionId, epoch: Epoch) {
        let Some(local) = &self.local else { return };
        // The target would not have run a paused, parked or suspect task, so such a task did not crash it.
        let revision = env.record_of(to).map_or("", |record| record.revision.as_str());
        let is_kept = local.arrival.keep_as.as_ref().is_some_and(|keep| keep.waits_for_resume())
            || self.current_command() == RunCommand::Pause
            || local.draft.crash_status(revision) != CrashStatus::Normal;
        if is_kept || !env.has_died(to) {
            return;
        }
        let phase = Phase::Incoming { from: env.config.me.clone() };
        // Other nodes may have taken the task over meanwhile, and counted more crashes.
        let mine = (local.draft.run, local.draft.epoch);
        let later = self.claims.iter().filter(|claim| (claim.run, claim.epoch) >= mine);
        let strikes = later.map(|claim| claim.strikes).max().unwrap_or(local.draft.strikes);
        let theirs = Claim { session: to.clone(), epoch, phase, strikes, ..local.claim() };
        let (strikes, deaths) = self.deaths_after_claim(env, &theirs, Cause::Crash);
        self.edit_local(|local| (local.draft.strikes, local.draft.deaths) = (strikes, deaths));
        self.publish(env);
    }

    /// Ends this node's part in the task, once another node knows that it is the owner.
    fn finish_handover(&mut self, env: &mut Env) {
        if let Some(local) = &mut self.local
            && let Some(phase) = local.activity.phase_as()
        {
            local.handover = None;
            local.activity = Activity::closed(phase);
            let (number, run) = (local.draft.number, local.draft.run);
            // Announce the release in datagram headers, except in a drain: a header would overtake the gossip of the
            // new claim, and peers would see a task without an owner.
            if env.drain.is_none() && env.own_claims.held.remove(number) {
                env.note_released(number);
            }
            // Callers of `run` can return, because a peer has the spec.
            self.answer_callers(env, Ok(run));
            env.scheduler.dirty.insert(self.name.clone());
        }
    }

    /// Writes `Released`: the task has stopped, and any node may take it at once.
    pub(super) fn release(&mut self, env: &mut Env) {
        self.withdraw_offer(env);
        if env.drain.is_some()
            && let Some(local) = &mut self.local
            && local.phase().waits_for_resume()
            && let Some(phase) = local.activity.phase_as()
        {
            // Keep the phase, so that the next owner knows that the task waits for `resume`.
            local.activity = Activity::closed(phase);
            return;
        }
        let replicas = self.local.as_deref().map_or(0, |local| env.commit_holder_count(local));
        let unkept = env.drain.is_some() && replicas == 0 && env.possible_replica_count() == 0;
        // A run without a checkpoint consists only of its spec, which peers have only in memory. Store it.
        let has_only_spec = |local: &Local| {
            !local.draft.checkpointed && !local.prior.checkpointed && local.callers.is_empty()
        };
        if unkept
            && self.local.as_deref().is_some_and(|local| {
                has_only_spec(local) && !self.branches.contains_key(&local.draft.run)
            })
        {
            self.store_run_record(env);
        }
        self.record_last_holders(env);
        let Some(local) = &mut self.local else { return };
        local.draft.release_reported = unkept;
        let callers = std::mem::take(&mut local.callers);
        let fresh = local.is_settling() && !local.prior.checkpointed;
        let spec = local.spec.clone();
        local.latest_state = None;
        local.handover = None;
        self.close_claim(env, FinalPhase::RELEASED);
        env.notify(Notice::Released { name: self.name.clone(), replicas });
        if fresh && !callers.is_empty() {
            self.place(env, spec, callers);
        } else {
            env.reply_to_all(callers, Ok(spec.run));
        }
    }
}

/// Whether a target's phase shows a task that it has yet to start. `Claimed` occurs if it claims the task again.
const fn is_about_to_start(phase: &Phase) -> bool {
    matches!(phase, Phase::Incoming { .. } | Phase::Claimed)
}
