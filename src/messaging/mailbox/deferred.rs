//! Calls that a task's build cannot read, while the node looks for a newer build (Rule 41).

use super::{Body, Envelope, Mailbox};
use crate::messaging::wire_message::Undelivered;
use crate::rules::ids::SessionId;

/// A call that waits for its task to move. It keeps its place in the mailbox's bounds.
pub(super) struct Deferred {
    pub(super) envelope: Envelope,
    /// Why it cannot be read.
    refusal: Undelivered,
}

impl Mailbox {
    /// Returns whether a review has to begin.
    pub(super) fn defer(&self, envelope: Envelope, refusal: Undelivered) -> bool {
        let mut queue = self.0.queue.lock();
        if queue.is_closed {
            drop(queue);
            self.refuse(envelope.reply, refusal);
            return false;
        }
        debug_assert!(matches!(envelope.body, Body::Encoded(_)), "it has come over a link");
        queue.deferred.push(Deferred { envelope, refusal });
        !std::mem::replace(&mut queue.is_in_review, true)
    }

    /// The sender of the oldest deferred message. None ends the review.
    pub(crate) fn next_to_review(&self) -> Option<SessionId> {
        let mut queue = self.0.queue.lock();
        let sender = queue.deferred.first().and_then(|it| it.envelope.sender.clone());
        queue.is_in_review = sender.is_some();
        sender
    }

    /// Refuses a sender's unreadable calls.
    pub(crate) fn refuse_deferred(&self, sender: &SessionId) {
        let is_own = |it: &mut Deferred| it.envelope.sender.as_ref() == Some(sender);
        let refused = Vec::from_iter(self.0.queue.lock().deferred.extract_if(.., is_own));
        for Deferred { envelope, refusal } in refused {
            self.refuse(envelope.reply, refusal);
        }
    }
}
