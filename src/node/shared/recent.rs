//! In a large cluster, only a name's witnesses know a task when its `run` returns (Rule 13). Calls on
//! the other nodes must not take such a task for missing.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::local::LocalNode;
use crate::node::wire::{Answer, Query};
use crate::rules::ids::{Kind, Name, RunId};
use crate::rules::limits;
use crate::task::yielding::answered;

/// A push waits up to 100 ms, and a round of gossip replaces a lost push.
const GOSSIP_TIMEOUT: Duration = Duration::from_millis(500);

impl LocalNode {
    /// If this node does not know the name and a witness does, waits for the owner's next push.
    pub(crate) async fn await_recent_start(&self, name: &Name) {
        let is_unknown = || self.registry().get(name).is_none();
        if !(is_unknown() && self.may_have_witnesses()) {
            return;
        }
        let mut changes = self.registry().changes_of(name);
        let known = async {
            if self.ask_witness(Query::CurrentKind { name: name.clone() }).await.is_some() {
                while is_unknown() && changes.next().await.is_ok() {}
            }
        };
        let _ = Box::pin(timeout(GOSSIP_TIMEOUT, known)).await;
    }

    /// Waits until gossip has brought all tasks that have started before this call. A step needs
    /// no slot meanwhile.
    pub(crate) async fn await_recent_starts(&self) {
        if self.may_have_witnesses() {
            answered(pin!(sleep(self.convergence))).await;
        }
    }

    /// The kind of a run that a call has joined. The machine may have joined it without its spec.
    pub(crate) async fn kind_of_joined(&self, name: &Name, run: RunId) -> Option<Kind> {
        if !self.may_have_witnesses() {
            return None;
        }
        self.await_recent_start(name).await;
        let (of, name) = (name.clone(), name.clone());
        match self.read(move |control| control.machine().kind_of(&of, run).cloned()).await.ok()? {
            None => {
                timeout(GOSSIP_TIMEOUT, self.ask_witness(Query::Kind { name, run })).await.ok()?
            }
            known => known,
        }
    }

    fn may_have_witnesses(&self) -> bool {
        self.shared_state.view().peers.len() > limits::ASK_ALL_UP_TO
    }

    async fn ask_witness(&self, query: Query) -> Option<Kind> {
        let (reply, answer) = oneshot::channel();
        self.read(|control| control.ask_witness(query, reply)).await.ok()?;
        match answer.await.ok()?? {
            Answer::Kind(kind) => Some(kind),
            _ => None,
        }
    }
}
