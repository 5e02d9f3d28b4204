//! The messages that an actor does not take in the usual order (Rule 50).

use std::sync::Arc;

use super::{Body, Envelope, Mailbox, Queue, Reply};

/// Answers a call without the task's loop, or else returns the means to answer it.
pub(crate) type Shortcut = Arc<dyn Fn(&[u8], Reply) -> Option<Reply> + Send + Sync>;

pub(super) struct Screen {
    shortcut: Shortcut,
    /// The key of the one [suspect](crate::messaging::CallId::is_suspect) call that the actor is ready for.
    admitted: Option<u128>,
}

impl Queue {
    /// The key of a suspect call that must wait for [`Mailbox::admit_suspect`].
    pub(super) fn holds_back(&self, envelope: &Envelope) -> Option<u128> {
        let (screen, call_id) = (self.screen.as_ref()?, envelope.reply.as_ref()?.call_id.as_ref()?);
        (call_id.is_suspect && screen.admitted != Some(call_id.key)).then_some(call_id.key)
    }
}

impl Mailbox {
    /// Until the loop leaves, reads go to `shortcut`, and each suspect call waits to be admitted.
    pub(in crate::messaging) fn screen(&self, shortcut: Shortcut) {
        self.0.queue.lock().screen = Some(Box::new(Screen { shortcut, admitted: None }));
    }

    /// Returns the reply if the call is for the loop.
    pub(super) fn try_shortcut(&self, body: &Body, reply: Reply) -> Option<Reply> {
        let (Body::Encoded(bytes), None) = (body, &reply.call_id) else { return Some(reply) };
        let shortcut = self.0.queue.lock().screen.as_ref().map(|it| Arc::clone(&it.shortcut));
        match shortcut {
            Some(shortcut) => shortcut(bytes, reply),
            None => Some(reply),
        }
    }

    /// The key of the next message, if that waits to be admitted.
    pub(in crate::messaging) fn next_suspect(&self) -> Option<u128> {
        let queue = self.0.queue.lock();
        queue.holds_back(queue.messages.front()?)
    }

    pub(in crate::messaging) fn admit_suspect(&self, key: Option<u128>) {
        self.0.queue.lock().screen.iter_mut().for_each(|screen| screen.admitted = key);
    }
}
