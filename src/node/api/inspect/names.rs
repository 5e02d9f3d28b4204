//! Lists names, locks and groups from this node's memory.

use crate::inspect::{NamePage, NameQuery};
use crate::node::{Node, NodeClosed};

/// A listing that visits more records than this would delay other tasks, so it runs on a blocking thread.
const MAX_INLINE_RECORDS: usize = 2000;

/// # Operators: names
impl Node {
    /// Returns one page of the cluster's names, locks and groups, with their holders and waiters.
    /// The answer comes from this node's memory. Cancel-safe.
    ///
    /// Unless [`NameQuery::name`] is set, each page scans all names, on a blocking thread if they
    /// are many. To find a name in your service's own code, use [`Names::lookup`](crate::names::Names::lookup).
    ///
    /// # Errors
    /// Fails if the node was closed, or its runtime has shut down.
    #[doc(hidden)]
    pub async fn list_names(&self, query: &NameQuery) -> Result<NamePage, NodeClosed> {
        let query = query.clone();
        let reading = self.local().read(move |control| (control.name_sources(&query), query));
        let (sources, query) = reading.await?;
        if sources.size() <= MAX_INLINE_RECORDS {
            return Ok(sources.page(&query));
        }
        let listing = self.local().runtime.spawn_blocking(move || sources.page(&query));
        listing.await.map_err(|_| NodeClosed)
    }
}
