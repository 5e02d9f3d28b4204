//! The caller's side of an actor.

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::messages::encode_message;
use super::{Actor, Contains, Handler};
use crate::codec::EncodeError;
use crate::messaging::Message;
use crate::node::{ASK_TIMEOUT, ActorCall, CallKey, MailError, Node, Transaction};
use crate::rules::ids::Name;

/// A reference to an actor by its id, from [`Node::actor`]. It keeps its node alive.
#[non_exhaustive]
pub struct ActorRef<A> {
    pub(super) node: Node,
    name: String,
    pub(super) reopens: bool,
    actor: PhantomData<fn() -> A>,
}

/// A message that is sent when you `await` it. See [`ActorRef::ask`].
#[must_use = "a message is sent only when you `await` it"]
#[non_exhaustive]
pub struct Ask<A, R> {
    to: ActorRef<A>,
    handler: &'static str,
    message: Result<Bytes, EncodeError>,
    key: Option<String>,
    timeout: Duration,
    answer: PhantomData<fn() -> R>,
}

impl<A: Actor> ActorRef<A> {
    pub(crate) const fn new(node: Node, name: String) -> Self {
        Self { node, name, reopens: false, actor: PhantomData }
    }

    /// Returns the name of the actor's task, `KIND/id`, for [`Node::task`] and the console.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Makes a message to a closed actor create a new one, with the default state. The id is
    /// then no longer closed, even if the handler fails. The new actor knows about 50 of the
    /// latest [keys](Ask::key), so a repeated message does not reach it.
    #[must_use]
    pub fn or_reopen(self) -> Self {
        Self { reopens: true, ..self }
    }

    /// Sends a message, and returns the answer when the handler's changes are saved. The first
    /// message creates the actor. The library repeats the message through a deploy or a crash, and
    /// it takes effect once. If you drop the future, the actor may still handle the message.
    ///
    /// In a flow's step, the message also takes effect once if a crash or a move repeats the step, provided
    /// that the repetition sends an equal message. An attempt after the step's own error asks again.
    /// With [`Ask::key`] and the step's key, all attempts count as one, whatever they send.
    ///
    /// # Errors
    /// [`MailError::Failed`] if the handler has failed, or was running in two crashes, [`MailError::Closed`] if the actor has closed,
    /// and [`MailError::NotFound`] if it waits for an operator or its id is invalid. Each variant says
    /// whether the message was handled.
    pub fn ask<M: Message, const I: usize>(&self, message: M) -> Ask<A, <A as Handler<M>>::Answer>
    where
        A: Handler<M, Messages: Contains<M, I>>,
    {
        Ask {
            to: self.clone(),
            handler: A::NAME,
            message: encode_message(A::NAME, &message, self.reopens),
            key: None,
            timeout: ASK_TIMEOUT,
            answer: PhantomData,
        }
    }

    /// Deletes the actor with its state, alarm, events and keys, also if it has closed or was cancelled.
    /// The next message creates a new actor, and followers get a snapshot of the default state. The
    /// call first waits for the actor's starts and messages to be delivered. If you drop the future, the
    /// actor may still be deleted.
    ///
    /// The id stays in the history, and in Postgres for an hour. The bytes can stay in the free pages of
    /// a database or a data directory, and in backups.
    ///
    /// # Errors
    /// [`MailError::Refused`] if the actor has dead letters, or messages that it cannot deliver within 30 s.
    /// [`MailError::NotFound`] if it is paused or quarantined: resume
    /// or cancel it first. Otherwise as for [`ActorRef::ask`]. An actor that does not exist is no error.
    pub async fn delete(&self) -> Result<(), MailError> {
        Box::pin(self.node.delete_actor(&self.callee()?, A::KIND)).await
    }

    /// The name, if the caller can get an answer from it.
    pub(super) fn callee(&self) -> Result<Name, MailError> {
        let invalid = |why| MailError::NotFound { name: format!("this {} ({why})", A::KIND) };
        let name = Name::new(&self.name).map_err(invalid)?;
        if Transaction::is_of(&name) {
            let why = "an actor cannot wait for its own answer: use `ActorCx::send`".to_owned();
            return Err(MailError::Refused { name, why });
        }
        Ok(name)
    }
}

impl<A, R> Ask<A, R> {
    /// Makes your own repetitions harmless too: a message whose type and key the actor has seen gets
    /// the first answer. See [`Asking::key`](crate::tasks::Asking::key) for the limits.
    pub fn key(self, key: impl fmt::Display) -> Self {
        Self { key: Some(format!("{:?}{key}", self.handler)), ..self }
    }

    /// Sets the time limit for the whole call. Default: 30 s.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

impl<A: Actor, R: Message> IntoFuture for Ask<A, R> {
    type Output = Result<R, MailError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { to: actor, handler, message, key, timeout, .. } = self;
        Box::pin(async move {
            let to = &actor.callee()?;
            let message = message
                .map_err(|why| MailError::Refused { name: to.clone(), why: why.to_string() })?;
            let lasting = key
                .is_none()
                .then(|| Transaction::next_key(to, Some((handler, &message))))
                .flatten();
            let (key, reopens) = (CallKey::of(key.as_deref(), lasting), actor.reopens);
            actor
                .node
                .ask_actor(ActorCall { to, kind: A::KIND, message, key, reopens, timeout })
                .await
        })
    }
}

impl<A> Clone for ActorRef<A> {
    fn clone(&self) -> Self {
        Self { node: self.node.clone(), name: self.name.clone(), ..*self }
    }
}

impl<A> fmt::Debug for ActorRef<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ActorRef").field(&self.name).finish()
    }
}

impl<A, R> fmt::Debug for Ask<A, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ask").field("to", &self.to).finish_non_exhaustive()
    }
}
