//! Commands that an actor carries out itself, between two messages: those for its dead letters, and its deletion.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::REOPEN_BACKOFF;
use crate::codec;
use crate::messaging::{Body, MAX_BODY, Undelivered};
use crate::node::api::handle::asks::{ASK_TIMEOUT, start};
use crate::node::backend::starts::NewRun;
use crate::node::backend::task::TaskRef;
use crate::node::messaging::actor_lifecycle::Life;
use crate::node::messaging::calls::{Key, SendKind};
use crate::node::{MailError, Node};
use crate::rules::ids::Name;

/// The name of the library's own messages to an actor. No handler has it.
pub(crate) const SYSTEM: &str = "";

/// Each is answered with a count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ActorCommand {
    /// Delivers the dead letters again, and rings an alarm that has failed.
    Retry,
    /// Makes a dead letter of each delivery that fails.
    SetAside,
    DropDeadLetters,
    /// The count is 1 if the run's arguments have the answers of an earlier run.
    Delete,
    /// Spares an actor that a message has changed.
    DeleteIfBlank,
}

impl Node {
    /// Returns the number of letters that the command has changed, once that is saved.
    pub(crate) async fn command_actor(
        &self,
        name: &Name,
        command: ActorCommand,
    ) -> Result<usize, MailError> {
        let refused = |why: codec::EncodeError| MailError::Refused {
            name: name.clone(),
            why: why.to_string(),
        };
        let command = codec::encode(&command, MAX_BODY).map_err(refused)?;
        let message = codec::encode(&(SYSTEM, command, false), MAX_BODY).map_err(refused)?;
        let task = TaskRef::named(self.local(), name.clone());
        self.backend()
            .send(&task, SendKind::AskActor(Key::Fresh), ASK_TIMEOUT, Body::Encoded(message))
            .await
    }

    pub(crate) async fn delete_actor(&self, name: &Name, kind: &str) -> Result<(), MailError> {
        let delete = async || {
            let mut last = MailError::TimedOut { name: name.clone() };
            let deleted = timeout(ASK_TIMEOUT, self.delete_until_done(name, kind, &mut last)).await;
            deleted.unwrap_or(Err(last))
        };
        // Also if this node knows no such actor: the majority may have created it.
        self.local().with_majority(Some(kind), || Box::pin(delete())).await
    }

    /// `last` is the error if the time is over now.
    async fn delete_until_done(
        &self,
        name: &Name,
        kind: &str,
        last: &mut MailError,
    ) -> Result<(), MailError> {
        let (began, mut backoff) = (Instant::now(), REOPEN_BACKOFF);
        let (mut command, mut must_replace_row) = (ActorCommand::Delete, false);
        while !self.is_closed() {
            match self.life_of(kind, name).await {
                Ok(Life::Unborn) => return Ok(()),
                Ok(Life::Deleted { has_row, .. }) if !(has_row && must_replace_row) => {
                    return Ok(());
                }
                // Only a new run removes the record of an ended one.
                Ok(Life::Deleted { .. } | Life::Closed(_) | Life::Failed) => {
                    let (new, left) = (
                        NewRun::new(name.as_str(), kind, &None::<Bytes>),
                        ASK_TIMEOUT.saturating_sub(began.elapsed()),
                    );
                    let failed = |why: crate::node::RunError| MailError::NotStarted {
                        name: name.clone(),
                        why: why.to_string(),
                    };
                    start(self, new, true, left).await.map_err(failed)?;
                    (command, must_replace_row) = (ActorCommand::DeleteIfBlank, false);
                }
                Ok(Life::Halted) => break,
                Ok(Life::Open(_)) => match self.command_actor(name, command).await {
                    Ok(0) => return Ok(()),
                    Ok(_) => (command, must_replace_row) = (ActorCommand::DeleteIfBlank, true),
                    Err(MailError::Failed { name, why }) => {
                        let is_final = Undelivered::is_fatal(&why);
                        let why = Undelivered::without_mark(&why).to_owned();
                        *last = MailError::Refused { name, why };
                        if is_final {
                            return Err(last.clone());
                        }
                    }
                    Err(error @ MailError::NoLink { .. }) => return Err(error),
                    Err(error) => *last = error,
                },
                Err(_) => {}
            }
            sleep(backoff.next_delay()).await;
        }
        Err(MailError::NotFound { name: name.to_string() })
    }
}
