//! A drain begins with an offer and a commit of every task, and gossip then spreads a claim for each
//! offer. A task that stopped meanwhile would wait behind all that work, so transfers are paused
//! (Rule 18).

use std::time::Duration;

use crate::io::Action;
use crate::machine::Env;
use crate::time::Time;

/// A peer answers this many offers within a few milliseconds.
const FEW: usize = 32;
/// Transfers resume this long after the last offer or answer of a burst. Gossip has spread the
/// claims by then, and answers that are still missing may never come.
const AFTERMATH: Duration = Duration::from_millis(300);

/// An estimate of the offers that peers have yet to answer. A wrong count only costs time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Burst {
    offers: usize,
    /// Set while transfers are paused.
    paused_until: Option<Time>,
}

impl Env {
    pub(crate) fn note_offer(&mut self) {
        self.burst.offers += 1;
        self.prolong_burst();
    }

    pub(crate) fn note_offer_reply(&mut self) {
        self.prolong_burst();
        self.burst.offers = self.burst.offers.saturating_sub(1);
    }

    pub(crate) fn tick_burst(&mut self) {
        let has_ended = self.burst.paused_until.is_none_or(|until| until <= self.now.at);
        if has_ended && std::mem::take(&mut self.burst).paused_until.is_some() {
            self.push(Action::PauseTransfers(false));
        }
    }

    fn prolong_burst(&mut self) {
        let until = self.now.at + AFTERMATH;
        if self.burst.offers > FEW && self.burst.paused_until.replace(until).is_none() {
            self.push(Action::PauseTransfers(true));
        }
    }
}
