//! Messages that a task's build cannot read, while the node looks for a newer build (Rule 41).

use super::{Body, Envelope, Mailbox, Queue, Status};
use crate::post::letter::Undelivered;
use crate::rules::ids::SessionId;

/// A message that waits for its task to move. It keeps its place in the mailbox's bounds.
pub(super) struct Deferred {
    pub(super) envelope: Envelope,
    /// Why it cannot be read. None if it only must not overtake an earlier cast.
    refusal: Option<Undelivered>,
}

impl Queue {
    /// Takes the oldest message whose sender has no deferred cast.
    pub(super) fn pop_in_order(&mut self) -> Option<Envelope> {
        loop {
            let envelope = self.messages.pop_front()?;
            let precedes = |it: &Deferred| {
                it.envelope.reply.is_none() && it.envelope.sender == envelope.sender
            };
            if !self.deferred.iter().any(precedes) {
                return Some(envelope);
            }
            self.deferred.push(Deferred { envelope, refusal: None });
        }
    }

    /// Puts all deferred messages back, for the task's next loop.
    pub(super) fn restore_deferred(&mut self) {
        for Deferred { envelope, .. } in std::mem::take(&mut self.deferred).into_iter().rev() {
            self.messages.push_front(envelope);
        }
    }
}

impl Mailbox {
    /// Returns whether a review has to begin.
    pub(super) fn defer(&self, envelope: Envelope, refusal: Undelivered) -> bool {
        let mut queue = self.0.queue.lock();
        if queue.status != Status::Attended {
            drop(queue);
            self.refuse(envelope.reply, refusal);
            return false;
        }
        debug_assert!(matches!(envelope.body, Body::Encoded(_)), "it has come over a link");
        queue.deferred.push(Deferred { envelope, refusal: Some(refusal) });
        !std::mem::replace(&mut queue.is_in_review, true)
    }

    /// The sender of the oldest deferred message. None ends the review.
    pub(crate) fn next_to_review(&self) -> Option<SessionId> {
        let mut queue = self.0.queue.lock();
        let sender = queue.deferred.first().and_then(|it| it.envelope.sender.clone());
        queue.is_in_review = sender.is_some();
        sender
    }

    /// Refuses a sender's unreadable messages, and lets the task read its other ones.
    pub(crate) fn refuse_deferred(&self, sender: &SessionId) {
        let (mut queue, mut refused) = (self.0.queue.lock(), Vec::new());
        let own = queue.deferred.extract_if(.., |it| it.envelope.sender.as_ref() == Some(sender));
        for Deferred { envelope, refusal } in Vec::from_iter(own).into_iter().rev() {
            match refusal {
                Some(refusal) => refused.push((envelope, refusal)),
                None => queue.messages.push_front(envelope),
            }
        }
        drop(queue);
        refused.into_iter().for_each(|(envelope, refusal)| self.refuse(envelope.reply, refusal));
        self.0.arrived.notify_waiters();
    }
}
