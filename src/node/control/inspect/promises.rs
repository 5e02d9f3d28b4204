//! This node's memory of a "yes, you may stop".
//!
//! A yes needs the promise of every node that the asking node can reach, the stopping node's own included. A node
//! promises to one session at a time, so two askers that share a single node cannot both succeed.

use std::collections::VecDeque;

use crate::inspect::words::ms;
use crate::node::control::Control;
use crate::node::wire::question::{PROMISE_TTL, Reply};
use crate::rules::ids::{NodeId, SessionId};
use crate::rules::members::Peer;
use crate::rules::time::Time;

/// Bound on the tickets: a script may ask again and again.
const MAX: usize = 64;

/// The promises given, the newest last. Each asking has a ticket, so that one that fails withdraws no other's promise.
#[derive(Debug, Default)]
pub(in crate::node) struct Promises(VecDeque<Promise>);

#[derive(Debug)]
struct Promise {
    to: SessionId,
    ticket: u64,
    until: Time,
}

impl Promises {
    pub(crate) fn withdraw(&mut self, ticket: u64) {
        self.0.retain(|promise| promise.ticket != ticket);
    }
}

impl Control {
    pub(crate) fn promise(&mut self, to: SessionId, ticket: u64) -> Reply {
        if let Some((by, left_ms)) = self.promised_to_other_than(&to) {
            return Reply::Taken { by, left_ms };
        }
        let promises = &mut self.inspection.promises.0;
        if promises.len() >= MAX {
            promises.pop_front();
        }
        promises.push_back(Promise { to, ticket, until: self.clock.boot() + PROMISE_TTL });
        Reply::Promised { votes: self.machine.may_vote() }
    }

    /// The node that has this one's promise, and for how many more milliseconds. A promise ends early once its node drains or
    /// is gone: from then on every dry run does without that node anyway.
    pub(super) fn promised_to_other_than(&self, asked: &SessionId) -> Option<(NodeId, u64)> {
        let now = self.clock.boot();
        let stays = |session: &SessionId| match *session == self.me {
            true => self.shutdown.draining.is_none(),
            false => self
                .machine
                .members()
                .get(session)
                .is_some_and(|peer| peer.can_be_replica() || Peer::is_joining(peer)),
        };
        let holds =
            |promise: &&Promise| promise.to != *asked && now < promise.until && stays(&promise.to);
        let promise = self.inspection.promises.0.iter().rfind(holds)?;
        Some((promise.to.node.clone(), ms(promise.until.since(now))))
    }
}
