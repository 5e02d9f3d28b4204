//! Reads the cluster's history from this node's memory.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use tokio_stream::wrappers::BroadcastStream;
use tokio_stream::wrappers::errors::BroadcastStreamRecvError;

use crate::inspect::{Happening, History, HistoryQuery};
use crate::node::{Node, NodeClosed};

impl Node {
    /// Returns the conflicts, moves, crashes, drains, failures and commands of the whole cluster,
    /// from this node's memory.
    ///
    /// Every node keeps the last 48 hours and copies them to nodes that join, so the history
    /// survives rolling deploys. The history is not saved to disk, and is lost when all nodes stop.
    /// Each type of entry has its own capacity, between 5,000 and 20,000 entries.
    /// [`History::complete_since_unix_ms`] shows whether older entries were evicted. The node that
    /// loses a conflict records the conflict when the two nodes reconnect. If a partitioned node
    /// never returns, the history shows only that the node became unreachable.
    ///
    /// # Errors
    /// Fails if the node was closed.
    #[doc(hidden)]
    pub async fn history(&self, query: &HistoryQuery) -> Result<History, NodeClosed> {
        let query = query.clone();
        let mut history = self.local().read(move |control| control.history(&query)).await?;
        let backend = self.backend();
        if backend.may_have_unlinked() && backend.unlinked().await.iter().any(|it| !it.is_in_gossip)
        {
            let History { seen_by, totals, .. } = &mut history;
            totals.text += &format!("; not counted: nodes without a link to {seen_by}");
        }
        Ok(history)
    }

    /// Returns a stream of the history entries that reach this node after the call. The stream has
    /// a bounded buffer, and ends when the node closes.
    #[doc(hidden)]
    pub fn happenings(&self) -> Happenings {
        Happenings(BroadcastStream::new(self.local().shared_state.happenings()))
    }
}

/// The stream that [`Node::happenings`] returns. An `Err` item holds the number of entries that a
/// slow reader missed. Polling the stream is cancel-safe.
#[derive(Debug)]
pub struct Happenings(BroadcastStream<Arc<Happening>>);

impl Stream for Happenings {
    type Item = Result<Happening, u64>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = ready!(Pin::new(&mut self.0).poll_next(cx));
        Poll::Ready(next.map(|next| {
            next.map(Arc::unwrap_or_clone)
                .map_err(|BroadcastStreamRecvError::Lagged(missed)| missed)
        }))
    }
}
