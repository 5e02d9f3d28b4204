//! Waits for the end of a run, and fetches its output from the nodes or from its record.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout};

use super::Backend;
use super::task::{ATTEMPTS, QUERY_RETRY_DELAY, QUERY_TIMEOUT, STATE_QUERY_TIMEOUT, TaskRef};
use crate::node::shared::error::{NodeClosed, OutputError};
use crate::node::wire::{Answer, Query};
use crate::registry::TaskState;
use crate::rules::backoff::Backoff;
use crate::rules::ids::{InvalidName, Name, RunId};
use crate::store::{End, Record, Stage};

/// The delay between two reads of the record of a task that no node has.
pub(super) const RECORD_POLL_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

impl dyn Backend {
    /// Waits for the run to end, and returns its encoded output.
    pub(crate) fn output<'a>(
        &'a self,
        task: &'a TaskRef,
    ) -> BoxFuture<'a, Result<Bytes, OutputError>> {
        Box::pin(output(self, task))
    }
}

async fn output(backend: &dyn Backend, task: &TaskRef) -> Result<Bytes, OutputError> {
    if task.may_be_on_a_disk() || task.state() == Some(TaskState::Stored) {
        let _ = task.node.shared_state.views().wait_for(|view| !view.resuming || view.closed).await;
    }
    if let Some(record) = backend.ended_record(task).await? {
        return stored_output(task, record);
    }
    let name = task.name.clone();
    let (state, run, note) = ended(task).await?;
    if task.stored.is_some_and(|stored| stored != run.uuid) {
        return Err(OutputError::Superseded);
    }
    match state {
        TaskState::Finished => {}
        TaskState::Failed => return Err(OutputError::Failed(note)),
        TaskState::Cancelled => return Err(OutputError::Cancelled),
        _ => return Err(OutputError::Superseded),
    }
    if let Some(running) = task.other_kind().await? {
        let asked = task.asked().map_err(|error| OutputError::Unreadable(error.to_string()))?;
        return Err(OutputError::OtherKind { name, running, asked });
    }
    // A link to those who have it may only just have broken, or not be up yet.
    let attempts = task.node.discovery_time().as_millis().div_ceil(QUERY_RETRY_DELAY.as_millis());
    for attempt in 0..ATTEMPTS.max(usize::try_from(attempts).unwrap_or(ATTEMPTS)) {
        if task.node.registry().get(&name).is_some_and(|e| e.run == run && e.expired) {
            break;
        }
        let query = Query::Output { name: name.clone(), run };
        // This node's own disk may be slow. A question to a peer expires sooner.
        let patience = if attempt < ATTEMPTS / 2 { QUERY_TIMEOUT } else { STATE_QUERY_TIMEOUT };
        match task.ask_for(patience, query, attempt).await? {
            // An output that is too large for the links is in the store alone.
            Some(Answer::Output(bytes)) if bytes.is_empty() => break,
            Some(Answer::Output(bytes)) => return Ok(bytes),
            // An import has moved the output from the nodes to its row.
            _ if attempt.is_power_of_two() && has_ended_row(backend, &name, run).await => break,
            _ => sleep(QUERY_RETRY_DELAY).await,
        }
    }
    // The store keeps an output for longer than the nodes do.
    let record = backend.record(&name, Some(run.uuid)).await.ok().flatten();
    stored_output(task, record.filter(|it| it.run == run.uuid).ok_or(OutputError::Gone)?)
}

async fn has_ended_row(backend: &dyn Backend, name: &Name, run: RunId) -> bool {
    backend.row(name).await.is_some_and(|row| row.run == run.uuid && row.status.is_ended())
}

fn stored_output(task: &TaskRef, record: Record) -> Result<Bytes, OutputError> {
    let unreadable = |error: InvalidName| OutputError::Unreadable(error.to_string());
    let running = record.work.kind;
    let asked = task.kind.map_or(Ok(running.clone()), |_| task.asked()).map_err(unreadable)?;
    match record.stage {
        _ if task.stored.is_some_and(|run| run != record.run) => Err(OutputError::Superseded),
        _ if running != asked => {
            Err(OutputError::OtherKind { name: task.name.clone(), running, asked })
        }
        Stage::Ended(End::Finished(output)) => Ok(output),
        Stage::Ended(End::Failed(error)) => Err(OutputError::Failed(error)),
        Stage::Ended(End::Cancelled) => Err(OutputError::Cancelled),
        _ => Err(OutputError::Gone),
    }
}

/// Waits until the run has ended.
pub(super) async fn ended(task: &TaskRef) -> Result<(TaskState, RunId, String), OutputError> {
    let name = &task.name;
    let mut changes = task.node.registry().changes_of(name);
    let unknown = sleep(task.node.discovery_time_of(task.run));
    tokio::pin!(unknown);
    let mut seen = false;
    loop {
        match (task.node.registry().get(name), task.run) {
            (Some(entry), Some(run)) if run.is_replaced_by(entry.run) => {
                return Err(OutputError::Superseded);
            }
            // Gossip of our own run has not come round yet.
            (Some(entry), Some(run)) if entry.run < run && entry.run.uuid != run.uuid => {}
            (Some(entry), _) if entry.state.is_ended() => {
                return Ok((entry.state, entry.run, entry.note));
            }
            (Some(_), _) => seen = true,
            (None, _) if seen => return Err(OutputError::Gone),
            (None, _) => {}
        }
        tokio::select! {
            biased;
            change = changes.next() => change.map_err(|_| NodeClosed)?,
            // Its record has served its time, or there never was one.
            () = &mut unknown, if !seen => {
                let was = task.run.is_some();
                return Err(if was { OutputError::Gone } else { OutputError::Unknown });
            }
            // A new node pulls the tombstones of retired runs without reporting a change.
            () = sleep(QUERY_RETRY_DELAY), if !seen => {}
        }
    }
}

/// Waits until gossip knows a run, or the backend has nothing of it. Returns the record instead
/// if that has ended, or is of another run.
pub(super) async fn until_known(
    backend: &dyn Backend,
    task: &TaskRef,
) -> Result<Option<Record>, NodeClosed> {
    let (node, name, run) = (&task.node, &task.name, task.stored);
    let (mut changes, mut backoff) = (node.registry().changes_of(name), RECORD_POLL_BACKOFF);
    let is_known =
        || node.registry().get(name).is_some_and(|it| run.is_none_or(|run| it.run.uuid == run));
    while !is_known() {
        match backend.record(name, run).await {
            Ok(Some(record)) if run.is_some_and(|run| run != record.run) => {
                return Ok(Some(record));
            }
            Ok(Some(record @ Record { stage: Stage::Ended(_), .. })) => {
                return Ok(Some(record));
            }
            Ok(None) => break,
            _ => {}
        }
        let known = async {
            while !is_known() {
                changes.next().await?;
            }
            Ok::<_, tokio::sync::watch::error::RecvError>(())
        };
        timeout(backoff.next_delay(), known).await.unwrap_or(Ok(())).map_err(|_| NodeClosed)?;
    }
    Ok(None)
}
