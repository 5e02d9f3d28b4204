//! This node's copy of the cluster's pauses and rates (Rule 34).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

use crate::mutex::Mutex;
use crate::rules::controls::Controls;
use crate::store::StoreError;
use crate::store::client::Client;

/// The controls that this node obeys.
#[derive(Debug, Default)]
pub(crate) struct CurrentControls {
    controls: watch::Sender<Arc<Controls>>,
    /// Their version in the store.
    version: AtomicU64,
    sources: Mutex<Sources>,
}

#[derive(Debug, Default)]
struct Sources {
    stored: Controls,
    nodes: Controls,
    /// Whether the nodes' pauses and rates apply. Their ended pauses always count.
    obeys_nodes: bool,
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

    /// Reads the controls from the store. If a slow read overwrites a newer one, the version
    /// differs from that of the next poll, which then reads again.
    pub(crate) async fn refresh(&self, client: &Client) -> Result<(), StoreError> {
        let (version, controls) = client.controls().await?;
        self.change(|sources| {
            self.version.store(version, Ordering::Relaxed);
            sources.stored = controls;
        });
        Ok(())
    }

    /// Sets the controls that the nodes exchange.
    pub(crate) fn set_of_nodes(&self, controls: Controls, obeys_nodes: bool) {
        self.change(|sources| (sources.nodes, sources.obeys_nodes) = (controls, obeys_nodes));
    }

    fn change(&self, change: impl FnOnce(&mut Sources)) {
        let mut sources = self.sources.lock();
        change(&mut sources);
        let mut controls = sources.stored.clone();
        controls.include(&sources.nodes, sources.obeys_nodes);
        self.controls
            .send_if_modified(|current| std::mem::replace(current, Arc::new(controls)) != *current);
    }
}
