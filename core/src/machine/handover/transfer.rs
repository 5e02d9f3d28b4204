//! The source's side of a handover (Rule 18). The source offers the task, stops it, sends the final checkpoint, writes
//! `Transferred`, and waits for `Taken`.
//!
//! `Transferred` in the source's own claim is the single decision. Before it, any failure leaves the task with the
//! source. After it, the source never runs that epoch again.

use std::collections::BTreeSet;
use std::time::Duration;

use super::drain::Drain;
use crate::branch::Position;
use crate::claim::{Claim, Phase, Want};
use crate::deaths::Standing;
use crate::ids::SessionId;
use crate::io::{Action, Cause, Notice, Stop};
use crate::lease::Epoch;
use crate::limits;
use crate::machine::Env;
use crate::machine::begin::recover::transfer_time;
use crate::machine::doing::{Doing, Why};
use crate::machine::local::{Hand, Local, Purpose};
use crate::machine::phases::{Decided, Holds, Last, Subset};
use crate::machine::task::Task;
use crate::members::Peer;
use crate::message::{Message, Refusal};
use crate::placement::Candidate;
use crate::planted::{Bug, planted};

/// A decision is resent at this interval. An offer that is unanswered for twice as long goes to the
/// next node, or is repeated if there is none.
pub(crate) const RESEND: Duration = Duration::from_millis(500);

impl Task {
    /// Offers the task to the best node that was not tried yet. Returns false if there is none.
    pub(crate) fn offer(&mut self, env: &mut Env) -> bool {
        let Some(local) = &self.local else { return false };
        let mut tried = local.hand.as_deref().map(|hand| hand.tried.clone()).unwrap_or_default();
        tried.insert(env.config.me.clone());
        let version = local.version();
        let spec = local.spec.clone();
        let timed_out = env.drain.iter().flat_map(|drain| &drain.pacing.timed_out);
        let avoided = timed_out.chain(&tried).cloned().collect();
        let mut choose = |other_than| self.choose(env, &spec, version, other_than);
        let Some(to) = choose(&avoided).or_else(|| choose(&tried)) else { return false };
        tried.insert(to.clone());
        self.offer_to(env, to, tried)
    }

    /// Offers the task to `to`. Returns false if the epochs are exhausted.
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
        self.claims.raise(epoch);
        let since = env.now.at;
        let Some(local) = &mut self.local else { return false };
        local.hand = Some(Box::new(Hand { to, epoch, accepted: false, since, tried }));
        self.send_offer(env);
        env.alarm_in(&self.name, RESEND);
        true
    }

    fn send_offer(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let Some(hand) = &local.hand else { return };
        let (to, epoch) = (hand.to.clone(), hand.epoch);
        let record = env.members.get(&to).and_then(|peer| peer.record.as_ref());
        let parked = local.is_parked();
        let cause = match record.is_some_and(|record| env.is_older(&record.revision)) {
            _ if parked => Cause::Unparked,
            _ if env.drain.is_none() => Cause::Moved,
            true => Cause::Rollback,
            false => Cause::Drain,
        };
        let (claim, spec, idle) = (local.claim(), local.spec.clone(), !local.runs());
        let version = local.version();
        let desired = self.desired_of(spec.run).cloned();
        env.send(&to, Message::Offer { claim, epoch, spec, desired, idle, version, cause });
    }

    /// Whether to repeat an unanswered offer rather than give it up: the target is reachable, there is no other, and
    /// the step still has time to end. A task that has already stopped does not wait.
    fn is_worth_waiting(&self, env: &Env, local: &Local, hand: &Hand) -> bool {
        let version = local.version();
        local.runs()
            && env.members.is_heard(env.now.at, &hand.to)
            && env.drain.as_ref().is_none_or(|drain| drain.has_time(env.now.at))
            && self.candidates(env, &local.spec, version, &hand.tried).is_empty()
    }

    /// Raises the epoch above this node's offers: the open one, and those whose targets have released their claims. A
    /// failure below such a release would not end the run (Rule 9).
    pub(crate) fn outrank_offers(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        let is_release = |it: &&Claim| it.run == local.draft.run && it.phase == Phase::Released;
        let released = self.claims.iter().filter(is_release).map(|it| it.epoch);
        let highest = released.chain(local.hand.as_ref().map(|hand| hand.epoch)).max();
        if let Some(highest) = highest.filter(|it| *it > local.draft.epoch) {
            local.draft.epoch = highest.next();
            self.publish(env);
        }
    }

    /// Withdraws an open offer, unless the transfer is decided.
    pub(crate) fn withdraw_offer(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        let decided = matches!(local.doing, Doing::Moving { .. });
        if decided && local.hand.as_deref().is_some_and(|hand| hand.accepted) {
            return;
        }
        let hand = local.hand.take();
        // Free the transfer slot even without an offer, which may have failed while the step ended.
        env.push(Action::FreeSlot(self.name.clone()));
        if let Some(hand) = hand {
            env.send(&hand.to, Message::Withdraw { name: self.name.clone(), epoch: hand.epoch });
        }
    }

    pub(crate) fn on_offer_reply(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        epoch: Epoch,
        result: Result<(), Refusal>,
    ) {
        let is_open = |hand: &Hand| hand.to == *from && hand.epoch == epoch;
        let offered = |local: &&mut Local| local.hand.as_deref().is_some_and(is_open);
        let Some(local) = self.local.as_deref_mut().filter(offered) else {
            // The offer was withdrawn, and the `Withdraw` was lost. Repeat it, or the peer would wait for ever.
            if result.is_ok() {
                env.send(from, Message::Withdraw { name: self.name.clone(), epoch });
            }
            return;
        };
        let Some(hand) = &mut local.hand else { return };
        if !hand.accepted {
            env.note_target_answer(from);
        }
        match result {
            Ok(()) if hand.accepted => {}
            Ok(()) => {
                hand.accepted = true;
                let doing = local.doing.clone();
                self.load_pins(env);
                let Some(local) = &mut self.local else { return };
                match doing {
                    Doing::Running => {
                        local.doing = Doing::Stopping(Why::Transfer);
                        let how = Stop::WithSlot;
                        env.push(Action::Stop { name: self.name.clone(), how });
                        if planted(Bug::MovedBeforeStopped) {
                            self.seal(env);
                        }
                    }
                    Doing::Kept(_) => self.seal(env),
                    // The target of a decided transfer is gone, and the next target has accepted.
                    Doing::Moving { .. } => self.seal(env),
                    _ => {}
                }
            }
            Err(refusal) => {
                if let Refusal::Held(held) = refusal {
                    self.claims.raise(held);
                }
                self.offer_failed(env);
            }
        }
    }

    /// Gives up on the present target, and offers the task to the next one, if there is one.
    pub(crate) fn offer_failed(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        match &local.doing {
            Doing::Sealing { phase, .. } => {
                if let Some(phase) = Decided::of(phase) {
                    local.doing = Doing::Moving { phase, sent: env.now.at };
                } else if let Some(phase) = local.doing.same_phase() {
                    local.doing = Doing::Kept(phase);
                }
            }
            Doing::Moving { .. } => {}
            _ if local.hand.is_none() => return,
            _ => {}
        }
        let hurried = env.drain.as_ref().is_some_and(Drain::is_hurried);
        if hurried || !self.offer(env) {
            self.unplaced(env);
        }
    }

    /// Handles a task that no node takes. A draining node releases it when its step ends. Any other node keeps it.
    pub(crate) fn unplaced(&mut self, env: &mut Env) {
        let draining = env.drain.is_some();
        let stays = self.expects_taker(env) || self.serves_last_steps(env);
        let Some(local) = &mut self.local else { return };
        local.hand = None;
        env.out.actions.push_back(Action::FreeSlot(self.name.clone()));
        match local.doing {
            Doing::Moving { .. } => {
                // The transfer was decided, and its target is gone. Release the task for any node to take (Rule 18).
                self.part(env);
            }
            Doing::Running | Doing::Kept(_) | Doing::Stopping(Why::Transfer) if stays => {}
            _ if draining => {
                let grace = env.last_grace();
                self.stop_for(env, Why::Release, grace);
            }
            // The task stopped for a failed move, so restart it. One that is still stopping gets here later.
            Doing::Kept(_) if !local.phase().is_kept() => {
                self.claim_again(env, Cause::Unparked, Purpose::Run);
            }
            _ => {}
        }
    }

    /// Whether the drain should wait for a node that is joining, unchecked or expected soon. When a whole service is
    /// replaced at once, there is no other. If so, sets an alarm to check again.
    pub(crate) fn expects_taker(&mut self, env: &mut Env) -> bool {
        let Some(local) = &self.local else { return false };
        let version = local.version();
        let joins = |(session, peer): (&SessionId, &Peer)| {
            let able = |record| {
                self.can_run_on(
                    &Candidate { session, record, load: peer.load },
                    &local.spec,
                    version,
                )
            };
            let is_unchecked = peer.is_up() && !peer.is_checked();
            (peer.joins() || is_unchecked) && peer.record.as_ref().is_none_or(able)
        };
        let is_near =
            env.has_time_to_drain() && (env.members.iter().any(joins) || env.expects_joiners());
        let expects = is_near || env.awaits_successor_for(local);
        if expects {
            env.alarm_in(&self.name, RESEND.min(env.config.timing.gossip_interval));
        }
        expects
    }

    /// Sends the final checkpoint of the stopped task to the target, unless the target has it already.
    pub(crate) fn seal(&mut self, env: &mut Env) {
        let now = env.now.at;
        let Some(local) = &mut self.local else { return };
        let Some(hand) = local.hand.as_deref().filter(|hand| hand.accepted) else {
            // The offer failed while the step ended.
            let Some(phase) = local.doing.same_phase() else { return };
            local.doing = Doing::Kept(phase);
            let open = local.hand.is_some();
            env.push(Action::FreeSlot(self.name.clone()));
            // Outside a drain, the task stays on this node after a failed move.
            if !open && (env.drain.is_none() || !self.offer(env)) {
                self.unplaced(env);
            }
            return;
        };
        let Some(phase) = local.doing.same_phase() else { return };
        local.doing = Doing::Sealing { phase, since: now };
        let lacked = local
            .latest
            .as_deref()
            .cloned()
            .filter(|it| !local.replicas.copies.has(&hand.to, it.position));
        let Some(latest) = lacked else { return self.decide(env) };
        env.alarm_in(&self.name, transfer_time(latest.len));
        self.deliver(env, latest);
    }

    /// Decides the transfer if the acknowledgement is the target's, and is for the final checkpoint.
    pub(crate) fn sealed_at(&mut self, env: &mut Env, from: &SessionId, position: Position) {
        let Some(local) = &self.local else { return };
        let Doing::Sealing { .. } = local.doing else { return };
        let sealed = local.latest.as_deref().is_some_and(|latest| latest.position == position);
        if sealed && local.is_offered_to(from) {
            env.note_target_answer(from);
            self.decide(env);
        }
    }

    /// Drops a target that could not store the final checkpoint, because it would wait for that state in vain.
    pub(crate) fn seal_refused(&mut self, env: &mut Env, from: &SessionId) {
        let is_sealing = |local: &Local| matches!(local.doing, Doing::Sealing { .. });
        if self.local.as_deref().is_some_and(|local| is_sealing(local) && local.is_offered_to(from))
        {
            self.drop_target(env);
        }
    }

    /// Tells the target that the offer is over, and looks for the next one.
    fn drop_target(&mut self, env: &mut Env) {
        if let Some(hand) = self.local.as_ref().and_then(|local| local.hand.as_deref()) {
            env.send(&hand.to, Message::Withdraw { name: self.name.clone(), epoch: hand.epoch });
        }
        self.offer_failed(env);
    }

    /// Writes `Transferred`, the single decision: this node never runs this epoch again, and the next is the target's.
    fn decide(&mut self, env: &mut Env) {
        let now = env.now.at;
        let Some(local) = &mut self.local else { return };
        let Some(hand) = &local.hand else { return };
        let to = hand.to.clone();
        let phase = Decided::new(to.clone(), hand.epoch);
        if local.latest.is_some() {
            local.draft.checkpointed = true;
            if !local.draft.replicas.contains(&to.node) {
                local.draft.replicas.insert(0, to.node.clone());
                local.draft.replicas.truncate(limits::OF_ONE);
            }
        }
        local.bytes = None;
        local.doing = Doing::Moving { phase, sent: now };
        self.publish(env);
        env.push(Action::FreeSlot(self.name.clone()));
        self.tell_target(env);
    }

    /// Resends `Transferred` over a new link, because the message may have been lost with the old one.
    pub(crate) fn tell_target_again(&mut self, env: &mut Env, session: &SessionId) {
        if self.local.as_deref().and_then(Local::target) == Some(session) {
            self.tell_target(env);
        }
    }

    fn tell_target(&mut self, env: &mut Env) {
        let now = env.now.at;
        let Some(local) = &mut self.local else { return };
        let Doing::Moving { sent, .. } = &mut local.doing else { return };
        *sent = now;
        let Some(hand) = &local.hand else { return };
        let copies = &local.replicas.copies;
        let holders = local.latest.iter().flat_map(|latest| copies.holders(latest.position));
        let holders = holders.filter(|it| **it != hand.to && copies.to.contains(it));
        let message = Message::Transferred {
            holders: holders.take(limits::OF_ONE).cloned().collect(),
            name: self.name.clone(),
            run: local.draft.run,
            epoch: hand.epoch,
            sealed: local.latest.as_deref().cloned(),
        };
        let (to, run) = (hand.to.clone(), local.draft.run);
        // Send the claim too, because attempts may have failed since the offer.
        let has_backoff =
            |claim: &&Claim| claim.failed.as_ref().is_some_and(|it| it.backoff.is_some());
        env.send_claims(&to, self.claims.get(&env.config.me).filter(has_backoff));
        self.tell_next_owner(env, &to, run);
        env.send(&to, message);
        env.alarm_in(&self.name, RESEND);
    }

    pub(crate) fn on_taken(&mut self, env: &mut Env, from: &SessionId, epoch: Epoch) {
        let Some(local) = &mut self.local else { return };
        let mine = local.hand.as_deref().is_some_and(|h| h.to == *from && h.epoch == epoch);
        if mine && matches!(local.doing, Doing::Moving { .. }) {
            if let Some(latest) =
                local.latest.as_deref().cloned().filter(|_| planted(Bug::TransferredIgnored))
            {
                // The planted bug restarts the task as if the source had forgotten its decision.
                let (phase, header, until) =
                    (Holds::RECOVERING, Box::new(latest.clone()), env.now.at);
                let failed = BTreeSet::new();
                local.doing = Doing::Fetching { phase, header, from: None, until, failed };
                local.hand = None;
                return self.fetch(env, latest);
            }
            self.over(env);
            let theirs = env.record_of(from).map(|record| &record.revision);
            let is_other = theirs.is_some_and(|theirs| *theirs != env.config.record.revision);
            if let Some(drain) = env.drain.as_mut().filter(|_| is_other) {
                drain.tried_by_others = Some(env.now.at);
            }
            env.tell(Notice::Moved { name: self.name.clone(), to: from.clone(), epoch });
        }
    }

    /// Checks a handover in progress for a timeout, or for a target that is gone.
    pub(crate) fn look_hand(&mut self, env: &mut Env) {
        let now = env.now.at;
        let Some(local) = &self.local else { return };
        let Some(hand) = &local.hand else { return };
        let (to, epoch, accepted) = (hand.to.clone(), hand.epoch, hand.accepted);
        let since = env.awaited_since(&to, hand.since);
        let gone = env.members.is_gone(&to);
        match &local.doing {
            Doing::Moving { sent, .. } => {
                let sent = env.awaited_since(&to, *sent);
                let theirs = self.claims.get(&to).filter(|c| c.epoch >= epoch);
                // If the target released the task before it got the decision, try the next node. A gossip header cannot
                // tell such a release from a later claim, so if only a header shows it, ask the target.
                let has_let_go = |c: &Claim| c.phase.is_free();
                if let Some(theirs) = theirs.filter(|theirs| has_let_go(theirs)) {
                    if !env.known.claims.is_covered(theirs) {
                        return self.offer_failed(env);
                    }
                } else if theirs.is_some_and(|c| !is_about_to(&c.phase)) {
                    return self.on_taken(env, &to, epoch);
                }
                if gone {
                    if self.claims.owner().is_some_and(|owner| {
                        owner.session != to && owner.epoch > epoch && !env.is_void(owner)
                    }) {
                        return self.over(env);
                    }
                    if accepted {
                        self.target_died(env, &to, epoch);
                    }
                    self.offer_failed(env);
                } else if !accepted && now.since(since) >= RESEND {
                    self.offer_failed(env);
                } else if accepted && now.since(sent) >= RESEND {
                    self.tell_target(env);
                } else {
                    env.alarm_in(&self.name, RESEND);
                }
            }
            Doing::Sealing { since, .. } => {
                let len = local.latest.as_deref().map_or(0, |latest| latest.len);
                let until = env.awaited_since(&to, *since) + transfer_time(len);
                if gone || now >= until {
                    self.drop_target(env);
                } else {
                    env.alarm(&self.name, until);
                }
            }
            Doing::Running | Doing::Kept(_) | Doing::Stopping(Why::Transfer) => {
                let late = !accepted && now.since(since) >= RESEND * 2;
                if gone || (late && !self.is_worth_waiting(env, local, hand)) {
                    if let Some(drain) = env.drain.as_mut().filter(|_| !gone) {
                        drain.pacing.timed_out.insert(to);
                    }
                    self.drop_target(env);
                } else if late {
                    self.edit(|local| local.hand.iter_mut().for_each(|hand| hand.since = now));
                    self.send_offer(env);
                    env.alarm_in(&self.name, RESEND * 2);
                } else if !accepted {
                    env.alarm_in(&self.name, RESEND);
                }
            }
            _ => {}
        }
    }

    /// Counts the death of a target that never confirmed a decided transfer. The task may have started there and
    /// crashed the process (Rule 28).
    fn target_died(&mut self, env: &mut Env, to: &SessionId, epoch: Epoch) {
        let Some(local) = &self.local else { return };
        // The target would not have run a paused, parked or suspect task, so that task did not crash it.
        let revision = env.record_of(to).map_or("", |record| record.revision.as_str());
        let is_kept = local.arrival.keep.as_ref().is_some_and(|keep| keep.waits_for_resume())
            || self.wanted() == Want::Pause
            || local.draft.standing(revision) != Standing::Free;
        if is_kept || !env.has_died(to) {
            return;
        }
        let phase = Phase::Incoming { from: env.config.me.clone() };
        // Other nodes may have taken the task over meanwhile, and counted more crashes.
        let mine = (local.draft.run, local.draft.epoch);
        let later = self.claims.iter().filter(|claim| (claim.run, claim.epoch) >= mine);
        let strikes = later.map(|claim| claim.strikes).max().unwrap_or(local.draft.strikes);
        let theirs = Claim { session: to.clone(), epoch, phase, strikes, ..local.claim() };
        let (strikes, deaths) = self.deaths_after(env, &theirs, Cause::Crash);
        self.edit(|local| (local.draft.strikes, local.draft.deaths) = (strikes, deaths));
        self.publish(env);
    }

    /// Ends this node's part in the task, once another node knows that it is the owner.
    fn over(&mut self, env: &mut Env) {
        if let Some(local) = &mut self.local
            && let Some(phase) = local.doing.same_phase()
        {
            local.hand = None;
            local.doing = Doing::over(phase);
            let (number, run) = (local.draft.number, local.draft.run);
            // In a drain, the header would overtake gossip, and peers would think that the task has no owner.
            if env.drain.is_none() && env.numbers.holding.remove(number) {
                env.note_released(number);
            }
            // Callers of `run` can return, because a peer has the spec.
            self.answer_callers(env, Ok(run));
            env.agenda.dirty.insert(self.name.clone());
        }
    }

    /// Writes `Released`: the task has stopped, and any node may take it at once.
    pub(crate) fn release(&mut self, env: &mut Env) {
        self.withdraw_offer(env);
        if env.drain.is_some()
            && let Some(local) = &mut self.local
            && local.phase().waits_for_resume()
            && let Some(phase) = local.doing.same_phase()
        {
            // Keep the phase, so that the next owner knows that the task waits for `resume`.
            local.doing = Doing::over(phase);
            return;
        }
        let replicas = self.local.as_deref().map_or(0, |local| env.holders(local));
        let unkept = env.drain.is_some() && replicas == 0 && env.keepers() == 0;
        // A run without a checkpoint consists only of its spec, which peers have only in memory. Store it.
        let is_bare = |local: &Local| {
            !local.draft.checkpointed && !local.prior.checkpointed && local.callers.is_empty()
        };
        if unkept
            && self
                .local
                .as_deref()
                .is_some_and(|local| is_bare(local) && !self.held.contains_key(&local.draft.run))
        {
            self.keep_run(env);
        }
        self.note_last_state(env);
        let Some(local) = &mut self.local else { return };
        local.draft.unkept = unkept;
        let callers = std::mem::take(&mut local.callers);
        let fresh = local.is_settling() && !local.prior.checkpointed;
        let spec = local.spec.clone();
        local.bytes = None;
        local.hand = None;
        self.close(env, Last::RELEASED);
        env.tell(Notice::Released { name: self.name.clone(), replicas });
        if fresh && !callers.is_empty() {
            self.place(env, spec, callers);
        } else {
            env.reply_to_all(callers, Ok(spec.run));
        }
    }
}

/// Whether a target has accepted the task, but has not started it. After a second offer it first settles its claim.
const fn is_about_to(phase: &Phase) -> bool {
    matches!(phase, Phase::Incoming { .. } | Phase::Claimed)
}
