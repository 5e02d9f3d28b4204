//! Starts the runs that a poll has fetched for this node, and returns the claims that no task uses (Rule 30).

use futures_util::future::join_all;
use tokio::time::timeout;
use uuid::Uuid;

use super::poller::Poller;
use crate::node::control::Control;
use crate::node::shared::command::Command;
use crate::rules::claim::Spec;
use crate::rules::ids::Name;
use crate::rules::lease::Epoch;
use crate::rules::rows::POLL_GRANT_TIMEOUT;
use crate::rules::rows::placement::Placement;

impl Poller {
    /// Starts a run on this node, if it is quiet or its poll has claimed it. Returns whether its task has
    /// started. Otherwise the store has the claim back, and any node can start the run.
    pub(super) async fn start_here(&self, spec: &Spec, placement: &Placement) -> Option<bool> {
        let (name, run) = (&spec.name, spec.run.uuid);
        if !(placement.is_quiet() || self.client.has_poll_claim(name, run)) {
            return Some(false);
        }
        if placement
            .may_start_here(self.now(), self.shared_state.registry.get(name).map(|it| it.facts()))
        {
            let start = self.request(|reply| Command::RunHere {
                spec: spec.clone(),
                is_quiet: placement.is_quiet(),
                reply,
            });
            let has_started = match timeout(POLL_GRANT_TIMEOUT, start).await {
                Ok(answer) => answer?.is_ok_and(|it| it.uuid == run),
                Err(_) => false,
            };
            // The answer can come just before the start, in the same turn of the control loop.
            if has_started && self.client.has_poll_claim(name, run) {
                self.read(|_| ()).await?;
            }
            if has_started && !self.client.has_poll_claim(name, run) {
                return Some(true);
            }
        }
        self.client.return_poll_claim(name, run).await;
        Some(false)
    }

    /// Releases those claims of earlier polls whose answers were lost. The future completes when the
    /// store has them back. It is absent if there are none.
    pub(super) async fn release_unused_grants(
        &self,
        mut claims: Vec<(Name, Uuid, Epoch)>,
    ) -> Option<Option<impl Future + use<>>> {
        let client = self.client.clone();
        // On the control loop, because that moves a claim to its task.
        self.read(move |control| {
            claims.retain(|(name, run, _)| {
                !client.has_poll_claim(name, *run) && !control.runner.holds(name, *run)
            });
            let release = |(name, run, epoch)| client.release_poll_claim(name, run, epoch);
            (!claims.is_empty()).then(|| join_all(claims.into_iter().map(release)))
        })
        .await
    }
}

impl Control {
    /// The store has news of a run that has not started yet. The task's own claim will learn it.
    pub(super) fn forgo_poll_claim(&self, name: &Name, run: Uuid) {
        self.store_driver.iter().for_each(|it| drop(it.client.return_poll_claim(name, run)));
    }
}
