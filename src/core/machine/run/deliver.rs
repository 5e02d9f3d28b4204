//! Checkpoints on their way to other nodes: who is to get one, for whatever reason, and the sending.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::Env;
use super::local::Doing;
use super::task::Task;
use crate::rules::branch::Header;
use crate::rules::claim::Claim;
use crate::rules::ids::SessionId;
use crate::rules::io::Action;
use crate::rules::message::Message;

impl Task {
    /// Sends a checkpoint to all that are to get it, as soon as its bytes are here.
    pub(super) fn deliver(&mut self, env: &mut Env, header: Header) {
        let local = self.local.as_deref().filter(|local| local.latest.as_ref() == Some(&header));
        match local.and_then(|local| local.bytes.clone()) {
            Some(state) => self.deliver_loaded(env, &header, &state),
            None => env.push(Action::Load { header }),
        }
    }

    /// The same, of bytes that are here.
    pub(super) fn deliver_loaded(&mut self, env: &mut Env, header: &Header, state: &Bytes) {
        let Some(spec) = self.spec_of(header.run).cloned() else { return };
        let runs = self.local.as_deref().filter(|local| local.runs());
        let in_step = runs.map_or(Duration::ZERO, |local| env.now.at.since(local.went_on));
        for (to, claim) in self.receivers_of(env, header) {
            let (spec, header, state) = (spec.clone(), header.clone(), state.clone());
            env.send(&to, Message::Checkpoint { claim, spec, header, state, in_step });
        }
    }

    /// The sessions that are to get a checkpoint held here, each with the claim to send along.
    fn receivers_of(&self, env: &Env, header: &Header) -> BTreeMap<SessionId, Claim> {
        let mut receivers = BTreeMap::new();
        // A drain gives away what others rely on, and a loser its branch (Rules 18 and 21).
        let gifts = env.drain.iter().flat_map(|drain| drain.relief.receivers(header));
        if let Some(owner) = self.claims.owner().filter(|owner| owner.run == header.run) {
            receivers.extend(gifts.map(|to| (to.clone(), owner.clone())));
        }
        receivers.extend(self.owed.iter().filter_map(|owed| owed.receiver(header)));
        let Some(local) = self.local.as_deref() else { return receivers };
        let is_newest = local.latest.as_ref() == Some(header);
        let target = local.hand.as_ref();
        let mut add = |to: &SessionId| drop(receivers.insert(to.clone(), local.claim.clone()));
        match &local.doing {
            Doing::Over { .. } => {}
            Doing::Sealing { .. } if is_newest => target.iter().for_each(|hand| add(&hand.to)),
            Doing::Settling(_)
            | Doing::Voting(_)
            | Doing::Running
            | Doing::Kept
            | Doing::Stopping(_)
            | Doing::Parting { .. }
                if is_newest =>
            {
                local.keepers.lacking(header.position).for_each(add);
            }
            // Checkpoints that a rollback may need, and other branches, go along with the newest (Rules 19 and 22).
            _ if self.goes_along(header) => {
                let target = target.filter(|hand| hand.accepted).map(|hand| &hand.to);
                local.keepers.chosen.iter().chain(target).for_each(add);
            }
            _ => {}
        }
        receivers
    }

    /// A link has come up: what its peer has not acknowledged may have been lost with the last one.
    pub(super) fn deliver_again(&self, env: &mut Env, session: &SessionId) {
        let local = self.local.as_deref().filter(|local| local.keepers.chosen.contains(session));
        let newest = local.and_then(|local| {
            let latest = local.latest.as_ref()?;
            local.keepers.lacking(latest.position).any(|to| to == session).then_some(latest)
        });
        let owed = self.owed.as_deref().and_then(|owed| owed.lacked_by(session));
        for header in newest.into_iter().chain(owed) {
            env.push(Action::Load { header: header.clone() });
        }
    }
}
