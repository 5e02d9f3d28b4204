//! A replacing registration ends the earlier one, also if the two meet only after a partition.

use super::{Circumstances, Invariant, Verdict, pairs, seconds};
use crate::fabric::nanos;
use crate::observer::Span;

/// Looks at every pair of holders of one name, whose spans these are in order.
pub(super) fn judge(verdict: &mut Verdict, spans: &[Span], around: &Circumstances<'_>) {
    verdict.held(Invariant::N6, spans.len() as u64);
    // A call can wait this long for a silent peer, so calls that return closer together have no order.
    let concurrent = nanos(around.timing.convergence()) + around.taking_in();
    for pair in pairs(spans) {
        let (earlier, later) = (pair.one, pair.other);
        let told = pair.start + around.taking_in();
        let deadline = match around.explained(&pair, &earlier.life.host, &later.life.host) {
            Some(window) => window.healed.map(|at| told.max(at + around.after_heal(&window))),
            // A partition can also begin before the earlier holder is told.
            None => around.reach.is_whole_between(pair.start, told).then_some(told),
        };
        let Some(deadline) = deadline else { continue };
        verdict.check(Invariant::N6, pair.stop <= deadline, || {
            format!("{pair}, and one had to stop by {}", seconds(deadline))
        });
        let key = (later.task.clone(), later.life.clone(), later.epoch);
        let is_third = |span: &&Span| !std::ptr::eq(*span, earlier) && !std::ptr::eq(*span, later);
        let is_near = |span: &Span| span.start < deadline + concurrent && span.stop > later.start;
        let is_ordered = earlier.start + concurrent < later.start
            && !around.timeline.stood_still(&later.life.host, earlier.start, later.start);
        if is_ordered && !spans.iter().filter(is_third).any(is_near) {
            let has_lost = around.told.displaced.contains(&key) && earlier.stop > deadline;
            verdict.check(Invariant::N6, !has_lost, || format!("{pair}, and the earlier one won"));
        }
    }
}
