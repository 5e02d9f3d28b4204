//! Brings the peers' quiet runs into this node's registry, for the calls that must not miss them (Rule 30).

use std::time::Duration;

use tokio::time::timeout;

use super::LedgerBackend;
use crate::node::wire::question::Question;
use crate::rules::compat::Feature;
use crate::rules::ids::SessionId;
use crate::store::Summary;
use crate::store::client::session_of;

/// A stalled peer delays a call by this much. Its runs arrive when it has caught up.
const REVEAL_TIMEOUT: Duration = Duration::from_millis(500);

impl LedgerBackend {
    /// Asks all peers for their quiet runs, or for `only` this one if its row has a node and gossip does not.
    pub(super) async fn ask_for_quiet_runs(&self, only: Option<&Summary>) {
        let node = &self.0.node;
        let is_missing = |row: &&Summary| {
            row.status.state().is_none() && self.0.active_run(&row.name) != Some(row.run)
        };
        let owner = only.filter(is_missing).and_then(|row| session_of(row.session.as_deref()?));
        if only.is_some() && owner.is_none() {
            return;
        }
        let is_asked =
            |it: &SessionId| *it != node.session && owner.as_ref().is_none_or(|owner| owner == it);
        let fetch = async {
            let peers = node.read(|it| it.sessions_with(Feature::QuietRuns)).await.ok()?;
            let question = Question::Reveal(only.map(|row| row.name.clone()));
            let questions = peers.into_iter().filter(is_asked).map(|to| (to, question.clone()));
            node.inquire_all(Vec::from_iter(questions)).await.ok()?;
            // Lookups show the runs from the control loop's next turn on.
            node.read(|_| ()).await.ok()
        };
        let _ = timeout(REVEAL_TIMEOUT, fetch).await;
    }
}
