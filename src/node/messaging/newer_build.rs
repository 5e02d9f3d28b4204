//! Moves a task to a newer build for the messages that it cannot read, or refuses them (Rule 41).

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use crate::messaging::Mailbox;
use crate::node::backend::Inner;
use crate::node::shared::command::Command;
use crate::node::shared::shared_state::SharedState;
use crate::rules::backoff::Backoff;
use crate::rules::machine::NewerBuild;

const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));
/// The longest delay while no node of a newer build takes the task.
const MAX_BUSY_DELAY: Duration = Duration::from_secs(2);
/// Messages wait this long for their task to move.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reviews unreadable messages until the node ends. The future does not keep the node alive.
pub(crate) async fn review_unreadable_messages(node: Weak<Inner>, shared_state: Arc<SharedState>) {
    let (mut views, mut reviews) = (shared_state.views(), FuturesUnordered::new());
    let closed = async move { drop(views.wait_for(|view| view.closed).await) };
    let mut closed = std::pin::pin!(closed);
    loop {
        tokio::select! {
            biased;
            () = &mut closed => return,
            Some(()) = reviews.next() => {}
            mailbox = shared_state.tasks.next_review() => reviews.push(review(&node, mailbox)),
        }
    }
}

/// Runs until the mailbox has no deferred message. The future does not keep the node alive.
async fn review(node: &Weak<Inner>, mailbox: Mailbox) {
    let (mut tried, began, mut pause) = (BTreeSet::new(), Instant::now(), POLL_BACKOFF.first());
    while let Some(sender) = mailbox.next_to_review() {
        let Some(node) = node.upgrade().map(|it| it.local.clone()) else { return };
        let name = mailbox.name().clone();
        let question = (name.clone(), sender.clone(), tried.clone());
        let answer = node.read(move |control| {
            let (name, sender, tried) = &question;
            control.machine().newer_build(name, sender, tried)
        });
        match answer.await {
            Ok(NewerBuild::On(target)) => {
                let to = target.node.clone();
                tracing::info!(target: "handover::task", %name, %to, "the task moves to a newer build, because this build cannot read a message");
                tried.insert(target);
                // The next look shows whether the move has begun.
                let _ = node.call(|reply| Command::Move { name, run: None, node: to, reply }).await;
            }
            Ok(NewerBuild::Leaving) if began.elapsed() < MOVE_TIMEOUT => {}
            Ok(NewerBuild::Busy) if began.elapsed() < MOVE_TIMEOUT => {
                // An overloaded node may take the task at a later attempt.
                tried.clear();
                pause = (began.elapsed() / 4).clamp(POLL_BACKOFF.max(), MAX_BUSY_DELAY);
            }
            Ok(NewerBuild::Unknown) if began.elapsed() < node.convergence => {}
            _ => {
                mailbox.refuse_deferred(&sender);
                continue;
            }
        }
        drop(node);
        sleep(pause).await;
        pause = POLL_BACKOFF.after(pause);
    }
}
