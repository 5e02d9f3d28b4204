//! Streams of the present holders and of their changes.

use super::Names;
use crate::registry::{Holders, Selection};

impl Names {
    /// Streams the present holders of the names that start with `prefix`, and then their changes.
    ///
    /// Each item is a name with its holder, or with `None` if the name has become free. Apply the
    /// items to an empty map, and that map follows [`Names::list`]. A name is reported again when its
    /// holder, metadata or token changes.
    ///
    /// ```no_run
    /// # async fn example(names: handover::names::Names) {
    /// use futures_util::StreamExt;
    ///
    /// let mut online = std::collections::HashMap::new();
    /// let mut users = names.follow("user/");
    /// while let Some((name, holder)) = users.next().await {
    ///     match holder {
    ///         Some(holder) => online.insert(name, holder),
    ///         None => online.remove(&name),
    ///     };
    /// }
    /// # }
    /// ```
    ///
    /// A slow reader never blocks the node. It gets the difference between the present holders and
    /// those that it knows, so it may skip a name that was held only briefly. Different names arrive
    /// in no particular order. For the present holders as one list, use [`Holders::snapshot`].
    ///
    /// The stream ends when this node closes or leaves the scope. It does not report the remaining
    /// names as free, because other nodes may still hold them.
    ///
    /// The stream remembers each holder that it has reported. The first read scans every name, as
    /// [`Names::list`] does, and so does a read after a long lag. For thousands of streams, use
    /// [groups](Names::follow_group), which need no such scan.
    pub fn follow(&self, prefix: impl Into<String>) -> Holders {
        Holders::new(self.directory().clone(), Selection::prefix(prefix))
    }

    /// Streams the present members of a group, and then their changes, as [`Names::follow`] does.
    /// Each member has a name of its own, so identify users by the member's metadata.
    pub fn follow_group(&self, group: &str) -> Holders {
        Holders::new(self.directory().clone(), Selection::group(group))
    }
}
