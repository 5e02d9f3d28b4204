//! Subscriptions to the events of a task.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;

use super::Handle;
use crate::codec;
use crate::messaging::EventPosition;
use crate::node::messaging::feed::{Item, Reader};
use crate::node::shared::send::MailError;

/// An item of a [`Subscription`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Update<E> {
    /// The task has emitted an event.
    Event {
        /// Resume [after](Subscribing::after) this position to get the events that follow.
        position: EventPosition,
        /// The event.
        event: E,
    },
    /// A crash or a failed step has undone the events after a position. Forget those whose
    /// [number](EventPosition::number) is higher; the stream continues after the position.
    ///
    /// A subscription to saved events gets this only if it has resumed from an unsaved position, or
    /// if two copies of the task have run on the two sides of a network partition.
    RolledBack {
        /// The last event that still stands.
        to: EventPosition,
    },
    /// The stream skips events, because the subscriber is too slow or has resumed from too far
    /// back. Read the task's state again.
    Lagged {
        /// The number of skipped events. `None` if it is unknown, and may be zero.
        missed: Option<u64>,
    },
    /// An event does not have the subscription's type.
    Unreadable {
        /// The event's position.
        position: EventPosition,
        /// Why the event cannot be decoded.
        why: String,
    },
}

/// A subscription that begins when you `await` it. See [`Handle::subscribe`].
#[must_use = "a subscription begins only when you `await` it"]
pub struct Subscribing<E> {
    to: Handle<()>,
    after: Option<EventPosition>,
    saved_only: bool,
    event: PhantomData<fn() -> E>,
}

/// The events of one run of a task, in order. The stream ends with the run, or when this node
/// closes. Like a [`Handle`], it keeps its node alive. `next` is cancel-safe.
///
/// One case spans two runs: without a store or a [majority](crate::NodeBuilder::require_majority), each side of
/// a partition can start its own run of a name, and one of them loses. A subscription by name then gets [`Update::Lagged`] and, if the winner has
/// not ended, that run's events from number 1.
/// The subscriber must then discard the losing run's events. A stream from that run's own handle
/// ends instead.
///
/// A failure ends the stream too, so subscribe again after [`Handle::retry`]. The steps that
/// [`Handle::retry_from`] repeats emit their events again.
#[must_use = "a stream does nothing unless you poll it"]
pub struct Subscription<E> {
    reader: Reader,
    event: PhantomData<fn() -> E>,
}

/// # Subscribe to events
impl<T> Handle<T> {
    /// Subscribes to the events that the task [emits](crate::Cx::emit), wherever it runs.
    ///
    /// The subscription gets every event that is emitted after the `await` has returned, through
    /// the task's moves and crashes. The task need not exist yet, and is neither started nor woken.
    /// The `await` takes one round trip to the task. If the task does not answer within 2 s, the
    /// stream may begin with earlier events, or with [`Update::Lagged`] for those before the backlog.
    ///
    /// A slow subscriber delays nobody. It gets [`Update::Lagged`] once it is 16,384 events or
    /// 32 MiB behind.
    ///
    /// A node fetches each event once for all its subscribers, so give each client a subscription
    /// of its own. Between nodes that share only Postgres, only saved events come, up to 8 s late.
    /// The stream then ends with [`Update::Lagged`] instead of the run's last events.
    ///
    /// # Errors
    /// [`MailError::NotFound`] if the name is invalid.
    ///
    /// ```
    /// # use futures_util::StreamExt;
    /// # use handover::{Handle, Result, events::Update};
    /// async fn print_lines<T>(room: &Handle<T>) -> Result<()> {
    ///     let mut lines = room.subscribe::<String>().saved_only().await?;
    ///     while let Some(update) = lines.next().await {
    ///         if let Update::Event { event, .. } = update {
    ///             println!("{event}");
    ///         }
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn subscribe<E: DeserializeOwned>(&self) -> Subscribing<E> {
        let to = Handle::of_any_kind(self.node.clone(), self.task.clone());
        Subscribing { to, after: None, saved_only: false, event: PhantomData }
    }
}

impl<E> Subscribing<E> {
    /// Delivers each event only when the state of its step is saved, as for
    /// [`Request::answer`](crate::names::Request::answer). By default, events come
    /// at once, and may be [rolled back](Update::RolledBack).
    ///
    /// Use saved events for facts, and the default for output that a screen can take back. In a
    /// flow with concurrent steps, a saved event waits for the earlier events of unfinished steps.
    ///
    /// With a store, a subscriber can see a false rollback if it reaches only a node that has lost
    /// both the store and the task's new owner.
    pub const fn saved_only(mut self) -> Self {
        self.saved_only = true;
        self
    }

    /// Begins after this position, instead of at the present. The position may come from any node.
    ///
    /// A run's backlog has its last 1,024 events, with up to 256 KiB. For an older position, or one
    /// of another run, the stream begins with [`Update::Lagged`].
    ///
    /// After the run's end, the backlog is only in the memory of its last node. A run that was
    /// cancelled while it slept in the store has none. So keep anything that a late reader needs in
    /// the state or the output.
    ///
    /// For server-sent events, send the position's text as the `id`, and pass the parsed
    /// `Last-Event-ID` here. To begin with a snapshot, answer a call with the state and
    /// [`Cx::event_position`](crate::Cx::event_position), and subscribe after that position.
    pub fn after(self, position: impl Into<Option<EventPosition>>) -> Self {
        Self { after: position.into(), ..self }
    }
}

impl<E: 'static> IntoFuture for Subscribing<E> {
    type Output = Result<Subscription<E>, MailError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (node, task) = (&self.to.node.0, self.to.recipient()?);
            let reader = Box::pin(Reader::open(node, task, self.after, self.saved_only)).await;
            Ok(Subscription { reader, event: PhantomData })
        })
    }
}

impl<E> Subscription<E> {
    /// The next event, undecoded. None for any other update, and at the end. Cancel-safe.
    pub(crate) async fn next_encoded(&mut self) -> Option<(EventPosition, Bytes)> {
        match std::future::poll_fn(|cx| self.reader.poll(cx)).await? {
            Item::Event(position, body) => Some((position, body)),
            Item::RolledBack(_) | Item::Lagged(_) => None,
        }
    }

    /// Returns the position after which the stream continues, also before its first item. `None`
    /// only while the task's events have not been found yet.
    ///
    /// A [`saved_only`](Subscribing::saved_only) subscription that began at the present returns the
    /// position of a saved event. So its stream then also has the events that were still unsaved.
    pub fn position(&self) -> Option<EventPosition> {
        self.reader.position()
    }
}

impl<E: DeserializeOwned> Stream for Subscription<E> {
    type Item = Update<E>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Update<E>>> {
        Poll::Ready(ready!(self.reader.poll(cx)).map(|item| match item {
            Item::Event(position, body) => match codec::decode(&body) {
                Ok(event) => Update::Event { position, event },
                Err(error) => Update::Unreadable { position, why: error.to_string() },
            },
            Item::RolledBack(to) => Update::RolledBack { to },
            Item::Lagged(missed) => Update::Lagged { missed },
        }))
    }
}

impl<E> fmt::Debug for Subscribing<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscribing").field("to", &self.to).finish_non_exhaustive()
    }
}

impl<E> fmt::Debug for Subscription<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").finish_non_exhaustive()
    }
}
