//! A run has the outcome that its cells in the tables of guarantees promise.

use std::collections::BTreeSet;

use super::{Circumstances, Invariant, Overlap, Verdict, seconds};
use crate::fabric::Nanos;
use crate::observer::{Record, Span};
use crate::scenario::Share;

/// The tasks of each side are counted this long before a fault ends.
const BEFORE_END: Nanos = 500_000_000;

pub(super) fn judge(verdict: &mut Verdict, record: &Record, around: &Circumstances<'_>) {
    let (spans, faults) = (record.spans(), &around.timeline.happenings);
    let began = faults.first().map_or(0, |fault| fault.from);
    let ended = faults.first().and_then(|fault| fault.until).unwrap_or(around.timeline.mended);
    let affected: BTreeSet<&str> =
        faults.iter().flat_map(|fault| fault.whom.split(' ').take_while(|it| *it != "|")).collect();
    let is_affected = |span: &Span| affected.contains(span.life.host.as_str());
    let running = |on_affected: bool, at: Nanos| -> BTreeSet<&String> {
        let there = spans.iter().filter(|span| is_affected(span) == on_affected);
        there.filter(|span| span.start < at && at <= span.stop).map(|span| &span.task).collect()
    };
    let takeover = |task: &String| {
        let mut later = spans.iter().filter(|span| span.task == *task && span.start >= began);
        later.find(|span| !is_affected(span)).map_or(around.timeline.end, |span| span.start) - began
    };
    for promise in around.promises {
        let cells = &promise.cells;
        let duplicate = verdict.overlaps.iter().map(Overlap::lasted).max().unwrap_or_default();
        for (what, bounds, longest) in [
            ("takeover", promise.takeover_s, running(true, began).into_iter().map(takeover).max()),
            ("pause", promise.pause_s, verdict.gaps.iter().map(|gap| gap.stop - gap.start).max()),
            ("duplicate", promise.duplicate_s, Some(duplicate)),
        ] {
            let Some([least, most]) = bounds else { continue };
            let holds = longest.is_some_and(|it| (least..=most).contains(&(it as f64 / 1e9)));
            verdict.check(Invariant::G1, holds, || {
                let longest = longest.map_or("none".to_owned(), seconds);
                format!("longest {what}: {longest}, expected {least} to {most} s, for {cells:?}")
            });
        }
        for (on_affected, share) in [(true, promise.affected_run), (false, promise.others_run)] {
            let Some(share) = share else { continue };
            let (before, found) = (
                running(on_affected, began),
                running(on_affected, ended.saturating_sub(BEFORE_END)),
            );
            let holds = match share {
                Share::Nothing => !before.is_empty() && found.is_empty(),
                Share::TheirOwn => !before.is_empty() && found == before,
                Share::Everything => found.len() == around.errands.len(),
            };
            verdict.check(Invariant::G1, holds, || {
                let side = if on_affected { "affected" } else { "other" };
                let (before, found) = (before.len(), found.len());
                format!("the {side} nodes ran {before} tasks and then {found}, expected {share:?}, for {cells:?}")
            });
        }
    }
}
