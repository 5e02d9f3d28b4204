//! Where messages wait for a process or a task, and how they are opened.

mod deferred;
mod screen;

use std::any::Any;
use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, TryAcquireError, oneshot};
use tokio::time::Instant;

use self::deferred::Deferred;
use self::screen::Screen;
pub(crate) use self::screen::Shortcut;
use super::flow_control::Waiting;
use super::losses::{Loss, Losses};
use super::router::Numbered;
use super::wire_message::{CallId, Undelivered};
use crate::codec::{self, EncodeError};
use crate::mutex::Mutex;
use crate::rules::ids::{Name, SessionId};

/// A value that can be sent to a process or a task, or returned as an answer. Every
/// `Send + 'static` type that serde can serialize and deserialize implements this trait.
pub trait Message: Serialize + DeserializeOwned + Send + 'static {}

impl<T: Serialize + DeserializeOwned + Send + 'static> Message for T {}

/// The longest message, answer or event, in bytes.
pub(crate) const MAX_BODY: usize = 16 << 20;

/// Messages of this node, and calls of all, that wait for a process.
const CAPACITY: usize = 1024;

/// A message or an answer.
pub(crate) enum Body {
    /// It comes from, or goes to, another node.
    Encoded(Bytes),
    /// It never left this process: nothing is encoded where both sides mean the same type.
    Here(Box<dyn Any + Send>, fn(&(dyn Any + Send)) -> Result<Bytes, EncodeError>),
}

impl Body {
    pub(crate) fn new<M: Message>(message: M) -> Self {
        Self::Here(Box::new(message), |message| match message.downcast_ref::<M>() {
            Some(message) => codec::encode_message(message, MAX_BODY),
            None => {
                Err(EncodeError::Unencodable("the value has a different type than expected".into()))
            }
        })
    }

    /// For another node.
    pub(crate) fn encoded(&self) -> Result<Bytes, Undelivered> {
        match self {
            Self::Encoded(bytes) => Ok(bytes.clone()),
            Self::Here(message, encode) => encode(&**message).map_err(Undelivered::refused),
        }
    }

    pub(crate) fn open<M: Message>(self) -> Result<M, Undelivered> {
        let other = match self {
            Self::Here(message, encode) => match message.downcast() {
                Ok(message) => return Ok(*message),
                // Perhaps one that is written alike.
                Err(message) => Self::Here(message, encode),
            },
            encoded => encoded,
        };
        let bytes = other.encoded()?;
        codec::decode(&bytes).map_err(Undelivered::refused)
    }
}

/// A message on its way to a process.
struct Envelope {
    body: Body,
    /// None for a cast.
    reply: Option<Reply>,
    place: Place,
    /// The node that has written it, unless that is this node.
    sender: Option<SessionId>,
}

/// Decodes a message. The flag says that its sender may run a newer build.
pub(crate) type Open<M> = fn(Body, bool) -> Result<M, Undelivered>;

/// The usual [`Open`], which ignores the fields that `M` lacks.
pub(crate) fn open<M: Message>(body: Body, _: bool) -> Result<M, Undelivered> {
    body.open()
}

/// How a task treats the messages of newer builds (Rule 41).
pub(super) struct Review<'a> {
    pub(super) may_be_newer: &'a dyn Fn(&SessionId) -> bool,
    pub(super) begin: &'a dyn Fn(&Mailbox),
}

/// What is free again once a message is out of the mailbox: its place, and the memory that it takes if it came from
/// elsewhere.
#[expect(dead_code, reason = "both are free when they are dropped")]
pub(super) enum Place {
    /// Of those for this node's own messages, and for all calls.
    Any(OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
    /// Of those that a writer elsewhere has: it is told.
    Numbered(Box<Numbered>, Arc<OwnedSemaphorePermit>),
}

/// The messages that wait for a name on this node.
#[derive(Clone)]
pub(crate) struct Mailbox(Arc<Shared>);

struct Shared {
    name: Name,
    /// Bounded by the places.
    queue: Mutex<Queue>,
    arrived: Notify,
    capacity: Arc<Semaphore>,
    waiting: Waiting,
    losses: Arc<Losses>,
}

struct Queue {
    is_closed: bool,
    messages: VecDeque<Envelope>,
    deferred: Vec<Deferred>,
    is_in_review: bool,
    /// None unless an actor attends the mailbox.
    screen: Option<Box<Screen>>,
}

/// A process's end of its mailbox, which closes when this is dropped.
pub(crate) struct MailboxReceiver(pub(super) Mailbox);

/// Why a message is not in a mailbox.
pub(super) enum Refusal {
    /// Nobody reads the mailbox.
    Untaken,
    Full,
}

impl Mailbox {
    pub(super) fn new(name: Name, losses: Arc<Losses>) -> Self {
        Self(Arc::new(Shared {
            name,
            queue: Mutex::new(Queue {
                is_closed: false,
                messages: VecDeque::new(),
                deferred: Vec::new(),
                is_in_review: false,
                screen: None,
            }),
            arrived: Notify::new(),
            capacity: Arc::new(Semaphore::new(CAPACITY)),
            waiting: Waiting::default(),
            losses,
        }))
    }

    pub(crate) fn name(&self) -> &Name {
        &self.0.name
    }

    pub(super) fn waiting(&self) -> &Waiting {
        &self.0.waiting
    }

    /// Waits for a place for a cast from this node. Returns the message if nobody reads the mailbox. Cancel-safe.
    pub(super) async fn put(&self, body: Body) -> Result<(), Body> {
        match Arc::clone(&self.0.capacity).acquire_owned().await {
            Ok(place) => self.deliver(body, None, Place::Any(place, None), None),
            Err(_) => Err(body),
        }
    }

    /// Adds a message without waiting, or tells its caller why not. What comes from elsewhere takes memory that is counted.
    pub(super) fn try_put(
        &self,
        body: Body,
        reply: Option<Reply>,
        remote: Option<(OwnedSemaphorePermit, &SessionId)>,
    ) -> Result<(), Refusal> {
        let reply = match reply.map(|reply| self.try_shortcut(&body, reply)) {
            Some(None) => return Ok(()),
            reply => reply.flatten(),
        };
        let (memory, sender) = remote.unzip();
        match (Arc::clone(&self.0.capacity).try_acquire_owned(), reply) {
            (Ok(place), reply) => self
                .deliver(body, reply, Place::Any(place, memory), sender)
                .map_err(|_| Refusal::Untaken),
            (Err(TryAcquireError::Closed), Some(reply)) => {
                reply.hand_back(body);
                Ok(())
            }
            (Err(TryAcquireError::Closed), None) => Err(Refusal::Untaken),
            (Err(TryAcquireError::NoPermits), reply) => {
                self.refuse_as_full(reply);
                Err(Refusal::Full)
            }
        }
    }

    /// If the mailbox has closed, a call goes back to its caller, and a cast is returned.
    pub(super) fn deliver(
        &self,
        body: Body,
        reply: Option<Reply>,
        place: Place,
        sender: Option<&SessionId>,
    ) -> Result<(), Body> {
        let mut queue = self.0.queue.lock();
        if !queue.is_closed {
            queue.messages.push_back(Envelope { body, reply, place, sender: sender.cloned() });
            drop(queue);
            self.0.arrived.notify_waiters();
            return Ok(());
        }
        drop(queue);
        let Some(reply) = reply else { return Err(body) };
        reply.hand_back(body);
        Ok(())
    }

    pub(super) fn refuse_as_full(&self, reply: Option<Reply>) {
        self.report(Loss::Full, 1, "too many messages wait for their receiver");
        if let Some(reply) = reply {
            reply.send(Err(Undelivered::Full));
        }
    }

    fn report(&self, loss: Loss, messages: usize, cause: impl Display) {
        self.0.losses.report(loss, self.name().as_str(), messages, cause);
    }

    /// Takes the oldest message that `open` can read, and whose caller still waits. An unreadable
    /// message is refused, unless it is a call from another node and there is a `review` to begin.
    pub(super) fn take<M>(
        &self,
        open: Open<M>,
        review: Option<&Review<'_>>,
    ) -> Option<(M, Option<Reply>)> {
        loop {
            let Envelope { body, mut reply, place, sender } = self.pop()?;
            if let Some(reply) =
                reply.take_if(|it| it.deadline.is_some_and(|at| at <= Instant::now()))
            {
                self.report(Loss::Expired, 1, "its caller had timed out before its turn came");
                reply.send(Err(Undelivered::Expired));
                continue;
            }
            // A cast would not follow its task to the newer build.
            let review = review.filter(|_| reply.is_some());
            let copy = sender.as_ref().and_then(|_| body.encoded().ok());
            let is_newer =
                review.zip(sender.as_ref()).is_some_and(|(it, by)| (it.may_be_newer)(by));
            match (open(body, is_newer), review.zip(copy)) {
                (Ok(message), _) => return Some((message, reply)),
                (Err(refusal), Some((review, copy))) => {
                    if self.defer(
                        Envelope { body: Body::Encoded(copy), reply, place, sender },
                        refusal,
                    ) {
                        (review.begin)(self);
                    }
                }
                (Err(refusal), None) => self.refuse(reply, refusal),
            }
        }
    }

    fn refuse(&self, reply: Option<Reply>, refusal: Undelivered) {
        self.report(Loss::Refused, 1, "its receiver expects a different type");
        if let Some(reply) = reply {
            reply.send(Err(refusal));
        }
    }

    fn pop(&self) -> Option<Envelope> {
        let mut queue = self.0.queue.lock();
        let next = queue.messages.pop_front()?;
        if queue.holds_back(&next).is_some() {
            queue.messages.push_front(next);
            return None;
        }
        if queue.messages.is_empty() {
            // Most mailboxes are idle most of the time.
            queue.messages.shrink_to(4);
        }
        Some(next)
    }

    /// Completes when a message arrives after this call.
    pub(crate) fn arrival(&self) -> Notified<'_> {
        self.0.arrived.notified()
    }

    pub(super) fn len(&self) -> usize {
        self.0.queue.lock().messages.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.queue.lock().messages.is_empty()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.queue.lock().is_closed
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// The reader has ended. Calls go back to their callers, who may send them again. Casts are
    /// dropped, and reported with this `cause`.
    pub(super) fn close(&self, cause: &str) {
        let mut queue = self.0.queue.lock();
        queue.is_closed = true;
        self.0.capacity.close();
        let deferred = std::mem::take(&mut queue.deferred).into_iter().map(|it| it.envelope);
        let (unread, screen) = (std::mem::take(&mut queue.messages), queue.screen.take());
        drop((queue, screen));
        let mut casts = 0;
        for Envelope { body, reply, .. } in deferred.chain(unread) {
            match reply {
                Some(reply) => reply.hand_back(body),
                None => casts += 1,
            }
        }
        if casts > 0 {
            self.report(Loss::Unknown, casts, cause);
        }
    }
}

impl MailboxReceiver {
    /// The next message that has the type `M`, and its caller. Cancel-safe.
    pub(crate) async fn receive<M: Message>(&mut self) -> (M, Option<Reply>) {
        // A busy process must not keep its worker from other tasks.
        tokio::task::consume_budget().await;
        loop {
            let arrival = self.0.arrival();
            if let Some(next) = self.0.take(open, None) {
                return next;
            }
            arrival.await;
        }
    }
}

impl Drop for MailboxReceiver {
    fn drop(&mut self) {
        self.0.close("its process has ended");
    }
}

/// What becomes of a call.
pub(super) enum Answer {
    /// It was answered, or cannot be.
    Given(Result<Body, Undelivered>),
    /// Nobody has taken the message, which is this one.
    Untaken(Body),
}

/// Takes one answer.
pub(crate) struct Reply {
    answer: Option<Box<dyn FnOnce(Answer) + Send>>,
    /// Set if the caller may repeat the call.
    pub(super) call_id: Option<Box<CallId>>,
    /// When the caller stops waiting.
    pub(super) deadline: Option<Instant>,
}

impl Reply {
    /// To a call of another node's, which has the message still.
    pub(super) fn new(answer: impl FnOnce(Result<Body, Undelivered>) + Send + 'static) -> Self {
        let answer = Box::new(|given| {
            answer(match given {
                Answer::Given(result) => result,
                Answer::Untaken(_) => Err(Undelivered::Unknown),
            });
        });
        Self { answer: Some(answer), call_id: None, deadline: None }
    }

    /// To a call of this process's.
    pub(super) fn here(caller: oneshot::Sender<Answer>) -> Self {
        // Whoever called may have stopped waiting.
        Self {
            answer: Some(Box::new(|given| drop(caller.send(given)))),
            call_id: None,
            deadline: None,
        }
    }

    pub(crate) fn send(mut self, result: Result<Body, Undelivered>) {
        if let Some(answer) = self.answer.take() {
            answer(Answer::Given(result));
        }
    }

    pub(super) fn hand_back(mut self, message: Body) {
        if let Some(answer) = self.answer.take() {
            answer(Answer::Untaken(message));
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(answer) = self.answer.take() {
            answer(Answer::Given(Err(Undelivered::Ended)));
        }
    }
}
