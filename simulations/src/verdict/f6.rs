//! The store accepts no write of an older owner after one of a newer, and gives no token twice. While all nodes reach it,
//! no task runs twice.

use handover::Mode;

use super::{Circumstances, Invariant, Verdict, seconds};
use crate::scenario::FaultKind;

pub(super) fn judge(verdict: &mut Verdict, around: &Circumstances<'_>) {
    let of_nodes = [
        FaultKind::Cut,
        FaultKind::CutOneWay,
        FaultKind::Reject,
        FaultKind::BlackHole,
        FaultKind::Crash,
        FaultKind::PowerOff,
        FaultKind::Drain,
    ];
    let is_reached = around.timeline.happenings.iter().all(|fault| of_nodes.contains(&fault.kind));
    if around.mode == Mode::External && is_reached {
        let twice = verdict
            .overlaps
            .first()
            .map(|it| format!("{} ran twice at {}", it.task, seconds(it.start)));
        verdict.check(Invariant::F6, twice.is_none(), || twice.unwrap_or_default());
    }
    for (task, tokens) in around.accepted {
        for (before, token) in tokens.iter().zip(tokens.iter().skip(1)) {
            verdict.check(Invariant::F6, token.epoch > before.epoch, || {
                format!("the store accepted {token:?} for {task} after {before:?}")
            });
        }
    }
}
