//! A [`Store`](crate::store::Store) without a [`Ledger`](crate::store::Ledger). It keeps queued tasks
//! and checkpoints; the nodes handle commands, signals, pauses and rates. It gets no new features.

use std::sync::Arc;

use async_trait::async_trait;
use uuid::Uuid;

use super::starts::NewRun;
use super::store::{self, StoreAccess, StoreBackend};
use super::task::TaskRef;
use super::{Inspection, Operations};
use crate::node::shared::error::{HandleError, RunError};
use crate::node::shared::local::LocalNode;
use crate::node::shared::records::{ended, summary};
use crate::rules::claim::Spec;
use crate::rules::ids::{Kind, Name};
use crate::store::{Answer, End, Enqueue, Record, Status, Summary, Write};
use crate::task::Cx;

pub(super) struct BasicBackend(pub(super) StoreAccess);

impl Inspection for BasicBackend {
    fn node(&self) -> &Arc<LocalNode> {
        &self.0.node
    }
}

#[async_trait]
impl Operations for BasicBackend {
    async fn start(&self, spec: Spec, again: bool) -> Result<TaskRef, RunError> {
        store::start(self, spec, again).await
    }

    async fn enqueue(&self, spec: Spec, how: Enqueue) -> Result<(Uuid, Kind), RunError> {
        if how.follow_up && self.0.takes(&spec.kind) {
            return Err(RunError::NoLedger("a follow-up"));
        }
        self.0.enqueue(spec, how).await
    }

    async fn start_child(&self, _: &Cx, _: NewRun<'_>, spec: Spec) -> Result<TaskRef, RunError> {
        match spec.key() {
            Some(_) => Err(RunError::NoLedger("a child with a limit key")),
            None => self.start(spec, false).await,
        }
    }

    async fn record(&self, name: &Name, _: Option<Uuid>) -> Result<Option<Record>, RunError> {
        self.0.record(name).await
    }

    async fn describe(
        &self,
        name: &Name,
        known: Option<Uuid>,
    ) -> Result<Option<Summary>, RunError> {
        let record = self.0.record(name).await?.filter(|it| Some(it.run) != known);
        Ok(record.map(|record| summary(name.clone(), record)))
    }

    async fn cancel_inactive(&self, summary: Summary) -> Result<(), HandleError> {
        let Summary { name, run, kind, .. } = summary;
        let change = ended(End::Cancelled, self.0.node.retention_of(&kind));
        match self.0.ask(Write { name, run, change }).await {
            Ok(Answer::Ended(End::Cancelled, _)) => Ok(()),
            Ok(Answer::Ended(..)) => Err(HandleError::Ended),
            Ok(_) => Err(HandleError::Superseded),
            Err(RunError::Closed(closed)) => Err(closed.into()),
            Err(_) => Err(HandleError::TimedOut),
        }
    }
}

#[async_trait]
impl StoreBackend for BasicBackend {
    fn store(&self) -> &StoreAccess {
        &self.0
    }

    async fn previous_run(&self, name: &Name, _: bool) -> Result<Option<Summary>, RunError> {
        let found = self.0.client.read(name).await?.map(|record| summary(name.clone(), record));
        let active = self.0.active_run(name);
        Ok(found.filter(|found| active.is_none_or(|run| run <= found.run)))
    }

    async fn join_run(&self, joined: Summary) -> Result<TaskRef, RunError> {
        let (StoreAccess { node, client }, Summary { name, run, status, .. }) = (&self.0, joined);
        // A task that waits keeps its place in the queue. Others are shown to the cluster, so that all commands reach
        // them.
        if (status == Status::Active || status.is_ended())
            && let Some(record) = client.read(&name).await?.filter(|record| record.run == run)
            && let Ok(spec) = record.work.into_spec(name.clone(), run)
        {
            let is_other = node.registry().get(&name).is_some_and(|entry| entry.run.uuid != run);
            match node.place(spec, is_other).await {
                Ok(placed) if placed.uuid == run => {
                    return Ok(TaskRef::placed(node, name, placed));
                }
                Err(closed @ RunError::Closed(_)) => return Err(closed),
                _ => {}
            }
        }
        Ok(TaskRef::stored(node, name, run))
    }
}
