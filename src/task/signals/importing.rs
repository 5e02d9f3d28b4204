//! The signals of a task whose loop has started during an import (Rule 43).

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::sleep;

use super::Inboxes;
use crate::rules::claim::Spec;
use crate::rules::import::ImportStage;
use crate::rules::inbox::{SignalFilter, StoredSignal};
use crate::store::client::Client;
use crate::store::client::import::NodesCall;

/// A reader or an inbox checks at this interval whether the signals that it waits for have been
/// imported.
pub(crate) const IMPORT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the place where a loop with this store finds its signals.
pub(crate) fn inboxes(nodes: &Arc<dyn Inboxes>, store: Option<&Arc<Client>>) -> Arc<dyn Inboxes> {
    match store.cloned() {
        Some(client) if client.import.stage().is_importing() => {
            Arc::new(Importing { nodes: nodes.clone(), client })
        }
        Some(client) => client,
        None => nodes.clone(),
    }
}

/// Uses the run's inbox task until that has moved its signals to the row.
struct Importing {
    nodes: Arc<dyn Inboxes>,
    client: Arc<Client>,
}

impl Importing {
    async fn current(&self, of: &Spec) -> (&dyn Inboxes, Option<NodesCall<'_>>) {
        let import = &self.client.import;
        if let Some(call) = import.begin_call().await {
            return (&*self.nodes, Some(call));
        }
        while import.stage().is_importing()
            && self.nodes.has_signals_of(&of.name, Some(of.run.uuid))
        {
            sleep(IMPORT_POLL_INTERVAL).await;
        }
        (&*self.client, None)
    }
}

#[async_trait]
impl Inboxes for Importing {
    async fn fetch(&self, of: &Spec, filter: SignalFilter) -> Result<Vec<StoredSignal>, String> {
        let (inboxes, _call) = self.current(of).await;
        inboxes.fetch(of, filter).await
    }

    async fn consume(&self, of: &Spec, ids: &[i64]) -> Result<(), String> {
        let (inboxes, _call) = self.current(of).await;
        inboxes.consume(of, ids).await
    }

    async fn note_last_reads(&self, of: &Spec, ids: Vec<i64>) {
        if !ids.is_empty() {
            let (inboxes, _call) = self.current(of).await;
            inboxes.note_last_reads(of, ids).await;
        }
    }

    async fn changed(&self, of: &Spec, filter: SignalFilter) {
        let import = &self.client.import;
        if !import.stage().is_before_switch() {
            return self.client.changed(of, filter).await;
        }
        tokio::select! {
            biased;
            () = import.until(|stage| stage >= ImportStage::Closing) => {}
            () = self.nodes.changed(of, filter) => {}
        }
    }
}
