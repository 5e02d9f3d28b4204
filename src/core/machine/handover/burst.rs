//! A drain begins with an offer and a commit of every task. A task that stopped then would wait
//! behind all those messages, so transfers are paused until the peers have answered (Rule 18).

use std::time::Duration;

use super::Env;
use crate::rules::io::Action;
use crate::rules::time::Time;

/// A peer answers this many messages within a few milliseconds.
const FEW: usize = 32;
/// Answers that are still missing this long after the last offer or its answer may never come.
const PATIENCE: Duration = Duration::from_millis(300);

/// An estimate of what peers have yet to answer. A wrong count costs time and nothing else.
#[derive(Clone, Debug, Default)]
pub(super) struct Burst {
    offers: usize,
    /// Counted while transfers are paused.
    checkpoints: usize,
    /// When an offer was last sent or answered.
    active: Time,
    pauses: bool,
}

impl Env {
    pub(super) fn note_offer(&mut self) {
        self.burst.offers += 1;
        self.burst.active = self.now.at;
        if self.burst.offers > FEW && !std::mem::replace(&mut self.burst.pauses, true) {
            self.push(Action::PauseTransfers(true));
        }
    }

    pub(super) fn note_offer_reply(&mut self) {
        if self.burst.offers > 0 {
            self.burst.offers -= 1;
            self.burst.active = self.now.at;
        }
        self.end_answered_burst();
    }

    pub(super) fn note_checkpoint(&mut self) {
        self.burst.checkpoints += usize::from(self.burst.pauses);
    }

    pub(super) fn note_checkpoint_reply(&mut self) {
        self.burst.checkpoints = self.burst.checkpoints.saturating_sub(1);
        self.end_answered_burst();
    }

    pub(super) fn tick_burst(&mut self) {
        if self.now.at.since(self.burst.active) >= PATIENCE {
            self.end_burst();
        }
    }

    fn end_answered_burst(&mut self) {
        if self.burst.pauses && self.burst.offers == 0 && self.burst.checkpoints <= FEW {
            self.end_burst();
        }
    }

    fn end_burst(&mut self) {
        if std::mem::take(&mut self.burst).pauses {
            self.push(Action::PauseTransfers(false));
        }
    }
}
