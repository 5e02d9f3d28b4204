//! Waits for a run to end in the ledger.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::LedgerBackend;
use crate::node::backend::output::LOOK;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{NodeClosed, OutputError};
use crate::registry::{Entry, TaskState};
use crate::store::{Record, Stage, Summary};

/// The store enqueues a follow-up within this time after the previous run has ended.
const FOLLOW_UP: Duration = Duration::from_secs(5);

impl LedgerBackend {
    /// Waits until the run has ended, and returns its record. None if gossip has to answer instead:
    /// the task is not in the store, or has ended while the store is unavailable.
    pub(super) async fn wait_for_end(&self, task: &TaskRef) -> Result<Option<Record>, OutputError> {
        let (client, name) = (&self.0.client, &task.name);
        let mut changes = task.node.registry().changes_of(name);
        let unknown_at = Instant::now() + task.node.hearsay_of(task.run);
        let (mut pause, mut dropped_at) = (LOOK[0], None);
        loop {
            while task.active().is_some() {
                changes.next().await.map_err(|_| NodeClosed)?;
                pause = LOOK[0];
            }
            let entry = task.node.registry().get(name);
            let has_ended = task.state().is_some_and(TaskState::is_ended);
            // The nodes drop an output of the store when its run leaves gossip.
            let is_whole = |it: &Entry| it.retired.is_none() || it.state != TaskState::Finished;
            let is_in_memory = has_ended && entry.as_ref().is_some_and(is_whole);
            if (is_in_memory && client.trouble().is_some())
                || (has_ended && entry.as_ref().is_some_and(|it| !it.in_store))
            {
                return Ok(None);
            }
            // The whole record can have a megabyte of arguments, so it is read only at the end.
            let summary = match has_ended {
                true => None,
                false => Some(client.describe(name).await),
            };
            let is_open = |it: &Summary| !it.status.is_ended() && task.means(it.run);
            let record = match summary {
                Some(Ok(Some(summary))) if is_open(&summary) => Err(()),
                Some(Ok(None)) => Ok(None),
                Some(Err(_)) => Err(()),
                _ => match client.read(name).await {
                    // This node may have missed a retry of a failed run, so it reads again.
                    Err(_) if is_in_memory && task.state() != Some(TaskState::Failed) => {
                        return Ok(None);
                    }
                    record => record.map_err(drop),
                },
            };
            match record {
                // The handle is for a follow-up, which a cancellation of the run before it drops.
                Ok(Some(Record { run, stage, .. })) if task.stored > Some(run) => {
                    if matches!(stage, Stage::Ended(_)) {
                        if Instant::now() >= *dropped_at.get_or_insert(Instant::now() + FOLLOW_UP) {
                            return Err(OutputError::Cancelled);
                        }
                        pause = pause.min(FOLLOW_UP / 10);
                    }
                }
                Ok(Some(record)) if task.uuid().is_some_and(|run| run != record.run) => {
                    let is_known = entry.is_some_and(|it| Some(it.run.uuid) == task.uuid());
                    return if is_known { Ok(None) } else { Err(OutputError::Superseded) };
                }
                Ok(Some(record)) if matches!(record.stage, Stage::Ended(_)) => {
                    return Ok(Some(record));
                }
                Ok(None) if entry.is_some_and(|entry| !entry.in_store) => return Ok(None),
                Ok(None) if Instant::now() >= unknown_at => {
                    let was_known = task.uuid().is_some() || has_ended;
                    return Err(if was_known { OutputError::Gone } else { OutputError::Unknown });
                }
                _ => {}
            }
            if let Ok(changed) = timeout(pause, changes.next()).await {
                changed.map_err(|_| NodeClosed)?;
            } else {
                pause = (pause * 2).min(LOOK[1]);
            }
        }
    }
}
