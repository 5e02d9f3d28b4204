//! The world's part in a workload: it reports faults to the model, and passes on the client's requests.

use super::faults::Act;
use super::{LOOK_EVERY, World};
use crate::host::Order;
use crate::observer::Life;
use crate::workload::Workload;

impl World<'_> {
    /// Called in each tick, before the machines run. The model learns of a fault at once.
    pub(super) fn drive_workload(&mut self, has_acted: bool) {
        let Some(workload) = self.site.workload.clone() else { return };
        let is_time = self.every(LOOK_EVERY);
        let mut requests = Vec::new();
        if is_time || has_acted || workload.awaits_node() {
            let alive = self.report_faults(&workload);
            if is_time {
                let mut faults = self.agenda.iter().filter(|(_, act)| matches!(act, Act::Fault(_)));
                let next_fault = faults.next().map(|((at, _), _)| *at);
                requests = workload.tick(&alive, next_fault, &mut self.rng);
            }
        }
        for (life, request) in requests.into_iter().chain(workload.aim()) {
            self.site.order(&life.host, Order::Request(Box::new(request)));
        }
    }

    /// Returns the processes that are alive.
    fn report_faults(&self, workload: &Workload) -> Vec<Life> {
        let alive: Vec<Life> = self.running().iter().filter_map(|it| self.site.life(it)).collect();
        let is_ready = |life: &&Life| {
            // A host keeps the life of its last process until the next one has had its first turn.
            let process = self.timeline.process(&life.host, life.number);
            process.is_some_and(|process| process.until.is_none())
                && self.site.told().ready.contains(life)
                && !self.timeline.is_draining(&life.host)
        };
        workload.observe(&self.timeline, alive.iter().filter(is_ready).cloned().collect());
        alive
    }
}
