//! Sends checkpoints to the nodes that need them: replicas, a handover's target, or the winner of a conflict.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use crate::branch::Header;
use crate::claim::Claim;
use crate::ids::SessionId;
use crate::io::Action;
use crate::machine::Env;
use crate::machine::copies::Copies;
use crate::machine::doing::Doing;
use crate::machine::task::Task;
use crate::message::Message;
use crate::time::Time;

/// A checkpoint that this node forwards although it does not own the task: a loser's branch for the winner (Rule 21),
/// or a copy that others rely on while this node drains (Rule 18).
#[derive(Clone, Debug)]
pub(crate) struct Gift {
    pub header: Header,
    pub copies: Copies,
}

impl Gift {
    pub(crate) fn new(header: Header, to: impl IntoIterator<Item = SessionId>, now: Time) -> Self {
        Self { copies: Copies::new(to, header.position, now), header }
    }
}

impl Task {
    /// Each checkpoint to forward, with the claim that is sent along.
    fn gifts(&self) -> impl Iterator<Item = (&Gift, &Claim)> {
        let relief = self.rare.relief.as_deref().and_then(|gift| {
            Some((gift, self.claims.owner().filter(|owner| owner.run == gift.header.run)?))
        });
        relief.into_iter().chain(self.rare.owed.iter().map(|owed| (&owed.gift, &owed.claim)))
    }

    pub(crate) fn gifts_mut(&mut self) -> impl Iterator<Item = &mut Gift> {
        let rare = &mut *self.rare;
        let owed = rare.owed.iter_mut().map(|owed| &mut owed.gift);
        rare.relief.as_deref_mut().into_iter().chain(owed)
    }

    /// Sends a checkpoint to all its receivers, as soon as its bytes are in memory. A successful [`Action::Load`] ends
    /// in [`Task::on_loaded`], which calls [`Task::deliver_loaded`].
    pub(crate) fn deliver(&mut self, env: &mut Env, header: Header) {
        let local = self.local.as_deref().filter(|local| local.latest.as_deref() == Some(&header));
        match local.and_then(|local| local.bytes.clone()) {
            Some(state) => self.deliver_loaded(env, &header, &state),
            None => env.push(Action::Load { header }),
        }
    }

    /// Sends a checkpoint whose bytes are in memory to all its receivers.
    pub(crate) fn deliver_loaded(&mut self, env: &mut Env, header: &Header, state: &Bytes) {
        self.deliver_to(env, header, state, |_| true);
    }

    /// Sends a checkpoint whose bytes are in memory to the receivers that pass `test`.
    pub(crate) fn deliver_to(
        &mut self,
        env: &mut Env,
        header: &Header,
        state: &Bytes,
        test: impl Fn(&SessionId) -> bool,
    ) {
        let Some(spec) = self.spec_of(header.run).cloned() else { return };
        let runs = self.local.as_deref().filter(|local| local.runs());
        let in_step = runs.map_or(Duration::ZERO, |local| env.now.at.since(local.steps.went_on));
        // Handovers and forwarded checkpoints skip the backpressure, because they have their own limits.
        let may_wait = self.local.as_deref().is_some_and(|local| {
            local.latest.as_deref() == Some(header)
                && !matches!(local.doing, Doing::Sealing { .. } | Doing::Over { .. })
        });
        for (to, claim) in self.receivers_of(header).into_iter().filter(|(to, _)| test(to)) {
            if may_wait && !env.backpressure.admit(env.now.at, &to, header, state) {
                continue;
            }
            let (spec, header, state) = (spec.clone(), header.clone(), state.clone());
            env.send(&to, Message::Checkpoint { claim, spec, header, state, in_step });
        }
    }

    /// The sessions that should get a checkpoint, each with the claim to send along.
    fn receivers_of(&self, header: &Header) -> BTreeMap<SessionId, Claim> {
        let mut receivers = BTreeMap::new();
        for (gift, claim) in self.gifts().filter(|(gift, _)| gift.header == *header) {
            receivers.extend(gift.copies.silent().map(|to| (to.clone(), claim.clone())));
        }
        let Some(local) = &self.local else { return receivers };
        let is_newest = local.latest.as_deref() == Some(header);
        let mut add = |to: &SessionId| drop(receivers.insert(to.clone(), local.claim()));
        match &local.doing {
            Doing::Over { .. } => {}
            Doing::Sealing { .. } if is_newest => local.hand.iter().for_each(|hand| add(&hand.to)),
            Doing::Settling(_)
            | Doing::Voting(_)
            | Doing::Running
            | Doing::Kept(_)
            | Doing::Stopping(_)
            | Doing::Parting { .. }
                if is_newest =>
            {
                local.replicas.copies.lacking(header.position).for_each(add);
            }
            // Checkpoints that a rollback may need, and other branches, go along with the newest (Rules 19 and 22).
            _ if self.goes_along(header) => {
                local.replicas.copies.to.iter().chain(local.target()).for_each(add);
            }
            _ => {}
        }
        receivers
    }

    /// Resends unacknowledged checkpoints over a new link, because they may have been lost with the old one.
    pub(crate) fn deliver_again(&self, env: &mut Env, session: &SessionId) {
        let local = self.local.as_deref();
        let newest =
            local.and_then(|local| Some((local.latest.as_deref()?, &local.replicas.copies)));
        let gifts = self.gifts().map(|(gift, _)| (&gift.header, &gift.copies));
        for (header, copies) in newest.into_iter().chain(gifts) {
            if copies.lacking(header.position).any(|to| to == session) {
                env.push(Action::Load { header: header.clone() });
            }
        }
    }
}
