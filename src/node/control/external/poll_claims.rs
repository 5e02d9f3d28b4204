//! Starts the runs that a poll has claimed, and returns the claims that no task uses (Rule 30).

use futures_util::future::join_all;
use tokio::time::timeout;
use uuid::Uuid;

use super::feeder::Feeder;
use crate::node::control::Control;
use crate::node::shared::command::Command;
use crate::rules::claim::Spec;
use crate::rules::ids::{Kind, Name};
use crate::rules::lease::Epoch;
use crate::rules::time::Time;
use crate::store::client::poll_claims::FRESH;

impl Feeder {
    /// Starts a run on this node, if its poll has claimed it. Returns whether its task has taken the
    /// claim. Otherwise the store has the claim back, and any node can start the run.
    pub(super) async fn start_claimed(&self, spec: &Spec, polled: Time) -> Option<bool> {
        let (name, run) = (&spec.name, spec.run.uuid);
        if !self.client.has_poll_claim(name, run) {
            return Some(false);
        }
        let known = self.board.registry.get(name);
        if self.clock.boot().since(polled) < FRESH
            && known.is_none_or(|it| it.run.uuid < run && it.state.is_ended())
        {
            let start = self.request(|reply| Command::RunHere { spec: spec.clone(), reply });
            let has_started = match timeout(FRESH, start).await {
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
    pub(super) async fn release_lost_claims(
        &self,
        mut claims: Vec<(Name, Uuid, Epoch)>,
    ) -> Option<Option<impl Future + use<>>> {
        if claims.is_empty() {
            return Some(None);
        }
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
    /// The number of runs of a kind that the next poll may claim.
    pub(super) fn share_of_poll(&self, kind: &Kind) -> usize {
        let stored = self.external.as_ref().filter(|_| !self.shedding.delays_starts());
        stored.map_or(0, |it| self.machine.share_of_poll(kind, it.client.short_ends(kind)))
    }

    /// The store has news of a run that has not started yet. The task's own claim will learn it.
    pub(super) fn forgo_poll_claim(&self, name: &Name, run: Uuid) {
        self.external.iter().for_each(|it| drop(it.client.return_poll_claim(name, run)));
    }
}
