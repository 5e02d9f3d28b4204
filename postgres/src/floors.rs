//! The places at which polls continue their search while the queue's head is full of dead rows.
//!
//! An old snapshot prevents vacuum, so every task that starts leaves a dead index entry in front of
//! the waiting tasks. Once a search has read many of these, the next searches begin where it ended.
//! They miss tasks that belong further ahead, so a full search follows within two seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use handover::tasks::Kind;
use tokio::time::Instant;

/// A search that reads fewer dead entries costs less than the rest of its poll.
const MANY_DEAD: u64 = 5000;
/// This is about twenty times the cost of reading one dead entry.
const DELAY_PER_DEAD_ENTRY: Duration = Duration::from_micros(4);
const MAX_DELAY: Duration = Duration::from_secs(2);
/// Transactions commit in another order than they draw numbers, so a search begins a little earlier.
const OVERLAP: i64 = 500;

#[derive(Default)]
pub(crate) struct Floors {
    /// The priority and the number of the last task that was assigned, for each kind.
    last: BTreeMap<Kind, (i32, i64)>,
    next_full_search: Option<Instant>,
}

impl Floors {
    /// Returns the time until the next full search, unless the next search is a full one.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        self.next_full_search?.checked_duration_since(Instant::now())
    }

    /// Returns the priority and the number at which the search for a kind begins.
    pub(crate) fn of(&self, kind: &Kind) -> Option<(i32, i64)> {
        self.last.get(kind).map(|(priority, number)| (*priority, number.saturating_sub(OVERLAP)))
    }

    pub(crate) fn note_assigned(&mut self, kind: &Kind, priority: i32, number: i64) {
        self.last.insert(kind.clone(), (priority, number));
    }

    pub(crate) fn note_full_search(&mut self, dead: u64) {
        let pause = DELAY_PER_DEAD_ENTRY.saturating_mul(dead.try_into().unwrap_or(u32::MAX));
        self.next_full_search = (dead >= MANY_DEAD).then(|| Instant::now() + pause.min(MAX_DELAY));
    }
}
