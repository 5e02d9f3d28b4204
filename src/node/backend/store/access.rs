//! A node's requests to its store, for the store's backend and for the tasks that an import empties.

use std::pin::pin;
use std::sync::Arc;

use tokio::time::timeout;
use uuid::Uuid;

use crate::node::shared::error::{NodeClosed, RunError};
use crate::node::shared::local::LocalNode;
use crate::registry::Entry;
use crate::rules::claim::Spec;
use crate::rules::ids::{Kind, Name};
use crate::rules::mode::Mode;
use crate::store::client::{Client, Request};
use crate::store::{Answer, Change, Enqueue, Record, Work, Write};
use crate::task::yielding::yielding;

/// A node's way to its store.
pub(in crate::node::backend) struct StoreAccess {
    pub(in crate::node::backend) node: Arc<LocalNode>,
    pub(in crate::node::backend) client: Arc<Client>,
}

impl StoreAccess {
    /// Whether new tasks of a kind go to the store. It takes only kinds in the mode `store`,
    /// which this node assumes for a kind that it does not register.
    pub(in crate::node::backend) fn takes(&self, kind: &Kind) -> bool {
        let mode =
            self.node.kinds.get(kind).map(|kind| kind.settings.mode.unwrap_or(self.node.mode));
        mode.is_none_or(|mode| mode == Mode::External)
    }

    /// Whether `run` has to ask the store about a kind.
    pub(in crate::node::backend) fn decides(&self, kind: &Kind) -> bool {
        let is_known = self.node.kinds.get(kind).is_some() || self.node.mode == Mode::External;
        is_known && self.takes(kind)
    }

    pub(in crate::node::backend) async fn enqueue(
        &self,
        spec: Spec,
        how: Enqueue,
    ) -> Result<(Uuid, Kind), RunError> {
        if !self.takes(&spec.kind) {
            return Err(RunError::NoQueue(spec.kind));
        }
        let change = Change::Enqueue(Work::of(&spec), how);
        self.make_record(Write { name: spec.name, run: spec.run.uuid, change }).await
    }

    pub(in crate::node::backend) async fn record(
        &self,
        name: &Name,
    ) -> Result<Option<Record>, RunError> {
        Ok(yielding(pin!(self.client.read(name))).await?)
    }

    /// The run of a name that a node has now.
    pub(in crate::node::backend) fn active_run(&self, name: &Name) -> Option<Uuid> {
        self.node.registry().get(name).filter(Entry::is_active).map(|it| it.run.uuid)
    }

    pub(in crate::node::backend) async fn make_record(
        &self,
        write: Write,
    ) -> Result<(Uuid, Kind), RunError> {
        match self.ask(write).await? {
            Answer::Run(run, kind) => Ok((run, kind)),
            _ => Err(RunError::TimedOut),
        }
    }

    /// Sends a user's request to the store, and waits for `call_timeout` at most.
    pub(in crate::node::backend) async fn ask(
        &self,
        request: impl Into<Request>,
    ) -> Result<Answer, RunError> {
        let mut views = self.node.shared_state.views();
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
