//! A handle's calls where the store has a [`Ledger`](crate::store::Ledger). The store's record then
//! decides, and gossip is only the quick way to a task that runs.

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use super::Handle;
use crate::node::backend::LOOK;
use crate::node::shared::error::{HandleError, NodeClosed, OutputError, RunError};
use crate::registry::{Entry, TaskState};
use crate::rules::claim::Want;
use crate::rules::compat::Feature;
use crate::rules::ids::Name;
use crate::store::client::Client;
use crate::store::{Action, Answer, Command, End, Record, Stage, State, Status, Summary};

/// How long a command that gossip has accepted waits for the store, which a user's transaction can delay.
const RECORDING: Duration = Duration::from_secs(2);
/// How long a retry waits for its run to start, so that lookups do not still show the failure.
const RESTART: Duration = Duration::from_secs(2);
/// The store enqueues a follow-up within this time after the previous run has ended.
const FOLLOW_UP: Duration = Duration::from_secs(5);

impl<T> Handle<T> {
    /// The id of the handle's run in the store.
    pub(super) fn uuid(&self) -> Option<Uuid> {
        self.stored.or(self.run.map(|run| run.uuid))
    }

    /// The entry of the handle's run, if a node has the run now.
    fn active(&self, name: &Name) -> Option<Entry> {
        let is_meant = |entry: &Entry| self.uuid().is_none_or(|run| run == entry.run.uuid);
        self.node.registry().get(name).filter(|entry| is_meant(entry) && entry.is_active())
    }

    /// Waits until the run has ended, and returns its record. None if gossip has to answer instead:
    /// the task is not in the store, or has ended while the store is unavailable.
    pub(super) async fn ended_record(
        &self,
        client: &Client,
        name: &Name,
    ) -> Result<Option<Record>, OutputError> {
        let mut changes = self.node.registry().changes_of(name);
        let unknown_at = Instant::now() + self.node.hearsay_of(self.run);
        let (mut pause, mut dropped_at) = (LOOK[0], None);
        loop {
            while self.active(name).is_some() {
                changes.next().await.map_err(|_| NodeClosed)?;
                pause = LOOK[0];
            }
            let entry = self.node.registry().get(name);
            let has_ended = self.state().is_some_and(TaskState::is_ended);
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
            let is_open =
                |it: &Summary| !it.status.is_ended() && self.uuid().is_none_or(|run| run == it.run);
            let record = match summary {
                Some(Ok(Some(summary))) if is_open(&summary) => Err(()),
                Some(Ok(None)) => Ok(None),
                Some(Err(_)) => Err(()),
                _ => match client.read(name).await {
                    // This node may have missed a retry of a failed run, so it reads again.
                    Err(_) if is_in_memory && self.state() != Some(TaskState::Failed) => {
                        return Ok(None);
                    }
                    record => record.map_err(drop),
                },
            };
            match record {
                // The handle is for a follow-up, which a cancellation of the run before it drops.
                Ok(Some(Record { run, stage, .. })) if self.stored > Some(run) => {
                    if matches!(stage, Stage::Ended(_)) {
                        if Instant::now() >= *dropped_at.get_or_insert(Instant::now() + FOLLOW_UP) {
                            return Err(OutputError::Cancelled);
                        }
                        pause = pause.min(FOLLOW_UP / 10);
                    }
                }
                Ok(Some(record)) if self.uuid().is_some_and(|run| run != record.run) => {
                    let is_known = entry.is_some_and(|it| Some(it.run.uuid) == self.uuid());
                    return if is_known { Ok(None) } else { Err(OutputError::Superseded) };
                }
                Ok(Some(record)) if matches!(record.stage, Stage::Ended(_)) => {
                    return Ok(Some(record));
                }
                Ok(None) if entry.is_some_and(|entry| !entry.in_store) => return Ok(None),
                Ok(None) if Instant::now() >= unknown_at => {
                    let was_known = self.uuid().is_some() || has_ended;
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

    /// Pauses, resumes or cancels. The command goes to the record in any case: a task may fall
    /// asleep, or all nodes may stop, before gossip has delivered it.
    pub(super) async fn want_in_ledger(
        &self,
        client: &Client,
        name: Name,
        want: Want,
    ) -> Result<(), HandleError> {
        if let Some(entry) = self.active(&name) {
            match self.want_in_gossip(name.clone(), want).await {
                // A record that stayed paused would pause the task again at its next claim.
                Ok(()) if entry.in_store && (want == Want::Run || client.trouble().is_none()) => {
                    let action = self.action(&name, want).await?;
                    let (done, recorded) = tokio::sync::oneshot::channel();
                    client.send(Command::new(name, entry.run.uuid, action), |_| _ = done.send(()));
                    let _ = timeout(RECORDING, recorded).await;
                    return Ok(());
                }
                Err(HandleError::Unknown | HandleError::Ended) if entry.in_store => {}
                result => return result,
            }
        }
        if want == Want::Cancel
            && let Some(follow_up) = self.stored
            && let Ok(Some(summary)) = client.describe(&name).await
            && follow_up > summary.run
        {
            let action = Action::Cancel { retention: self.node.retention_of(&summary.kind) };
            let follow_up = Summary { run: follow_up, ..summary };
            return self.command(client, &follow_up, action).await.map(drop);
        }
        let Some(summary) = self.summary(client, &name).await? else {
            return self.want_in_gossip(name, want).await;
        };
        if want != Want::Cancel && summary.status == Status::Cancelling {
            return Err(HandleError::Cancelled);
        }
        let action = match want {
            Want::Cancel => Action::Cancel { retention: self.node.retention_of(&summary.kind) },
            _ => self.action(&name, want).await?,
        };
        match self.command(client, &summary, action).await? {
            Some(End::Cancelled) if want == Want::Cancel => return Ok(()),
            Some(End::Cancelled) => return Err(HandleError::Cancelled),
            Some(_) => return Err(HandleError::Ended),
            None => {}
        }
        // A node may have started the task meanwhile, or have it without this node knowing yet.
        if self.reaches_cluster(client, &name).await? {
            return self.want_in_gossip(name, want).await;
        }
        let is_queued = |it: Summary| it.status.state() == Some(State::Waiting);
        match want == Want::Pause && self.summary(client, &name).await?.is_some_and(is_queued) {
            true => Err(HandleError::queued()),
            false => Ok(()),
        }
    }

    /// Whether gossip shows the run on a node. Waits for gossip if the store says that a node has it.
    async fn reaches_cluster(&self, client: &Client, name: &Name) -> Result<bool, HandleError> {
        let mut changes = self.node.registry().changes_of(name);
        if self.summary(client, name).await?.is_some_and(|it| it.status.state().is_none()) {
            let until = Instant::now() + self.node.hearsay();
            while self.active(name).is_none()
                && let Ok(Ok(())) = timeout_at(until, changes.next()).await
            {}
        }
        Ok(self.active(name).is_some())
    }

    async fn action(&self, name: &Name, want: Want) -> Result<Action, NodeClosed> {
        Ok(match want {
            Want::Run => Action::Resume,
            Want::Pause => Action::Pause,
            Want::Cancel => {
                let (name, run) = (name.clone(), self.active(name).map(|entry| entry.run));
                let kind = self.node.read(move |it| it.machine().kind_of(&name, run?).cloned());
                let own = kind.await?.map(|kind| self.node.retention_of(&kind));
                Action::Cancel { retention: own.unwrap_or(crate::store::client::retention(None)) }
            }
        })
    }

    /// Retries a run that has failed in the store. Returns false if gossip has to handle the call.
    pub(super) async fn retry_in_ledger(
        &self,
        client: &Client,
        name: &Name,
    ) -> Result<bool, HandleError> {
        let known = self.node.registry().get(name);
        // An older node would take the failure in its memory for the newer fact, and store it again.
        if known.is_some() && self.node.older_node(Feature::StoreRetries).await?.is_some() {
            return Ok(false);
        }
        let Some(summary) = self.summary(client, name).await? else { return Ok(false) };
        match summary.status {
            Status::Failed => {}
            Status::Finished => return Err(HandleError::Ended),
            Status::Cancelled | Status::Cancelling => return Err(HandleError::Cancelled),
            Status::Paused | Status::Quarantined if self.active(name).is_some() => {
                return Ok(false);
            }
            Status::Paused => return Err(HandleError::not_failed(TaskState::Paused, "")),
            Status::Quarantined => {
                return Err(HandleError::not_failed(TaskState::Quarantined, &summary.note));
            }
            _ => return Ok(true),
        }
        let mut changes = self.node.registry().changes_of(name);
        match self.command(client, &summary, Action::Retry).await? {
            Some(End::Cancelled) => return Err(HandleError::Cancelled),
            Some(_) => return Err(HandleError::Ended),
            None => {}
        }
        let restarted = async {
            while self.active(name).is_none() && changes.next().await.is_ok() {
                if self.node.registry().get(name) != known {
                    break;
                }
            }
        };
        let _ = timeout(RESTART, restarted).await;
        Ok(true)
    }

    /// Brings a sleeping task back if it reads messages. Returns whether a node will have the task
    /// without an operator's help, or None if the store does not know the task.
    pub(super) async fn wake(&self, client: &Client, name: &Name) -> Option<bool> {
        let summary = match self.summary(client, name).await {
            Ok(summary) => summary?,
            Err(HandleError::Refused(_)) => return Some(true),
            Err(_) => return Some(false),
        };
        if matches!(summary.status, Status::Sleeping(_)) {
            client.send(Command::new(summary.name, summary.run, Action::Wake), drop);
        }
        Some(summary.status.state().is_none_or(|state| state == State::Waiting))
    }

    /// The store's summary of the handle's run.
    pub(super) async fn summary(
        &self,
        client: &Client,
        name: &Name,
    ) -> Result<Option<Summary>, HandleError> {
        if self.node.registry().get(name).is_some_and(|it| !it.in_store && it.is_active()) {
            return Ok(None);
        }
        let described = client.describe(name).await;
        let Some(summary) = described.map_err(|error| HandleError::Refused(error.to_string()))?
        else {
            return Ok(None);
        };
        match self.uuid() {
            Some(run) if self.stored.is_some() && run > summary.run => Err(HandleError::queued()),
            Some(run) if run != summary.run => Err(HandleError::Superseded),
            _ if self.kind.is_some_and(|kind| kind != summary.kind.as_str()) => {
                let (name, running) = (summary.name, summary.kind);
                Err(HandleError::OtherKind { name, running, asked: self.asked()? })
            }
            _ => Ok(Some(summary)),
        }
    }

    /// Applies a command. Returns the run's end if it has one.
    async fn command(
        &self,
        client: &Client,
        Summary { name, run, .. }: &Summary,
        action: Action,
    ) -> Result<Option<End>, HandleError> {
        match self.node.ask_store(client, Command::new(name.clone(), *run, action)).await {
            Ok(Answer::Run(..)) => Ok(None),
            Ok(Answer::Ended(end, _)) => Ok(Some(end)),
            Ok(_) => Err(HandleError::Superseded),
            Err(RunError::Closed(closed)) => Err(closed.into()),
            Err(_) => Err(HandleError::TimedOut),
        }
    }
}
