//! Reads the rows for the core's review of the claims that a broken link may have left behind.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::poller::Poller;
use crate::node::control::Control;
use crate::node::shared::control_loop::ControlLoop;
use crate::node::wire::question::Question;
use crate::registry::Entry;
use crate::rules::claim::Claim;
use crate::rules::ids::SessionId;
use crate::rules::interface::Event;
use crate::rules::rows::stale::{ClaimReview, ROW_READ_INTERVAL, ReviewOutcome};
use crate::store::client::session_text;

impl Poller {
    /// Compares the claims of these sessions with their rows.
    pub(super) async fn review_claims(self, sessions: BTreeSet<SessionId>) -> Option<()> {
        let begin = |it: Claim| {
            Some((ClaimReview::begin(it.run.uuid, session_text(&it.session), &it.phase)?, it))
        };
        let reviews = self.read(move |control| {
            let claims = sessions.iter().flat_map(|it| control.machine.store_claims_of(it));
            claims.filter_map(begin).collect::<Vec<_>>()
        });
        let mut open = reviews.await?;
        loop {
            let reads =
                join_all(open.drain(..).map(|(review, claim)| self.read_row(review, claim)));
            for (verdict, claim) in reads.await {
                match verdict {
                    ReviewOutcome::Keep => {}
                    ReviewOutcome::Drop => {
                        self.read(|it| it.overrule_claim(claim)).await?;
                    }
                    ReviewOutcome::ReadAgain(review) => open.push((review, claim)),
                }
            }
            if open.is_empty() {
                return Some(());
            }
            sleep(ROW_READ_INTERVAL).await;
        }
    }

    async fn read_row(&self, review: ClaimReview, claim: Claim) -> (ReviewOutcome, Claim) {
        let row = loop {
            match self.client.describe(&claim.name).await {
                Ok(row) => break row.map(|it| it.facts()),
                Err(_) => sleep(ROW_READ_INTERVAL).await,
            }
        };
        let winner =
            self.shared_state.registry.get(&claim.name).map(|it| session_text(&it.session));
        (review.judge(row.as_ref(), winner.as_deref()), claim)
    }
}

impl Control {
    /// Drops the peer's claim that `entry` shows, unless the entry has changed since it was read.
    pub(super) fn overrule(&mut self, entry: &Entry) {
        if self.shared_state.registry.get(&entry.name).as_ref() == Some(entry)
            && let Some(claim) = self.machine.claim_of(&entry.session, &entry.name)
        {
            self.overrule_claim(claim.clone());
        }
    }

    /// Drops a peer's claim, and asks the peer to publish it again if it still holds. A failover of the store can
    /// bring back a row from before the claim.
    fn overrule_claim(&mut self, claim: Claim) {
        let (owner, question) = (claim.session.clone(), Question::Reveal(Some(claim.name.clone())));
        self.feed(Event::ClaimOverruled(Box::new(claim)));
        if owner != self.me {
            // The claim comes by gossip, so the reply does not matter.
            let _ = self.inquire(&owner, question, oneshot::channel().0);
        }
    }

    /// Notes that a peer's link is back after a break, so that the poller reviews its claims.
    pub(crate) fn doubt_claims_of(&mut self, session: &SessionId) {
        if let Some(driver) = &mut self.store_driver {
            driver.relinked.insert(session.clone());
        }
    }

    /// Returns the sessions whose claims await a review, and forgets them.
    pub(super) fn take_relinked(&mut self) -> BTreeSet<SessionId> {
        self.store_driver.as_mut().map(|it| std::mem::take(&mut it.relinked)).unwrap_or_default()
    }
}
