//! A node's two archives, which the machine writes and lookups read from any thread.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::{Archive, Failure, Tombstone};
use crate::ids::Name;

/// A node's two archives. A name has a tombstone in at most one of them.
#[derive(Clone, Debug)]
pub struct Archives {
    /// The retired runs that no store records. Every node has all of them.
    pub replicated: Archive,
    /// A cache of the latest runs whose authoritative record is in the store.
    pub cached: Archive,
}

#[derive(Debug)]
pub struct SharedArchives(Arc<RwLock<Archives>>);

impl SharedArchives {
    pub(crate) fn new(archives: Archives) -> Self {
        Self(Arc::new(RwLock::new(archives)))
    }

    /// Another reference to the same archives, not a copy.
    #[must_use]
    pub fn share(&self) -> Self {
        Self(self.0.clone())
    }

    pub fn get(&self, name: &Name) -> Option<Tombstone> {
        let archives = self.read();
        archives.cached.get(name).or_else(|| archives.replicated.get(name))
    }

    pub fn is_dismissed(&self, failure: Failure<'_>) -> bool {
        self.read().replicated.dismissal_of(failure).is_some()
    }

    /// Locks the archives for reading. The lock blocks the machine's writes, so hold it only briefly.
    pub fn read(&self) -> RwLockReadGuard<'_, Archives> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Archives> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A copy of a machine has archives of its own.
#[cfg(test)]
impl Clone for SharedArchives {
    fn clone(&self) -> Self {
        Self::new(self.read().clone())
    }
}
