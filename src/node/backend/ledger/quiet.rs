//! Brings the peers' quiet runs into this node's registry, for the calls that must not miss them (Rule 30).

use tokio::time::timeout;

use super::LedgerBackend;
use crate::node::wire::question::Question;
use crate::rules::compat::Feature;
use crate::rules::ids::{Name, SessionId};
use crate::rules::machine::QUIET_PERIOD;

impl LedgerBackend {
    pub(super) async fn ask_for_quiet_runs(&self, only: Option<(SessionId, Name)>) {
        let (node, (owner, name)) = (&self.0.node, only.unzip());
        let is_asked =
            |it: &SessionId| *it != node.session && owner.as_ref().is_none_or(|owner| owner == it);
        let fetch = async {
            let peers = node.read(|it| it.sessions_with(Feature::QuietRuns)).await.ok()?;
            let peers = peers.into_iter().filter(is_asked);
            let questions = Vec::from_iter(peers.map(|to| (to, Question::Reveal(name.clone()))));
            node.inquire_all(questions).await.ok()?;
            // Lookups show the runs from the control loop's next turn on.
            node.read(|_| ()).await.ok()
        };
        // A slower peer has revealed them by itself.
        let _ = timeout(QUIET_PERIOD, fetch).await;
    }
}
