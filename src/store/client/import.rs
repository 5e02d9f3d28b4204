//! A node's part in an import (Rule 43), as its calls, its tasks and its control thread share it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::MutexGuard;

use tokio::sync::watch;

use crate::mutex::Mutex;
use crate::rules::ids::Name;
use crate::rules::import::ImportStage;

/// The most names that a node keeps for a report, or as requests of its callers.
const MAX_NAMES: usize = 1000;

#[derive(Debug, Default)]
pub(crate) struct Import {
    stage: watch::Sender<ImportStage>,
    state: Mutex<ImportState>,
}

#[derive(Debug, Default)]
pub(crate) struct ImportState {
    /// The calls in flight that use the nodes' records.
    pub(crate) calls: usize,
    /// The wall clock's time at which an import has switched the calls to the store.
    pub(crate) switched_ms: Option<u64>,
    /// The cluster has used the store before, and has had a node without it since.
    pub(crate) is_return: bool,
    /// A peer without a store shares tasks with this node.
    pub(crate) has_peer_without_store: bool,
    /// The archived runs that callers wait for.
    pub(crate) awaited: BTreeSet<Name>,
    /// The library's own tasks on this node that have nothing more for the store, and continue.
    pub(crate) staying: BTreeSet<Name>,
    /// The names that were started without the store, and whether the store's run has displaced theirs.
    pub(crate) started_without_store: BTreeMap<Name, bool>,
}

/// A call that uses the nodes' records. The import copies those once the value is dropped.
pub(crate) struct NodesCall<'a>(&'a Import);

impl Drop for NodesCall<'_> {
    fn drop(&mut self) {
        self.0.state().calls -= 1;
    }
}

impl Import {
    pub(crate) fn stage(&self) -> ImportStage {
        *self.stage.borrow()
    }

    pub(crate) fn set_stage(&self, stage: ImportStage) {
        self.stage.send_replace(stage);
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, ImportState> {
        self.state.lock()
    }

    /// Completes once the stage passes a test. Cancel-safe.
    pub(crate) async fn until(&self, test: impl Fn(ImportStage) -> bool) {
        // `self` has the sender, so the channel stays open.
        let _ = self.stage.subscribe().wait_for(|stage| test(*stage)).await;
    }

    /// Waits while the records are copied. Returns `None` if the call goes to the store. Cancel-safe.
    pub(crate) async fn begin_call(&self) -> Option<NodesCall<'_>> {
        loop {
            // The count comes first, so that the next stage cannot miss this call.
            self.state().calls += 1;
            let call = NodesCall(self);
            match self.stage() {
                ImportStage::Waiting | ImportStage::Claiming => return Some(call),
                stage @ (ImportStage::Closing | ImportStage::Copying) => {
                    drop(call);
                    self.until(|now| now != stage).await;
                }
                _ => return None,
            }
        }
    }

    /// Asks that an archived run gets its row before the others.
    pub(crate) fn hurry(&self, name: &Name) {
        let awaited = &mut self.state().awaited;
        if awaited.len() < MAX_NAMES {
            awaited.insert(name.clone());
        }
    }

    /// Tells the import not to wait for the end of one of the library's own tasks.
    pub(crate) fn leave_on_nodes(&self, name: &Name) {
        if self.stage().is_importing() {
            self.state().staying.insert(name.clone());
        }
    }

    pub(super) fn report_start(&self, name: &Name, is_displaced: bool) {
        let result = match is_displaced {
            true => "the store has another run of that name, which takes its place",
            false => "it gets its row now",
        };
        tracing::warn!(target: "handover::store", ?name, "a task was started without the store: {result}");
        let names = &mut self.state().started_without_store;
        if names.len() < MAX_NAMES {
            names.insert(name.clone(), is_displaced);
        }
    }
}
