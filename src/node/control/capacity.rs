//! Keeps the machine informed of the tasks that hold no slot (Rule 29).

use super::Control;
use crate::rules::interface::Event;

/// At most this many claims are marked or unmarked as waiting each second, so that a burst of new
/// tasks does not double its own gossip.
pub(super) const MARKS: usize = 2_000;

impl Control {
    /// Passes on the counts of idle tasks. Call it before the machine decides about new work.
    pub(super) fn count_idle(&mut self) {
        let idle = self.runner.take_idle().filter(|idle| idle != self.machine.idle_counts());
        // In this order, so that no slot of a saturated kind shows as free.
        self.note_saturated_kinds();
        let Some(idle) = idle else { return };
        let reached = self.machine.limits_reached();
        self.feed(Event::IdleCounts(idle));
        if self.machine.limits_reached() < reached {
            self.tell_poller_of_slot();
        }
    }

    fn note_saturated_kinds(&mut self) {
        let (kinds, known) =
            (self.shared_state.throttled.saturated_kinds(), self.machine.saturated_kinds());
        if kinds != *known {
            let has_reopened = !known.is_subset(&kinds);
            self.feed(Event::SaturatedKinds(kinds));
            if has_reopened {
                self.tell_poller_of_slot();
            }
        }
    }

    /// Updates the claims of at most `limit` tasks that have begun or ceased to mostly wait.
    pub(super) fn mark_waiting(&mut self, limit: usize) {
        self.runner.tidy_serving_states();
        for (name, epoch, waits) in self.runner.sample_waits(limit) {
            self.feed(Event::MostlyWaiting { name, epoch, is_waiting: waits });
        }
    }
}
