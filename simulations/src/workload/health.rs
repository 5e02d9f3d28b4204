//! Which promises the faults suspend, and for how long.

use super::{PATIENCE, SECOND};
use crate::fabric::Nanos;
use crate::scenario::FaultKind;
use crate::timeline::{Happening, Timeline};

/// After a crash every healthy task runs again within this time, also after a second crash.
const AFTER_CRASH: Nanos = 30 * SECOND;
/// Copies have met, and the store has been asked again, this long after a fault has ended.
const RECOVERY: Nanos = 20 * SECOND;

/// The state of the cluster's surroundings. Only the world's own faults count, and nothing that the
/// library does: a cluster that is slow to recover is judged.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Health {
    /// Since when all nodes are ready and no fault is in effect. Rules about time apply only then.
    pub(super) calm_since: Option<Nanos>,
    /// No fault is in effect, other than drains that leave some node running.
    pub(super) is_clean: bool,
    /// Nodes may take each other for dead, so tasks and the queue may have two copies.
    pub(super) is_partitioned: bool,
    /// The cause of that is the network, and not only a stalled process.
    pub(super) is_split: bool,
    /// A failover is about to lose what the store accepts, or has just done so.
    pub(super) store_forgets: bool,
    /// The store does not answer one node, or any.
    pub(super) is_store_away: bool,
    /// All nodes have drained, and not all are back.
    is_stopped: bool,
    /// The last time at which that was so.
    stopped_at: Option<Nanos>,
}

impl Health {
    pub(super) fn update(&mut self, now: Nanos, timeline: &Timeline, ready: usize, nodes: usize) {
        let all_ready = ready == nodes;
        let in_effect = |fault: &&Happening| recovered(fault).is_none_or(|at| now < at);
        let faults: Vec<&Happening> = timeline.happenings.iter().filter(in_effect).collect();
        let is_calm = all_ready && faults.is_empty();
        self.calm_since = is_calm.then(|| self.calm_since.unwrap_or(now));
        let drains = faults.iter().any(|fault| fault.kind == FaultKind::Drain);
        self.is_stopped = !all_ready && (self.is_stopped || (drains && ready == 0));
        self.stopped_at = self.is_stopped.then_some(now).or(self.stopped_at);
        self.is_clean =
            !self.is_stopped && faults.iter().all(|fault| fault.kind == FaultKind::Drain);
        self.is_partitioned = faults.iter().any(|fault| partitions(fault.kind));
        let stalls = |kind| matches!(kind, FaultKind::Pause | FaultKind::Suspend);
        self.is_split = faults.iter().any(|fault| partitions(fault.kind) && !stalls(fault.kind));
        self.store_forgets = faults.iter().any(|fault| fault.kind == FaultKind::Failover);
        self.is_store_away = faults.iter().any(|fault| {
            // A request that was sent just before the store's return has yet to time out.
            fault.kind == FaultKind::StoreAway && fault.until.is_none_or(|at| now < at + 5 * SECOND)
        });
    }

    /// Whether the nodes may still be sharing out the tasks that they resumed after a full stop.
    pub(super) fn may_spread(&self, now: Nanos) -> bool {
        self.stopped_at.is_some_and(|at| now < at + 60 * SECOND)
    }

    /// Whether the cluster has been calm from `time` until now.
    pub(super) fn is_calm_since(&self, time: Nanos) -> bool {
        self.calm_since.is_some_and(|since| since <= time)
    }
}

/// When the rules about time apply again. They add [`PATIENCE`] to that.
fn recovered(fault: &Happening) -> Option<Nanos> {
    Some(match fault.kind {
        FaultKind::Crash => fault.from + AFTER_CRASH - PATIENCE,
        // Until its successor is ready, not all nodes are.
        FaultKind::Drain | FaultKind::Deploy => fault.from + SECOND,
        FaultKind::Failover => fault.until? + 5 * SECOND,
        _ => fault.until? + RECOVERY,
    })
}

pub(super) const fn partitions(kind: FaultKind) -> bool {
    use FaultKind::{BlackHole, Cut, CutOneWay, Pause, Reject, Suspend, Weather};
    matches!(kind, BlackHole | Cut | CutOneWay | Reject | Pause | Suspend | Weather)
}
