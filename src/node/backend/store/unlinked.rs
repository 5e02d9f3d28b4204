//! Answers from the store in the place of a node that this node cannot ask.

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::time::timeout;
use uuid::Uuid;

use super::StoreBackend;
use crate::checkpoint::envelope;
use crate::node::backend::Committed;
use crate::node::backend::task::TaskRef;
use crate::node::shared::inquiry::ANSWER_TIMEOUT;
use crate::node::shared::records::task_state;
use crate::node::shared::unlinked::Unlinked;
use crate::rules::ids::Name;
use crate::rules::interface::Gone;
use crate::store::client::{node_of, session_text};
use crate::store::{Session, Summary};

impl StoreBackend {
    /// `None` if the store does not answer within a second.
    pub(super) async fn read_unlinked(&self) -> Option<Vec<Unlinked>> {
        if self.0.client.trouble().is_some() {
            return None;
        }
        let sessions = timeout(ANSWER_TIMEOUT, self.0.client.sessions()).await.ok()?.ok()?;
        let is_silent = self.0.node.read(|control| {
            let members = control.machine().members().iter();
            members
                .map(|(it, peer)| (session_text(it), matches!(peer.gone, Some((Gone::Silent, _)))))
                .collect::<BTreeMap<_, _>>()
        });
        let is_silent = is_silent.await.ok()?;
        let unlinked = |session: Session| {
            let is_silent = is_silent.get(&session.name).copied();
            let (node, is_in_gossip) = (node_of(&session.name)?, is_silent.is_some());
            (is_silent != Some(false) && session.name != self.0.client.session)
                .then_some(Unlinked { node, session, is_in_gossip })
        };
        Some(sessions.into_iter().filter_map(unlinked).collect())
    }

    /// The node that has a run, if this node has no link to it.
    pub(super) async fn unlinked_assignee(&self, summary: &Summary) -> Option<Unlinked> {
        if summary.status.state().is_some() || !self.0.client.may_have_unlinked() {
            return None;
        }
        Unlinked::find(&self.read_unlinked().await?, summary.session.as_deref()).cloned()
    }

    pub(super) async fn read_progress(&self, task: &TaskRef) -> Option<Committed> {
        if self.0.client.trouble().is_some() {
            return None;
        }
        let summary = self.summary(task).await.ok()??;
        self.ask_for_quiet_runs(Some(&summary)).await;
        let Summary { name, run, status, .. } = summary;
        let prefix = self.checkpoint_prefix(&name, run).await;
        let progress = prefix.and_then(|prefix| crate::task::last::Ending::read(&prefix)?.progress);
        Some(Committed { progress, state: status.state().map(task_state) })
    }

    /// Enough of a checkpoint for its header.
    pub(super) async fn checkpoint_prefix(&self, name: &Name, run: Uuid) -> Option<Bytes> {
        self.0.client.checkpoint_prefix(name, run, envelope::MAX_PREFIX).await.ok()?
    }
}
