//! Tells each stream of [`Holders`](super::Holders) which names to look up again.
//!
//! Streams are indexed by prefix, and those with the same prefix share each batch. So the control
//! loop's work is the sum of the changes and of the streams that they concern, and not the product.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

use crate::mutex::Mutex;
use crate::rules::ids::Name;

type ByPrefix = HashMap<String, Vec<Arc<Follower>>>;

/// All streams of one directory.
#[derive(Debug, Default)]
pub(super) struct Followers {
    by_prefix_len: Mutex<BTreeMap<usize, ByPrefix>>,
    is_closed: AtomicBool,
}

impl Followers {
    /// Adds a stream, which begins with a scan.
    pub(super) fn add(&self, prefix: &str) -> Arc<Follower> {
        let follower = Arc::<Follower>::default();
        let mut all = self.by_prefix_len.lock();
        let by_prefix = all.entry(prefix.len()).or_default();
        by_prefix.entry(prefix.to_owned()).or_default().push(follower.clone());
        follower
    }

    pub(super) fn remove(&self, prefix: &str, follower: &Arc<Follower>) {
        let mut all = self.by_prefix_len.lock();
        let Some(by_prefix) = all.get_mut(&prefix.len()) else { return };
        let Some(followers) = by_prefix.get_mut(prefix) else { return };
        followers.retain(|other| !Arc::ptr_eq(other, follower));
        if followers.is_empty() {
            by_prefix.remove(prefix);
        }
        if by_prefix.is_empty() {
            all.remove(&prefix.len());
        }
    }

    /// Reports names whose lookup may have changed. The index must have those changes already.
    pub(super) fn tell<'a>(&self, names: impl Iterator<Item = &'a Name> + Clone) {
        for (&len, by_prefix) in &*self.by_prefix_len.lock() {
            let mut batches = BTreeMap::<&str, Vec<Name>>::new();
            for name in names.clone() {
                let prefix = name.as_str().get(..len).filter(|it| by_prefix.contains_key(*it));
                if let Some(prefix) = prefix {
                    batches.entry(prefix).or_default().push(name.clone());
                }
            }
            for (prefix, batch) in batches {
                let batch = Arc::<[Name]>::from(batch);
                by_prefix.get(prefix).into_iter().flatten().for_each(|it| it.push(&batch));
            }
        }
    }

    /// Ends all streams.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        let all = std::mem::take(&mut *self.by_prefix_len.lock());
        for follower in all.values().flat_map(HashMap::values).flatten() {
            // A scan is due from here on, so a reader that has just missed the flag cannot sleep.
            follower.update(|buffer| buffer.batches = None);
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.by_prefix_len.lock().is_empty()
    }
}

/// The changed names that one stream has yet to take.
#[derive(Debug, Default)]
pub(super) struct Follower(Mutex<Buffer>);

#[derive(Debug, Default)]
struct Buffer {
    /// `None` at the start and after an overflow, when the reader must scan the index.
    batches: Option<Vec<Arc<[Name]>>>,
    /// The number of names in `batches`.
    len: usize,
    limit: usize,
    waker: Option<Waker>,
}

impl Follower {
    /// Empties the buffer. Returns the changed names, or `None` if the reader must scan the index.
    pub(super) fn poll_take(&self, waker: &Waker) -> Poll<Option<Vec<Arc<[Name]>>>> {
        let mut buffer = self.0.lock();
        if buffer.batches.as_ref().is_some_and(Vec::is_empty) {
            buffer.waker = Some(waker.clone());
            return Poll::Pending;
        }
        buffer.len = 0;
        Poll::Ready(buffer.batches.replace(Vec::new()))
    }

    /// Sets how many names the buffer holds before it overflows.
    pub(super) fn set_limit(&self, limit: usize) {
        self.0.lock().limit = limit;
    }

    fn push(&self, batch: &Arc<[Name]>) {
        self.update(|buffer| {
            buffer.len = buffer.len.saturating_add(batch.len());
            match &mut buffer.batches {
                Some(batches) if buffer.len <= buffer.limit => batches.push(batch.clone()),
                batches => *batches = None,
            }
        });
    }

    /// Changes the buffer, and wakes the reader.
    fn update(&self, change: impl FnOnce(&mut Buffer)) {
        let mut buffer = self.0.lock();
        change(&mut buffer);
        let waker = buffer.waker.take();
        drop(buffer);
        waker.into_iter().for_each(Waker::wake);
    }
}
