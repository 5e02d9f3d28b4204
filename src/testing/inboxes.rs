//! The inboxes of a test's tasks.

use std::collections::BTreeMap;

use async_trait::async_trait;
use tokio::sync::watch;

use crate::node::SignalError;
use crate::rules::claim::Spec;
use crate::rules::ids::Name;
use crate::rules::inbox::{Inbox, SignalFilter, StoredSignal};
use crate::rules::lease::Epoch;
use crate::task::signals::Inboxes;

/// All inboxes, as the copy with one epoch sees them.
#[derive(Clone, Default)]
pub(crate) struct MemoryInboxes {
    /// Each with the epoch of its task's newest copy.
    all: watch::Sender<BTreeMap<Name, (Inbox, Epoch)>>,
    epoch: Epoch,
}

impl MemoryInboxes {
    /// Returns the view of a task's new copy. Older copies consume no more signals.
    pub(super) fn for_copy(&self, task: &Name, epoch: Epoch) -> Self {
        self.all.send_modify(|all| all.entry(task.clone()).or_default().1 = epoch);
        Self { all: self.all.clone(), epoch }
    }

    pub(super) fn send(
        &self,
        task: &Name,
        has_ended: bool,
        signal: StoredSignal,
    ) -> Result<(), SignalError> {
        let mut result = Ok(());
        self.all.send_modify(|all| {
            let (inbox, _) = all.entry(task.clone()).or_default();
            if has_ended && inbox.ids().all(|id| id != signal.id) {
                result = Err(SignalError::Ended);
            } else if !inbox.push(signal) {
                result = Err(SignalError::Full);
            }
        });
        result
    }

    pub(super) fn remove(&self, task: &Name) {
        self.all.send_modify(|all| _ = all.remove(task));
    }
}

#[async_trait]
impl Inboxes for MemoryInboxes {
    async fn fetch(&self, of: &Spec, filter: SignalFilter) -> Result<Vec<StoredSignal>, String> {
        let all = self.all.borrow();
        Ok(all
            .get(&of.name)
            .iter()
            .flat_map(|(inbox, _)| inbox.missing_signals(&filter))
            .cloned()
            .collect())
    }

    async fn consume(&self, of: &Spec, ids: &[i64]) -> Result<(), String> {
        let is_newest = self.all.send_if_modified(|all| {
            let own = all.get_mut(&of.name).filter(|(_, newest)| *newest == self.epoch);
            own.map(|(inbox, _)| inbox.consume(ids)).is_some()
        });
        is_newest.then_some(()).ok_or_else(|| "a newer copy has the inbox".to_owned())
    }

    async fn changed(&self, of: &Spec, filter: SignalFilter) {
        let has_news = |(inbox, _): &(Inbox, _)| inbox.missing_signals(&filter).next().is_some();
        // `self` has a sender, so the channel stays open.
        let _ = self.all.subscribe().wait_for(|all| all.get(&of.name).is_some_and(has_news)).await;
    }
}
