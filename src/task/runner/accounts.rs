//! The progress and the accounts of running tasks, for the operator.

use super::Runner;
use crate::rules::branch::Progress;
use crate::rules::ids::{Kind, Name};
use crate::rules::timeline::FlowRecord;
use crate::task::Retry;
use crate::task::activity::{Account, Held};
use crate::task::meter::KindMeter;

impl Runner {
    /// Whether this node's copy of a task waits while the store names another owner.
    pub(crate) fn is_on_standby(&self, name: &Name) -> bool {
        let entry = self.tasks.get(name).filter(|entry| !entry.is_over());
        entry.is_some_and(|it| matches!(it.shared.account.lock().held, Some(Held::Owner(_))))
    }

    /// The progress that a task on this node has reported last.
    pub(crate) fn progress(&self, name: &Name) -> Option<Progress> {
        self.tasks.get(name).filter(|entry| !entry.is_over())?;
        self.last_progress(name)
    }

    /// The same of one that has stopped, as long as no other has taken its place.
    pub(crate) fn last_progress(&self, name: &Name) -> Option<Progress> {
        let entry = self.tasks.get(name)?;
        entry.shared.progress.lock().clone()
    }

    /// The record of a flow that has just ended.
    pub(crate) fn take_record(&self, name: &Name) -> Option<Box<FlowRecord>> {
        self.tasks.get(name)?.shared.account.lock().record.take()
    }

    /// The account of a task that runs here, and how its kind retries.
    pub(crate) fn account(&self, name: &Name) -> Option<(Account, Option<Retry>)> {
        let shared = &self.tasks.get(name).filter(|entry| !entry.is_over())?.shared;
        let retry =
            self.config.kinds.get(&shared.spec.kind).map(|kind| kind.settings.retry.clone());
        let mut account = shared.account.lock().clone();
        account.held = account.held.or_else(|| shared.slot_handle.queued_for().map(Held::Slot));
        account.cutoff = shared.cutoff();
        account.inbox = shared.reader.get().map(|reader| Box::new(reader.facts()));
        let retry = account.retry.as_deref().cloned().or(retry);
        let is_declared = self.config.kinds.declared.args(name, &shared.spec.kind).is_some();
        Some((account, retry.map(|retry| if is_declared { retry.for_ever() } else { retry })))
    }

    pub(crate) fn meters(&self) -> impl Iterator<Item = (&Kind, &KindMeter)> {
        self.config.kinds.meters()
    }

    /// Reads the account of a task that runs here, without copying the account.
    pub(crate) fn read_account<T>(
        &self,
        name: &Name,
        read: impl FnOnce(&Account) -> T,
    ) -> Option<T> {
        Some(read(&self.tasks.get(name).filter(|entry| !entry.is_over())?.shared.account.lock()))
    }

    /// Reads the account of each task that runs here.
    pub(crate) fn each_account(&self, mut read: impl FnMut(&Name, &Account)) {
        for (name, entry) in self.tasks.iter().filter(|(_, entry)| !entry.is_over()) {
            read(name, &entry.shared.account.lock());
        }
    }
}
