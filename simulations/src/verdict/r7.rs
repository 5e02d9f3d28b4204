//! No finished run is born anew.

use super::{Circumstances, Invariant, Verdict, seconds};
use crate::fabric::{Nanos, nanos};
use crate::observer::{Life, Record};
use crate::scenario::FaultKind;

/// Looks at every task that was carried out to its end more than once: where work was lost or nodes were cut off, whether
/// whoever began it last could know of its end.
pub(super) fn judge(verdict: &mut Verdict, record: &Record, around: &Circumstances<'_>) {
    let leases = record.leases();
    for (task, done) in &record.done {
        let Some(first) = done.first() else { continue };
        // An end counts once the store has it.
        let mut near =
            around.timeline.between(first.0, first.0 + nanos(around.timing.silence_floor));
        if near.any(|fault| matches!(fault.kind, FaultKind::StoreAway | FaultKind::Failover)) {
            continue;
        }
        let again = done.iter().skip(1).find(|(at, life)| {
            let its = leases.iter().filter(|span| span.task == *task && span.life == *life);
            let began = its.map(|span| span.start).filter(|start| start <= at).max();
            around.orderly() || began.is_some_and(|began| is_known(first, began, around))
        });
        verdict.check(Invariant::R7, again.is_none(), || {
            let times: Vec<String> =
                done.iter().map(|(at, life)| format!("{life} at {}", seconds(*at))).collect();
            format!("{task} was carried out to its end more than once: {}", times.join(", "))
        });
    }
}

/// Whether everybody knows of an end at a later time: all could speak to each other since, and who knew it lives on, or
/// its disk does.
fn is_known((ended, by): &(Nanos, Life), at: Nanos, around: &Circumstances<'_>) -> bool {
    let told = ended + nanos(around.timing.silence_floor);
    let disks = [FaultKind::DiskFull, FaultKind::DiskFails, FaultKind::DiskSlow, FaultKind::Damage];
    let stalls = [FaultKind::Pause, FaultKind::Suspend, FaultKind::Freeze, FaultKind::Weather];
    let (mut since, mut ever) =
        (around.timeline.between(*ended, at), around.timeline.between(0, at));
    let lives_on = around
        .timeline
        .processes
        .iter()
        .any(|process| process.from <= *ended && process.until.is_none_or(|until| until >= at));
    told <= at
        && at < ended + nanos(around.timing.retention)
        && around.ended(by).is_none_or(|until| until >= told)
        && around.shared_ids.is_empty()
        && around.reach.is_whole_between(*ended, at)
        && !since.any(|fault| stalls.contains(&fault.kind))
        && (lives_on || around.disks && !ever.any(|fault| disks.contains(&fault.kind)))
}
