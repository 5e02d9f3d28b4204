//! Drops the claims that a broken link has left behind (Rule 32).
//!
//! A claim can arrive over a link ahead of gossip. If the link then breaks and the run ends or falls
//! asleep, this node gets no tombstone, and gossip retracts no claim that it has never shown. The node
//! would look for the task in the wrong place, and could not put it to sleep itself. It would also take
//! an ended run over when its owner leaves, and repeat it if the store has deleted its row by then.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::feeder::Feeder;
use crate::node::control::Control;
use crate::registry::{Entry, TaskState};
use crate::rules::claim::{Claim, Phase};
use crate::rules::ids::SessionId;
use crate::rules::io::Event;
use crate::store::Status;
use crate::store::client::session_text;

/// The time between two reads of a row. Meanwhile a run that has just started gets its row, and the
/// news of one that has just ended arrives. Also the wait after a read has failed.
const BETWEEN_READS: Duration = Duration::from_secs(2);
/// How often a row is read at most, while its task is on its way to another node.
const READS: usize = 5;

/// The result of comparing a claim with its task's row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Current,
    Unclear,
    Stale,
}

impl Feeder {
    /// Compares the claims of these sessions with their rows.
    pub(super) async fn review_claims(self, sessions: BTreeSet<SessionId>) -> Option<()> {
        let claims = self.read(move |control| {
            let claims = sessions.iter().flat_map(|it| control.machine.external_claims_of(it));
            claims.filter(|claim| may_be_left_behind(&claim.phase)).collect::<Vec<_>>()
        });
        let mut open: Vec<_> = claims.await?.into_iter().map(|it| (it, Verdict::Unclear)).collect();
        for _ in 0..READS {
            let verdicts = join_all(open.iter().map(|(claim, _)| self.judge(claim))).await;
            for ((claim, before), now) in std::mem::take(&mut open).into_iter().zip(verdicts) {
                match (before, now) {
                    (_, Verdict::Current) => {}
                    (Verdict::Stale, Verdict::Stale) => self.drop_claim(claim).await?,
                    _ => open.push((claim, now)),
                }
            }
            if open.is_empty() {
                break;
            }
            sleep(BETWEEN_READS).await;
        }
        Some(())
    }

    async fn judge(&self, claim: &Claim) -> Verdict {
        let row = loop {
            match self.client.describe(&claim.name).await {
                Ok(row) => break row,
                Err(_) => sleep(BETWEEN_READS).await,
            }
        };
        let Some(row) = row else { return Verdict::Stale };
        if row.run != claim.run.uuid {
            return if row.run > claim.run.uuid { Verdict::Stale } else { Verdict::Current };
        }
        let owner = self.board.registry.get(&claim.name).map(|it| session_text(&it.session));
        match row.session {
            _ if row.status.is_ended() || matches!(row.status, Status::Sleeping(_)) => {
                Verdict::Stale
            }
            Some(keeper) if keeper == session_text(&claim.session) => Verdict::Current,
            Some(keeper) if Some(&keeper) == owner.as_ref() => Verdict::Stale,
            _ => Verdict::Unclear,
        }
    }

    /// Drops another node's claim, unless it has changed meanwhile.
    async fn drop_claim(&self, claim: Claim) -> Option<()> {
        self.read(move |control| {
            if control.machine.claim_of(&claim.session, &claim.name) == Some(&claim) {
                let changes = vec![(claim.name, None)];
                control.feed(Event::Claims { of: claim.session, changes });
            }
        })
        .await
    }

    /// Drops another node's claim of a run that has slept or ended in the store, unless the claim
    /// has changed since `entry` was read.
    pub(super) async fn forget_claim(&self, entry: Entry) -> Option<()> {
        self.read(move |control| {
            if control.board.registry.get(&entry.name).as_ref() == Some(&entry) {
                let changes = vec![(entry.name, None)];
                control.feed(Event::Claims { of: entry.session, changes });
            }
        })
        .await
    }
}

impl Control {
    /// Notes that a peer's link is back after a break, so that the feeder reviews its claims.
    pub(crate) fn doubt_claims_of(&mut self, session: &SessionId) {
        if let Some(stored) = self.external.as_mut().filter(|it| it.client.has_ledger()) {
            stored.relinked.insert(session.clone());
        }
    }

    /// Returns the sessions whose claims await a review, and forgets them.
    pub(super) fn take_relinked(&mut self) -> BTreeSet<SessionId> {
        self.external.as_mut().map(|it| std::mem::take(&mut it.relinked)).unwrap_or_default()
    }
}

pub(super) const fn is_on_node(state: TaskState) -> bool {
    matches!(state, TaskState::Starting | TaskState::Running)
}

/// Whether a claim in this phase ends with its run's sleep or end, and is no part of a handover.
const fn may_be_left_behind(phase: &Phase) -> bool {
    matches!(phase, Phase::Claimed | Phase::Recovering | Phase::Running | Phase::Released)
}
