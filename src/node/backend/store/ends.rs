//! Waits for a run to end in the store.
//!
//! Gossip brings most ends. A caller that has waited for a moment also has the store watch the run.
//! The node's polls then report the end, so the caller sends no further request until then.

use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::StoreBackend;
use crate::node::backend::output::RECORD_POLL_BACKOFF;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{NodeClosed, OutputError};
use crate::registry::{Entry, TaskState};
use crate::rules::backoff::Backoff;
use crate::rules::ids::Name;
use crate::store::client::{Client, session_text};
use crate::store::{Record, Stage, Status, Summary, Watched};
use crate::waiters::Changes;

/// The delay before the store is asked to watch a run. A watch is a write, which a short run is not
/// worth.
const WATCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), RECORD_POLL_BACKOFF.max());
/// The first delay for a run that gossip shows on a node, and the longest for a locked record.
const ACTIVE_WATCH_DELAY: Duration = Duration::from_secs(1);
/// Gossip gets this long to bring an end that the store has reported, so that `whereis` agrees with
/// the caller's result.
const GOSSIP_DELAY: Duration = Duration::from_millis(500);
/// The store enqueues a follow-up within this time after the previous run has ended.
const FOLLOW_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// A store that has failed for this long has an outage, and not just a broken connection.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(3);

impl StoreBackend {
    /// Waits until the run has ended, and returns its record. None if gossip has to answer instead:
    /// the task is not in the store, or has ended while the store is unavailable.
    pub(super) async fn wait_for_end(&self, task: &TaskRef) -> Result<Option<Record>, OutputError> {
        let (client, name) = (&self.0.client, &task.name);
        let mut changes = task.node.registry().changes_of(name);
        let began = Instant::now();
        let unknown_at = began + task.node.discovery_time_of(task.run);
        let mut watch =
            EndWatch { client, name, reports: client.ends_of(name), pause: WATCH_BACKOFF.first() };
        let (mut watched, mut dropped_at) = (None, None);
        loop {
            if task.active().is_some() {
                tokio::select! {
                    biased;
                    left = until_inactive(task, &mut changes) => left?,
                    () = watch.until_gossip_is_outdated(task) => {}
                }
                watch.pause = WATCH_BACKOFF.first();
            }
            let entry = task.node.registry().get(name);
            let has_ended = task.state().is_some_and(TaskState::is_ended);
            // The nodes drop a large output of the store when its run leaves gossip.
            let is_whole = |it: &Entry| {
                it.retired.is_none()
                    || it.state != TaskState::Finished
                    || task.node.registry().has_archived_output(name)
            };
            let is_in_memory = has_ended && entry.as_ref().is_some_and(is_whole);
            // This node may have missed a retry of a failed run, so it keeps reading for a while.
            let may_be_retried = task.state() == Some(TaskState::Failed);
            let trusts_memory =
                is_in_memory && (!may_be_retried || began.elapsed() >= OUTAGE_THRESHOLD);
            if (trusts_memory && client.trouble().is_some())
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
            let mut open_run = None;
            let record = match summary {
                Some(Ok(Some(summary))) if is_open(&summary) => {
                    open_run = Some(summary.run);
                    Err(())
                }
                Some(Ok(None)) => Ok(None),
                Some(Err(_)) => Err(()),
                _ => match client.read(name).await {
                    Err(_) if trusts_memory => return Ok(None),
                    record => record.map_err(drop),
                },
            };
            match record {
                // The handle is for a follow-up, which a cancellation of the run before it drops.
                Ok(Some(Record { run, stage, .. })) if task.stored > Some(run) => {
                    if watched == Some((task.stored, Watched::Ended)) {
                        return Err(OutputError::Cancelled);
                    }
                    open_run = task.stored;
                    if matches!(stage, Stage::Ended(_)) {
                        if Instant::now()
                            >= *dropped_at.get_or_insert(Instant::now() + FOLLOW_UP_TIMEOUT)
                        {
                            return Err(OutputError::Cancelled);
                        }
                        watch.pause = watch.pause.min(FOLLOW_UP_TIMEOUT / 10);
                    }
                }
                Ok(Some(record)) if task.uuid().is_some_and(|run| run != record.run) => {
                    let is_known = entry.is_some_and(|it| Some(it.run.uuid) == task.uuid())
                        || is_soon_known(task, &mut changes).await;
                    return if is_known { Ok(None) } else { Err(OutputError::Superseded) };
                }
                Ok(Some(record)) if matches!(record.stage, Stage::Ended(_)) => {
                    return Ok(Some(record));
                }
                Ok(Some(record)) => open_run = Some(record.run),
                Ok(None) if entry.is_some_and(|entry| !entry.in_store) => return Ok(None),
                Ok(None) if Instant::now() >= unknown_at => {
                    let was_known = task.uuid().is_some() || has_ended;
                    return Err(if was_known { OutputError::Gone } else { OutputError::Unknown });
                }
                _ => {}
            }
            watched = tokio::select! {
                biased;
                changed = changes.next() => changed.map(|()| None).map_err(|_| NodeClosed)?,
                answer = watch.next(open_run) => answer.map(|answer| (open_run, answer)),
            };
        }
    }
}

/// A follow-up can replace the row of a quiet run before that run's tombstone arrives.
async fn is_soon_known(task: &TaskRef, changes: &mut Changes<'_>) -> bool {
    let known = || task.node.registry().get(&task.name).map(|it| it.run.uuid);
    let _ = timeout(GOSSIP_DELAY, async {
        while known() < task.uuid() && changes.next().await.is_ok() {}
    })
    .await;
    known() == task.uuid()
}

async fn until_inactive(task: &TaskRef, changes: &mut Changes<'_>) -> Result<(), NodeClosed> {
    while task.active().is_some() {
        changes.next().await.map_err(|_| NodeClosed)?;
    }
    Ok(())
}

/// Decides when a caller looks at the record of its run again.
struct EndWatch<'a> {
    client: &'a Client,
    name: &'a Name,
    reports: Changes<'a>,
    /// The time before the next request.
    pause: Duration,
}

impl EndWatch<'_> {
    /// Completes when the run may have ended. Without a run, or if the store does not watch it,
    /// completes after a pause that grows. Returns the store's reason for that. Cancel-safe.
    async fn next(&mut self, run: Option<Uuid>) -> Option<Watched> {
        let unwatched = async {
            sleep(self.pause).await;
            match self.client.watch(self.name, run?).await.ok()? {
                Watched::Open => pending().await,
                answer => Some(answer),
            }
        };
        tokio::select! {
            biased;
            Ok(()) = self.reports.next() => {
                self.pause = WATCH_BACKOFF.first();
                None
            }
            answer = unwatched => {
                let is_locked = answer == Some(Watched::Busy);
                let next = WATCH_BACKOFF.after(self.pause);
                self.pause = if is_locked { next.min(ACTIVE_WATCH_DELAY) } else { next };
                answer
            }
        }
    }

    /// Completes if the run has ended in the store, and gossip still shows it on a node, as it does
    /// after this node has lost its link to the owner.
    async fn until_gossip_is_outdated(&mut self, task: &TaskRef) {
        self.pause = ACTIVE_WATCH_DELAY;
        while let Some(Entry { run, in_store: true, .. }) = task.active() {
            self.next(Some(run.uuid)).await;
            let summary = self.client.describe(self.name).await.ok().flatten();
            let has_ended = match summary.filter(|it| it.run == run.uuid).map(|it| it.status) {
                // The owner may be retrying the run, and not have claimed it yet.
                Some(Status::Failed) => !self.reaches_owner(task),
                status => status.is_some_and(|status| status.is_ended()),
            };
            if has_ended {
                return sleep(GOSSIP_DELAY).await;
            }
        }
        pending::<()>().await;
    }

    fn reaches_owner(&self, task: &TaskRef) -> bool {
        let owner = task.active().map(|entry| session_text(&entry.session));
        owner.is_some_and(|owner| self.client.watch_health().borrow().present.contains(&owner))
    }
}
