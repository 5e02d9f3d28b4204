//! The stream of the present holders and of their changes.
//!
//! The control loop reports only which names have changed. The stream looks each one up, and
//! compares the result with the last holder that it has reported. The start and a lag are therefore
//! the same case: every name may have changed.

use std::collections::HashMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;

use super::followers::Follower;
use super::{Directory, Registered, Selection};
use crate::rules::ids::Name;
use crate::rules::names::Record;

/// The stream yields to the runtime after this many lookups, so that a long list starves no other task.
const LOOKUPS_PER_YIELD: usize = 1024;

/// The stream that [`Names::follow`](crate::names::Names::follow) and
/// [`Names::follow_group`](crate::names::Names::follow_group) return. Cancel-safe.
///
/// Each item is a name with its present holder, or with `None` if the name has become free.
#[must_use = "a stream reports nothing unless it is read"]
pub struct Holders {
    directory: Arc<Directory>,
    selection: Selection,
    follower: Arc<Follower>,
    /// The holders that the reader knows.
    reported: HashMap<Name, Arc<Record>>,
    /// The names whose holders may differ from `reported`.
    to_check: std::vec::IntoIter<Name>,
    lookups: usize,
}

impl Holders {
    pub(crate) fn new(directory: Arc<Directory>, selection: Selection) -> Self {
        let follower = directory.followers.add(&selection.prefix);
        follower.set_limit(directory.backlog);
        let (reported, to_check, lookups) = Default::default();
        Self { directory, selection, follower, reported, to_check, lookups }
    }

    /// Returns all present holders at once, sorted by name. The stream then continues with the
    /// changes to this list.
    ///
    /// Use it if you must know when the list is complete, for example to send a client the whole
    /// list in one message. It takes as long as [`Names::list`](crate::names::Names::list).
    pub fn snapshot(&mut self) -> Vec<Registered> {
        // The buffer is emptied before the scan, so that no change is missed.
        let _ = self.follower.poll_take(std::task::Waker::noop());
        let all = self.selection.list(&self.directory.index);
        self.reported = all.iter().map(|it| (it.name().clone(), it.0.clone())).collect();
        self.check(Vec::new());
        all
    }

    /// Returns the names that the reader knows, and those that are held.
    fn scan(&self) -> Vec<Name> {
        let held = self.selection.records(&self.directory.index);
        let held = held.into_iter().map(|record| record.name.clone());
        self.reported.keys().cloned().chain(held).collect()
    }

    /// Begins to check these names.
    fn check(&mut self, names: Vec<Name>) {
        // With a fixed limit, the changes during a long scan would overflow the buffer again and again.
        self.follower.set_limit(self.directory.backlog.max(self.reported.len()).max(names.len()));
        self.reported.shrink_to(self.reported.len() * 4);
        self.to_check = names.into_iter();
    }

    /// Notes a name's holder as reported, and returns whether that is news to the reader.
    fn note(&mut self, name: &Name, holder: Option<&Arc<Record>>) -> bool {
        match holder {
            Some(new) => self
                .reported
                .insert(name.clone(), new.clone())
                .is_none_or(|old| !Arc::ptr_eq(&old.holder, &new.holder) || old.seq != new.seq),
            None => self.reported.remove(name).is_some(),
        }
    }
}

impl Stream for Holders {
    type Item = (Name, Option<Registered>);

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while !self.directory.followers.is_closed() {
            if self.lookups == LOOKUPS_PER_YIELD {
                self.lookups = 0;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let Some(name) = self.to_check.next() else {
                self.check(Vec::new());
                let names = match ready!(self.follower.poll_take(cx.waker())) {
                    Some(batches) => {
                        let changed = batches.iter().flat_map(|batch| batch.iter());
                        changed.filter(|it| self.selection.contains(it.as_str())).cloned().collect()
                    }
                    None => self.scan(),
                };
                self.check(names);
                continue;
            };
            self.lookups += 1;
            let holder = self.directory.index.get(name.as_str());
            // A closing node forgets all names, which does not make them free.
            if !self.directory.followers.is_closed() && self.note(&name, holder.as_ref()) {
                return Poll::Ready(Some((name, holder.map(Registered))));
            }
        }
        Poll::Ready(None)
    }
}

impl Drop for Holders {
    fn drop(&mut self) {
        self.directory.followers.remove(&self.selection.prefix, &self.follower);
    }
}

impl fmt::Debug for Holders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Holders").field(&self.selection).finish()
    }
}
