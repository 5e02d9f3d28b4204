//! Messages to a running task.

use std::pin::pin;
use std::time::Duration;

use super::Handle;
use crate::node::backend::messages::Errand;
use crate::node::backend::task::TaskRef;
use crate::node::shared::mail::{MailError, PATIENCE};
use crate::post::{Body, Message};
use crate::task::Job;

impl<T: Job> Handle<T> {
    /// Sends a message to the running task, and waits up to `patience` for the reply.
    ///
    /// The task must read its messages with [`Cx::receive`](crate::Cx::receive). The message waits
    /// while the task is starting, moving or being taken over, and until the task first checks for
    /// messages. It is handled at most once; [`Handle::ask`] repeats a call through a crash. A call ends a long [`Step::Wait`](crate::Step::Wait)
    /// of a task that has looked for messages. The task needs a free slot to answer.
    ///
    /// # Errors
    /// Each variant of [`MailError`] says whether the message was handled. `NotFound` is returned
    /// at once if the task has ended, is paused or is quarantined. For an unknown name, it is
    /// returned after the same wait as in [`Handle::output`].
    pub async fn call<M: Message, R: Message>(
        &self,
        patience: Duration,
        message: M,
    ) -> Result<R, MailError> {
        self.send(Errand::Call, patience, Body::new(message)).await
    }

    /// Like [`Handle::call`], but expects no reply and does not confirm that the task handled the
    /// message.
    ///
    /// The call waits up to 5 s for the task to run. If the task is slow to read its messages, the
    /// call waits as [`Names::cast`](crate::Names::cast) does.
    ///
    /// A cast wakes the task as a call does. If the task moves before it reads the cast, the cast
    /// follows it, and the casts of one sender stay in order. A cast waits for up to ten minutes,
    /// and only in memory: a crash of the node that holds it loses it.
    ///
    /// # Errors
    /// See [`MailError`]. After an error, the message was not sent.
    pub async fn cast<M: Message>(&self, message: M) -> Result<(), MailError> {
        self.send(Errand::Cast, PATIENCE, Body::new(message)).await
    }

    async fn send<R: Message>(
        &self,
        errand: Errand<'_>,
        patience: Duration,
        body: Body,
    ) -> Result<R, MailError> {
        let sent = pin!(self.node.backend().send(self.recipient()?, errand, patience, body));
        self.node.reporting_cycle(sent).await
    }
}

impl<T> Handle<T> {
    pub(super) fn recipient(&self) -> Result<&TaskRef, MailError> {
        self.task().map_err(|_| MailError::NotFound { name: String::new() })
    }
}
