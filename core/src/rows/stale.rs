//! Finds the claims that a broken link has left behind (Rule 32).
//!
//! A claim can arrive over a link ahead of gossip. If the link then breaks and the run ends or falls asleep, this node
//! never learns of it, because gossip retracts no claim that it has never shown. The node would look for the task in
//! the wrong place, and could not put it to sleep itself. It would also take an ended run over when its owner leaves,
//! and repeat it if the store has deleted its row by then.

use std::time::Duration;

use uuid::Uuid;

use super::Row;
use crate::claim::Phase;

/// The time between two reads of a row, also after a failed read. It is long enough for a run that has just started to
/// get its row, and for the news of a run's end to arrive.
pub const ROW_READ_INTERVAL: Duration = Duration::from_secs(2);
/// The most reads of a row in one review. A row can stay inconclusive while its task moves to another node.
const MAX_READS: u8 = 5;

/// The comparison of one peer's claim with its row.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ClaimReview {
    run: Uuid,
    session: String,
    read_count: u8,
    /// The last read contradicted the claim.
    seemed_stale: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum ReviewOutcome {
    /// Keep the claim, and let gossip update it.
    Keep,
    /// The claim is stale: report [`Event::ClaimOverruled`](crate::interface::Event::ClaimOverruled) to the machine.
    Drop,
    /// Read the row again after [`ROW_READ_INTERVAL`].
    ReadAgain(ClaimReview),
}

impl ClaimReview {
    /// Starts a review, except for a claim that is in a handover, or that stays valid after its run sleeps or ends.
    pub fn begin(run: Uuid, session: String, phase: &Phase) -> Option<Self> {
        matches!(phase, Phase::Claimed | Phase::Recovering | Phase::Running | Phase::Released)
            .then_some(Self { run, session, read_count: 0, seemed_stale: false })
    }

    /// Takes one read of the name's row. `winner` is the session whose claim wins in this node's gossip.
    pub fn judge(self, row: Option<&Row>, winner: Option<&str>) -> ReviewOutcome {
        let seems_stale = match row {
            None => true,
            Some(row) if row.run < self.run => return ReviewOutcome::Keep,
            Some(row) if row.run > self.run || row.is_ended || row.is_asleep => true,
            Some(row) if row.session.as_ref() == Some(&self.session) => return ReviewOutcome::Keep,
            Some(row) => winner.is_some() && row.session.as_deref() == winner,
        };
        match self.read_count + 1 {
            _ if seems_stale && self.seemed_stale => ReviewOutcome::Drop,
            MAX_READS => ReviewOutcome::Keep,
            reads => ReviewOutcome::ReadAgain(Self {
                read_count: reads,
                seemed_stale: seems_stale,
                ..self
            }),
        }
    }
}
