//! Actors: a named state with typed handlers, which survives deploys and crashes.
//!
//! ```
//! use handover::actor::{Actor, ActorCx, Handler};
//! use handover::{Node, Result};
//! use serde::{Deserialize, Serialize};
//!
//! struct Counter;
//!
//! #[derive(Serialize, Deserialize)]
//! struct Add(u64);
//!
//! impl Actor for Counter {
//!     const KIND: &'static str = "counter";
//!     type State = u64;
//!     type Event = u64;
//!     type Messages = (Add,);
//! }
//!
//! impl Handler<Add> for Counter {
//!     const NAME: &'static str = "add";
//!     type Answer = u64;
//!
//!     async fn handle(&self, cx: &mut ActorCx<Self>, sum: &mut u64, add: Add) -> Result<u64> {
//!         *sum += add.0;
//!         cx.emit(sum)?;
//!         Ok(*sum)
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<()> {
//!     let node = Node::builder("shop").single_process().actor(Counter).start().await?;
//!     assert_eq!(node.actor::<Counter>("visits").ask(Add(2)).await?, 2);
//!     Ok(())
//! }
//! ```
//!
//! An actor is the task `KIND/id`, so the console and [`Node::task`] control it like any other.
//! `docs/guides/actors.md` in the repository builds an auction.
//!
//! The compiler refuses a message that the actor does not list:
//!
//! ```compile_fail,E0277
//! # use handover::actor::*;
//! fn send<A: Actor<Messages = (u64,)> + Handler<u64> + Handler<bool>>(actor: ActorRef<A>) {
//!     actor.ask(true);
//! }
//! ```
//!
//! It also refuses a wrong type of answer, or of event:
//!
//! ```compile_fail,E0308
//! # use handover::actor::*;
//! async fn ask<A: Actor<Messages = (u64,)> + Handler<u64, Answer = u64>>(actor: ActorRef<A>) {
//!     let _: Result<String, _> = actor.ask(1_u64).await;
//! }
//! ```
//!
//! ```compile_fail,E0308
//! # use handover::actor::*;
//! fn emit<A: Actor<Event = u64>>(cx: &mut ActorCx<A>) {
//!     cx.emit(&true);
//! }
//! ```

mod adapter;
mod commands;
mod context;
mod dead_letters;
mod follow;
mod lifetime;
mod messages;
mod outbox;
mod reads;
mod reference;
#[cfg(test)]
mod released;
mod stored;
mod suspects;
mod transaction;

use std::fmt::Display;
use std::time::Duration;

pub(crate) use self::adapter::Adapter;
pub use self::context::ActorCx;
pub use self::follow::{Change, Following};
#[cfg(any(test, feature = "testing"))]
pub(crate) use self::messages::encode_message;
pub use self::messages::{Contains, Messages};
pub use self::reference::{ActorRef, Ask};
#[cfg(any(test, feature = "testing"))]
pub(crate) use self::stored::{CLOSED, Stored};
use crate::error::Result;
use crate::messaging::Message;
use crate::node::{Node, NodeBuilder};
use crate::rules::mode::Mode;
use crate::task::{Branch, Reconciled, Retry};

/// A kind of actor. Each actor has an id and a state, and handles one message at a time.
///
/// The value that implements this trait is shared by all actors of the kind on a node, so it holds
/// clients and settings. Implement [`Handler`] for each message.
///
/// A pause of the actor's task holds its alarm. A cancel drops the starts and messages that the
/// actor has not delivered, and its dead letters. A deploy can add a type of message, or a field to one:
/// the actor then [moves to the newer build](crate::Cx::try_receive).
///
/// A new actor lasts only if a message changes it. Otherwise it is deleted after a few seconds, or ten
/// minutes after a message with a key.
pub trait Actor: Sized + Send + Sync + 'static {
    /// See [`Task::KIND`](crate::Task::KIND).
    const KIND: &'static str;

    /// See [`Task::STATE_VERSION`](crate::Task::STATE_VERSION).
    const STATE_VERSION: u32 = 1;

    /// See [`Task::OLDEST_STATE_VERSION`](crate::Task::OLDEST_STATE_VERSION).
    const OLDEST_STATE_VERSION: u32 = Self::STATE_VERSION;

    /// The state, which is `Default` in a new actor. A message or an alarm fails if its new state
    /// cannot be encoded and decoded, or grows beyond the 16 MiB of a [snapshot](ActorRef::state). Above
    /// 16 KiB, only some messages' states are decoded, for a warning.
    type State: Default + Message;

    /// The type that handlers [emit](ActorCx::emit), or `()`.
    type Event: Message;

    /// A tuple of up to 24 types of message, such as `(Bid, Withdraw)` or `(Bid,)`.
    type Messages: Messages<Self>;

    /// Runs when the [alarm](ActorCx::set_alarm) is due, ahead of waiting messages. It is a
    /// transaction as a handler is, so it takes effect once. The alarm is then clear. The messages
    /// that wait at its end are handled before it rings again.
    ///
    /// # Errors
    /// An error or a panic rolls the changes back. The alarm rings again as [`Actor::retry`] allows,
    /// and the actor handles messages meanwhile. After the last attempt, a fatal error or two crashes, only
    /// the alarm has failed. The console reports that until a [`retry`](crate::tasks::AnyTask::retry) rings
    /// it again, or a handler sets or clears the alarm.
    fn alarm(
        &self,
        cx: &mut ActorCx<Self>,
        state: &mut Self::State,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (cx, state);
        tracing::warn!(target: "handover::task", "an alarm is ignored: implement `Actor::alarm`");
        async { Ok(()) }
    }

    /// The retry policy of the alarm. Default: [`Retry::default`]. The count of attempts starts again on another node.
    fn retry(&self) -> Retry {
        Retry::default()
    }

    /// The time after which a handler or the alarm is dropped, and has failed. Default: 60 s.
    fn timeout(&self) -> Duration {
        Duration::from_secs(60)
    }

    /// With Postgres, the time without a message after which the actor leaves memory. A message or
    /// the alarm brings it back. Default: 60 s.
    fn idle_after(&self) -> Option<Duration> {
        Some(Duration::from_secs(60))
    }

    /// The time without a message or an alarm after which the actor is [deleted](ActorRef::delete), up to a
    /// hundredth later. Reads do not count. An actor stays while it has an alarm, undelivered messages or
    /// dead letters, and a closed one for its [retention](Actor::retention). For an existing actor, the time counts from the deploy that sets it. Default: never.
    fn delete_after(&self) -> Option<Duration> {
        None
    }

    /// How long a closed actor is remembered. After that, a message creates a new one.
    /// Default: seven days.
    fn retention(&self) -> Duration {
        Duration::from_secs(7 * 24 * 3600)
    }

    /// See [`Task::mode`](crate::Task::mode).
    fn mode(&self) -> Option<Mode> {
        None
    }

    /// See [`Task::upgrade`](crate::Task::upgrade).
    ///
    /// # Errors
    /// An error parks the actor until a node can read its state.
    fn upgrade(&self, from: u32, state: &[u8]) -> Result<Self::State> {
        let _ = from;
        crate::task::decode(state)
    }

    /// See [`Task::downgrade`](crate::Task::downgrade). It also writes snapshots for older builds.
    ///
    /// # Errors
    /// An error fails the message.
    fn downgrade(&self, to: u32, state: &Self::State) -> Result<Option<Vec<u8>>> {
        let _ = (to, state);
        Ok(None)
    }

    /// See [`Task::reconcile`](crate::Task::reconcile). A merged actor has the unsent work of both
    /// copies and the earlier alarm, and is closed if either copy is.
    ///
    /// # Errors
    /// After an error or a panic, the default applies.
    fn reconcile(
        &self,
        mine: Branch<Self::State>,
        theirs: Branch<Self::State>,
    ) -> Result<Reconciled<Self::State>> {
        let _ = (mine, theirs);
        Ok(Reconciled::MoreProgress)
    }
}

/// An actor's code for one type of message. List that type in [`Actor::Messages`].
#[diagnostic::on_unimplemented(
    message = "the actor `{Self}` has no handler for `{M}`",
    note = "write `impl Handler<{M}> for {Self}`, and add `{M}` to its `type Messages`"
)]
pub trait Handler<M: Message>: Actor {
    /// Identifies the message between nodes and builds, so keep it when you rename the type. The
    /// build fails if two handlers of an actor have the same name.
    const NAME: &'static str;

    /// The caller's answer. For a message that can be refused, use `Result<T, YourRefusal>`.
    type Answer: Message;

    /// Handles a message in one transaction. The answer, the events and the work for others leave
    /// when the new state is saved. After a crash before that, the handler runs again.
    ///
    /// A refusal inside the answer is no error, so it keeps the handler's changes. The state, the
    /// alarm, the starts and the messages are as safe as a
    /// [saved answer](crate::names::Request::answer).
    ///
    /// # Errors
    /// Any error or panic rolls back this message alone, and its caller gets
    /// [`MailError::Failed`](crate::errors::MailError::Failed). An actor that has [sent](ActorCx::send) the
    /// message repeats it, unless the error is [fatal](crate::Error::fatal).
    fn handle(
        &self,
        cx: &mut ActorCx<Self>,
        state: &mut Self::State,
        message: M,
    ) -> impl Future<Output = Result<Self::Answer>> + Send;
}

/// # Actors
impl NodeBuilder {
    /// Registers a kind of [actor](crate::actor), so that this node can run actors of that kind.
    pub fn actor<A: Actor>(self, actor: A) -> Self {
        self.task(Adapter::new(actor))
    }
}

/// # Actors
impl Node {
    /// Returns a reference to the [actor](crate::actor) of this kind with this id, which need not
    /// exist. This node need not register the kind. `KIND/id` must be a valid name of a task.
    pub fn actor<A: Actor>(&self, id: impl Display) -> ActorRef<A> {
        ActorRef::new(self.clone(), format!("{}/{id}", A::KIND))
    }
}
