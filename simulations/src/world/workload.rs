//! The world's part in a workload: it reports faults to the model, and passes on the client's requests.

use super::{LOOK_EVERY, World};
use crate::host::Order;
use crate::observer::Life;

impl World<'_> {
    /// Called in each tick, before the machines run. The model learns of a fault at once.
    pub(super) fn drive_workload(&mut self, has_acted: bool) {
        let is_time = self.every(LOOK_EVERY);
        let Some(workload) = self.site.workload.as_ref().filter(|_| is_time || has_acted) else {
            return;
        };
        let alive: Vec<Life> = self.running().iter().filter_map(|it| self.site.life(it)).collect();
        let is_ready = |life: &&Life| {
            // A host keeps the life of its last process until the next one has had its first turn.
            let process = self.timeline.process(&life.host, life.number);
            process.is_some_and(|process| process.until.is_none())
                && self.site.told().ready.contains(life)
                && !self.timeline.is_draining(&life.host)
        };
        workload.observe(&self.timeline, alive.iter().filter(is_ready).cloned().collect());
        if is_time {
            for (life, request) in workload.tick(&alive, &mut self.rng) {
                self.site.order(&life.host, Order::Request(Box::new(request)));
            }
        }
    }
}
