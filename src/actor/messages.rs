//! Finds the handler of a message. A message travels as its name, its encoding, and whether it
//! reopens a closed actor.

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{Actor, ActorCx, Handler};
use crate::codec::{self, EncodeError};
use crate::error::{Error, Result};
use crate::messaging::{Body, MAX_BODY, Message, Undelivered};
use crate::node::{ActorCommand, SYSTEM};
use crate::task::codec::{Limits, Value};
use crate::task::dropped::{forgotten, listed};

/// The first bytes of a message with the name [`SYSTEM`].
const SYSTEM_PREFIX: &[u8] = b"\x93\xa0";

/// A tuple of messages for which the actor `A` has [handlers](Handler).
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a list of messages",
    note = "write a tuple of up to 24 types, with a comma also for one: `type Messages = (Bid,);`"
)]
pub trait Messages<A: Actor> {
    #[doc(hidden)]
    const HANDLERS: &'static [sealed::Entry<A>];
}

/// A tuple that has the message `M`. The compiler infers the `INDEX`.
#[diagnostic::on_unimplemented(
    message = "`{M}` is not among the actor's messages `{Self}`",
    note = "add it to the actor's `type Messages`"
)]
pub trait Contains<M, const INDEX: usize> {}

mod sealed {
    use super::{Actor, Call, Undelivered};

    type Read<A> = fn(&[u8], bool) -> Result<Box<dyn Call<A>>, Undelivered>;

    /// One handler. It cannot be made outside the crate.
    #[allow(missing_debug_implementations)]
    pub struct Entry<A: Actor> {
        pub(super) name: &'static str,
        pub(super) read: Read<A>,
    }
}

const fn entry<A: Handler<M>, M: Message>() -> sealed::Entry<A> {
    sealed::Entry {
        name: A::NAME,
        read: |bytes, is_newer| Ok(Box::new(read::<M>(bytes, is_newer)?)),
    }
}

/// A field that this build lacks was added if the sender's build `is_newer`, and otherwise removed.
fn read<M: Message>(bytes: &[u8], is_newer: bool) -> Result<M, Undelivered> {
    let message = codec::decode(bytes).map_err(Undelivered::refused)?;
    let unknown = is_newer.then(|| forgotten::<M>(bytes, Value::State, &Limits::default()));
    match unknown.filter(|fields| !fields.is_empty()) {
        None => Ok(message),
        Some(fields) => Err(Undelivered::refused(format_args!(
            "the actor's build would drop {} of a newer build's message: deploy the actor's nodes first",
            listed(&fields)
        ))),
    }
}

/// Implements both traits for each prefix of a list of types.
macro_rules! tuples {
    ([$($done:ident $at:literal)*]) => {};
    ([$($done:ident $at:literal)*] $next:ident $index:literal $($rest:tt)*) => {
        tuples!(@tuple [$($done)* $next] $($done $at)* $next $index);
        tuples!([$($done $at)* $next $index] $($rest)*);
    };
    (@tuple $all:tt $($each:ident $index:literal)*) => {
        impl<A: Actor $(+ Handler<$each>)*, $($each: Message),*> Messages<A> for ($($each,)*) {
            const HANDLERS: &'static [sealed::Entry<A>] = &[$(entry::<A, $each>()),*];
        }
        $(tuples!(@member $all $each $index);)*
    };
    (@member [$($all:ident)*] $member:ident $index:literal) => {
        #[doc(hidden)]
        #[diagnostic::do_not_recommend]
        impl<$($all),*> Contains<$member, $index> for ($($all,)*) {}
    };
}

tuples!([] M0 0 M1 1 M2 2 M3 3 M4 4 M5 5 M6 6 M7 7 M8 8 M9 9 M10 10 M11 11 M12 12 M13 13 M14 14
    M15 15 M16 16 M17 17 M18 18 M19 19 M20 20 M21 21 M22 22 M23 23);

/// Whether no handler's name is empty, or is that of another handler.
pub(super) const fn has_distinct_names<A: Actor>() -> bool {
    let mut handlers = A::Messages::HANDLERS;
    while let [first, rest @ ..] = handlers {
        let mut others = rest;
        while let [other, rest @ ..] = others {
            if first.name.eq_ignore_ascii_case(other.name) {
                return false;
            }
            others = rest;
        }
        if first.name.is_empty() {
            return false;
        }
        handlers = rest;
    }
    true
}

/// A decoded message.
pub(super) trait Call<A: Actor>: Send {
    /// Runs the message's handler, and encodes the answer.
    fn handle<'a>(
        self: Box<Self>,
        actor: &'a A,
        cx: &'a mut ActorCx<A>,
        state: &'a mut A::State,
    ) -> BoxFuture<'a, Result<Bytes>>;
}

impl<A: Handler<M>, M: Message> Call<A> for M {
    fn handle<'a>(
        self: Box<Self>,
        actor: &'a A,
        cx: &'a mut ActorCx<A>,
        state: &'a mut A::State,
    ) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let answer = Handler::handle(actor, cx, state, *self).await?;
            let unsent = |error| Error::retry(format!("the answer cannot be sent: {error}"));
            codec::encode_message(&answer, MAX_BODY).map_err(unsent)
        })
    }
}

pub(super) enum Incoming<A> {
    Call {
        call: Box<dyn Call<A>>,
        reopens: bool,
    },
    /// A read that has come before the actor's first step on this node.
    EarlyRead,
    Command(ActorCommand),
}

pub(crate) fn encode_message<M: Message>(
    name: &str,
    message: &M,
    reopens: bool,
) -> Result<Bytes, EncodeError> {
    codec::encode(&(name, codec::encode_message(message, MAX_BODY)?, reopens), MAX_BODY)
}

/// The reader's state version, if the message asks for a snapshot.
pub(super) fn reader_version(message: &[u8]) -> Option<u32> {
    let (_, version, _): (String, Bytes, bool) =
        codec::try_decode(Some(message).filter(|it| it.starts_with(SYSTEM_PREFIX))?)?;
    codec::try_decode(&version)
}

/// A refusal moves the actor to a newer build, if the sender has one.
pub(super) fn open<A: Actor>(body: Body, is_newer: bool) -> Result<Incoming<A>, Undelivered> {
    let (name, bytes, reopens): (String, Bytes, bool) = body.open()?;
    if name == SYSTEM {
        return match codec::try_decode::<u32>(&bytes) {
            Some(version) if version <= A::STATE_VERSION => Ok(Incoming::EarlyRead),
            Some(_) => {
                Err(Undelivered::refused("the reader has a newer state version than the actor"))
            }
            None => codec::decode(&bytes).map(Incoming::Command).map_err(Undelivered::refused),
        };
    }
    let unknown =
        || Undelivered::refused(format_args!("the actor's build has no handler {name:?}"));
    let handler = A::Messages::HANDLERS.iter().find(|it| it.name == name).ok_or_else(unknown)?;
    (handler.read)(&bytes, is_newer).map(|call| Incoming::Call { call, reopens })
}
