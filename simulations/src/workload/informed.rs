//! Which processes know of the jobs that have ended, or could ask a process that does (Rule 32).

use std::collections::BTreeSet;

use super::GOSSIP;
use super::health::partitions;
use crate::fabric::Nanos;
use crate::observer::Life;
use crate::timeline::Timeline;

/// The model records ends only in a calm cluster, where every process learns of them. So only a
/// process that starts later, behind a partition or after all others have gone, can miss one.
#[derive(Debug, Default)]
pub(super) struct Informed(BTreeSet<Life>);

impl Informed {
    pub(super) fn update(
        &mut self,
        now: Nanos,
        timeline: &Timeline,
        ready: &BTreeSet<Life>,
        is_calm: bool,
    ) {
        // After a heal, the sides take a moment to find each other.
        let faults = || {
            timeline
                .happenings
                .iter()
                .filter(|it| partitions(it.kind) && it.until.is_none_or(|at| now < at + GOSSIP))
        };
        let is_cut = |a: &Life, b: &Life| {
            faults()
                .flat_map(|it| &it.unheard)
                .any(|(x, y)| [(x, y), (y, x)].contains(&(&a.host, &b.host)))
        };
        for life in ready {
            if is_calm || self.0.intersection(ready).any(|other| !is_cut(life, other)) {
                self.0.insert(life.clone());
            }
        }
    }

    pub(super) fn contains(&self, life: &Life) -> bool {
        self.0.contains(life)
    }
}
