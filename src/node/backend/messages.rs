//! Messages to a task, wherever it is by then. While nobody runs the task, or it has not looked for
//! messages yet, they wait.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout};

use super::Backend;
use super::task::TaskRef;
use crate::node::shared::mail::{MailError, Way};
use crate::node::shared::unlinked::Unlinked;
use crate::post::{Body, Message, Undeliverable};
use crate::registry::TaskState;
use crate::rules::ids::{Name, SessionId};
use crate::task::yielding::{answered, yielding_since};

/// How long a message waits before it is tried again: at first, and at most.
const RETRY: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(50)];
/// The interval at which a message asks the store to wake a task that no node has.
const WAKE_AGAIN: Duration = Duration::from_millis(500);

/// The answer to [`Backend::wake`].
pub(crate) enum Wake {
    /// A node will have the task without an operator's help.
    Coming,
    /// The task has ended, or waits for a command.
    Never,
    /// The store does not know the task.
    Unknown,
    /// A node has the task, and this node has no link to it.
    Unlinked(Unlinked),
}

/// What is known of whoever is to take a message.
enum Taker {
    /// It runs there.
    Runs { name: Name, on: SessionId },
    /// Nobody runs it now. Somebody will, without being told to.
    Expected,
    /// The task sleeps in the store.
    Asleep,
    /// The store has given the task to a node that gossip does not reach.
    Unlinked(Unlinked),
    /// Nobody here has heard of it.
    Unknown,
    /// It has ended, or waits for an order.
    Nobody,
}

/// What is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Errand {
    /// An answer is waited for.
    Call,
    Cast,
}

impl dyn Backend {
    /// Sends a message, and returns the answer.
    pub(crate) async fn send<R: Message>(
        &self,
        task: &TaskRef,
        errand: Errand,
        patience: Duration,
        body: Body,
    ) -> Result<R, MailError> {
        let (answer, from) = deliver_within(self, task, errand, patience, body).await?;
        answer.open().map_err(|why| {
            let (office, now) = (&task.node.board.tasks, || holder(task));
            let way = Way { office, to: &from, name: &task.name, now: &now };
            way.undeliverable(Undeliverable::Refused(why))
        })
    }
}

fn deliver_within<'a>(
    backend: &'a dyn Backend,
    task: &'a TaskRef,
    errand: Errand,
    patience: Duration,
    body: Body,
) -> BoxFuture<'a, Result<(Body, SessionId), MailError>> {
    Box::pin(async move {
        // Once nothing is under way, it is known that nobody has served the message.
        let mut standing = not_found(task);
        match timeout(patience, deliver(backend, task, errand, body, &mut standing)).await {
            Ok(answer) => answer,
            Err(_) => Err(standing),
        }
    })
}

/// Sends a message until somebody has taken it. Returns the answer, and the session that gave it.
async fn deliver(
    backend: &dyn Backend,
    task: &TaskRef,
    errand: Errand,
    mut body: Body,
    standing: &mut MailError,
) -> Result<(Body, SessionId), MailError> {
    let (office, began, [mut wait, longest]) = (&task.node.board.tasks, Instant::now(), RETRY);
    let hearsay = task.node.hearsay_of(task.run);
    // The store's word on a task that no node has, and when it was asked.
    let mut woken: Option<(Wake, Instant)> = None;
    loop {
        let mut taker = find_taker(task);
        // Gossip does not report a retry or a later run on a node without a link.
        let may_be_stale = task.active().is_none() && backend.may_have_unlinked();
        if may_be_stale || matches!(taker, Taker::Unknown | Taker::Asleep) {
            if woken.as_ref().is_none_or(|(_, asked)| asked.elapsed() >= WAKE_AGAIN)
                && let Some(answer) = backend.wake(task).await
            {
                (woken, wait) = (Some((answer, Instant::now())), RETRY[0]);
            }
            match &woken {
                Some((Wake::Unlinked(keeper), _)) => taker = Taker::Unlinked(keeper.clone()),
                Some((Wake::Coming, _)) => taker = Taker::Expected,
                Some((Wake::Never, _)) => taker = Taker::Nobody,
                Some((Wake::Unknown, _)) | None => {}
            }
        }
        match taker {
            Taker::Runs { name, on } => {
                let now = || holder(task);
                let way = Way { office, to: &on, name: &name, now: &now };
                if office.reaches(way.to) {
                    *standing = match errand {
                        Errand::Call => MailError::TimedOut { name: name.clone() },
                        Errand::Cast => MailError::Full { name: name.clone() },
                    };
                    let sent = match errand {
                        Errand::Call => answered(pin!(office.call(way.to, way.name, body))).await,
                        Errand::Cast => {
                            let sent = answered(pin!(office.cast(way.to, way.name, body))).await;
                            // There is no other answer.
                            sent.map(Body::new)
                        }
                    };
                    match sent {
                        Ok(answer) => return Ok((answer, on)),
                        Err(Undeliverable::Untaken(back)) => body = back,
                        Err(error) => return Err(way.undeliverable(error)),
                    }
                    *standing = not_found(task);
                } else {
                    // Its node may have died. The message was not sent there.
                    *standing = way.unreachable();
                }
            }
            Taker::Expected | Taker::Asleep => *standing = not_found(task),
            Taker::Unlinked(Unlinked { node, session, .. }) => {
                *standing = MailError::NoLink { name: task.name.clone(), by: node };
                // Gossip would have brought a new node by now, and a dead one would not poll.
                if began.elapsed() >= hearsay + session.silent_for {
                    return Err(standing.clone());
                }
            }
            Taker::Unknown if began.elapsed() < hearsay => {}
            Taker::Unknown | Taker::Nobody => return Err(not_found(task)),
        }
        if task.node.board.view().closed {
            return Err(standing.clone());
        }
        // Only here: a message that is on its way would be served again after a repeated step.
        answered(pin!(yielding_since(began, pin!(sleep(wait))))).await;
        wait = (wait * 2).min(longest);
    }
}

fn find_taker(task: &TaskRef) -> Taker {
    let Some(entry) = task.entry() else { return Taker::Unknown };
    match entry.state {
        _ if task.run.is_some_and(|run| run.uuid != entry.run.uuid) => Taker::Nobody,
        TaskState::Running => Taker::Runs { name: entry.name, on: entry.session },
        TaskState::Waiting => Taker::Asleep,
        TaskState::Paused | TaskState::Quarantined => Taker::Nobody,
        state if state.is_ended() => Taker::Nobody,
        _ => Taker::Expected,
    }
}

fn holder(task: &TaskRef) -> Option<SessionId> {
    match find_taker(task) {
        Taker::Runs { on, .. } => Some(on),
        _ => None,
    }
}

fn not_found(task: &TaskRef) -> MailError {
    MailError::NotFound { name: task.name.to_string() }
}
