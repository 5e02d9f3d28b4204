//! What the two backends with a store share: its requests, and `run` of a kind in the mode
//! `external`, for which the store may have a run that no node knows.

use std::pin::pin;
use std::sync::Arc;

use async_trait::async_trait;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::task::TaskRef;
use super::{Operations, cluster};
use crate::node::shared::error::{NodeClosed, RunError};
use crate::node::shared::fresh_uuid;
use crate::node::shared::local::LocalNode;
use crate::node::shared::unlinked::Unlinked;
use crate::registry::Entry;
use crate::rules::claim::Spec;
use crate::rules::ids::{Kind, Name, RunId};
use crate::rules::limits;
use crate::rules::mode::Mode;
use crate::rules::undo::is_pending;
use crate::store::client::{Client, Request};
use crate::store::timings::NEXT_HEARTBEAT_TIMEOUT;
use crate::store::{Answer, Change, Enqueue, Record, Status, Summary, Work, Write};
use crate::task::yielding::yielding;

/// A node's way to its store.
pub(super) struct StoreAccess {
    pub(super) node: Arc<LocalNode>,
    pub(super) client: Arc<Client>,
}

impl StoreAccess {
    /// Whether new tasks of a kind go to the store. It takes only kinds in the mode `external`,
    /// which this node assumes for a kind that it does not register.
    pub(super) fn takes(&self, kind: &Kind) -> bool {
        let mode =
            self.node.kinds.get(kind).map(|kind| kind.settings.mode.unwrap_or(self.node.mode));
        mode.is_none_or(|mode| mode == Mode::External)
    }

    /// Whether `run` has to ask the store about a kind.
    fn decides(&self, kind: &Kind) -> bool {
        let is_known = self.node.kinds.get(kind).is_some() || self.node.mode == Mode::External;
        is_known && self.takes(kind)
    }

    pub(super) async fn enqueue(&self, spec: Spec, how: Enqueue) -> Result<(Uuid, Kind), RunError> {
        if !self.takes(&spec.kind) {
            return Err(RunError::NoQueue(spec.kind));
        }
        let change = Change::Enqueue(Work::of(&spec), how);
        self.make_record(Write { name: spec.name, run: spec.run.uuid, change }).await
    }

    pub(super) async fn record(&self, name: &Name) -> Result<Option<Record>, RunError> {
        Ok(yielding(pin!(self.client.read(name))).await?)
    }

    /// The run of a name that a node has now.
    pub(super) fn active_run(&self, name: &Name) -> Option<Uuid> {
        self.node.registry().get(name).filter(Entry::is_active).map(|it| it.run.uuid)
    }

    async fn make_record(&self, write: Write) -> Result<(Uuid, Kind), RunError> {
        match self.ask(write).await? {
            Answer::Run(run, kind) => Ok((run, kind)),
            _ => Err(RunError::TimedOut),
        }
    }

    /// Sends a user's request to the store, and waits for `call_timeout` at most.
    pub(super) async fn ask(&self, request: impl Into<Request>) -> Result<Answer, RunError> {
        let mut views = self.node.board.views();
        let asking =
            pin!(timeout(self.node.call_timeout, self.client.ask_for_user(request.into())));
        tokio::select! {
            biased;
            _ = views.wait_for(|view| view.closed) => Err(NodeClosed.into()),
            answer = yielding(asking) => {
                answer.map_err(|_| self.client.trouble().map_or(RunError::TimedOut, RunError::Store))
            }
        }
    }
}

/// The parts of `run` that depend on whether the store has a ledger.
#[async_trait]
pub(super) trait StoreBackend: Operations {
    fn store(&self) -> &StoreAccess;

    /// The store's run of a name, unless gossip has a later run that the store has yet to record.
    async fn previous_run(&self, name: &Name, again: bool) -> Result<Option<Summary>, RunError>;

    /// Joins a run of the store, which has the right kind.
    async fn join_run(&self, summary: Summary) -> Result<TaskRef, RunError>;

    /// Joins a run of the store, unless it has another kind than `asked`.
    async fn join(&self, asked: Spec, summary: Summary) -> Result<TaskRef, RunError> {
        if summary.kind != asked.kind {
            let (name, running) = (summary.name, summary.kind);
            return Err(RunError::OtherKind { name, running, asked: asked.kind });
        }
        // Gossip may not know of the run's failure or of its retry.
        let has_failed = summary.status == Status::Failed;
        Ok(self.join_run(summary).await?.joined_by(asked.args, has_failed))
    }
}

/// [`Operations::start`] with a store.
pub(super) async fn start(
    backend: &dyn StoreBackend,
    spec: Spec,
    again: bool,
) -> Result<TaskRef, RunError> {
    match backend.store().decides(&spec.kind) {
        true => yielding(pin!(start_stored(backend, spec, again))).await,
        false => cluster::start(backend.node(), spec, again).await,
    }
}

async fn start_stored(
    backend: &dyn StoreBackend,
    mut spec: Spec,
    again: bool,
) -> Result<TaskRef, RunError> {
    let (store, name) = (backend.store(), spec.name.clone());
    let node = &store.node;
    let enqueue = async |spec| {
        let run = backend.as_dyn().submit(spec, Enqueue { again, ..Enqueue::default() }).await?;
        Ok(TaskRef::joined(node, name.clone(), run, None))
    };
    let awaits_undo = |it: &Summary| {
        it.is_undoing
            || (it.status.is_ended() && is_pending(&it.note) && store.client.keeps_undos())
    };
    let previous = backend.previous_run(&name, again).await?;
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
        Some(summary) => return backend.join(spec, summary).await,
        None => {}
    }
    // The record has to exist first if gossip cannot carry the args, or does not reach a node that
    // may be starting the same name.
    if spec.args.len() > limits::ARGS
        || (backend.may_have_unlinked() && !spec.has_seed() && runs_unlinked(backend, &spec).await)
    {
        return enqueue(spec).await;
    }
    // The store can have an end before gossip has it.
    let placed = match again && store.active_run(&name).is_some() {
        true => cluster::place_again(node, spec.clone()).await,
        false => super::undo::place(node, spec.clone(), again).await,
    };
    let run = match placed {
        Err(RunError::UnknownKind(_)) if soon_runs_unlinked(backend, &spec).await => {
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
            let first = backend.previous_run(&name, false).await?.filter(|_| !again);
            return backend.join(spec, first.ok_or(RunError::Superseded)?).await;
        }
    }
    Ok(TaskRef::placed(node, name, run))
}

/// Whether a node to which this node has no link could run the task. The store does not know labels.
async fn runs_unlinked(backend: &dyn StoreBackend, spec: &Spec) -> bool {
    spec.nodes.is_none()
        && backend.unlinked().await.iter().any(|node| node.has_slot_for(&spec.kind).is_some())
}

/// Like [`runs_unlinked`], but waits for a node that has just become ready, and has yet to record
/// its kinds with its next heartbeat.
async fn soon_runs_unlinked(backend: &dyn StoreBackend, spec: &Spec) -> bool {
    let may_be_new = |node: &Unlinked| node.is_live() && node.session.kinds.is_empty();
    let until = Instant::now() + NEXT_HEARTBEAT_TIMEOUT;
    loop {
        let has_new = backend.unlinked().await.iter().any(may_be_new);
        if runs_unlinked(backend, spec).await {
            return true;
        }
        if !has_new || Instant::now() >= until {
            return false;
        }
        sleep(NEXT_HEARTBEAT_TIMEOUT / 6).await;
    }
}
