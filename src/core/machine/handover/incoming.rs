//! Handing one name over, at the target (Rule 18): an offer is refused or accepted, and what was accepted
//! is this node's once its source has decided so, or is gone.

use litemap::LiteMap;

use super::Env;
use super::local::{Doing, Local, Prior, Purpose};
use super::task::Task;
use super::transfer::RESEND;
use crate::planted::{Bug, planted};
use crate::rules::branch::Header;
use crate::rules::claim::{Claim, Desired, Phase, Spec};
use crate::rules::ids::{RunId, SessionId};
use crate::rules::io::{self, Action, Cause, Notice};
use crate::rules::lease::Epoch;
use crate::rules::message::{Message, Refusal};
use crate::rules::mode::Mode;
use crate::rules::record::NodeState;

/// What an offer is about, beside the claim and the spec.
#[derive(Clone, Copy, Debug)]
pub(super) struct OfferTerms {
    /// The epoch the target would have.
    pub epoch: Epoch,
    /// Nothing runs at the source.
    pub idle: bool,
    /// The version of the newest state, if there is one.
    pub version: Option<u32>,
    pub cause: Cause,
}

impl Task {
    pub(super) fn on_offer(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        claim: Claim,
        spec: Spec,
        desired: Option<Desired>,
        terms: OfferTerms,
    ) {
        let epoch = terms.epoch;
        let name = spec.name.clone();
        if claim.name != name || claim.session != *from || claim.run != spec.run {
            return;
        }
        let reply = |result| Message::OfferReply { name: name.clone(), epoch, result };
        self.learn_claim(env, claim.clone());
        if let Some(desired) = desired.filter(|desired| desired.name == name) {
            self.learn_desired(env, desired);
        }
        if let Some(local) = self.local.as_deref()
            && local.claim.epoch == epoch
            && matches!(&local.doing, Doing::Incoming { .. })
            && matches!(&local.claim.phase, Phase::Incoming { from: source } if source == from)
        {
            return env.send(from, reply(Ok(())));
        }
        let refusal = match self.refuses_offer(env, from, &claim, &spec, &terms) {
            Some(refusal) => refusal,
            None => {
                self.accept(env, from, &claim, spec, &terms);
                return env.send(from, reply(Ok(())));
            }
        };
        env.send(from, reply(Err(refusal)));
    }

    /// Gossiped capability is never trusted alone: the receiver checks again.
    fn refuses_offer(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        claim: &Claim,
        spec: &Spec,
        &OfferTerms { epoch, version, .. }: &OfferTerms,
    ) -> Option<Refusal> {
        if env.said.state != NodeState::Up {
            return Some(Refusal::NotUp);
        }
        // Only the outline of the claim may be known here, without the floor of its state.
        if claim.terms.mode == Mode::Unknown {
            return Some(Refusal::Incompatible);
        }
        if claim.epoch >= epoch {
            return Some(Refusal::Held(claim.epoch));
        }
        if !self.admits(env) {
            return Some(Refusal::TooManyNames);
        }
        if !self.may_take(env, spec, version) {
            return Some(self.why_not_here(env, spec, version));
        }
        // At or below what is held, or what this node has said OK to.
        let above = self
            .claims
            .iter()
            .filter(|other| other.session != *from && !env.is_void(other))
            .filter(|other| other.run > claim.run || other.epoch >= epoch)
            .find(|other| other.phase.is_held() || other.phase.is_terminal());
        if let Some(above) = above {
            return Some(Refusal::Held(above.epoch));
        }
        let busy = self.local.as_deref().filter(|t| !matches!(t.doing, Doing::Over { .. }));
        if let Some(local) = busy {
            return Some(Refusal::Held(local.claim.epoch));
        }
        self.claims.epoch().filter(|seen| *seen > epoch).map(Refusal::Held)
    }

    fn accept(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        source: &Claim,
        spec: Spec,
        terms: &OfferTerms,
    ) {
        let &OfferTerms { epoch, idle, cause, .. } = terms;
        // A deploy costs no attempt.
        let failed = source.failed.clone().filter(|_| cause == Cause::Moved);
        if let Some(old) = self.local.as_deref() {
            env.numbers.holding.remove(old.claim.number);
        }
        let keep = source.phase.waits_for_resume().then(|| source.phase.clone());
        let claim = Claim {
            session: env.config.me.clone(),
            number: env.take_number(),
            version: 0,
            epoch,
            phase: Phase::Incoming { from: from.clone() },
            terms: env.config.terms_of(&spec.kind),
            deaths: source.deaths.clone().tried(false),
            note: String::new(),
            unkept: false,
            resting: false,
            failed,
            ..source.clone()
        };
        let prior = Prior {
            replicas: source.replicas.clone(),
            holders: LiteMap::new(),
            floor: source.floor.clone(),
            checkpointed: source.checkpointed,
            session: Some(from.clone()),
            epoch: None,
            unseen: false,
        };
        let said = env.now.at;
        let local = Local {
            // What waits for `resume` is not taken out of parking by an offer.
            cause: if keep.is_some() { Cause::Drain } else { cause },
            keep,
            from: Some(from.clone()),
            prior,
            first_offer: !idle,
            ..Local::record(claim, spec.clone(), Doing::Incoming { transferred: None, said })
        };
        self.local = Some(Box::new(local));
        self.learn(env, spec.clone());
        env.push(Action::PublishSpec(spec));
        self.publish_desired(env);
        self.publish(env);
    }

    pub(super) fn on_withdraw(&mut self, env: &mut Env, from: &SessionId, epoch: Epoch) {
        let Some(local) = self.local.as_deref() else { return };
        let theirs =
            matches!(&local.claim.phase, Phase::Incoming { from: source } if source == from);
        if theirs
            && local.claim.epoch == epoch
            && matches!(local.doing, Doing::Incoming { transferred: None, .. })
        {
            self.release_claim(env);
        }
    }

    pub(super) fn on_transferred(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        run: RunId,
        epoch: Epoch,
        sealed: Option<Header>,
    ) {
        let Some(local) = self.local.as_deref_mut() else {
            // What was let go of has been forgotten since.
            let result = Err(Refusal::NotUp);
            return env.send(from, Message::OfferReply { name: self.name.clone(), epoch, result });
        };
        let accepted = local.claim.epoch == epoch && local.from.as_ref() == Some(from);
        // Under whatever epoch it had come to claim it.
        let let_go =
            matches!(local.doing, Doing::Over { .. }) && local.claim.phase == Phase::Released;
        if local.claim.run != run || !(accepted || let_go) {
            return;
        }
        match &mut local.doing {
            Doing::Incoming { transferred, .. } if transferred.is_none() => {
                *transferred = Some(sealed.clone());
            }
            Doing::Incoming { .. }
            | Doing::Fetching { .. }
            | Doing::Voting(_)
            | Doing::Finding(_)
            | Doing::Parting { .. } => return,
            // It was let go of before.
            Doing::Over { .. } if local.claim.phase == Phase::Released => {
                let result = Err(Refusal::NotUp);
                let reply = Message::OfferReply { name: self.name.clone(), epoch, result };
                return env.send(from, reply);
            }
            _ if planted(Bug::StartedTwice) => {}
            // Told again: the acknowledgement was lost.
            _ => {
                let message = Message::Taken { name: self.name.clone(), epoch };
                return env.send(from, message);
            }
        }
        // Settling is waived only for the first offer of a session that was itself running it.
        if !self.local.as_deref().is_some_and(|local| local.first_offer) {
            let known = self.local.as_deref().map(|local| (local.spec.clone(), local.cause));
            return known.map_or((), |(spec, cause)| {
                self.claim(env, spec, cause, Purpose::Run, Vec::new());
            });
        }
        self.take(env, sealed);
    }

    /// It is mine now: run it from the sealed state.
    fn take(&mut self, env: &mut Env, sealed: Option<Header>) {
        if let Some(local) = self.local.as_deref_mut() {
            if sealed.is_some() {
                // Who is named had the commits before; this one only its source is known to have.
                let source = local.from.iter().map(|source| source.node.clone());
                local.claim.replicas = source.collect();
            }
            local.latest.clone_from(&sealed);
        }
        if self.hold_back(env) {
            return;
        }
        match sealed {
            None => match self.local.as_deref().is_some_and(|local| local.prior.checkpointed) {
                true => self.recover(env),
                false => self.start(env, io::Origin::Initial, None),
            },
            Some(header) => {
                if let Some(local) = self.local.as_deref_mut() {
                    local.prior.checkpointed = true;
                    local.claim.checkpointed = true;
                }
                self.fetch(env, header);
            }
        }
    }

    /// A name that was accepted: the source has gone, or its decision is visible by gossip.
    pub(super) fn look_incoming(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref() else { return };
        let Doing::Incoming { transferred: None, said } = &local.doing else { return };
        let Some(source) = local.from.clone() else { return };
        let (epoch, due) = (local.claim.epoch, *said + RESEND * 4);
        let theirs = self.claims.get(&source);
        let decided = theirs.is_some_and(
            |claim| matches!(&claim.phase, Phase::Transferred { to, .. } if *to == env.config.me),
        );
        // It was offered to nobody after all, and the word of that was lost.
        if theirs.is_some_and(|claim| claim.phase.is_free() && claim.run == local.claim.run) {
            return self.release_claim(env);
        }
        if !env.members.is_gone(&source) {
            if env.now.at < due {
                return env.alarm(&self.name, due);
            }
            // It tells if it has changed its mind.
            if let Some(Doing::Incoming { said, .. }) =
                self.local.as_deref_mut().map(|local| &mut local.doing)
            {
                *said = env.now.at;
            }
            env.alarm_in(&self.name, RESEND * 4);
            let reply = Message::OfferReply { name: self.name.clone(), epoch, result: Ok(()) };
            return env.send(&source, reply);
        }
        let spec = local.spec.clone();
        if decided {
            // The decision is known and the sealed state may be here: the best there is at or above
            // the floor (the one exception to H4).
            if let Some(Doing::Incoming { transferred, .. }) =
                self.local.as_deref_mut().map(|local| &mut local.doing)
            {
                *transferred = Some(None);
            }
            let what = "its source is gone: continued from the best checkpoint".to_owned();
            let held = self.held.get(&spec.run);
            let exact = held.is_some_and(|branches| !branches.is_empty());
            if !exact {
                env.tell(Notice::StateLost { name: self.name.clone(), what });
            }
            return self.recover(env);
        }
        // Undecided: the ordinary rules, and this node is first in line.
        self.claim(env, spec, Cause::Crash, Purpose::Run, Vec::new());
    }
}
