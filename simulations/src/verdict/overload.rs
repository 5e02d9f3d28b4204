//! A CPU limit makes a cluster slower, and nothing else. L4, H4 and V5 check copies, repeated steps and drains as usual.

use super::{Circumstances, Invariant, Verdict, seconds};
use crate::scenario::FaultKind;

/// Checks that no live node is declared dead and no state is lost, if no other fault could explain that.
pub(super) fn judge(verdict: &mut Verdict, around: &Circumstances<'_>) {
    let Circumstances { timeline, told, .. } = around;
    let is_throttled = timeline.happenings.iter().any(|fault| fault.kind == FaultKind::Throttle);
    if !is_throttled || !around.orderly() {
        return;
    }
    for process in &timeline.processes {
        let life = process.from..process.until.unwrap_or(timeline.end);
        let mut silent = told.missed.iter().filter(|it| it.silent && it.host == process.host);
        let missed = silent.find(|it| life.contains(&it.at));
        let missed =
            missed.map(|it| format!("{} declared {} dead at {}", it.by, it.host, seconds(it.at)));
        verdict.check(Invariant::S3, missed.is_none(), || missed.unwrap_or_default());
    }
    verdict.check(Invariant::V3, told.lost.is_empty(), || {
        format!("nodes reported the states of {} tasks as lost", told.lost.len())
    });
}
