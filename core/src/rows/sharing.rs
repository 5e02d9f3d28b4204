//! Leaves a share of the work to the workers to which this node has no link.
//!
//! No task can move to those workers later. The store wakes all of them at once, so each takes a
//! burst in small rounds. The rounds grow with the recent intake, so a steady load is not delayed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::KindCapacity;
use crate::ids::Kind;
use crate::time::Time;

pub(super) const ROUND: Duration = Duration::from_millis(50);
/// A round takes one run, and another for every so many that the node took within [`RECENT`].
const RECENT_PER_RUN: usize = 5;
const RECENT: Duration = Duration::from_secs(1);
/// Short runs do not matter for the balance, so the end of each allows this many more.
const PER_SHORT_END: usize = 4;
/// A node answers a notification this much later for each busy task, up to a round.
const DELAY_PER_TASK: Duration = Duration::from_millis(1);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Sharing {
    /// The beginnings of each kind's recent rounds, with the numbers of runs taken.
    rounds: BTreeMap<Kind, VecDeque<(Time, usize)>>,
    /// The kinds of which the poll asks for fewer runs than the node could take.
    limited: BTreeSet<Kind>,
}

impl Sharing {
    /// Lowers the slots of these kinds, but not to 0, which would say that the node is full.
    pub(super) fn limit<'a>(
        &mut self,
        now: Time,
        shared: impl Iterator<Item = &'a mut KindCapacity>,
    ) {
        self.limited.clear();
        for KindCapacity { kind, slots, short_ends, .. } in shared {
            let within = |age| -> usize {
                let rounds = self.rounds.get(kind).into_iter().flatten();
                rounds.filter(|(began, _)| now.since(*began) < age).map(|(_, runs)| runs).sum()
            };
            let left = (within(RECENT) / RECENT_PER_RUN).saturating_sub(within(ROUND));
            let most = 1 + left + *short_ends * PER_SHORT_END;
            if most < *slots {
                *slots = most;
                self.limited.insert(kind.clone());
            }
        }
    }

    /// Counts a run that the node has taken.
    pub(super) fn record(&mut self, now: Time, kind: &Kind) {
        let rounds = self.rounds.entry(kind.clone()).or_default();
        if let Some((_, runs)) = rounds.back_mut().filter(|(began, _)| now.since(*began) < ROUND) {
            *runs += 1;
        } else {
            rounds.retain(|(began, _)| now.since(*began) < RECENT);
            rounds.push_back((now, 1));
        }
    }

    /// Whether further runs of the kind have to wait for the next round.
    pub(super) fn limits(&self, kind: &Kind) -> bool {
        self.limited.contains(kind)
    }

    pub(super) fn limits_any(&self) -> bool {
        !self.limited.is_empty()
    }
}

/// How long a node with so many busy slots waits, so that less busy workers answer a notification first.
pub fn delay_for_others(busy_slots: u32) -> Duration {
    DELAY_PER_TASK.saturating_mul(busy_slots).min(ROUND)
}
