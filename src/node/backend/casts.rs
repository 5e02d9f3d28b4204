//! Reviews the messages that this node's tasks cannot read (Rule 41).

use std::sync::{Arc, Weak};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::Inner;
use super::newer_build::review;
use crate::node::shared::board::Board;

/// Reviews unreadable messages until the node ends. The future does not keep the node alive.
pub(crate) async fn forward_casts(node: Weak<Inner>, board: Arc<Board>) {
    let (mut views, mut reviews) = (board.views(), FuturesUnordered::new());
    let closed = async move { drop(views.wait_for(|view| view.closed).await) };
    let mut closed = std::pin::pin!(closed);
    loop {
        tokio::select! {
            biased;
            () = &mut closed => return,
            Some(()) = reviews.next() => {}
            mailbox = board.tasks.next_review() => reviews.push(review(&node, mailbox)),
        }
    }
}
