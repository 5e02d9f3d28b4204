//! Snapshots of an actor, and the stream of a snapshot and the events after it.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use super::messages::encode_message;
use super::reads::{Snapshot, decode_state, snapshot_of};
use super::stored::{CLOSED, last_state, state_in_closing_event};
use super::{Actor, ActorRef, Adapter};
use crate::codec;
use crate::error::one_line;
use crate::messaging::EventPosition;
use crate::node::{ASK_TIMEOUT, Handle, Life, MailError, NO_STORE, RunError, SYSTEM, Subscription};
use crate::rules::backoff::Backoff;
use crate::rules::ids::Name;

const SNAPSHOT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(2));

/// An item of [`ActorRef::follow`]. As JSON, its `type` is `snapshot`, `event` or `closed`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Change<S, E> {
    /// The whole saved state. It replaces all that the stream has given before.
    Snapshot {
        /// The position of the last event that the state has.
        position: EventPosition,
        /// The state.
        state: S,
    },
    /// The next saved event.
    Event {
        /// The event's position.
        position: EventPosition,
        /// The event.
        event: E,
    },
    /// The actor has closed, and the stream ends. A snapshot of its last state comes first, if that
    /// was [kept](ActorRef::state).
    Closed,
}

impl<S, E> Change<S, E> {
    /// Returns the position with which [`ActorRef::follow`] resumes after this item.
    pub const fn position(&self) -> EventPosition {
        match self {
            Self::Snapshot { position, .. } | Self::Event { position, .. } => *position,
            Self::Closed => EventPosition::START,
        }
    }
}

/// The stream of [`ActorRef::follow`]. It keeps its node alive. `next` is cancel-safe.
#[must_use = "a stream does nothing unless you poll it"]
#[non_exhaustive]
pub struct Following<A: Actor>(BoxStream<'static, Change<A::State, A::Event>>);

impl<A: Actor> ActorRef<A> {
    /// Returns the saved state. The call waits for no handler, and writes nothing. For an actor that does not exist, that is the default state, and no
    /// actor is created. For a closed actor it is the last state. Without a store, the call waits
    /// until this node has joined one that runs the kind. Cancel-safe.
    ///
    /// # Errors
    /// [`MailError::Closed`] if the last state was not kept: it exceeded 48 KiB, the actor was cancelled, or the nodes
    /// needed the space. [`MailError::Refused`] if that state has another version, which this node cannot
    /// [upgrade](Actor::upgrade). Otherwise as for [`ActorRef::ask`].
    pub async fn state(&self) -> Result<A::State, MailError> {
        Ok(Box::pin(self.snapshot()).await?.0)
    }

    /// Streams a [snapshot](ActorRef::state) and then each saved event, through deploys and crashes.
    /// If the follower misses events, or cannot decode one, it gets a new snapshot instead.
    ///
    /// With the [position](Change::position) of an earlier item, from any node, the stream resumes
    /// after that item if it can. It begins when it is first polled, and waits while the actor is
    /// unavailable. It ends when the actor or this node closes, and at once for an invalid id.
    ///
    /// The call does not create the actor. A snapshot is the whole state, so remove any secrets
    /// before you pass it on.
    pub fn follow(&self, after: Option<EventPosition>) -> Following<A> {
        let stage = after.filter(|it| it.number() > 0).map_or(Stage::Snapshot, Stage::Resume);
        let follower = Follower { actor: self.clone(), stage, pause: Duration::ZERO };
        let next = |mut it: Follower<A>| async move { Some((it.next().await?, it)) };
        Following(stream::unfold(follower, next).fuse().boxed())
    }

    fn handle(&self) -> Handle<Adapter<A>> {
        self.node.get(self.name())
    }

    /// Runs `read` with the actor that this node has registered, if any.
    fn with_actor<T>(&self, read: impl FnOnce(Option<&A>) -> T) -> T {
        read(self.node.registered::<Adapter<A>>().as_deref().map(Adapter::actor))
    }

    async fn snapshot(&self) -> Result<Snapshot<A>, MailError> {
        let (name, mut backoff) = (self.callee()?, SNAPSHOT_BACKOFF);
        let attempts = async {
            loop {
                if let Some(snapshot) = self.try_snapshot(&name).await? {
                    return Ok(snapshot);
                }
                sleep(backoff.next_delay()).await;
            }
        };
        let snapshot = timeout(ASK_TIMEOUT, attempts).await;
        snapshot.unwrap_or(Err(MailError::TimedOut { name }))
    }

    /// None if another attempt may succeed. The call has no key, so no checkpoint carries its answer.
    async fn try_snapshot(&self, name: &Name) -> Result<Option<Snapshot<A>>, MailError> {
        let refused = |why: String| MailError::Refused { name: name.clone(), why };
        let life = if self.node.is_closed() {
            Ok(Life::Halted)
        } else {
            self.node.life_of(A::KIND, name).await
        };
        match life {
            Ok(Life::Unborn | Life::Deleted { .. }) => {
                Ok(Some((A::State::default(), Some(EventPosition::START))))
            }
            Ok(Life::Halted | Life::Failed) => Err(MailError::NotFound { name: name.to_string() }),
            Ok(Life::Closed(run)) => {
                let Some(output) = self.node.last_output(name, run).await else { return Ok(None) };
                let (state, version) =
                    last_state(&output).ok_or(MailError::Closed { name: name.clone() })?;
                let state = self.with_actor(|actor| decode_state(actor, state, version));
                Ok(Some((state.map_err(|it| refused(it.to_string()))?, None)))
            }
            Ok(Life::Open(run)) => {
                // The row is current even if gossip names an outdated copy, and reading it wakes no sleeper.
                if let Some(saved) = self.node.stored_state(name, run).await
                    && let Ok(snapshot) = self.with_actor(|actor| snapshot_of(actor, &saved))
                {
                    return Ok(Some(snapshot));
                }
                let request = encode_message(SYSTEM, &A::STATE_VERSION, false)
                    .map_err(|it| refused(it.to_string()))?;
                match self.node.read_actor::<(_, Bytes)>((name, A::KIND), request).await {
                    Ok((position, state)) => {
                        let state = codec::decode(&state).map_err(|it| refused(it.to_string()))?;
                        Ok(Some((state, position)))
                    }
                    Err(error @ (MailError::Refused { .. } | MailError::NoLink { .. })) => {
                        Err(error)
                    }
                    Err(_) => Ok(None),
                }
            }
            Err(RunError::Refused(why)) if why == NO_STORE => Err(refused(why)),
            Err(_) => Ok(None),
        }
    }
}

struct Follower<A: Actor> {
    actor: ActorRef<A>,
    stage: Stage,
    /// The pause before the next snapshot. It grows until an event comes.
    pause: Duration,
}

/// A follower's next move.
enum Stage {
    Resume(EventPosition),
    Snapshot,
    Subscribe(EventPosition),
    Events(Subscription<()>),
    /// The actor has closed, and its last event has no state that this build reads.
    LastState,
    Close,
    End,
}

impl<A: Actor> Follower<A> {
    async fn next(&mut self) -> Option<Change<A::State, A::Event>> {
        loop {
            let change;
            (self.stage, change) = match &mut self.stage {
                Stage::Events(events) => match events.next_encoded().await {
                    Some((_, body)) if body.starts_with(CLOSED) => {
                        let decode = |(state, version)| {
                            self.actor.with_actor(|it| decode_state(it, state, version))
                        };
                        match state_in_closing_event(&body).map(decode) {
                            Some(Err(_)) => (Stage::LastState, None),
                            last => (Stage::Close, last.and_then(Result::ok).map(last_snapshot)),
                        }
                    }
                    next => match next.and_then(|(at, body)| Some((at, codec::try_decode(&body)?)))
                    {
                        Some((position, event)) => {
                            self.pause = Duration::ZERO;
                            return Some(Change::Event { position, event });
                        }
                        None => (Stage::Snapshot, None),
                    },
                },
                &mut Stage::Resume(position) => {
                    let name = self.actor.callee().ok()?;
                    match Box::pin(self.actor.node.life_of(A::KIND, &name)).await {
                        Ok(Life::Open(_) | Life::Halted | Life::Failed) => {
                            (Stage::Subscribe(position), None)
                        }
                        _ => (Stage::Snapshot, None),
                    }
                }
                Stage::LastState => {
                    let last =
                        Box::pin(self.actor.snapshot()).await.ok().filter(|(_, at)| at.is_none());
                    (Stage::Close, last.map(|(state, _)| last_snapshot(state)))
                }
                &mut Stage::Subscribe(position) => {
                    if position == EventPosition::START {
                        Box::pin(self.outwait_deleted_run()).await;
                    }
                    let events = self.actor.handle().subscribe().saved_only().after(position);
                    (Stage::Events(events.await.ok()?), None)
                }
                Stage::Snapshot => match Box::pin(self.snapshot()).await {
                    Ok((state, at)) => {
                        let snapshot = Change::Snapshot { position: at.unwrap_or_default(), state };
                        (at.map_or(Stage::Close, Stage::Subscribe), Some(snapshot))
                    }
                    Err(MailError::Closed { .. }) => (Stage::Close, None),
                    Err(_) => return None,
                },
                Stage::Close => (Stage::End, Some(Change::Closed)),
                Stage::End => return None,
            };
            if change.is_some() {
                return change;
            }
        }
    }

    /// A subscription would follow the run of a deleted actor, and end at once.
    async fn outwait_deleted_run(&mut self) {
        let (node, Ok(name)) = (&self.actor.node, self.actor.callee()) else { return };
        while !node.is_closed()
            && let Ok(Life::Deleted { run, .. }) = node.life_of(A::KIND, &name).await
        {
            node.until_next_run(&name, run).await;
            sleep(SNAPSHOT_BACKOFF.first()).await;
        }
    }

    /// Fails only if no later attempt can succeed.
    async fn snapshot(&mut self) -> Result<Snapshot<A>, MailError> {
        let (name, mut has_warned) = (self.actor.callee()?, false);
        loop {
            sleep(self.pause).await;
            self.pause = SNAPSHOT_BACKOFF.after(self.pause);
            match self.actor.snapshot().await {
                Err(error @ MailError::Refused { .. })
                    if matches!(
                        self.actor.node.life_of(A::KIND, &name).await,
                        Ok(Life::Closed(_))
                    ) =>
                {
                    tracing::warn!(target: "handover::task", %name, error = one_line(error), "a follower gets no last snapshot");
                    return Err(MailError::Closed { name });
                }
                Err(error)
                    if !matches!(error, MailError::Closed { .. })
                        && !self.actor.node.is_closed() =>
                {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(target: "handover::task", %name, error = one_line(error), "a follower waits for a snapshot");
                    }
                }
                snapshot => return snapshot,
            }
        }
    }
}

const fn last_snapshot<S, E>(state: S) -> Change<S, E> {
    Change::Snapshot { position: EventPosition::START, state }
}

impl<A: Actor> Stream for Following<A> {
    type Item = Change<A::State, A::Event>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl<A: Actor> fmt::Debug for Following<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Following").field(&A::KIND).finish()
    }
}
