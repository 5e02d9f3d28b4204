//! Sends checkpoints to the nodes that need them: replicas, a handover's target, or the winner of a conflict.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use crate::branch::Header;
use crate::claim::Claim;
use crate::ids::SessionId;
use crate::interface::Action;
use crate::machine::Env;
use crate::machine::activity::Activity;
use crate::machine::copies::Copies;
use crate::machine::task::Task;
use crate::message::Message;
use crate::time::Time;

/// A checkpoint that this node forwards although it does not own the task: the state of a conflict's loser, for the
/// winner (Rule 21), or a replica's copy that must move because this node drains (Rule 18).
#[derive(Clone, Debug)]
pub(crate) struct ForwardedCheckpoint {
    pub header: Header,
    pub copies: Copies,
}

impl ForwardedCheckpoint {
    pub(crate) fn new(header: Header, to: impl IntoIterator<Item = SessionId>, now: Time) -> Self {
        Self { copies: Copies::new(to, header.position, now), header }
    }
}

impl Task {
    fn forwarded_checkpoints(&self) -> impl Iterator<Item = (&ForwardedCheckpoint, &Claim)> {
        let drain_copy = self.rare.drain_copy.as_deref().and_then(|forwarded| {
            Some((
                forwarded,
                self.claims.owner().filter(|owner| owner.run == forwarded.header.run)?,
            ))
        });
        drain_copy.into_iter().chain(
            self.rare.pending_branch.iter().map(|pending| (&pending.delivery, &pending.claim)),
        )
    }

    pub(super) fn forwarded_checkpoints_mut(
        &mut self,
    ) -> impl Iterator<Item = &mut ForwardedCheckpoint> {
        let rare = &mut *self.rare;
        let pending = rare.pending_branch.iter_mut().map(|pending| &mut pending.delivery);
        rare.drain_copy.as_deref_mut().into_iter().chain(pending)
    }

    /// Sends a checkpoint to all its receivers, as soon as its bytes are in memory. A successful [`Action::LoadState`] ends
    /// in [`Task::on_loaded`], which calls [`Task::deliver_loaded`].
    pub(crate) fn deliver_checkpoint(&mut self, env: &mut Env, header: Header) {
        let local = self.local.as_deref().filter(|local| local.latest.as_deref() == Some(&header));
        match local.and_then(|local| local.latest_state.clone()) {
            Some(state) => self.deliver_loaded(env, &header, &state),
            None => env.push(Action::LoadState { header }),
        }
    }

    pub(crate) fn deliver_loaded(&mut self, env: &mut Env, header: &Header, state: &Bytes) {
        self.deliver_to(env, header, state, |_| true);
    }

    pub(super) fn deliver_to(
        &mut self,
        env: &mut Env,
        header: &Header,
        state: &Bytes,
        test: impl Fn(&SessionId) -> bool,
    ) {
        let Some(spec) = self.spec_of(header.run).cloned() else { return };
        let runs = self.local.as_deref().filter(|local| local.runs());
        let in_step =
            runs.map_or(Duration::ZERO, |local| env.now.at.since(local.loop_state.progressed_at));
        // Handovers and forwarded checkpoints skip the backpressure, because they have their own limits.
        let may_wait = self.local.as_deref().is_some_and(|local| {
            local.latest.as_deref() == Some(header)
                && !matches!(
                    local.activity,
                    Activity::SendingCheckpoint { .. } | Activity::Closed { .. }
                )
        });
        for (to, claim) in self.receivers_of(header).into_iter().filter(|(to, _)| test(to)) {
            if may_wait && !env.backpressure.admit_or_queue(env.now.at, &to, header, state) {
                continue;
            }
            let (spec, header, state) = (spec.clone(), header.clone(), state.clone());
            env.send(
                &to,
                Message::Checkpoint { claim, spec, header, state, time_in_step: in_step },
            );
        }
    }

    /// The sessions that should get a checkpoint, each with the claim to send along.
    fn receivers_of(&self, header: &Header) -> BTreeMap<SessionId, Claim> {
        let mut receivers = BTreeMap::new();
        for (forwarded, claim) in
            self.forwarded_checkpoints().filter(|(forwarded, _)| forwarded.header == *header)
        {
            receivers
                .extend(forwarded.copies.awaited_peers().map(|to| (to.clone(), claim.clone())));
        }
        let Some(local) = &self.local else { return receivers };
        let is_newest = local.latest.as_deref() == Some(header);
        let mut add = |to: &SessionId| drop(receivers.insert(to.clone(), local.claim()));
        match &local.activity {
            Activity::Closed { .. } => {}
            Activity::SendingCheckpoint { .. } if is_newest => {
                local.handover.iter().for_each(|handover| add(&handover.to));
            }
            Activity::Settling(_)
            | Activity::Voting(_)
            | Activity::Running
            | Activity::Kept(_)
            | Activity::Stopping(_)
            | Activity::Releasing { .. }
                if is_newest =>
            {
                local.replicas.copies.peers_lacking(header.position).for_each(add);
            }
            // Also send the checkpoints that are pinned for a rollback, and unreconciled branches (Rules 19 and 22).
            _ if self.is_extra_checkpoint(header) => {
                local.replicas.copies.to.iter().chain(local.accepted_target()).for_each(add);
            }
            _ => {}
        }
        receivers
    }

    /// Resends unacknowledged checkpoints over a new link, because they may have been lost with the old one.
    pub(crate) fn resend_checkpoints(&self, env: &mut Env, session: &SessionId) {
        let local = self.local.as_deref();
        let newest =
            local.and_then(|local| Some((local.latest.as_deref()?, &local.replicas.copies)));
        let all_forwarded = self
            .forwarded_checkpoints()
            .map(|(forwarded, _)| (&forwarded.header, &forwarded.copies));
        for (header, copies) in newest.into_iter().chain(all_forwarded) {
            if copies.peers_lacking(header.position).any(|to| to == session) {
                env.push(Action::LoadState { header: header.clone() });
            }
        }
    }
}
