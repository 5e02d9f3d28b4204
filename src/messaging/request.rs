//! A message in the hands of a task, and its answer.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::mailbox::{Body, Message};
use super::serving_state::{Caller, Release, ServingState};
use super::wire_message::Undelivered;

/// A message that a task has received. If you drop the request without answering, a waiting caller
/// gets an error.
///
/// While a call is unanswered, its task does not move to another node, for at most
/// [`Timing::stop_grace`](crate::Timing::stop_grace).
///
/// The move also waits for saved answers. New messages wait for the next node meanwhile, unless a
/// request stays open for 250 ms, as a long poll does.
///
/// A commit waits up to 250 ms for the answer to its last call, but
/// [`checkpoint_now`](crate::Cx::checkpoint_now) cannot wait. After a crash between the commit and
/// the answer, `ask` returns [`AnswerForgotten`](crate::errors::MailError::AnswerForgotten).
pub struct Request<M> {
    /// The message that was sent.
    pub message: M,
    debt: Option<OwedAnswer>,
}

/// An answer that a task owes.
struct OwedAnswer {
    serving_state: Arc<ServingState>,
    /// None once the answer is given.
    caller: Option<Caller>,
}

impl<M> Request<M> {
    pub(super) fn cast(message: M) -> Self {
        Self { message, debt: None }
    }

    pub(super) fn call(message: M, serving_state: Arc<ServingState>, caller: Caller) -> Self {
        Self { message, debt: Some(OwedAnswer { serving_state, caller: Some(caller) }) }
    }

    /// Sends an answer once the state at the end of this step is saved, as after
    /// [`Cx::checkpoint_now`](crate::Cx::checkpoint_now): a replica has it, or in
    /// [`Mode::External`](crate::Mode::External) the store. A node without any peer has no replica
    /// to wait for. Does nothing if no caller is waiting for an answer.
    ///
    /// This method returns at once. The task serves further calls meanwhile, and their answers
    /// share commits. In a [`Run`](crate::tasks::Run), call it before the `checkpoint` that has the change.
    /// In a run's last step, the answer leaves when the end is recorded.
    ///
    /// So the step must end: [`Cx::receive`](crate::Cx::receive) returns `None` to ask for that. An
    /// answer between two steps waits for the end of the next one. If answers wait for a step for
    /// 5 s, the node logs a warning.
    ///
    /// If the step fails, the caller gets [`MailError::Ended`](crate::errors::MailError::Ended).
    ///
    /// A partition can lose a saved answer, depending on the mode. See "What a saved answer means"
    /// in `docs/reference/guarantees.md`.
    pub fn answer<R: Message>(self, answer: R) {
        self.settle(answer, Release::WhenSaved);
    }

    /// Sends an answer at once, also in the middle of a long step. Does nothing if no caller is
    /// waiting for an answer.
    ///
    /// A crash can undo what the answer reports, and an outdated copy of the task gives such answers
    /// until it stops. So use it for a view that may be taken back, and [`Request::answer`] for a
    /// change, or for a read that must be current.
    pub fn answer_unsaved<R: Message>(self, answer: R) {
        self.settle(answer, Release::AtOnce);
    }

    /// Separates the message from the means to answer it.
    pub(crate) fn split(self) -> (M, Request<()>) {
        (self.message, Request { message: (), debt: self.debt })
    }

    /// The key that all repetitions of the call have.
    pub(crate) fn key(&self) -> Option<u128> {
        self.debt.as_ref()?.caller.as_ref()?.key()
    }

    /// Like [`Request::answer`], for an encoded answer.
    pub(crate) fn answer_encoded(self, answer: Bytes) {
        if let Some(mut debt) = self.debt {
            debt.settle(Some((Body::Encoded(answer), Release::WhenSaved)));
        }
    }

    /// Fails the call at once, and forgets its key.
    pub(crate) fn refuse(self, why: &Undelivered) {
        if let Some(mut debt) = self.debt
            && let Some(caller) = debt.caller.take()
        {
            debt.serving_state.refuse(caller, why);
        }
    }

    fn settle<R: Message>(self, answer: R, release: Release) {
        if let Some(mut debt) = self.debt {
            debt.settle(Some((Body::new(answer), release)));
        }
    }
}

impl OwedAnswer {
    fn settle(&mut self, answer: Option<(Body, Release)>) {
        if let Some(caller) = self.caller.take() {
            self.serving_state.settle(caller, answer);
        }
    }
}

impl Drop for OwedAnswer {
    fn drop(&mut self) {
        self.settle(None);
    }
}

impl<M: fmt::Debug> fmt::Debug for Request<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request").field("message", &self.message).finish_non_exhaustive()
    }
}
