//! Finds and cancels the descendants of a run (Rule 29).
//!
//! A task is *open* if it has not ended, or has failed with undos pending.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use tokio::time::timeout;

use super::bulk::AT_ONCE;
use super::queue::unanswered;
use super::retry::{Failure, FailureRecord, Found};
use super::task::TaskRef;
use super::{Backend, nodes};
use crate::node::shared::command::Continuation;
use crate::node::shared::error::{HandleError, RunError};
use crate::registry::{Entry, TaskState};
use crate::rules::aside;
use crate::rules::claim::RunCommand;
use crate::rules::family::{self, Parent};
use crate::rules::ids::{Name, RunId};
use crate::rules::undo::is_pending;
use crate::store::{Filter, State, Status};

/// The number of descendants that one request lists.
const PAGE: usize = 1000;

/// Open tasks, each with whether it is known to be cancelled already.
type Open = BTreeMap<Name, bool>;

impl dyn Backend {
    /// Gives a cancel to a run that is open, or that has failed and has open descendants.
    pub(super) async fn cancel_family(
        &self,
        task: &TaskRef,
        command: RunCommand,
    ) -> Result<(), HandleError> {
        match self.command(task, command).await {
            Err(HandleError::Ended) => Box::pin(self.cancel_failed_parent(task, command)).await,
            result => result,
        }
    }

    async fn cancel_failed_parent(
        &self,
        task: &TaskRef,
        command: RunCommand,
    ) -> Result<(), HandleError> {
        let mut changes = task.node.registry().changes_of(&task.name);
        let failed = || task.entry().filter(|it| it.state == TaskState::Failed);
        let run = match failed() {
            Some(entry) if !self.has_row(&entry) => entry.run,
            _ => {
                let row = self.row(&task.name).await;
                let row = row.filter(|it| it.status == Status::Failed && task.means(it.run));
                RunId { number: 0, uuid: row.ok_or(HandleError::Ended)?.run }
            }
        };
        let open = self.open_descendants(&task.name, run).await.map_err(unanswered)?;
        if open.is_empty() {
            return Err(HandleError::Ended);
        }
        let can_continue = |it: Entry| {
            !it.in_store && aside::why_not_retryable(&it.name, it.run, &it.note).is_none()
        };
        if task.entry().is_some_and(can_continue) && self.claim_to_cancel(task).await? {
            let shown = async { while failed().is_some() && changes.next().await.is_ok() {} };
            timeout(task.node.discovery_time(), shown).await.map_err(|_| HandleError::TimedOut)?;
            // This confirms the cancel, or gives it to a run that was retried meanwhile.
            return self.command(task, command).await;
        }
        // The failure has expired, or its store cannot change it.
        self.cancel_topmost(&open, &mut BTreeSet::new()).await
    }

    /// Returns false if the failure has no last state any more.
    async fn claim_to_cancel(&self, task: &TaskRef) -> Result<bool, HandleError> {
        let claimed = async {
            if let Found::Failed(failure) = nodes::retry::failure(self, task).await?
                && let Failure { header, state, record: FailureRecord::Gossip(entry), .. } =
                    *failure
            {
                let last = header.zip(state);
                nodes::retry::continue_run(task, &entry, last, Continuation::Cancel).await?;
            }
            Ok(())
        };
        match claimed.await {
            Ok(()) | Err(HandleError::Cancelled | HandleError::Superseded) => Ok(true),
            Err(HandleError::Gone) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Cancels the tasks without an open ancestor, and adds them to `cancelled`. Each passes the cancel
    /// on itself: a task that is not cancelled yet would take the cancel of its child for an error.
    pub(crate) async fn cancel_topmost(
        &self,
        open: &Open,
        cancelled: &mut BTreeSet<Name>,
    ) -> Result<(), HandleError> {
        let is_topmost =
            |name: &Name| family::ancestors(name).all(|(it, _)| !open.contains_key(&it.name));
        let is_due = |(name, is_cancelled): &(&Name, &bool)| {
            !**is_cancelled && !cancelled.contains(*name) && is_topmost(name)
        };
        let cancel = |(name, _): (&Name, &bool)| {
            let task = TaskRef::named(self.node(), name.clone());
            async move { self.command(&task, RunCommand::Cancel).await.map(|()| task.name) }
        };
        let cancels: Vec<_> = open.iter().filter(is_due).map(cancel).collect();
        let answers: Vec<_> = stream::iter(cancels).buffer_unordered(AT_ONCE).collect().await;
        cancelled.extend(answers.iter().flatten().cloned());
        let mut errors = answers.into_iter().filter_map(Result::err);
        errors.find(|it| *it != HandleError::Ended).map_or(Ok(()), Err)
    }

    /// Returns the open, attached descendants of a run.
    pub(crate) async fn open_descendants(&self, name: &Name, run: RunId) -> Result<Open, RunError> {
        let root = Parent::of(name, family::tag(run));
        let prefix = format!("{}~{:08x}/", root.name.as_str(), root.run_tag);
        let mut open = match self.row(name).await.is_none_or(|row| row.has_children) {
            true => self.open_in_backlog(&prefix).await?,
            false => Open::new(),
        };
        // After the listing, so that a child is found that leaves the queue meanwhile.
        self.node().await_recent_starts().await;
        for name in self.open_in_gossip(&prefix) {
            open.entry(name).or_insert(false);
        }
        open.retain(|name, _| family::attached_ancestors(name).any(|it| it == root));
        Ok(open)
    }

    /// Returns the failed runs under a prefix that have open descendants. A store finds its own.
    pub(crate) async fn failed_parents(&self, prefix: &str) -> Result<BTreeSet<Name>, RunError> {
        let registry = self.node().registry();
        let mut has_failures =
            registry.archived_counts().iter().any(|it| it.1 == TaskState::Failed);
        registry.scan(|it| has_failures |= it.state == TaskState::Failed && !it.in_store);
        if !has_failures {
            return Ok(BTreeSet::new());
        }
        let queued = match self.commands_all_rows() {
            true => Open::new(),
            false => self.open_in_backlog(prefix).await?,
        };
        let open = queued.into_keys().chain(self.open_in_gossip(prefix));
        let ancestors: BTreeSet<_> = open.flat_map(|it| family::attached_ancestors(&it)).collect();
        let failed = |parent: Parent| {
            let find =
                |name: &Name| registry.get(name).filter(|it| family::tag(it.run) == parent.run_tag);
            let entry =
                find(&parent.name).or_else(|| find(&aside::new_name(&parent.name, parent.run_tag)));
            entry.filter(|it| it.state == TaskState::Failed && !it.expired && !it.in_store)
        };
        Ok(ancestors.into_iter().filter_map(failed).map(|it| it.name).collect())
    }

    async fn open_in_backlog(&self, prefix: &str) -> Result<Open, RunError> {
        let mut filter = Filter {
            prefix: prefix.to_owned(),
            states: vec![State::Paused, State::Quarantined, State::Failed, State::Waiting],
            with_active: true,
            failed_only_with_undos: true,
            limit: PAGE,
            ignores_total: true,
            ..Filter::default()
        };
        let mut open = Open::new();
        loop {
            let mut runs = self.list(&filter).await?.runs;
            filter.after = runs.get(PAGE - 1).map(|last| last.name.clone());
            runs.retain(|it| !it.status.is_ended() || is_pending(&it.note));
            open.extend(
                runs.into_iter()
                    .map(|it| (it.name, it.is_undoing || it.status == Status::Cancelling)),
            );
            if filter.after.is_none() {
                return Ok(open);
            }
        }
    }

    fn open_in_gossip(&self, prefix: &str) -> Vec<Name> {
        let mut entries = self.node().registry().in_gossip(prefix);
        entries.retain(|it| it.is_active() || (it.has_pending_undos() && !self.has_row(it)));
        entries.into_iter().map(|it| it.name).collect()
    }
}
