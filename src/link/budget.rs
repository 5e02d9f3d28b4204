//! Messages that have come and wait for the node to take them: bounded in bytes, of one peer and of all.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A limit on the bytes of received messages that are held at once.
#[derive(Clone, Debug)]
pub(super) struct ByteBudget {
    bytes: Arc<Semaphore>,
    size: u32,
}

impl ByteBudget {
    pub(super) fn new(size: usize) -> Self {
        let size = u32::try_from(size).unwrap_or(u32::MAX);
        Self { bytes: Arc::new(Semaphore::new(size as usize)), size }
    }

    /// Waits until `len` bytes are free. A message above the whole budget takes all of it. Cancel-safe.
    async fn reserve(&self, len: usize) -> Option<OwnedSemaphorePermit> {
        let len = u32::try_from(len).unwrap_or(u32::MAX).min(self.size);
        // Nobody closes it.
        self.bytes.clone().acquire_many_owned(len).await.ok()
    }
}

/// A received message, which counts against the budgets until it is dropped.
#[derive(Clone)]
pub(crate) struct Payload {
    bytes: Bytes,
    _permits: Arc<[Option<OwnedSemaphorePermit>; 2]>,
}

impl Payload {
    /// Waits for the peer's `own` budget, and then for the shared one. Cancel-safe, but the message is lost.
    pub(super) async fn new(bytes: Bytes, own: &ByteBudget, all: &ByteBudget) -> Self {
        let own = own.reserve(bytes.len()).await;
        let all = all.reserve(bytes.len()).await;
        Self { bytes, _permits: Arc::new([own, all]) }
    }

    /// Returns the message, and releases its share of the budgets.
    #[cfg(test)]
    pub(super) fn into_bytes(self) -> Bytes {
        self.bytes
    }
}

impl Deref for Payload {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl PartialEq for Payload {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for Payload {}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.bytes.len())
    }
}
