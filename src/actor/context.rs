//! The calls that a handler can make.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::messages::encode_message;
use super::stored::{Action, ActorMeta, OutboxEntry};
use super::{Actor, ActorRef, Contains, Handler};
use crate::error::{Error, Result};
use crate::messaging::Message;
use crate::node::{Node, Transaction};
use crate::rules::ids::{Kind, Name};
use crate::rules::lease::Fence;
use crate::rules::limits;
use crate::task::codec::encode_args;
use crate::task::{Cx, Job};

/// The most undelivered messages for one receiver, and their most bytes. The same holds for dead letters.
const MAX_BACKLOG: (usize, usize) = (10_000, 32 << 20);
/// The same for a whole outbox. One receiver that takes nothing leaves room for the others.
const MAX_OUTBOX: (usize, usize) = (20_000, 40 << 20);
/// The bytes of an actor's id in the names of the tasks that it starts.
const MAX_ID: usize = 160;

/// The context of a [handler](Handler::handle) or an [alarm](Actor::alarm).
///
/// The methods that take `&mut self` are part of the transaction: they take effect when the state
/// is saved, and not at all if the handler fails.
#[non_exhaustive]
pub struct ActorCx<A> {
    cx: Cx,
    node: Node,
    pub(super) transaction: Arc<Transaction>,
    pub(super) meta: ActorMeta,
    /// The number of parcels from earlier transactions.
    pub(super) earlier: usize,
    /// The handler has set or cleared the alarm.
    pub(super) has_touched_alarm: bool,
    /// The handler has made a key that holds only for this run of the actor.
    pub(super) has_effect_key: AtomicBool,
    outbox_bytes: usize,
    /// The number in the key of the next parcel.
    number: u64,
    actor: PhantomData<fn() -> A>,
}

impl<A: Actor> ActorCx<A> {
    /// `number` tells the parcels from those of an earlier transaction with the same id.
    pub(super) fn new(cx: &Cx, id: u128, number: u64, meta: ActorMeta) -> Result<Self> {
        Ok(Self {
            cx: cx.share(),
            node: cx.node()?,
            transaction: Transaction::of_handler(cx.task().clone(), id),
            earlier: meta.outbox.len(),
            has_touched_alarm: false,
            has_effect_key: false.into(),
            outbox_bytes: meta.outbox.iter().map(|it| it.body.len()).sum(),
            number,
            meta,
            actor: PhantomData,
        })
    }

    /// Returns the id that callers pass to [`Node::actor`].
    pub fn id(&self) -> &str {
        let name = self.cx.name();
        name.strip_prefix(A::KIND).and_then(|rest| rest.strip_prefix('/')).unwrap_or(name)
    }

    /// Returns this node's wall-clock time, which a test controls. See [`Cx::now`].
    pub fn now(&self) -> SystemTime {
        self.cx.now()
    }

    /// Returns the node that runs the handler. Each `ask` that the handler awaits takes effect once,
    /// even if the handler is repeated. It is not undone if the handler fails.
    ///
    /// Two actors that ask each other wait until one times out. So prefer [`ActorCx::send`].
    pub const fn node(&self) -> &Node {
        &self.node
    }

    /// Returns an idempotency key for an effect outside the library. It has 32 hexadecimal digits,
    /// differs for each message and each alarm, and is the same when the handler is repeated.
    pub fn effect_key(&self, effect: &str) -> String {
        self.has_effect_key.store(true, Ordering::Relaxed);
        self.cx.effect_key(effect, self.transaction.id())
    }

    /// See [`Cx::fence`].
    pub fn fence(&self) -> Fence {
        self.cx.fence()
    }

    /// Sends an event to the actor's [followers](ActorRef::follow).
    ///
    /// # Errors
    /// The event cannot be encoded, or takes more than 16 MiB.
    pub fn emit(&mut self, event: &A::Event) -> Result<()> {
        self.cx.emit(event).map(drop)
    }

    /// Returns the time of the alarm, if it is set. An alarm that has [failed for good](Actor::alarm) is not.
    pub fn alarm(&self) -> Option<SystemTime> {
        time_of(self.meta.alarm_unix_ms?)
    }

    /// Sets or moves the actor's one alarm. [`Actor::alarm`] runs at that time by the wall clock,
    /// or as soon as a node has the actor after that.
    pub fn set_alarm(&mut self, at: SystemTime) {
        let ms = at.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().div_ceil(1_000_000);
        self.meta.alarm_unix_ms = Some(u64::try_from(ms).unwrap_or(u64::MAX));
        self.has_touched_alarm = true;
    }

    /// Clears the alarm.
    pub const fn clear_alarm(&mut self) {
        self.meta.alarm_unix_ms = None;
        self.has_touched_alarm = true;
    }

    /// Closes the actor after this handler. Its starts and messages are still delivered, and its
    /// alarm does not ring. Later messages get [`MailError::Closed`](crate::errors::MailError::Closed).
    pub const fn close(&mut self) {
        self.meta.is_closed = true;
    }

    /// Starts a flow or another task once, after the save. The task is independent of this actor.
    /// Returns its name for [`Node::get`], which is its kind, this actor's id, and a suffix that
    /// differs for each call.
    ///
    /// # Errors
    /// The arguments cannot be encoded or are [too large](crate::Task::Args), or too much is
    /// not delivered yet, as for [`ActorCx::send`].
    pub fn start<T: Job>(&mut self, args: T::Args) -> Result<String> {
        let args = encode_args(&args, &self.node.limits_of(&Kind::new(T::kind())?))?;
        let id = limits::clipped(self.id().to_owned(), MAX_ID);
        let name = format!("{}/{id}/{:016x}", T::kind(), xxh3_64(self.next_key().as_bytes()));
        self.post(Action::Start, Name::new(&name)?, T::kind(), args)?;
        Ok(name)
    }

    /// Sends a message to an actor after the save, and ignores the answer. It is handled once, and
    /// messages to one actor keep their order. The receiver may be this actor.
    ///
    /// If its handler fails, the message is sent again, and later messages to that actor wait. An
    /// operator can [set it aside](crate::tasks::AnyTask::dismiss).
    ///
    /// This actor keeps a message as a *dead letter*, and sends the later ones, if the handler returns a
    /// [fatal](Error::fatal) error or crashes two processes, if no build has the handler, or if the receiver
    /// has closed and `to` does not [reopen](ActorRef::or_reopen) it. Dead letters outlast this actor's close.
    /// An operator [delivers them again](crate::tasks::AnyTask::retry), after the later ones, or
    /// [drops](crate::tasks::AnyTask::drop_dead_letters) them.
    ///
    /// # Errors
    /// The id is invalid, the message cannot be encoded or exceeds 16 MiB, or too much is not
    /// delivered: 10,000 messages or 32 MiB for this receiver, as many dead letters, or 20,000 or 40 MiB in all.
    pub fn send<B, M, const I: usize>(&mut self, to: &ActorRef<B>, message: M) -> Result<()>
    where
        B: Handler<M, Messages: Contains<M, I>>,
        M: Message,
    {
        let action = if to.reopens { Action::SendOrReopen } else { Action::Send };
        self.post(
            action,
            Name::new(to.name())?,
            B::KIND,
            encode_message(B::NAME, &message, to.reopens)?,
        )
    }

    fn next_key(&self) -> String {
        format!("{:x}/{}", self.transaction.id(), self.number)
    }

    fn check_room(&self, to: &Name, len: usize) -> Result<()> {
        let (outbox, exceeds) = (&self.meta.outbox, |(count, bytes), limit: (usize, usize)| {
            count >= limit.0 || bytes + len > limit.1
        });
        let all = (outbox.len(), self.outbox_bytes);
        if !exceeds(all, MAX_BACKLOG) {
            return Ok(());
        }
        let size = |is_counted: &dyn Fn(&OutboxEntry) -> bool| {
            let counted = outbox.iter().filter(|it| is_counted(it));
            counted.fold((0, 0), |(count, bytes), it| (count + 1, bytes + it.body.len()))
        };
        let limits = [
            (
                size(&OutboxEntry::is_dead),
                MAX_BACKLOG,
                "dead letters",
                "retry the actor, or drop them",
            ),
            (
                size(&|it| it.to == *to),
                MAX_BACKLOG,
                "undelivered messages for this receiver",
                "send fewer, or check the receiver",
            ),
            (
                all,
                MAX_OUTBOX,
                "undelivered starts and messages",
                "send fewer, or check their receivers",
            ),
        ];
        match limits.into_iter().find(|(size, limit, ..)| exceeds(*size, *limit)) {
            None => Ok(()),
            Some(((count, bytes), _, what, advice)) => Err(Error::retry(format!(
                "the actor has {count} {what} with {bytes} bytes, and takes no more: {advice}"
            ))),
        }
    }

    fn post(&mut self, action: Action, to: Name, kind: &str, body: Bytes) -> Result<()> {
        self.check_room(&to, body.len())?;
        self.outbox_bytes += body.len();
        let parcel = OutboxEntry { key: self.next_key(), action, to, kind: kind.to_owned(), body };
        self.meta.outbox.push(parcel);
        (self.number, self.meta.posted) = (self.number + 1, self.meta.posted + 1);
        Ok(())
    }
}

pub(super) fn time_of(unix_ms: u64) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms))
}

impl<A> fmt::Debug for ActorCx<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ActorCx").field(&self.cx).finish()
    }
}
