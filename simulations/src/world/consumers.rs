//! The world's part in the declared consumers: it is their operator, and waits until they stop moving.

use std::time::Duration;

use rand::seq::IteratorRandom;

use super::World;
use crate::consumers::STOPS;
use crate::fabric::nanos;
use crate::host::Order;
use crate::verdict::CONSUMERS_REST;

/// The operator repeats a command this often, until it is accepted.
const REPEAT_EVERY: Duration = Duration::from_secs(5);

impl World<'_> {
    pub(super) fn steer_consumers(&mut self) {
        let is_due = |at| nanos(Duration::from_secs(at)) <= self.now;
        if !self.scenario.consumers.stop_s.is_some_and(is_due) || !self.every(REPEAT_EVERY) {
            return;
        }
        for (name, stop) in STOPS {
            let told = self.site.told();
            let is_stopped = told.consumers.stopped.contains_key(name);
            let is_owed = is_stopped == told.mended && !told.consumers.continued.contains_key(name);
            drop(told);
            if is_owed && let Some(host) = self.running().into_iter().choose(&mut self.rng) {
                self.site.order(&host, Order::Steer { name, stop });
            }
        }
    }

    pub(super) fn are_consumers_at_rest(&self) -> bool {
        let since = self.site.told().consumers.moved_at.max(self.timeline.mended);
        self.scenario.consumers.count == 0 || self.now > since + nanos(CONSUMERS_REST)
    }
}
