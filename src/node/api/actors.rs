//! Messages to actors, without their types: the first message creates the actor, and a closed
//! actor is reported or replaced.

mod commands;

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

pub(crate) use self::commands::{ActorCommand, SYSTEM};
use super::handle::asks::{ASK_TIMEOUT, start, start_and_ask};
use crate::messaging::{Body, Message, SavedState};
use crate::node::backend::starts::{EncodedArgs, NewRun};
use crate::node::backend::task::TaskRef;
use crate::node::messaging::actor_lifecycle::{Life, NO_STORE, last_output, receipts_in};
use crate::node::messaging::calls::{Key, SendKind, open_answer};
use crate::node::{MailError, Node, RunError};
use crate::rules::backoff::Backoff;
use crate::rules::ids::{Kind, Name, SessionId};
use crate::task::codec::Limits;
use crate::task::majority_wait::TimeLimit;

/// The delay between two attempts of a call while its actor closes or reopens.
const REOPEN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(250));
/// The bytes of keys and answers that a reopened actor gets as its arguments.
const INHERITED_KEYS: usize = 4000;
/// The interval at which a follower asks a store whether a deleted actor has begun again.
const NEXT_RUN_POLL_INTERVAL: Duration = Duration::from_secs(30);

const NO_ROOM: &str = "the nodes keep the rest of `max_names` for other work: raise that limit, or \
    let unused actors go with `Actor::delete_after`";

/// An encoded message for an actor.
pub(crate) struct ActorCall<'a> {
    pub(crate) to: &'a Name,
    pub(crate) kind: &'a str,
    pub(crate) message: Bytes,
    pub(crate) key: Key<'a>,
    pub(crate) reopens: bool,
    pub(crate) timeout: Duration,
}

impl Node {
    pub(crate) async fn ask_actor<R: Message>(&self, call: ActorCall<'_>) -> Result<R, MailError> {
        let task = TaskRef::named(self.local(), call.to.clone());
        open_answer(&task, self.reporting_cycle(pin!(self.deliver_to_actor(call))).await?)
    }

    pub(crate) async fn deliver_to_actor(
        &self,
        call: ActorCall<'_>,
    ) -> Result<(Body, SessionId), MailError> {
        let ActorCall { to, kind, message, key, reopens, timeout: patience } = call;
        let (task, new) = (
            TaskRef::named(self.local(), to.clone()),
            NewRun::new(to.as_str(), kind, &None::<Bytes>),
        );
        let (limit, mut backoff) = (TimeLimit::new(patience), REOPEN_BACKOFF);
        let left = || limit.left();
        let not_started = |why: String| MailError::NotStarted { name: to.clone(), why };
        loop {
            let is_new = self.registry().get(to).is_none_or(|it| it.expired);
            if is_new && self.0.lacks_store().await {
                return Err(not_started(NO_STORE.to_owned()));
            }
            if is_new && self.lacks_room_for_actors().await {
                if left() <= backoff.peek() {
                    return Err(not_started(NO_ROOM.to_owned()));
                }
                sleep(backoff.next_delay()).await;
                continue;
            }
            let message = Body::Encoded(message.clone());
            let asked = start_and_ask((self, &task), new, SendKind::AskActor(key), left(), message);
            let error = match asked.await {
                Err(error @ MailError::NotFound { .. }) => error,
                answer => return answer,
            };
            match timeout(left(), Box::pin(self.life_of(kind, to))).await {
                Ok(Ok(Life::Closed(run))) if reopens => {
                    if let Ok(Some(output)) = timeout(left(), self.last_output(to, run)).await {
                        let keys = Some(receipts_in(&output).encode(INHERITED_KEYS));
                        start(self, NewRun::new(to.as_str(), kind, &keys), true, left())
                            .await
                            .map_err(|it| not_started(it.to_string()))?;
                    }
                }
                Ok(Ok(Life::Closed(_))) => return Err(MailError::Closed { name: to.clone() }),
                Ok(Ok(Life::Halted | Life::Failed)) => return Err(error),
                Ok(Ok(Life::Deleted { run, has_row: true })) => {
                    // The next round reports a store that does not answer.
                    let _ = timeout(left(), Box::pin(self.backend().run_after(new, run))).await;
                }
                _ => {}
            }
            if left() <= backoff.peek() || self.is_closed() {
                return Err(error);
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Whether a new actor would have to wait. With a store it waits there, and takes no name.
    async fn lacks_room_for_actors(&self) -> bool {
        let has_room = self.local().read(|control| control.machine().has_capacity_for_actors());
        !self.0.has_runs_in_store() && !self.is_detached() && has_room.await == Ok(false)
    }

    /// Asks an actor's node for a snapshot.
    pub(crate) async fn read_actor<R: Message>(
        &self,
        (name, kind): (&Name, &'static str),
        request: Bytes,
    ) -> Result<R, MailError> {
        let task = TaskRef::named(self.local(), name.clone()).of_kind(kind);
        self.backend().send(&task, SendKind::Call, ASK_TIMEOUT, Body::Encoded(request)).await
    }

    pub(crate) async fn stored_state(&self, name: &Name, run: Uuid) -> Option<SavedState> {
        self.0.stored_state(name, run).await
    }

    /// Completes when a deleted actor may have a later run than `deleted`. Cancel-safe.
    pub(crate) async fn until_next_run(&self, name: &Name, deleted: Uuid) {
        let mut changes = self.registry().changes_of(name);
        let has_next = || self.registry().get(name).is_some_and(|it| it.run.uuid != deleted);
        let next = async { while !has_next() && changes.next().await.is_ok() {} };
        let _ = timeout(NEXT_RUN_POLL_INTERVAL, next).await;
    }

    /// Whether the live nodes that run a kind have more than one build.
    pub(crate) async fn has_builds_of(&self, kind: &str) -> Result<bool, RunError> {
        let (local, kind) = (self.local(), Kind::new(kind)?);
        if self.is_detached() {
            return Ok(false);
        }
        let revision =
            local.read(|control| control.machine().config().record.revision.clone()).await?;
        let view = local.shared_state.view();
        let hosts = view.peers.iter().filter(|it| it.gone.is_none() && it.kinds.contains(&kind));
        let own = local.kinds.get(&kind).map(|_| revision.as_str());
        let mut builds = hosts.filter_map(|it| it.revision.as_deref()).chain(own);
        Ok(builds.next().is_some_and(|first| builds.any(|other| other != first)))
    }

    /// Whether the node belongs to a trial, and has no control loop.
    pub(crate) fn is_detached(&self) -> bool {
        #[cfg(any(test, feature = "testing"))]
        return self.local().detached.is_some();
        #[cfg(not(any(test, feature = "testing")))]
        false
    }

    pub(crate) async fn life_of(&self, kind: &str, name: &Name) -> Result<Life, RunError> {
        self.0.life_of(kind, name).await
    }

    pub(crate) async fn last_output(&self, name: &Name, run: Uuid) -> Option<Bytes> {
        Box::pin(last_output(self.backend(), name, run)).await
    }

    /// Starts or joins a run for an actor's handler.
    pub(crate) async fn start_encoded(
        &self,
        name: &Name,
        kind: &str,
        args: Bytes,
    ) -> Result<(), RunError> {
        start(self, NewRun::new(name.as_str(), kind, &EncodedArgs(args)), false, ASK_TIMEOUT)
            .await
            .map(drop)
    }

    pub(crate) fn limits_of(&self, kind: &Kind) -> Limits {
        self.backend().limits(kind)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.local().shared_state.view().closed
    }
}
