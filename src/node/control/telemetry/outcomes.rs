//! Counts the ends and the failed attempts of this node's tasks.

use crate::node::control::Control;
use crate::node::shared::metrics;
use crate::node::shared::samples::minute_of;
use crate::rules::ids::{Kind, Name};
use crate::rules::interface::Outcome;
use crate::store::Stats;

impl Control {
    pub(in crate::node) fn count_end(&self, name: &Name, outcome: &Outcome) {
        let finished = u64::from(matches!(outcome, Outcome::Done(_)));
        let failed = u64::from(matches!(outcome, Outcome::Failed(_)));
        let stats = Stats { finished, failed, ..Stats::default() };
        self.machine.own_task(name).inspect(|own| self.count(own.kind(), stats));
    }

    /// Also creates each kind's counters at zero, without which an alert would miss the first failure.
    pub(in crate::node) fn count_failed_attempts(&self) {
        for (kind, meter) in self.runner.meters() {
            self.count(
                kind,
                Stats { failed_attempts: meter.take_failed_attempts(), ..Stats::default() },
            );
        }
    }

    fn count(&self, kind: &Kind, stats: Stats) {
        if !kind.is_internal() {
            metrics::outcomes(kind, &stats);
            self.shared_state.samples.add(kind, minute_of(self.clock.wall_ms()), stats);
        }
    }
}
