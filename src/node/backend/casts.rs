//! Casts follow their task: a node forwards those that the task has not read there (Rule 41).

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};

use super::messages::Wake;
use super::newer_build::review;
use super::task::TaskRef;
use super::{Backend, Inner};
use crate::node::shared::board::Board;
use crate::post::{Loss, Mailbox, Office, Purpose, Undeliverable};
use crate::registry::TaskState;
use crate::rules::backoff::Backoff;
use crate::rules::ids::{Name, SessionId};

/// Casts wait this long for a task that does not read them.
const CAST_TTL: Duration = Duration::from_secs(600);
/// The delay between two attempts to forward a mailbox's casts to their task.
const FORWARD_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(500));
/// One request to another node or to the store may take this long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// A sender waits this long for its earlier casts. After that, its next message may overtake them.
const ORDERING_TIMEOUT: Duration = Duration::from_secs(2);

/// Forwards casts, and reviews unreadable messages, until the node ends.
/// The future does not keep the node alive.
pub(crate) async fn forward_casts(node: Weak<Inner>, board: Arc<Board>) {
    let (mut views, mut forwarding) = (board.views(), FuturesUnordered::new());
    let mut reviews = FuturesUnordered::new();
    let closed = async move { drop(views.wait_for(|view| view.closed).await) };
    let mut closed = std::pin::pin!(closed);
    loop {
        tokio::select! {
            biased;
            () = &mut closed => return,
            Some(()) = forwarding.next() => {}
            Some(()) = reviews.next() => {}
            mailbox = board.tasks.next_review() => reviews.push(review(&node, mailbox)),
            new = board.tasks.new_strays() => {
                forwarding.extend(new.into_iter().map(|it| forward(&node, &board, it)));
            }
        }
    }
}

async fn forward(node: &Weak<Inner>, board: &Board, mut mailbox: Mailbox) {
    let name = mailbox.name().clone();
    let mut changes = board.registry.changes_of(&name);
    let (mut since, mut backoff) = (Instant::now(), FORWARD_BACKOFF);
    while let Some(node) = node.upgrade() {
        match attempt(node.backend(), &mailbox, since.elapsed()).await {
            Ok(true) => (since, backoff) = (Instant::now(), FORWARD_BACKOFF),
            Ok(false) => {}
            Err(cause) => mailbox.drop_casts(cause),
        }
        drop(node);
        match board.tasks.finish_stray(&name) {
            Some(rest) => mailbox = rest,
            None => return,
        }
        if let Ok(Err(_)) = timeout(backoff.next_delay(), changes.next()).await {
            return;
        }
    }
}

/// Sends the casts on, if another node has their task. Returns whether any have left.
///
/// # Errors
/// Why the casts have to be dropped.
async fn attempt(
    backend: &dyn Backend,
    mailbox: &Mailbox,
    waited: Duration,
) -> Result<bool, &'static str> {
    let node = backend.node();
    let task = TaskRef::named(node, mailbox.name().clone());
    let (entry, view) = (task.entry(), node.board.view());
    match entry.as_ref().map(|entry| (entry.state, &entry.session)) {
        Some((
            TaskState::Running | TaskState::Paused | TaskState::Parked | TaskState::Quarantined,
            on,
        )) if *on != node.session && node.board.tasks.reaches(on) => {
            if send_on(&node.board.tasks, mailbox, on).await {
                return Ok(true);
            }
        }
        Some((state, _)) if state.is_ended() => {
            return Err("the task has ended without reading it");
        }
        _ if view.draining && view.peers.iter().all(|peer| peer.gone.is_some()) => {
            return Err("the last node is stopping");
        }
        None | Some((TaskState::Waiting, _)) => {
            let wake = timeout(REQUEST_TIMEOUT, backend.wake(&task)).await;
            let is_unknown = matches!(wake, Ok(None | Some(Wake::Unknown)));
            if is_unknown && entry.is_none() && waited >= node.discovery_time() {
                return Err("no task has this name");
            }
        }
        Some(_) => {}
    }
    if waited < CAST_TTL { Ok(false) } else { Err("the task has not read it within ten minutes") }
}

/// Returns whether any casts have left.
async fn send_on(office: &Office, mailbox: &Mailbox, to: &SessionId) -> bool {
    let mut sent = 0;
    while let Some(cast) = mailbox.pop_cast() {
        let Ok(body) = cast.body.encoded() else {
            mailbox.report(Loss::Refused, 1, "a cast cannot be encoded to follow its task");
            continue;
        };
        match timeout(
            REQUEST_TIMEOUT,
            office.forward_cast(to, mailbox.name(), body, cast.sender.clone()),
        )
        .await
        {
            Ok(Ok(())) => sent += 1,
            // The office has reported it.
            Ok(Err(Undeliverable::Refused(_))) => {}
            _ => {
                mailbox.put_back(cast);
                break;
            }
        }
    }
    // Their senders may write to that node as soon as this mailbox is gone.
    if sent > 0
        && office.serves(to) == Some(true)
        && let Ok(None) = timeout(REQUEST_TIMEOUT, holds_casts(office, to, mailbox.name())).await
    {
        mailbox.report(
            Loss::Link,
            sent,
            format_args!("the link to {to} broke, so casts may be lost"),
        );
    }
    sent > 0
}

/// Whether a node holds casts for a task that is not there. None without an answer.
async fn holds_casts(office: &Office, node: &SessionId, name: &Name) -> Option<bool> {
    office.request(node, name, Purpose::Flush).await.ok()?.open().ok()
}

/// Waits until this node's casts to a task's earlier nodes have followed the task to `on`. Cancel-safe.
pub(super) async fn await_earlier_casts(office: &Office, name: &Name, on: &SessionId) {
    let earlier = office.earlier_holders(name, on);
    if earlier.is_empty() {
        return;
    }
    let followed = Box::pin(async {
        for holder in &earlier {
            let mut backoff = Backoff::new(FORWARD_BACKOFF.first(), FORWARD_BACKOFF.max() / 10);
            while office.reaches(holder)
                && office.serves(holder) == Some(true)
                && holds_casts(office, holder, name).await == Some(true)
            {
                sleep(backoff.next_delay()).await;
            }
        }
    });
    let _ = timeout(ORDERING_TIMEOUT, followed).await;
    office.forget_holders(name, &earlier);
}
