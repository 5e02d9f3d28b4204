//! Leaves a share of the work to the workers to which this node has no link.
//!
//! No task can move to those workers later. The store notifies all workers at once, so each fetches a burst of runs in
//! small *rounds*. A round grows with the number of recently fetched runs, so a steady load is not delayed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::KindCapacity;
use crate::ids::Kind;
use crate::time::Time;

pub(super) const ROUND_INTERVAL: Duration = Duration::from_millis(50);
/// A round takes one run, plus one for every this many runs that the node has taken within [`RECENT_WINDOW`].
const INTAKE_DIVISOR: usize = 5;
const RECENT_WINDOW: Duration = Duration::from_secs(1);
/// A run is short if it ends within this time.
pub const SHORT_RUN: Duration = Duration::from_millis(100);
/// Each short run that has ended allows this many more runs in a round, because short runs do not affect the balance.
const RUNS_PER_SHORT_END: usize = 4;
/// A node delays its poll after a notification by this much for each busy task, up to [`ROUND_INTERVAL`].
const DELAY_PER_TASK: Duration = Duration::from_millis(1);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Sharing {
    /// For each kind, the start time of each recent round, and the number of runs taken in it.
    rounds: BTreeMap<Kind, VecDeque<(Time, usize)>>,
    /// The kinds for which the poll asks for fewer runs than the node could take.
    limited_kinds: BTreeSet<Kind>,
}

impl Sharing {
    /// Caps the runs of each kind that the next poll asks for, to leave some for other workers. The cap is never 0, which
    /// would mean that the node is full.
    pub(super) fn limit_slots<'a>(
        &mut self,
        now: Time,
        shared: impl Iterator<Item = &'a mut KindCapacity>,
    ) {
        self.limited_kinds.clear();
        for KindCapacity { kind, slots, short_ends, .. } in shared {
            let within = |age| -> usize {
                let rounds = self.rounds.get(kind).into_iter().flatten();
                rounds.filter(|(began, _)| now.since(*began) < age).map(|(_, runs)| runs).sum()
            };
            let left =
                (within(RECENT_WINDOW) / INTAKE_DIVISOR).saturating_sub(within(ROUND_INTERVAL));
            let most = 1 + left + *short_ends * RUNS_PER_SHORT_END;
            if most < *slots {
                *slots = most;
                self.limited_kinds.insert(kind.clone());
            }
        }
    }

    pub(super) fn record_run(&mut self, now: Time, kind: &Kind) {
        let rounds = self.rounds.entry(kind.clone()).or_default();
        if let Some((_, runs)) =
            rounds.back_mut().filter(|(began, _)| now.since(*began) < ROUND_INTERVAL)
        {
            *runs += 1;
        } else {
            rounds.retain(|(began, _)| now.since(*began) < RECENT_WINDOW);
            rounds.push_back((now, 1));
        }
    }

    /// Whether further runs of the kind have to wait for the next round.
    pub(super) fn is_limited(&self, kind: &Kind) -> bool {
        self.limited_kinds.contains(kind)
    }

    pub(super) fn limits_any(&self) -> bool {
        !self.limited_kinds.is_empty()
    }
}

/// How long a node waits after a notification, so that workers with fewer busy slots poll first.
pub fn delay_for_others(busy_slots: u32) -> Duration {
    DELAY_PER_TASK.saturating_mul(busy_slots).min(ROUND_INTERVAL)
}
