//! Messages to actors, without their types: the first message creates the actor, and a closed
//! actor is reported or replaced.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::handle::asks::{ASK_TIMEOUT, start, start_and_ask};
use crate::node::backend::life::{Life, last_output, receipts_in};
use crate::node::backend::messages::{Errand, Key, open_answer};
use crate::node::backend::starts::{EncodedArgs, NewRun};
use crate::node::backend::task::TaskRef;
use crate::node::{MailError, Node, RunError};
use crate::post::{Body, Message};
use crate::rules::backoff::Backoff;
use crate::rules::ids::{Kind, Name, SessionId};
use crate::task::codec::Limits;

/// The delay between two attempts of a call while its actor closes or reopens.
const REOPEN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(250));
/// The bytes of keys and answers that a reopened actor gets as its arguments.
const INHERITED_KEYS: usize = 4000;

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
        let (began, mut backoff) = (Instant::now(), REOPEN_BACKOFF);
        let left = || patience.saturating_sub(began.elapsed());
        loop {
            let message = Body::Encoded(message.clone());
            let asked = start_and_ask((self, &task), new, Errand::AskActor(key), left(), message);
            let error = match asked.await {
                Err(error @ MailError::NotFound { .. }) => error,
                answer => return answer,
            };
            match timeout(left(), Box::pin(self.life_of(kind, to))).await {
                Ok(Ok(Life::Closed(run))) if reopens => {
                    let failed = |it: RunError| MailError::NotStarted {
                        name: to.clone(),
                        why: it.to_string(),
                    };
                    if let Ok(Some(output)) = timeout(left(), self.last_output(to, run)).await {
                        let keys = Some(receipts_in(&output).encode(INHERITED_KEYS));
                        start(self, NewRun::new(to.as_str(), kind, &keys), true, left())
                            .await
                            .map_err(failed)?;
                    }
                }
                Ok(Ok(Life::Closed(_))) => return Err(MailError::Closed { name: to.clone() }),
                Ok(Ok(Life::Halted)) => return Err(error),
                _ => {}
            }
            if left() <= backoff.peek() || self.is_closed() {
                return Err(error);
            }
            sleep(backoff.next_delay()).await;
        }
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
        self.local().board.view().closed
    }
}
