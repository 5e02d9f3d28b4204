//! Messages to a task, wherever it is by then. While nobody runs the task, or it has not looked for
//! messages yet, they wait.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::actor_lifecycle::{last_output, receipts_in};
use crate::messaging::timings::MAX_CALL_RESEND_TIME;
use crate::messaging::{Body, CallId, Message, Purpose, Terms, Undeliverable, Undelivered};
use crate::node::backend::task::TaskRef;
use crate::node::backend::{Backend, Wake};
use crate::node::shared::send::{MailError, Way};
use crate::node::shared::unlinked::Unlinked;
use crate::registry::{Entry, TaskState};
use crate::rules::backoff::Backoff;
use crate::rules::ids::{Name, SessionId};
use crate::task::majority_wait::{TimeLimit, is_in_step};
use crate::task::yielding::{answered, asking, yielding_since};

const RESEND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(50));
/// A keyed call that has met a full mailbox waits up to this much longer.
const MAX_FULL_MAILBOX_DELAY: Duration = Duration::from_secs(2);
/// The bounds of the interval at which a message asks the store to wake a task that no node has.
/// Between them it is a quarter of the wait so far, because callers pile up behind a queued task.
const MIN_WAKE_INTERVAL: Duration = Duration::from_millis(500);
const MAX_WAKE_INTERVAL: Duration = Duration::from_secs(4);

/// The receipt of an answer is confirmed at once, and not only with the next call, if the answer has
/// more bytes than this, or if its call's number is further above the floor.
const CONFIRM: (usize, u64) = (4 << 10, 512);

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
    /// This node does not know the task.
    Unknown,
    /// The task has ended, or waits for a command.
    Nobody,
}

/// What is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendKind<'a> {
    /// An answer is waited for.
    Call,
    /// A call that is repeated through a crash.
    Ask(Key<'a>),
    /// The same, for a task whose calls have no effect unless its state has them.
    AskActor(Key<'a>),
}

/// The key by which a task knows a repeated call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key<'a> {
    Fresh,
    Named(&'a str),
    Lasting(LastingKey),
}

/// The key of a call that a task may repeat from another node. See [`CallId::lasting`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct LastingKey(CallId);

impl LastingKey {
    pub(crate) fn new(key: &str) -> Self {
        Self(CallId::lasting(key))
    }

    pub(crate) fn of_step(key: &str) -> Self {
        Self(CallId::of_step(key))
    }

    /// See [`CallId::is_suspect`].
    pub(crate) const fn suspect_if(self, is_suspect: bool) -> Self {
        Self(CallId { is_suspect, ..self.0 })
    }
}

impl<'a> Key<'a> {
    /// The user's key, or else that of the handler which makes the call.
    pub(crate) fn of(named: Option<&'a str>, lasting: Option<LastingKey>) -> Self {
        named.map(Self::Named).or(lasting.map(Self::Lasting)).unwrap_or(Self::Fresh)
    }
}

impl<'a> SendKind<'a> {
    const fn key(self) -> Option<Key<'a>> {
        if let Self::Ask(key) | Self::AskActor(key) = self { Some(key) } else { None }
    }
}

impl dyn Backend {
    /// Sends a message, and returns the answer.
    pub(crate) async fn send<R: Message>(
        &self,
        task: &TaskRef,
        send_kind: SendKind<'_>,
        patience: Duration,
        body: Body,
    ) -> Result<R, MailError> {
        open_answer(task, deliver_within(self, task, send_kind, patience, body).await?)
    }
}

pub(crate) fn open_answer<R: Message>(
    task: &TaskRef,
    (answer, from): (Body, SessionId),
) -> Result<R, MailError> {
    answer.open().map_err(|why| {
        let (router, now) = (&task.node.shared_state.tasks, || holder(task));
        let way = Way { router, to: &from, name: &task.name, now: &now };
        way.undeliverable(Undeliverable::Refused(why))
    })
}

/// Returns the answer, and the session that gave it.
pub(crate) fn deliver_within<'a>(
    backend: &'a dyn Backend,
    task: &'a TaskRef,
    send_kind: SendKind<'a>,
    patience: Duration,
    mut body: Body,
) -> BoxFuture<'a, Result<(Body, SessionId), MailError>> {
    Box::pin(async move {
        let (router, me) = (&task.node.shared_state.tasks, &task.node.session);
        if send_kind.key().is_some() {
            let way = Way { router, to: me, name: &task.name, now: &|| None };
            let encoded = router.encode_body(&task.name, &body);
            body = Body::Encoded(encoded.map_err(|error| way.undeliverable(error))?);
        }
        let limit = TimeLimit::new(patience);
        if send_kind.key().is_some() {
            task.node.until_majority(task.kind, patience).await?;
        }
        // In a step, a wait for a majority can prolong the call.
        let resends_for = if is_in_step() { MAX_CALL_RESEND_TIME } else { patience };
        let begin = |key| router.ask((me, &task.name), key, resends_for.min(MAX_CALL_RESEND_TIME));
        let (open, lasting) = match send_kind.key() {
            Some(Key::Fresh) => (Some(begin(None)), None),
            Some(Key::Named(key)) => (Some(begin(Some(key))), None),
            Some(Key::Lasting(key)) => (None, Some(key.0)),
            None => (None, None),
        };
        let call_id = open.as_ref().map(|it| it.call_id).or(lasting);
        // Once nothing is under way, it is known that nobody has served the message.
        let (mut standing, mut doubt) = (not_found(task), None);
        let delivery =
            deliver(backend, task, (send_kind, call_id, limit), body, (&mut standing, &mut doubt));
        let is_users = task.kind.is_some() || send_kind.key().is_some();
        let asked = is_users.then_some(&task.name);
        let delivered = {
            let delivery = pin!(delivery);
            match asked {
                Some(_) => {
                    let excused = pin!(task.node.excusing_minority(task.kind, delivery));
                    asking(asked, pin!(limit.run(excused))).await
                }
                None => limit.run(delivery).await,
            }
        };
        if delivered.is_none() && asked.is_some() && task.node.lacks_majority(task.kind) {
            return Err(task.node.no_majority().await.into());
        }
        match (delivered.unwrap_or(Err(standing)), doubt) {
            (Ok((answer, from)), _) => {
                let is_large = matches!(&answer, Body::Encoded(bytes) if bytes.len() > CONFIRM.0);
                // An older call that stays open keeps the floor from confirming this one.
                let is_due =
                    |call_id: &CallId| is_large || call_id.number - call_id.floor > CONFIRM.1;
                if let Some(call_id) = open.as_ref().map(|it| it.call_id).filter(is_due)
                    && router.has_record(&from)
                {
                    router.confirm(&from, &task.name, &call_id);
                }
                Ok((answer, from))
            }
            // These errors would say that the message was not handled.
            (
                Err(MailError::NotFound { .. } | MailError::Full { .. } | MailError::NoLink { .. }),
                Some(doubt),
            ) => Err(doubt),
            (Err(error), _) => Err(error),
        }
    })
}

/// Sends a message until somebody has taken it. Returns the answer, and the session that gave it.
///
/// `standing` is the error if the time is over now. `doubt` is set once an attempt may have been handled.
async fn deliver(
    backend: &dyn Backend,
    task: &TaskRef,
    (send_kind, mut call_id, limit): (SendKind<'_>, Option<CallId>, TimeLimit),
    mut body: Body,
    (standing, doubt): (&mut MailError, &mut Option<MailError>),
) -> Result<(Body, SessionId), MailError> {
    let (router, began, mut wait) =
        (&task.node.shared_state.tasks, Instant::now(), RESEND_BACKOFF.first());
    let discovery_time = task.node.discovery_time_of(task.run);
    // The store's word on a task that no node has, and when it was asked.
    let mut woken: Option<(Wake, Instant)> = None;
    let any_run = (matches!(send_kind, SendKind::AskActor(_)) && task.uuid().is_some())
        .then(|| TaskRef::named(&task.node, task.name.clone()));
    loop {
        // The run that the call has started may be deleted by now, and another caller may have started the next.
        let task = any_run.as_ref().filter(|_| doubt.is_some()).unwrap_or(task);
        let mut taker = find_taker(task);
        // Gossip does not report a retry or a later run on a node without a link.
        let may_be_stale = task.active().is_none() && backend.may_have_unlinked();
        if may_be_stale || matches!(taker, Taker::Unknown | Taker::Asleep) {
            let interval = (began.elapsed() / 4).clamp(MIN_WAKE_INTERVAL, MAX_WAKE_INTERVAL);
            if woken.as_ref().is_none_or(|(_, asked)| asked.elapsed() >= interval)
                && let Some(answer) = backend.wake(task).await
            {
                (woken, wait) = (Some((answer, Instant::now())), RESEND_BACKOFF.first());
            }
            match &woken {
                Some((Wake::Unlinked(assignee), _)) => taker = Taker::Unlinked(assignee.clone()),
                Some((Wake::Coming, _)) => taker = Taker::Expected,
                Some((Wake::Never, _)) => taker = Taker::Nobody,
                Some((Wake::Unknown, _)) | None => {}
            }
        }
        match taker {
            Taker::Runs { name, on } => {
                let now = || holder(task);
                let way = Way { router, to: &on, name: &name, now: &now };
                if router.reaches(way.to) && (call_id.is_none() || router.has_record(way.to)) {
                    *standing = MailError::TimedOut { name: name.clone() };
                    let deadline = Instant::now().checked_add(limit.left());
                    let terms = Terms { call_id, deadline };
                    let copy = call_id.and_then(|_| body.encoded().ok());
                    let sent = answered(pin!(router.call(way.to, way.name, body, terms))).await;
                    let mut is_full = false;
                    match (sent, copy) {
                        (Ok(answer), _) => return Ok((answer, on)),
                        (Err(Undeliverable::Untaken(back)), _) => body = back,
                        (Err(error), Some(copy))
                            if may_repeat(&error) && began.elapsed() < MAX_CALL_RESEND_TIME =>
                        {
                            let was_lost =
                                !matches!(error, Undeliverable::Refused(Undelivered::Interrupted));
                            call_id.iter_mut().for_each(|it| it.is_suspect |= was_lost);
                            (body, *doubt) = (Body::Encoded(copy), Some(way.undeliverable(error)));
                        }
                        // All calls that have waited for a takeover arrive at once.
                        (Err(Undeliverable::Refused(Undelivered::Full)), Some(copy)) => {
                            (body, is_full) = (Body::Encoded(copy), true);
                        }
                        (Err(error), _) => return Err(way.undeliverable(error)),
                    }
                    if let Some(call_id) = call_id.filter(|_| is_full) {
                        // The repetitions of a large burst must leave the task time to serve it.
                        let jitter = f64::from(call_id.key as u8) / 256.0;
                        wait += (began.elapsed() / 2).min(MAX_FULL_MAILBOX_DELAY).mul_f64(jitter);
                    }
                    *standing = if is_full { MailError::Full { name } } else { not_found(task) };
                } else {
                    // Its node may have died. The message was not sent there.
                    *standing = way.unreachable();
                }
            }
            Taker::Expected | Taker::Asleep => *standing = not_found(task),
            Taker::Unlinked(Unlinked { node, session, .. }) => {
                *standing = MailError::NoLink { name: task.name.clone(), by: node };
                // Gossip would have brought a new node by now, and a dead one would not poll.
                if began.elapsed() >= discovery_time + session.silent_for {
                    return Err(standing.clone());
                }
            }
            Taker::Unknown | Taker::Nobody if task.may_be_on_a_disk() => {}
            Taker::Unknown if began.elapsed() < discovery_time => {}
            // The run that `or_start` has enqueued waits for a slot.
            Taker::Unknown
                if call_id.is_some()
                    && task.run.is_none()
                    && task.uuid().is_some()
                    && woken.is_none() => {}
            Taker::Unknown | Taker::Nobody => {
                let repeated = call_id.filter(|it| it.is_named || doubt.is_some());
                let Some(call_id) = repeated else { return Err(not_found(task)) };
                if !matches!(send_kind, SendKind::AskActor(_)) {
                    return answered(pin!(recall(backend, task, call_id.key))).await;
                }
                let mut recalled = Box::pin(recall_from_actor(backend, task, call_id.key, doubt));
                if let Some(answer) = answered(recalled.as_mut()).await {
                    return answer;
                }
            }
        }
        if task.node.shared_state.view().closed
            || (doubt.is_some() && began.elapsed() >= MAX_CALL_RESEND_TIME)
        {
            return Err(standing.clone());
        }
        // Only here: a message that is on its way would be served again after a repeated step.
        match doubt.is_some() && send_kind.key() == Some(Key::Fresh) {
            true => answered(pin!(sleep(wait))).await,
            false => answered(pin!(yielding_since(began, pin!(sleep(wait))))).await,
        }
        wait = RESEND_BACKOFF.after(wait);
    }
}

/// The answer that a run has given to a key before it ended. Only its last node may still have that.
async fn recall(
    backend: &dyn Backend,
    task: &TaskRef,
    key: u128,
) -> Result<(Body, SessionId), MailError> {
    let is_meant = |entry: &Entry| entry.state.is_ended() && task.means(entry.run.uuid);
    let Some(Entry { name, run, session, .. }) = task.entry().filter(is_meant) else {
        let row = backend.describe(&task.name, None).await.ok().flatten();
        let ended = row.filter(|row| row.status.is_ended() && task.means(row.run));
        return Err(
            ended.map_or_else(|| not_found(task), |row| MailError::Ended { name: row.name })
        );
    };
    let router = &task.node.shared_state.tasks;
    if !router.reaches(&session) || !router.has_record(&session) {
        return Err(MailError::Ended { name });
    }
    let way = Way { router, to: &session, name: &name, now: &|| None };
    match router.request(&session, &name, Purpose::Recall(run.uuid, key)).await {
        Ok(answer) => Ok((answer, session)),
        Err(error) => Err(way.undeliverable(error)),
    }
}

/// Like [`recall`], but a closed actor's output has its keys too. Clears `doubt` if the call was
/// not handled, or has left the actor blank. None if the actor may have been reopened.
async fn recall_from_actor(
    backend: &dyn Backend,
    task: &TaskRef,
    key: u128,
    doubt: &mut Option<MailError>,
) -> Option<Result<(Body, SessionId), MailError>> {
    let ended = task.entry().filter(|it| it.state.is_ended()).map(|it| it.run.uuid);
    let answer = match recall(backend, task, key).await {
        Err(MailError::NotFound { .. }) if ended.is_some() => Err(Undelivered::Unknown),
        Err(error @ MailError::NotFound { .. }) if doubt.is_some() && task.entry().is_none() => {
            match backend.wake(task).await {
                // Only a blank actor leaves no row, and no call has had an effect on it.
                Some(Wake::Unknown) => Err(Undelivered::Unknown),
                Some(Wake::Coming | Wake::Unlinked(_)) => return None,
                Some(Wake::Never) | None => return Some(Err(error)),
            }
        }
        Err(MailError::Ended { .. } | MailError::Unreachable { .. }) => {
            let run = match ended {
                Some(run) => run,
                None => {
                    backend
                        .describe(&task.name, None)
                        .await
                        .ok()?
                        .filter(|it| it.status.is_ended())?
                        .run
                }
            };
            let output = last_output(backend, &task.name, run).await?;
            let may_be_blank = doubt.is_some() && output.is_empty();
            match may_be_blank && matches!(backend.wake(task).await, Some(Wake::Unknown)) {
                true => Err(Undelivered::Unknown),
                false => receipts_in(&output).answer(key),
            }
        }
        recalled => return Some(recalled),
    };
    doubt.take_if(|_| answer == Err(Undelivered::Unknown));
    Some(match answer {
        Ok(answer) => Ok((Body::Encoded(answer), task.node.session.clone())),
        Err(Undelivered::Forgotten) => Err(MailError::AnswerForgotten { name: task.name.clone() }),
        Err(_) => Err(not_found(task)),
    })
}

/// Whether a keyed call has failed because of its link or its task's node, and not because of the task.
const fn may_repeat(error: &Undeliverable) -> bool {
    matches!(
        error,
        Undeliverable::NoWay
            | Undeliverable::Refused(Undelivered::NoWay | Undelivered::Interrupted)
    )
}

fn find_taker(task: &TaskRef) -> Taker {
    let Some(entry) = task.entry() else { return Taker::Unknown };
    match entry.state {
        _ if task.run.is_some_and(|run| run.uuid != entry.run.uuid) => Taker::Nobody,
        TaskState::Running => Taker::Runs { name: entry.name, on: entry.session },
        TaskState::Waiting => Taker::Asleep,
        // Only a copy has lost, perhaps to another copy of the same run. The store knows.
        TaskState::Superseded if entry.in_store => Taker::Unknown,
        // The run may have ended because the store has another run of the name (Rule 43).
        TaskState::Failed | TaskState::Cancelled if entry.in_store && task.run.is_none() => {
            Taker::Unknown
        }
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
