//! The way of a message to whoever serves a name, and why it does not arrive.

use std::time::Duration;

use tokio::time::timeout;

use crate::post::{Body, Message, Office, Undeliverable, Undelivered};
use crate::rules::ids::{Name, NodeId, SessionId};

/// How long a call waits for an answer if nothing else is said, and a cast for a place.
pub(crate) const PATIENCE: Duration = Duration::from_secs(5);

/// To one name, on the node that has it as far as is known.
pub(crate) struct Way<'a> {
    pub(crate) office: &'a Office,
    pub(crate) to: &'a SessionId,
    pub(crate) name: &'a Name,
    /// Who has it by now.
    pub(crate) now: &'a (dyn Fn() -> Option<SessionId> + Sync),
}

impl Way<'_> {
    pub(crate) async fn cast(&self, body: Body) -> Result<(), MailError> {
        let sent = timeout(PATIENCE, self.office.cast(self.to, self.name, body)).await;
        let full = |_| MailError::Full { name: self.name.clone() };
        sent.map_err(full)?.map_err(|error| self.undeliverable(error))
    }

    pub(crate) async fn call<R: Message>(
        &self,
        patience: Duration,
        body: Body,
    ) -> Result<R, MailError> {
        let answered = timeout(patience, self.office.call(self.to, self.name, body)).await;
        let late = |_| MailError::TimedOut { name: self.name.clone() };
        let answer = answered.map_err(late)?.map_err(|error| self.undeliverable(error))?;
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
            Undelivered::Ended => MailError::Ended { name },
            Undelivered::Refused(why) => MailError::Refused { name, why },
            Undelivered::NoWay => self.unreachable(),
        }
    }
}

/// Why a message was not answered, or not sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MailError {
    /// Nobody holds the name, or whoever does serves no messages, or the task does not run. It was not served.
    #[error(
        "nobody serves {name}: it is not there yet, has ended, or is paused or held back; a process is reached by `Names::call`, a task by `Handle::call`"
    )]
    NotFound {
        /// The name.
        name: String,
    },
    /// The node that holds the name cannot be reached, or the link to it broke: whether the message was served is not
    /// known.
    #[error(
        "{name} is held by {by}, which cannot be reached: try again once it is back or given up"
    )]
    Unreachable {
        /// The name.
        name: Name,
        /// That node.
        by: NodeId,
    },
    /// Another node holds it meanwhile. It was not served.
    #[error("{name} has moved to {to}: send it again")]
    Moved {
        /// The name.
        name: Name,
        /// That node.
        to: NodeId,
    },
    /// No answer came in time: whether the message was served is not known.
    #[error("{name} has not answered in time: it may do so still")]
    TimedOut {
        /// The name.
        name: Name,
    },
    /// As many messages wait for the process, or to be sent to its node, as there is room for. It was not served.
    #[error("too many messages wait for {name}: send less, or later")]
    Full {
        /// The name.
        name: Name,
    },
    /// The process has ended, or dropped the message; whether it had served it is not known.
    #[error("{name} has ended without an answer")]
    Ended {
        /// The name.
        name: Name,
    },
    /// Message or answer is of another type than the other side takes, or too long (62 KiB).
    #[error("{name} and its caller do not understand each other: {why}")]
    Refused {
        /// The name.
        name: Name,
        /// What is wrong with it.
        why: String,
    },
}
