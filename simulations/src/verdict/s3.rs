//! An owner whose heartbeat arrives at a node, by whatever path, is not taken over by it.

use super::{Circumstances, Invariant, Verdict, missed, pairs, seconds};
use crate::observer::Span;
use crate::scenario::FaultKind;

/// Looks at every pair of copies, and where nobody is missed at every copy that something came in the way of.
pub(super) fn judge(verdict: &mut Verdict, spans: &[Span], around: &Circumstances<'_>) {
    for pair in pairs(spans) {
        // Two that take a call for the same task while they do not hear each other miss nobody.
        if around.nobody_missed && around.are_starts(&pair) {
            continue;
        }
        if around.nobody_missed {
            verdict.check(Invariant::S3, false, || format!("{pair}, and nobody could be missed"));
            continue;
        }
        let is_refused = around.is_refused(&pair, pair.start, pair.stop);
        if is_refused || pair.goes_on_from(around.taking_in()).is_some() {
            continue;
        }
        let Some((heard, silent)) = missed(pair.one, pair.other, around) else { continue };
        verdict.check(Invariant::S3, heard + silent <= pair.other.start, || {
            format!("{pair}, whose first was heard until {}", seconds(heard))
        });
    }
    if around.nobody_missed {
        let rejected = |s: &Span| {
            let mut faults = around.timeline.between(s.start, s.stop);
            faults.any(|f| {
                matches!(f.kind, FaultKind::Reject | FaultKind::BlackHole)
                    && f.whom.split(' ').any(|host| host == s.life.host)
            })
        };
        let in_the_way =
            |s: &&Span| around.reach.obstructed(&s.life.host, s.start, s.stop) || rejected(s);
        verdict.held(Invariant::S3, spans.iter().filter(in_the_way).count() as u64);
    }
}
