//! The calls that wait for a run's undos, and the search for the descendants that an undo waits for
//! (Rule 39).

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;

use super::Backend;
use super::task::TaskRef;
use crate::node::shared::error::{HandleError, NodeClosed, RunError};
use crate::node::shared::local::LocalNode;
use crate::registry::TaskState;
use crate::rules::claim::{Spec, Want};
use crate::rules::family::{self, Bond, Parent};
use crate::rules::ids::{Name, RunId};
use crate::rules::undo::is_pending;
use crate::store::{Filter, State, Status, Summary};
use crate::task::yielding::yielding;

/// How long the cancel of a failed run waits for that run to start, so that lookups do not still
/// show the failure.
const RESTART: Duration = Duration::from_secs(2);
/// The longest time between two attempts to start a run behind one that undoes its work.
const START_AGAIN: Duration = Duration::from_secs(1);
/// The number of descendants that one request lists.
const PAGE: usize = 1000;

impl dyn Backend {
    /// Cancels a task, with or without its undos.
    pub(crate) async fn cancel(&self, task: &TaskRef, want: Want) -> Result<(), HandleError> {
        let mut changes = task.node.registry().changes_of(&task.name);
        self.command(task, want).await?;
        // The tombstone of a ledger's run does not change if the row ends at once.
        let will_restart = || {
            task.entry()
                .is_some_and(|it| it.has_pending_undos() && (want == Want::Cancel || !it.in_store))
        };
        let is_blocked = |row: Summary| matches!(row.status, Status::Blocked(_));
        if will_restart() && self.row(&task.name).await.is_some_and(is_blocked) {
            return Ok(());
        }
        let restarted = async { while will_restart() && changes.next().await.is_ok() {} };
        let _ = timeout(RESTART, restarted).await;
        Ok(())
    }

    /// Returns the attached descendants of a run that have not ended, or have failed with undos
    /// pending. Each comes with whether it is known to be cancelled already.
    pub(crate) async fn open_descendants(
        &self,
        name: &Name,
        run: RunId,
    ) -> Result<BTreeMap<Name, bool>, RunError> {
        let root = Parent { name: name.clone(), run: family::tag(run) };
        let prefix = format!("{}~{:08x}/", name.as_str(), root.run);
        let mut open = BTreeMap::new();
        if self.row(name).await.is_none_or(|row| row.has_children) {
            let mut filter = Filter {
                prefix: prefix.clone(),
                states: vec![State::Paused, State::Quarantined, State::Failed, State::Waiting],
                with_active: true,
                failed_only_with_undos: true,
                limit: PAGE,
                ignores_total: true,
                ..Filter::default()
            };
            loop {
                let mut runs = self.list(&filter).await?.runs;
                filter.after = runs.get(PAGE - 1).map(|last| last.name.clone());
                runs.retain(|it| !it.status.is_ended() || is_pending(&it.note));
                open.extend(
                    runs.into_iter()
                        .map(|it| (it.name, it.is_undoing || it.status == Status::Cancelling)),
                );
                if filter.after.is_none() {
                    break;
                }
            }
        }
        // After the listing, so that a child is found that leaves the queue meanwhile.
        self.node().await_recent_starts().await;
        for entry in self.node().registry().in_gossip(&prefix) {
            if entry.is_active() || (entry.has_pending_undos() && !self.has_row(&entry)) {
                open.entry(entry.name).or_insert(false);
            }
        }
        open.retain(|name, _| {
            let mut attached = family::ancestors(name).take_while(|it| it.1 == Bond::Attached);
            attached.any(|(ancestor, _)| ancestor == root)
        });
        Ok(open)
    }
}

/// As [`LocalNode::place`], but waits while the name's previous run undoes its work.
pub(super) async fn place(node: &LocalNode, spec: Spec, again: bool) -> Result<RunId, RunError> {
    if !again {
        return node.place(spec, again).await;
    }
    let mut changes = node.registry().changes_of(&spec.name);
    let is_stuck = |state| matches!(state, TaskState::Parked | TaskState::Quarantined);
    loop {
        match node.place(spec.clone(), again).await {
            Err(RunError::Undoing)
                if !node.registry().get(&spec.name).is_some_and(|it| is_stuck(it.state)) => {}
            placed => return placed,
        }
        if let Ok(Err(_)) = yielding(pin!(timeout(START_AGAIN, changes.next()))).await {
            return Err(NodeClosed.into());
        }
    }
}
