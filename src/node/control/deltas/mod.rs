//! Large checkpoints cross a link as deltas (Rule 38). The machine sees only whole checkpoints.

mod incoming;
mod outgoing;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use self::incoming::Incoming;
use self::outgoing::Outgoing;
use super::Control;
use super::actions::SMALL;
use super::pending::Pending;
use crate::checkpoint::Request;
use crate::link::Class;
use crate::node::wire::Wire;
use crate::node::wire::delta::CheckpointDelta;
use crate::rules::branch::{Header, Position};
use crate::rules::ids::{Name, SessionId};
use crate::rules::interface::Event;
use crate::rules::machine::OwnTask;
use crate::rules::message::Message;
use crate::rules::time::Time;

/// A whole checkpoint's frame has at most so many bytes beside its envelope and its args.
const CLAIM_AND_SPEC: usize = 2 << 10;

/// Both directions.
#[derive(Debug, Default)]
pub(crate) struct Deltas {
    pub(super) outgoing: Outgoing,
    incoming: Incoming,
}

impl Control {
    /// Sends a checkpoint as a delta, if the peer has a base for it. Otherwise returns false.
    pub(super) fn send_delta(&mut self, to: &SessionId, message: &Message) -> bool {
        let Message::Checkpoint { spec, .. } = message else { return false };
        if self.machine.record_of(to).is_none() {
            return false;
        }
        let Some((delta, len)) = self.deltas.outgoing.encode(self.clock.boot(), to, message) else {
            return false;
        };
        // A delta must not overtake its base, which may have been a bulk transfer.
        let is_small = len + spec.args.len() + CLAIM_AND_SPEC <= SMALL;
        let class = if is_small { Class::Control } else { Class::Bulk };
        self.send_as(std::slice::from_ref(to), &Wire::Delta(Box::new(delta)), |_| class);
        true
    }

    /// The peer could not apply a delta.
    pub(super) fn on_delta_refused(&mut self, by: &SessionId, name: &Name, position: Position) {
        if let Some(whole) = self.deltas.outgoing.refused(by, name, position) {
            self.send(by, &Wire::Core(Box::new(whole)));
        }
    }

    pub(super) fn expire_deltas(&mut self, now: Time) {
        let may_commit = |own: OwnTask<'_>| !own.claim().phase.is_terminal();
        self.deltas
            .outgoing
            .expire(now, |name| self.machine.own_task(name).is_some_and(may_commit));
    }

    pub(super) fn on_delta(&mut self, from: SessionId, delta: CheckpointDelta) {
        let (name, position) = (delta.spec.name.clone(), delta.position);
        let is_first = self.deltas.incoming.first(&name).is_none();
        if !self.deltas.incoming.push(from.clone(), delta) {
            self.send(&from, &Wire::DeltaRefused { name, position });
        } else if is_first {
            self.load_base(&name);
        }
    }

    /// Asks the checkpoint store for the base of a task's first waiting delta.
    fn load_base(&mut self, name: &Name) {
        // The base may have just arrived, and its write must come before the read.
        self.act();
        while let Some(delta) = self.deltas.incoming.first(name) {
            let (run, position, writer) = (delta.spec.run, delta.base, delta.base_writer.clone());
            if let Some(base) = self.machine.local_checkpoint(name, run, (position, &writer)) {
                let pending = Pending::Base(Box::new(base.clone()));
                let load = Request::Load { name: name.clone(), run, position, writer };
                return self.ask_store(pending, load);
            }
            self.apply_first_delta(name, None);
        }
    }

    /// The store has answered [`Control::load_base`].
    pub(super) fn on_base(&mut self, name: &Name, base: Option<(Header, Bytes)>) {
        self.apply_first_delta(name, base);
        if self.deltas.incoming.first(name).is_some() {
            self.load_base(name);
        }
    }

    /// The store is too busy to read a base, so none of the task's deltas can be applied.
    pub(super) fn refuse_deltas(&mut self, name: &Name) {
        while self.deltas.incoming.first(name).is_some() {
            self.apply_first_delta(name, None);
        }
    }

    fn apply_first_delta(&mut self, name: &Name, base: Option<(Header, Bytes)>) {
        let Some((from, delta)) = self.deltas.incoming.pop(name) else { return };
        let position = delta.position;
        match base.and_then(|(header, state)| delta.apply(&header, &state)) {
            Some(message) => self.feed(Event::Message { from, message }),
            None => self.send(&from, &Wire::DeltaRefused { name: name.clone(), position }),
        }
    }
}
