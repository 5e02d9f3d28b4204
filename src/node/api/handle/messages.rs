//! Messages to a task, wherever it is by then. While nobody runs the task, or it has not looked for messages yet, they wait.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Handle;
use crate::node::shared::mail::{MailError, PATIENCE, Way};
use crate::post::{Body, Message, Undeliverable};
use crate::registry::TaskState;
use crate::rules::ids::{Name, SessionId};
use crate::task::Job;
use crate::task::yielding::{answered, yielding_since};

/// How long a message waits before it is tried again: at first, and at most.
const RETRY: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(50)];

/// The interval at which a message asks the store to wake a task that no node has.
const WAKE_AGAIN: Duration = Duration::from_millis(500);

/// What is known of whoever is to take a message.
enum Taker {
    /// It runs there.
    Runs { name: Name, on: SessionId },
    /// Nobody runs it now. Somebody will, without being told to.
    Expected,
    /// The task sleeps in the store.
    Asleep,
    /// Nobody here has heard of it.
    Unknown,
    /// It has ended, or waits for an order.
    Nobody,
}

/// What is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Errand {
    /// An answer is waited for.
    Call,
    Cast,
}

impl<T: Job> Handle<T> {
    /// Sends a message to the running task, and waits up to `patience` for the reply.
    ///
    /// The task must read its messages with [`Cx::receive`](crate::Cx::receive). The message waits
    /// while the task is starting, moving or being taken over, and until the task first checks for
    /// messages. It is handled at most once. A call ends a long [`Step::Wait`](crate::Step::Wait)
    /// of a task that has looked for messages. The task needs a free slot to answer.
    ///
    /// # Errors
    /// Each variant of [`MailError`] says whether the message was handled. `NotFound` is returned
    /// at once if the task has ended, is paused or is quarantined. For an unknown name, it is
    /// returned after the same wait as in [`Handle::output`].
    pub async fn call<M: Message, R: Message>(
        &self,
        patience: Duration,
        message: M,
    ) -> Result<R, MailError> {
        self.send(Errand::Call, patience, Body::new(message)).await
    }

    /// Like [`Handle::call`], but expects no reply and does not confirm that the task handled the
    /// message.
    ///
    /// The call waits up to 5 s for the task to run. If the task is slow to read its messages, the
    /// call waits as [`Names::cast`](crate::Names::cast) does.
    ///
    /// # Errors
    /// See [`MailError`]. After an error, the message was not sent.
    pub async fn cast<M: Message>(&self, message: M) -> Result<(), MailError> {
        self.send(Errand::Cast, PATIENCE, Body::new(message)).await
    }

    /// Sends a message until somebody has taken it, and returns the answer.
    async fn send<R: Message>(
        &self,
        errand: Errand,
        patience: Duration,
        body: Body,
    ) -> Result<R, MailError> {
        // Once nothing is under way, it is known that nobody has served the message.
        let mut standing = self.not_found();
        match timeout(patience, self.deliver(errand, body, &mut standing)).await {
            Ok(answer) => answer,
            Err(_) => Err(standing),
        }
    }

    async fn deliver<R: Message>(
        &self,
        errand: Errand,
        mut body: Body,
        standing: &mut MailError,
    ) -> Result<R, MailError> {
        let (office, began, [mut wait, longest]) =
            (&self.node.0.board.tasks, Instant::now(), RETRY);
        let hearsay = self.node.hearsay_of(self.run);
        // The store's word on a task that no node has, and when it was asked.
        let mut stored: Option<(Option<bool>, Instant)> = None;
        loop {
            let mut taker = self.taker();
            if let (Taker::Unknown | Taker::Asleep, Some(client), Ok(name)) =
                (&taker, self.node.ledger(), &self.name)
            {
                if stored.is_none_or(|(_, asked)| asked.elapsed() >= WAKE_AGAIN) {
                    stored = Some((Box::pin(self.wake(client, name)).await, Instant::now()));
                    wait = RETRY[0];
                }
                match stored {
                    Some((Some(true), _)) => taker = Taker::Expected,
                    Some((Some(false), _)) => taker = Taker::Nobody,
                    _ => {}
                }
            }
            match taker {
                Taker::Runs { name, on } => {
                    let now = || self.holder();
                    let way = Way { office, to: &on, name: &name, now: &now };
                    if office.reaches(way.to) {
                        *standing = match errand {
                            Errand::Call => MailError::TimedOut { name: name.clone() },
                            Errand::Cast => MailError::Full { name: name.clone() },
                        };
                        let sent = match errand {
                            Errand::Call => {
                                answered(pin!(office.call(way.to, way.name, body))).await
                            }
                            Errand::Cast => {
                                let sent =
                                    answered(pin!(office.cast(way.to, way.name, body))).await;
                                // There is no other answer.
                                sent.map(Body::new)
                            }
                        };
                        match sent {
                            Ok(answer) => {
                                let opened = answer.open().map_err(Undeliverable::Refused);
                                return opened.map_err(|error| way.undeliverable(error));
                            }
                            Err(Undeliverable::Untaken(back)) => body = back,
                            Err(error) => return Err(way.undeliverable(error)),
                        }
                        *standing = self.not_found();
                    } else {
                        // Its node may have died. The message was not sent there.
                        *standing = way.unreachable();
                    }
                }
                Taker::Expected | Taker::Asleep => *standing = self.not_found(),
                Taker::Unknown if began.elapsed() < hearsay => {}
                Taker::Unknown | Taker::Nobody => return Err(self.not_found()),
            }
            if self.node.0.board.view().closed {
                return Err(standing.clone());
            }
            // Only here: a message that is on its way would be served again after a repeated step.
            answered(pin!(yielding_since(began, pin!(sleep(wait))))).await;
            wait = (wait * 2).min(longest);
        }
    }

    fn taker(&self) -> Taker {
        let Some(entry) = self.entry() else {
            return if self.name.is_ok() { Taker::Unknown } else { Taker::Nobody };
        };
        match entry.state {
            _ if self.run.is_some_and(|run| run.uuid != entry.run.uuid) => Taker::Nobody,
            TaskState::Running => Taker::Runs { name: entry.name, on: entry.session },
            TaskState::Waiting => Taker::Asleep,
            TaskState::Paused | TaskState::Quarantined => Taker::Nobody,
            state if state.is_ended() => Taker::Nobody,
            _ => Taker::Expected,
        }
    }

    fn holder(&self) -> Option<SessionId> {
        match self.taker() {
            Taker::Runs { on, .. } => Some(on),
            _ => None,
        }
    }

    fn not_found(&self) -> MailError {
        let name = self.name.as_ref().map(ToString::to_string).unwrap_or_default();
        MailError::NotFound { name }
    }
}
