//! Sends messages to other nodes, directly or by a relay, for all routers of a node.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, MutexGuard, OnceLock};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Context;
use super::routes::Routes;
use super::silence::Silences;
use crate::link::{Class, Mailer, SendError};
use crate::messaging::losses::Loss;
use crate::messaging::wire_message::{Undelivered, WireMessage};
use crate::msgpack;
use crate::mutex::Mutex;
use crate::rules::ids::SessionId;
use crate::rules::names::Scope;

/// The limit in bytes for all waiting messages from other nodes. Further messages are refused.
const MEMORY: usize = 256 << 20;

/// The fewest bytes that a message counts for.
const LEAST: u32 = 256;

/// The state that all routers of a node share.
pub(super) struct Transport {
    /// The way to other nodes, and who this one is. Messages to others are refused before it is there.
    pub(super) way: OnceLock<(SessionId, Mailer)>,
    routes: Mutex<Routes>,
    pub(super) silences: Silences,
    /// Numbers the calls.
    pub(super) calls: AtomicU64,
    /// See [`Windows`](crate::messaging::flow_control::Windows).
    pub(super) forgotten: Arc<AtomicU64>,
    /// The unused part of [`MEMORY`].
    memory: Arc<Semaphore>,
    pub(super) context: Arc<Context>,
}

impl Default for Transport {
    fn default() -> Self {
        let (way, routes, silences, calls, forgotten, context) = Default::default();
        let memory = Arc::new(Semaphore::new(MEMORY));
        Self { way, routes, silences, calls, forgotten, memory, context }
    }
}

impl Transport {
    pub(super) fn encode(
        &self,
        scope: &Scope,
        wire_message: &WireMessage,
    ) -> Result<Bytes, Undelivered> {
        let wire_message = msgpack::encode(&(scope, wire_message));
        wire_message.map_err(Undelivered::refused)
    }

    /// Sends a message that a peer waits for. `via` is the node whose link has brought the question, if
    /// that is known. The answer returns that way, because the caller notices only if that way breaks.
    pub(super) fn answer(
        &self,
        scope: &Scope,
        (to, via): (&SessionId, Option<&SessionId>),
        wire_message: &WireMessage,
    ) {
        let Some((_, mailer)) = self.way.get() else {
            return;
        };
        let relay = match via.filter(|via| mailer.is_linked(via)) {
            Some(via) => (via != to).then(|| via.clone()),
            None => self.routes().relay_for_answer(to),
        };
        let sent = self.encode(scope, wire_message).and_then(|wire_message| {
            let (by, wire_message) = self.address(scope, (to, relay), wire_message)?;
            Ok(mailer.answer(&by, Class::Answer, wire_message))
        });
        // If the answer is lost, the caller notices the broken link, asks again, or times out.
        let (loss, refusal) = match sent {
            Ok(Ok(())) => return,
            // The caller's node has gone, or will ask again.
            Ok(Err(SendError::NotLinked)) => return Loss::Link.count(1),
            Ok(Err(error)) => {
                (Loss::Link, Undelivered::refused(format_args!("the answer was dropped: {error}")))
            }
            Err(refusal) => (Loss::Refused, refusal),
        };
        self.refused(loss, to.node.as_str(), &refusal);
        if let WireMessage::Reply { call, result: Ok(_) } = wire_message {
            self.answer(
                scope,
                (to, via),
                &WireMessage::Reply { call: *call, result: Err(refusal) },
            );
        }
    }

    /// Takes a message's part of [`MEMORY`], unless that is used up.
    pub(super) fn reserve(&self, body: &Bytes) -> Option<OwnedSemaphorePermit> {
        // A message counts as at most four gigabytes, and an empty one uses memory too.
        let len = u32::try_from(body.len()).unwrap_or(u32::MAX).max(LEAST);
        Arc::clone(&self.memory).try_acquire_many_owned(len).ok()
    }

    pub(super) fn refused(&self, loss: Loss, name: &str, refusal: &Undelivered) {
        if let Undelivered::Refused(why) = refusal {
            self.context.losses.report(loss, name, 1, why);
        }
    }

    pub(super) fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock()
    }

    /// The relay for a node that has no link to this one, if a relay is known.
    pub(super) fn relay_to(&self, to: &SessionId) -> Option<SessionId> {
        self.routes().relay_to(to)
    }

    /// To whom a message goes first, and what that one is sent.
    pub(super) fn address(
        &self,
        scope: &Scope,
        (to, by): (&SessionId, Option<SessionId>),
        wire_message: Bytes,
    ) -> Result<(SessionId, Bytes), Undelivered> {
        let (Some(by), Some((me, _))) = (by, self.way.get()) else {
            return Ok((to.clone(), wire_message));
        };
        let wire_message = WireMessage::Relay { from: me.clone(), to: to.clone(), wire_message };
        Ok((by, self.encode(scope, &wire_message)?))
    }

    /// Whether the writer of a message that `by` has relayed is a peer. Notes the way for the answer.
    pub(super) fn accept_relayed(
        &self,
        writer: &SessionId,
        by: &SessionId,
        wire_message: &WireMessage,
    ) -> bool {
        let may_be_linked = self.way.get().is_some_and(|(_, mailer)| mailer.knows(writer));
        let mut routes = self.routes();
        if !may_be_linked && !routes.contains(writer) {
            return false;
        }
        // An answer does not set the way, or two linked nodes would keep answering through the relay.
        if !matches!(wire_message, WireMessage::Reply { .. } | WireMessage::Taken { .. }) {
            routes.note_relayed(writer, by);
        }
        true
    }

    /// Passes on what one node has written to another.
    pub(super) fn relay(
        &self,
        by: &SessionId,
        to: &SessionId,
        (scope, wire_message): (Scope, WireMessage),
        all: Bytes,
    ) {
        let Some((_, mailer)) = self.way.get() else {
            return;
        };
        let (class, call) = match wire_message {
            WireMessage::Post { call, .. } => (Class::Mail, call),
            // The question must not overtake the casts that it asks about.
            WireMessage::Ask { .. } => (Class::Mail, None),
            _ => (Class::Answer, None),
        };
        let why = match mailer.is_linked(to).then(|| mailer.answer(to, class, all)) {
            Some(Ok(())) => return,
            Some(Err(SendError::Full { .. })) => Undelivered::Full,
            _ => Undelivered::NoWay,
        };
        let cause = "this node relays it, and has no link to that node, or a full one";
        self.context.losses.report(Loss::Link, to.node.as_str(), 1, cause);
        if let Some(call) = call {
            self.answer(&scope, (by, Some(by)), &WireMessage::Reply { call, result: Err(why) });
        }
    }
}
