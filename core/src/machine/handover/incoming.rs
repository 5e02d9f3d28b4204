//! The target's side of a handover (Rule 18). The target refuses or accepts an offer. An accepted task becomes the
//! target's when the source sends `Transferred`, or is gone.

use super::transfer::RESEND_INTERVAL;
use crate::branch::Header;
use crate::claim::{Claim, DesiredState, Phase, Spec};
use crate::ids::{RunId, SessionId};
use crate::interface::{self, Cause, Notice};
use crate::lease::Epoch;
use crate::machine::Env;
use crate::machine::activity::Activity;
use crate::machine::local::{Arrival, Local, PriorState, Purpose};
use crate::machine::phases::{FinalPhase, IncomingPhase, StoppedPhase};
use crate::machine::task::Task;
use crate::message::{Message, Refusal};
use crate::mode::Mode;
use crate::planted::{Bug, planted};
use crate::record::NodeState;

/// The fields of an offer, apart from the claim and the spec.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OfferDetails {
    /// The epoch the target would have.
    pub epoch: Epoch,
    /// The task is not running at the source.
    pub is_idle: bool,
    /// The format version of the task's newest state, if it has one.
    pub state_version: Option<u32>,
    pub cause: Cause,
}

impl Task {
    pub(crate) fn on_offer(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        claim: Claim,
        spec: Spec,
        command: Option<DesiredState>,
        details: OfferDetails,
    ) {
        let epoch = details.epoch;
        let name = spec.name.clone();
        if claim.name != name || claim.session != *from || claim.run != spec.run {
            return;
        }
        self.learn_claim(env, claim.clone());
        if let Some(command) = command.filter(|command| command.name == name) {
            self.merge_command(env, command);
        }
        let mut result = Ok(());
        if self.transfer_decision(from, epoch).is_none() {
            match self.offer_refusal(env, from, &claim, &spec, &details) {
                Some(refusal) => result = Err(refusal),
                None => self.accept_offer(env, from, &claim, spec, &details),
            }
        }
        self.answer_offer(env, from, epoch, result);
    }

    pub(super) fn answer_offer(
        &self,
        env: &mut Env,
        to: &SessionId,
        epoch: Epoch,
        result: Result<(), Refusal>,
    ) {
        env.send(to, Message::OfferReply { name: self.name.clone(), epoch, result });
    }

    /// Whether the source has published `Transferred`. `None` unless this node is `Incoming` for that offer.
    fn transfer_decision(&self, source: &SessionId, epoch: Epoch) -> Option<bool> {
        let local = self.local.as_ref().filter(|local| local.draft.epoch == epoch)?;
        let Activity::Incoming { is_transferred: transferred, .. } = local.activity else {
            return None;
        };
        (local.arrival.from.as_ref() == Some(source)).then_some(transferred)
    }

    /// Returns why this node refuses an offer. The source chose it from gossip, which may be outdated.
    fn offer_refusal(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        claim: &Claim,
        spec: &Spec,
        &OfferDetails { epoch, state_version: version, .. }: &OfferDetails,
    ) -> Option<Refusal> {
        if env.status.state != NodeState::Up {
            return Some(Refusal::NotUp);
        }
        // The claim is from a newer release and only partly readable, so the checkpoint to start from is unknown.
        if claim.terms.mode == Mode::Unknown {
            return Some(Refusal::Incompatible);
        }
        if claim.epoch >= epoch {
            return Some(Refusal::Held(claim.epoch));
        }
        if !self.admit_name(env) {
            return Some(Refusal::TooManyNames);
        }
        if !self.may_take(env, spec, version) {
            return Some(self.refusal_here(env, spec, version));
        }
        // Refuse if another session holds or has ended the task at this epoch or above, or has a later run.
        let above = self
            .claims
            .iter()
            .filter(|other| other.session != *from && !env.is_void(other))
            .filter(|other| other.run > claim.run || other.epoch >= epoch)
            .find(|other| other.phase.holds_name() || other.phase.is_terminal());
        if let Some(above) = above {
            return Some(Refusal::Held(above.epoch));
        }
        let busy = self.active_local();
        if let Some(local) = busy {
            return Some(Refusal::Held(local.draft.epoch));
        }
        self.claims.highest_epoch().filter(|seen| *seen > epoch).map(Refusal::Held)
    }

    fn accept_offer(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        source: &Claim,
        spec: Spec,
        details: &OfferDetails,
    ) {
        let &OfferDetails { epoch, is_idle: idle, cause, .. } = details;
        // Failed attempts without a backoff may be those of an earlier step. Keep them only for `Cause::Moved`.
        let failed =
            source.failed_attempts.clone().filter(|it| it.delay.is_some() || cause == Cause::Moved);
        let keep = StoppedPhase::if_awaiting_resume(&source.phase);
        let draft = Claim {
            session: env.config.me.clone(),
            number: env.next_claim_number(),
            version: 0,
            epoch,
            terms: env.config.takeover_terms(&spec.kind),
            deaths: source.deaths.clone().with_isolated_retry(false),
            note: source.failed_undo_note(),
            release_reported: false,
            is_waiting: false,
            mostly_waits: self.mostly_waits(spec.run),
            failed_attempts: failed,
            is_declared: source.is_declared || env.declares(&spec),
            ..source.clone().with_phase(())
        };
        let prior = PriorState {
            replicas: source.replicas.clone(),
            floor: source.floor.clone(),
            checkpointed: source.checkpointed,
            session: Some(from.clone()),
            ..PriorState::default()
        };
        // An offer must not unpark a task that waits for `resume`, so replace the cause `Unparked`.
        let cause = if keep.is_some() { Cause::Drain } else { cause };
        let arrival = Arrival {
            keep_as: keep,
            from: Some(from.clone()),
            ..Arrival::new(cause, Purpose::Run)
        };
        let phase = IncomingPhase::new(from.clone());
        let activity = Activity::Incoming {
            phase,
            is_transferred: false,
            was_running: !idle,
            accept_sent_at: env.now.at,
        };
        self.replace_local(
            env,
            Local { prior, ..Local::new(draft, spec.clone(), activity, arrival) },
        );
        self.learn_spec(env, spec);
    }

    pub(crate) fn on_withdraw(&mut self, env: &mut Env, from: &SessionId, epoch: Epoch) {
        if self.transfer_decision(from, epoch) == Some(false) {
            self.close_claim(env, FinalPhase::RELEASED);
        }
    }

    pub(crate) fn on_transferred(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        run: RunId,
        epoch: Epoch,
        final_checkpoint: Option<Header>,
        holders: &[SessionId],
    ) {
        // Refuse if this node has released the run under any epoch, or has forgotten it.
        let has_released =
            |local: &Local| local.draft.run == run && *local.phase() == Phase::Released;
        let Some(local) = self.local.as_deref_mut().filter(|local| !has_released(local)) else {
            return self.answer_offer(env, from, epoch, Err(Refusal::NotUp));
        };
        let offer = (local.draft.run, local.draft.epoch, local.arrival.from.as_ref());
        if offer != (run, epoch, Some(from)) {
            return;
        }
        match &mut local.activity {
            Activity::Incoming {
                is_transferred: transferred @ false, was_running: true, ..
            } => {
                *transferred = true;
                for (holder, final_checkpoint) in
                    holders.iter().zip(final_checkpoint.iter().cycle())
                {
                    if env.is_staying(holder) {
                        local.replicas.copies.acknowledge(holder, final_checkpoint.position);
                    }
                }
                self.take_ownership(env, final_checkpoint);
            }
            Activity::Incoming { is_transferred: false, .. } => {
                let cause = local.arrival.cause;
                self.claim_again(env, cause, Purpose::Run);
            }
            Activity::Incoming { .. }
            | Activity::Fetching { .. }
            | Activity::Voting(_)
            | Activity::Finding(_)
            | Activity::Releasing { .. } => {}
            _ if planted(Bug::StartedTwice) => self.take_ownership(env, final_checkpoint),
            // The source repeats `Transferred`, so it has not yet seen that this node took the task.
            _ => {
                env.send(from, Message::Taken { name: self.name.clone(), epoch });
                let mine = self.claims.get(&env.config.me).filter(|it| it.phase.is_active_owner());
                env.send_claims(from, mine);
            }
        }
    }

    fn take_ownership(&mut self, env: &mut Env, final_checkpoint: Option<Header>) {
        if let Some(local) = &mut self.local {
            if final_checkpoint.is_some() {
                // The claim's replicas have only earlier commits. List the source, which has the final checkpoint.
                let source = local.arrival.from.iter().map(|source| source.node.clone());
                local.draft.replicas = source.collect();
            }
            local.latest = final_checkpoint.clone().map(Into::into);
        }
        if self.cancel_or_suspend(env) {
            return;
        }
        match final_checkpoint {
            None => match self.local.as_deref().is_some_and(|local| local.prior.checkpointed) {
                true => self.recover_state(env),
                false => self.start_loop(env, interface::Origin::Initial),
            },
            Some(header) => {
                if let Some(local) = &mut self.local {
                    local.prior.checkpointed = true;
                    local.draft.checkpointed = true;
                }
                self.fetch_checkpoint(env, header);
            }
        }
    }

    pub(crate) fn evaluate_incoming(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        let Activity::Incoming {
            is_transferred: transferred @ false,
            accept_sent_at: confirmed_at,
            ..
        } = &mut local.activity
        else {
            return;
        };
        let Some(source) = local.arrival.from.clone() else { return };
        let (run, epoch, due) = (
            local.draft.run,
            local.draft.epoch,
            *confirmed_at + RESEND_INTERVAL * 4 + env.members.extra_timeout(&source),
        );
        let theirs = self.claims.get(&source);
        // The source has released the task instead, and its `Withdraw` was lost.
        if theirs.is_some_and(|claim| claim.phase.is_free() && claim.run == run) {
            return self.close_claim(env, FinalPhase::RELEASED);
        }
        if !env.members.is_gone(&source) {
            if env.now.at < due {
                return env.set_alarm(&self.name, due);
            }
            // Repeat the acceptance. The source answers with `Withdraw` if it has given up the offer.
            *confirmed_at = env.now.at;
            env.set_alarm_in(&self.name, RESEND_INTERVAL * 4);
            return self.answer_offer(env, &source, epoch, Ok(()));
        }
        *transferred = theirs.is_some_and(
            |claim| matches!(&claim.phase, Phase::Transferred { to, .. } if *to == env.config.me),
        );
        if !*transferred {
            // The source is gone without publishing `Transferred`, so take the task over as after any crash.
            return self.claim_again(env, Cause::Crash, Purpose::Run);
        }
        // The source published `Transferred` before it went, but its final checkpoint may be missing. Only in this case
        // may a handover continue from an earlier checkpoint (invariant H4).
        if self.checkpoints(run).next().is_none() {
            let fallback =
                "the previous owner is gone: continued from the best available checkpoint"
                    .to_owned();
            env.notify(Notice::StateLost { name: self.name.clone(), fallback });
        }
        self.recover_state(env);
    }
}
