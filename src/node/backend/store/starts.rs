//! `run` of a kind in the mode `store`, for which the store may have a run that no node knows.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::StoreBackend;
use crate::node::backend::task::TaskRef;
use crate::node::backend::{Backend, Inspection, nodes, undo};
use crate::node::shared::error::{NodeClosed, RunError};
use crate::node::shared::fresh_uuid;
use crate::node::shared::local::LocalNode;
use crate::node::shared::records::task_state;
use crate::node::shared::unlinked::Unlinked;
use crate::registry::Entry;
use crate::rules::claim::Spec;
use crate::rules::ids::{Name, RunId};
use crate::rules::limits;
use crate::rules::undo::is_pending;
use crate::store::timings::NEXT_HEARTBEAT_TIMEOUT;
use crate::store::{Change, Enqueue, Status, Summary, Work, Write};
use crate::task::yielding::yielding;

/// A cancelled run whose step has not stopped yet is checked at least this often.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);

impl StoreBackend {
    pub(super) async fn start_or_join(&self, spec: Spec, again: bool) -> Result<TaskRef, RunError> {
        match self.0.decides(&spec.kind) {
            true => yielding(pin!(self.start_stored(spec, again))).await,
            false => nodes::start(&self.0.node, spec, again).await,
        }
    }

    async fn start_stored(&self, mut spec: Spec, again: bool) -> Result<TaskRef, RunError> {
        let (store, name) = (&self.0, spec.name.clone());
        let node = &store.node;
        let enqueue = async |spec| {
            let run = self.as_dyn().submit(spec, Enqueue { again, ..Enqueue::default() }).await?;
            Ok(TaskRef::joined(node, name.clone(), run, None))
        };
        let awaits_undo =
            |it: &Summary| it.is_undoing || (it.status.is_ended() && is_pending(&it.note));
        let previous = self.previous_run(&name, again).await?;
        let ended = previous.as_ref().map(|it| it.run);
        match previous {
            // The store makes the new run a follow-up.
            Some(previous) if again && awaits_undo(&previous) => return enqueue(spec).await,
            Some(Summary { run, status, .. }) if again && status.is_ended() => {
                // The store knows the later run by its id, whatever the clocks say.
                let after = RunId { number: 0, uuid: run }.started_unix_ms().map_or(0, |ms| ms + 1);
                spec.run.uuid = spec.run.uuid.max(fresh_uuid(after));
                spec.context.get_or_insert_default().replaced_run = Some(run);
            }
            Some(summary) => return self.join(spec, summary).await,
            None => {}
        }
        // The record has to exist first if gossip cannot carry the args, or does not reach a node that
        // may be starting the same name.
        if spec.args.len() > limits::ARGS
            || (self.may_have_unlinked() && !spec.has_seed() && self.runs_unlinked(&spec).await)
        {
            return enqueue(spec).await;
        }
        // The store can have an end before gossip has it.
        let placed = match again && store.active_run(&name).is_some() {
            true => nodes::place_again(node, spec.clone()).await,
            false => undo::place(node, spec.clone(), again).await,
        };
        let run = match placed {
            Err(RunError::UnknownKind(_)) if self.soon_runs_unlinked(&spec).await => {
                return enqueue(spec).await;
            }
            // The node of a quiet run has yet to learn that the store has its end.
            Ok(run) if Some(run.uuid) == ended => return enqueue(spec).await,
            placed => placed?,
        };
        // Also of a run that is joined: the call that started it may have failed right here.
        let has_left = |entry: Entry| entry.run.uuid == run.uuid && !entry.is_active();
        if !node.registry().get(&name).is_some_and(has_left) {
            if run.uuid != spec.run.uuid {
                let of = name.clone();
                spec = node
                    .read(move |control| control.machine().spec_of(&of, run).cloned())
                    .await?
                    .unwrap_or(spec);
            }
            let write =
                Write { name: name.clone(), run: run.uuid, change: Change::Start(Work::of(&spec)) };
            if store.make_record(write).await?.0 != run.uuid {
                // A node that is still unknown here has started the name first.
                let first = self.previous_run(&name, false).await?.filter(|_| !again);
                return self.join(spec, first.ok_or(RunError::Superseded)?).await;
            }
        }
        Ok(TaskRef::placed(node, name, run))
    }

    /// Whether a node to which this node has no link could run the task. The store does not know labels.
    async fn runs_unlinked(&self, spec: &Spec) -> bool {
        spec.nodes.is_none()
            && self.unlinked().await.iter().any(|node| node.has_slot_for(&spec.kind).is_some())
    }

    /// Like [`Self::runs_unlinked`], but waits for a node that has just become ready, and has yet to record
    /// its kinds with its next heartbeat.
    async fn soon_runs_unlinked(&self, spec: &Spec) -> bool {
        let may_be_new = |node: &Unlinked| node.is_live() && node.session.kinds.is_empty();
        let until = Instant::now() + NEXT_HEARTBEAT_TIMEOUT;
        loop {
            let has_new = self.unlinked().await.iter().any(may_be_new);
            if self.runs_unlinked(spec).await {
                return true;
            }
            if !has_new || Instant::now() >= until {
                return false;
            }
            sleep(NEXT_HEARTBEAT_TIMEOUT / 6).await;
        }
    }

    /// The store's run of a name, unless gossip has a later run that the store has yet to record.
    /// With `again`, waits until a run that was cancelled or has ended has stopped on its node.
    async fn previous_run(&self, name: &Name, again: bool) -> Result<Option<Summary>, RunError> {
        let mut changes = self.0.node.registry().changes_of(name);
        let until = Instant::now() + self.0.node.call_timeout;
        loop {
            let found = self.0.client.describe(name).await?;
            let active = self.0.active_run(name);
            let found = found.filter(|found| active.is_none_or(|run| run <= found.run));
            let is_stopping = |it: &Summary| {
                (it.status == Status::Cancelling && !it.is_undoing)
                    || (it.status.is_ended() && active.is_some())
            };
            if !(again && found.as_ref().is_some_and(is_stopping)) {
                return Ok(found);
            }
            if Instant::now() >= until {
                let why = "the name's previous run was cancelled or has ended, and has not stopped";
                return Err(RunError::Refused(why.to_owned()));
            }
            if let Ok(Err(_)) = timeout(STOP_POLL_INTERVAL, changes.next()).await {
                return Err(NodeClosed.into());
            }
        }
    }

    /// Joins a run of the store, unless it has another kind than `asked`.
    pub(super) async fn join(&self, asked: Spec, summary: Summary) -> Result<TaskRef, RunError> {
        if summary.kind != asked.kind {
            let (name, running) = (summary.name, summary.kind);
            return Err(RunError::OtherKind { name, running, asked: asked.kind });
        }
        // Gossip may not know of the run's failure or of its retry.
        let has_failed = summary.status == Status::Failed;
        Ok(self.join_run(summary).await?.joined_by(asked.args, has_failed))
    }

    async fn join_run(&self, summary: Summary) -> Result<TaskRef, RunError> {
        let is_in_reach = self.unlinked_assignee(&summary).await.is_none();
        self.ask_for_quiet_runs(Some(&summary)).await;
        let Summary { name, run, status, .. } = summary;
        let end = status.state().filter(|_| status.is_ended()).map(task_state);
        if status.state().is_none() && is_in_reach {
            until_gossiped(&self.0.node, &name, run).await;
        }
        Ok(TaskRef::joined(&self.0.node, name, run, end))
    }
}

/// Gives gossip the time to bring a run that a node has, so that `whereis` finds it after `run`.
async fn until_gossiped(node: &LocalNode, name: &Name, run: Uuid) {
    let mut changes = node.registry().changes_of(name);
    let is_known = || node.registry().get(name).is_some_and(|entry| entry.run.uuid == run);
    let known = async { while !is_known() && changes.next().await.is_ok() {} };
    let _ = timeout(node.convergence, known).await;
}
