//! In `quorum` a node that no majority of the voters hears has stopped its tasks in time.

use handover::Mode;

use super::{Circumstances, Invariant, Verdict, seconds};
use crate::fabric::{Nanos, nanos};
use crate::observer::Span;

/// Looks at every copy that ran when its node lost the majority, and at all that ran there afterwards.
pub(super) fn judge(verdict: &mut Verdict, spans: &[Span], around: &Circumstances<'_>) {
    if around.mode != Mode::Quorum {
        return;
    }
    let within = nanos(around.fenced_within);
    for span in spans {
        let host = &span.life.host;
        for (lost, until) in around.reach.outvoted(host, around.voters) {
            let by = last_majority(host, lost, around) + within;
            // Who does not run cannot stop (A2).
            let concerned = span.start < until && span.stop > lost && by < until;
            // It has the votes of each for as long as that one has heard it lately: they need not all hear it at once.
            let heard = around.reach.reached(host, around.voters, lost, by);
            let by_turns = heard * 2 > around.voters.len();
            if !concerned || by_turns || around.timeline.stood_still(host, lost, by) {
                continue;
            }
            verdict.check(Invariant::F2, span.stop <= by || span.start >= until, || {
                let (task, life, lost) = (&span.task, &span.life, seconds(lost));
                let stop = seconds(span.stop);
                format!("{life} had no majority from {lost} on, and ran {task} until {stop}")
            });
        }
    }
}

/// When a majority last received the datagrams of a host that could reach no majority from `lost` on. That is later than
/// `lost` if a paused voter resumes in time, and answers what its kernel has kept.
fn last_majority(host: &str, lost: Nanos, around: &Circumstances<'_>) -> Nanos {
    let reached = around.reach.reached(host, around.voters, lost, lost + 1);
    let decides = |voter: &str| {
        around.voters.iter().any(|it| it == voter) && (reached + 1) * 2 > around.voters.len()
    };
    let buffered = around.timeline.buffered(host, lost, lost + nanos(around.fenced_within));
    buffered
        .into_iter()
        .filter(|(voter, _)| decides(voter))
        .map(|(_, at)| at)
        .fold(lost, Nanos::max)
}
