//! In `quorum` no task runs twice, whatever is cut and whoever stands still; only a machine whose clocks stood still as
//! well goes on for a moment.

use handover::Mode;

use super::{Circumstances, Excuse, Invariant, Pair, Verdict, pairs, seconds};
use crate::fabric::{Nanos, nanos};
use crate::observer::{Record, Span};

/// Looks at every copy that something came in the way of before another node had the task, and at every step.
pub(super) fn judge(
    verdict: &mut Verdict,
    record: &Record,
    spans: &[Span],
    around: &Circumstances<'_>,
) {
    if around.mode != Mode::Quorum {
        return;
    }
    let in_the_way = |s: &Span| {
        around.reach.obstructed(&s.life.host, s.start, s.stop)
            || !around.reach.is_whole_between(s.start, s.stop)
    };
    let goes_on = |s: &Span| spans.iter().any(|next| next.life != s.life && next.start > s.start);
    let of_any = |s: &&Span| (in_the_way(s) || s.idle) && goes_on(s);
    verdict.held(Invariant::F1, spans.iter().filter(of_any).count() as u64);
    let busy: Vec<Span> = spans.iter().filter(|span| !span.idle).cloned().collect();
    // A paused virtual machine sees no gap, and goes on until its peers tell it (A2).
    let allowed = |pair: &Pair<'_>| {
        let after_waking = around.after_waking(pair).map(|rest| pair.start + nanos(rest));
        after_waking.or_else(|| around.untold_until(pair)).unwrap_or(pair.start)
    };
    for pair in pairs(&busy) {
        if pair.stop <= allowed(&pair) {
            verdict.excuse(Excuse::FrozenOwner, true);
        } else {
            verdict.check(Invariant::F1, false, || pair.to_string());
        }
    }
    // Who wakes up can end a step in no time.
    for span in &busy {
        let within = |at: &Nanos| (span.start..=span.stop).contains(at);
        for (at, _) in record.steps(span).iter().filter(|(at, _)| within(at)) {
            let mut others = busy.iter().filter(|other| other.epoch != span.epoch);
            let beside = others.find(|other| {
                let start = span.start.max(other.start);
                let pair = Pair { one: other, other: span, start, stop: *at, spans: &busy };
                other.start < *at && *at < other.stop && *at > allowed(&pair)
            });
            if let Some(other) = beside {
                verdict.check(Invariant::F1, false, || {
                    let Span { task, epoch, life, .. } = span;
                    let (at, by) = (seconds(*at), &other.life);
                    format!("{life} ended a step of {task} (epoch {epoch}) at {at}, while it ran on {by}")
                });
            }
        }
    }
}
