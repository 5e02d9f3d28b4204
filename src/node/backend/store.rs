//! `run` and `rerun` of a kind in the mode `external`. The store may have a run that no node knows.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::summary;
use crate::node::shared::error::RunError;
use crate::node::shared::fresh_uuid;
use crate::node::shared::records::task_state;
use crate::node::{Handle, Node};
use crate::registry::Entry;
use crate::rules::claim::Spec;
use crate::rules::ids::{Name, RunId};
use crate::rules::limits;
use crate::store::client::Client;
use crate::store::{Change, Enqueue, Status, Summary, Work, Write};
use crate::task::Job;

/// The longest pause between two looks at a cancelled run whose step has not stopped yet.
const STOPPING: Duration = Duration::from_millis(200);

impl Node {
    pub(in crate::node) async fn start_stored<T: Job>(
        &self,
        client: &Client,
        mut spec: Spec,
        again: bool,
    ) -> Result<Handle<T>, RunError> {
        let name = spec.name.clone();
        match self.previous_run(client, &name, again).await? {
            Some(Summary { run, status, .. }) if again && status.is_ended() => {
                // The store knows the later run by its id, whatever the clocks say.
                let after = RunId { number: 0, uuid: run }.started_unix_ms().map_or(0, |ms| ms + 1);
                spec.run.uuid = spec.run.uuid.max(fresh_uuid(after));
            }
            Some(summary) => return self.join(client, spec, summary).await,
            None => {}
        }
        // Gossip cannot carry these args, so the record has to exist before a node starts the task.
        if spec.args.len() > limits::ARGS {
            let run = self.submit(spec, Enqueue { again, ..Enqueue::default() }).await?;
            return Ok(Handle::joined(self.clone(), name, run, None));
        }
        let run = self.place(spec.clone(), again).await?;
        // Also of a run that is joined: the call that started it may have failed right here.
        let has_left = |entry: Entry| entry.run.uuid == run.uuid && !entry.is_active();
        if !self.registry().get(&name).is_some_and(has_left) {
            if run.uuid != spec.run.uuid {
                let of = name.clone();
                spec = self
                    .read(move |control| control.machine().spec_of(&of, run).cloned())
                    .await?
                    .unwrap_or(spec);
            }
            let write =
                Write { name: name.clone(), run: run.uuid, change: Change::Start(Work::of(&spec)) };
            if self.make_record(client, write).await?.0 != run.uuid {
                return Err(RunError::Superseded);
            }
        }
        Ok(Handle::new(self.clone(), Ok(name), Some(run)))
    }

    /// The store's run of a name, unless gossip has a later run that the store has yet to record.
    /// With `again`, waits until a run that was cancelled or has ended has stopped on its node.
    async fn previous_run(
        &self,
        client: &Client,
        name: &Name,
        again: bool,
    ) -> Result<Option<Summary>, RunError> {
        let mut changes = self.registry().changes_of(name);
        let until = Instant::now() + self.0.call_timeout;
        loop {
            let found = match client.has_ledger() {
                true => client.describe(name).await?,
                false => client.read(name).await?.map(|record| summary(name.clone(), record)),
            };
            let active = self.registry().get(name).filter(Entry::is_active).map(|it| it.run.uuid);
            let found = found.filter(|found| active.is_none_or(|run| run <= found.run));
            let is_stopping = |it: &Summary| {
                it.status == Status::Cancelling || (it.status.is_ended() && active.is_some())
            };
            if !(again && client.has_ledger() && found.as_ref().is_some_and(is_stopping)) {
                return Ok(found);
            }
            if Instant::now() >= until {
                let why = "the name's previous run was cancelled or has ended, and has not stopped";
                return Err(RunError::Refused(why.to_owned()));
            }
            if let Ok(Err(_)) = timeout(STOPPING, changes.next()).await {
                return Err(crate::NodeClosed.into());
            }
        }
    }

    pub(super) async fn join<T: Job>(
        &self,
        client: &Client,
        asked: Spec,
        Summary { name, run, kind, status, .. }: Summary,
    ) -> Result<Handle<T>, RunError> {
        if kind != asked.kind {
            return Err(RunError::OtherKind { name, running: kind, asked: asked.kind });
        }
        if client.has_ledger() {
            let end = status.state().filter(|_| status.is_ended()).map(task_state);
            if status.state().is_none() {
                self.until_gossiped(&name, run).await;
            }
            return Ok(Handle::joined(self.clone(), name, run, end));
        }
        // A task that waits keeps its place in the queue. Others are shown to the cluster, so that all orders reach them.
        if (status == Status::Active || status.is_ended())
            && let Some(record) = client.read(&name).await?.filter(|record| record.run == run)
            && let Ok(spec) = record.work.into_spec(name.clone(), run)
        {
            let is_other = self.registry().get(&name).is_some_and(|entry| entry.run.uuid != run);
            match self.place(spec, is_other).await {
                Ok(placed) if placed.uuid == run => {
                    return Ok(Handle::new(self.clone(), Ok(name), Some(placed)));
                }
                Err(closed @ RunError::Closed(_)) => return Err(closed),
                _ => {}
            }
        }
        Ok(Handle::stored(self.clone(), name, run))
    }

    /// Gives gossip the time to bring a run that a node has, so that `whereis` finds it after `run`.
    async fn until_gossiped(&self, name: &Name, run: Uuid) {
        let mut changes = self.registry().changes_of(name);
        let is_known = || self.registry().get(name).is_some_and(|entry| entry.run.uuid == run);
        let known = async { while !is_known() && changes.next().await.is_ok() {} };
        let _ = timeout(self.0.convergence, known).await;
    }
}
