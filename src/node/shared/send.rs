//! The way of a message to whoever serves a name, and why it does not arrive.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::messaging::{Body, Message, Router, Terms, Undeliverable, Undelivered};
use crate::rules::ids::{Name, NodeId, SessionId};
use crate::task::yielding::answered;

/// By default, a call waits this long for its answer, and a cast for capacity in the mailbox.
pub(crate) const MAIL_TIMEOUT: Duration = Duration::from_secs(5);
/// A cast fails once its node has been silent for this long. It is below [`MAIL_TIMEOUT`], so that
/// the error names the node, and the next cast need not wait again.
const CAST_SILENCE_TIMEOUT: Duration = Duration::from_millis(4500);

/// To one name, on the node that has it as far as is known.
pub(crate) struct Way<'a> {
    pub(crate) router: &'a Router,
    pub(crate) to: &'a SessionId,
    pub(crate) name: &'a Name,
    /// Who has it by now.
    pub(crate) now: &'a (dyn Fn() -> Option<SessionId> + Sync),
}

impl Way<'_> {
    pub(crate) async fn cast(&self, body: Body) -> Result<(), MailError> {
        let cast = pin!(timeout(MAIL_TIMEOUT, self.router.cast(self.to, self.name, body)));
        let error = match self.router.unless_silent(self.to, CAST_SILENCE_TIMEOUT, cast).await {
            Some(Ok(sent)) => return sent.map_err(|error| self.undeliverable(error)),
            Some(Err(_)) => MailError::Full { name: self.name.clone() },
            None => self.unreachable(),
        };
        self.router.report_no_capacity(self.to, self.name);
        Err(error)
    }

    pub(crate) async fn call<R: Message>(
        &self,
        patience: Duration,
        body: Body,
    ) -> Result<R, MailError> {
        let terms = Terms { call_id: None, deadline: Instant::now().checked_add(patience) };
        let call = pin!(timeout(patience, self.router.call(self.to, self.name, body, terms)));
        let late = |_| MailError::TimedOut { name: self.name.clone() };
        let answer =
            answered(call).await.map_err(late)?.map_err(|error| self.undeliverable(error))?;
        answer.open().map_err(|why| self.undelivered(why))
    }

    pub(crate) fn unreachable(&self) -> MailError {
        MailError::Unreachable { name: self.name.clone(), by: self.to.node.clone() }
    }

    pub(crate) fn undeliverable(&self, error: Undeliverable) -> MailError {
        match error {
            Undeliverable::NoWay => self.unreachable(),
            Undeliverable::Untaken(_) => self.undelivered(Undelivered::Unknown),
            Undeliverable::Refused(why) => self.undelivered(why),
        }
    }

    fn undelivered(&self, why: Undelivered) -> MailError {
        let name = self.name.clone();
        match why {
            Undelivered::Unknown => match (self.now)() {
                Some(now) if now != *self.to => MailError::Moved { name, to: now.node },
                _ => MailError::NotFound { name: name.as_str().to_owned() },
            },
            Undelivered::Full => MailError::Full { name },
            Undelivered::Ended | Undelivered::Interrupted => MailError::Ended { name },
            Undelivered::Forgotten => MailError::AnswerForgotten { name },
            Undelivered::Refused(why) => MailError::Refused { name, why },
            Undelivered::NoWay => self.unreachable(),
            Undelivered::Expired => MailError::TimedOut { name },
            Undelivered::Failed(why) => MailError::Failed { name, why },
            Undelivered::Closed => MailError::Closed { name },
        }
    }
}

/// The reason why a message was not sent or received no reply.
///
/// Each message that a node drops or refuses raises `handover_mail_dropped_total`. The node also
/// logs a warning, at most once a second for each reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MailError {
    /// The name is not registered, its holder handles no messages, or the task is not running. The
    /// message was not handled.
    #[error(
        "no process or task serves {name}: it has not started, waits for a node, has ended, or is \
         paused or quarantined; ask `why` for a task or an actor, and use `Names::call` only for a process"
    )]
    NotFound {
        /// The recipient's name.
        name: String,
    },
    /// The node that holds the name is unreachable, or the connection to it broke. The message may
    /// or may not have been handled.
    #[error(
        "{name} is held by {by}, which cannot be reached and may still handle the message: if a \
         repeat is harmless, try again after that node returns or is declared dead"
    )]
    Unreachable {
        /// The recipient's name.
        name: Name,
        /// The unreachable node.
        by: NodeId,
    },
    /// The name has moved to another node. The message was not handled.
    #[error("{name} has moved to {to}: send the message again")]
    Moved {
        /// The recipient's name.
        name: Name,
        /// The node that now holds the name.
        to: NodeId,
    },
    /// No reply arrived in time. The message may or may not have been handled. A task's
    /// [answer](crate::names::Request::answer) also waits for its step to end, and to be saved.
    #[error("{name} has not answered in time, and may still handle the message")]
    TimedOut {
        /// The recipient's name.
        name: Name,
    },
    /// This node hears no [majority](crate::NodeBuilder::require_majority) of the members. The message
    /// may or may not have been handled.
    #[error("{why}")]
    NoMajority {
        /// Which members the node misses, and what to do.
        why: String,
    },
    /// The process's mailbox, or the send queue to its node, is full. The message was not handled.
    #[error("too many messages are waiting for {name}: send fewer, or try again later")]
    Full {
        /// The recipient's name.
        name: Name,
    },
    /// The receiver has ended, failed or dropped the message. The message may or may not have been handled.
    #[error("{name} has ended, failed or dropped the message without an answer")]
    Ended {
        /// The recipient's name.
        name: Name,
    },
    /// The message or the reply has a type that its receiver does not expect, or exceeds 16 MiB.
    #[error("a message to or from {name} was rejected: {why}")]
    Refused {
        /// The recipient's name.
        name: Name,
        /// The reason why the message or reply was rejected.
        why: String,
    },
    /// The task runs on a node that shares only the store with this node. The message was not
    /// handled.
    #[error(
        "{name} runs on {by}, and `ask` and `call` need a link to that node: connect the nodes, \
         or send a signal instead"
    )]
    NoLink {
        /// The recipient's name.
        name: Name,
        /// The node that has the task.
        by: NodeId,
    },
    /// The task's state has an earlier attempt of this call, but not its answer: that was displaced,
    /// or the task saved its state before it answered, and crashed. The call was not handled again.
    #[error(
        "{name} has handled a call with this key, and has not kept the answer: read its state instead"
    )]
    AnswerForgotten {
        /// The recipient's name.
        name: Name,
    },
    /// The call was to start its task, and that has failed. The message was not handled.
    #[error("{name} was not started: {why}")]
    NotStarted {
        /// The recipient's name.
        name: Name,
        /// The text of the [`RunError`](crate::errors::RunError).
        why: String,
    },
    /// An [actor's](crate::actor) handler has returned an error or has panicked. Its changes were
    /// rolled back, and the actor continues.
    #[error("{name} has failed to handle the message, and has not changed: {why}")]
    Failed {
        /// The actor's name.
        name: Name,
        /// The handler's error, truncated to 512 bytes.
        why: String,
    },
    /// The [actor](crate::actor) has closed or was cancelled. The message was not handled, unless
    /// the actor has forgotten its key: it keeps about 200 after a close, and may keep none after a cancel.
    #[error("{name} has closed: use `or_reopen` if you want a new actor with this id")]
    Closed {
        /// The actor's name.
        name: Name,
    },
}
