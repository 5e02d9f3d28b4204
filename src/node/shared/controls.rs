//! This node's copy of the cluster's pauses and rates (Rule 34).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

use crate::rules::controls::Controls;
use crate::store::StoreError;
use crate::store::client::Client;

/// The controls that this node obeys.
#[derive(Debug, Default)]
pub(crate) struct CurrentControls {
    controls: watch::Sender<Arc<Controls>>,
    /// Their version in the ledger.
    version: AtomicU64,
}

impl CurrentControls {
    pub(crate) fn get(&self) -> Arc<Controls> {
        self.controls.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Controls>> {
        self.controls.subscribe()
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Relaxed)
    }

    /// Reads the controls from the ledger. If a slow read overwrites a newer one, the version
    /// differs from that of the next poll, which then reads again.
    pub(crate) async fn refresh(&self, client: &Client) -> Result<(), StoreError> {
        client.controls().await.map(|(version, controls)| self.set(version, controls))
    }

    pub(crate) fn set(&self, version: u64, controls: Controls) {
        self.controls.send_if_modified(|current| {
            self.version.store(version, Ordering::Relaxed);
            std::mem::replace(current, Arc::new(controls)) != *current
        });
    }
}
