//! What has been done is not lost: neither what the copy did that stops when two meet, nor what a process had saved that
//! dies.

use handover::Mode;

use super::{Circumstances, Invariant, Verdict, pairs, seconds, unsaved};
use crate::fabric::{Nanos, nanos};
use crate::observer::{Record, Span};
use crate::scenario::FaultKind;

/// Looks at every pair of copies that met after its cut, and at every task whose process was killed, until something
/// else happens.
pub(super) fn judge(
    verdict: &mut Verdict,
    record: &Record,
    spans: &[Span],
    around: &Circumstances<'_>,
) {
    judge_restarts(verdict, record, spans, around);
    judge_black_holes(verdict, record, spans, around);
    let pace = &around.pace;
    // A branch is sent, and taken in at a step boundary.
    let sent = nanos(around.timing.gossip_interval * 4 + pace.step);
    // Where a copy that nobody hears has to stop, the others go on without it.
    let met = pairs(spans).filter(|_| around.mode == Mode::Available);
    let branches = met.filter_map(|pair| {
        let cut = around.explains(&pair)?;
        // What was first started on both sides of a cut is two runs: one gives way to the other, with its work (Rule 8).
        spans.first().filter(|first| cut.met && first.start < cut.cut)?;
        let healed = cut.healed.filter(|healed| *healed < pair.stop)?;
        let met = pair.stop;
        Some([pair.one, pair.other].map(|copy| (copy, healed, met, met + sent)))
    });
    let branches = branches.flatten();
    let killed = spans.iter().filter_map(|span| {
        let end = around.ended(&span.life).filter(|end| *end == span.stop)?;
        // Who keeps it may be lost as well, or out of reach, if that was not all that happened.
        let soon = nanos(around.timing.gap_of_silence(pace));
        let faults = around.timeline.between(end.saturating_sub(soon), end + soon).count();
        (faults == 1).then_some((span, end, end.saturating_sub(unsaved(&span.task, around)), end))
    });
    for (span, since, saved, from) in branches.chain(killed) {
        let done = record.steps(span).iter().rfind(|(at, _)| *at <= saved);
        let until = around.timeline.events().filter(|at| *at > since).min().unwrap_or(Nanos::MAX);
        // A third copy that is still out of reach goes on from what it has.
        let hears = |other: &&Span| {
            let cuts = around.reach.windows(&span.life.host, &other.life.host);
            !cuts
                .iter()
                .any(|cut| cut.cut <= from && cut.healed.is_none_or(|healed| healed > since))
        };
        let later = spans.iter().filter(hears).flat_map(|span| record.steps(span));
        let later = later.filter(|(at, _)| (from + 1..until).contains(at));
        let Some((done, lowest)) = done.zip(later.min_by_key(|(_, step)| *step)) else { continue };
        verdict.check(Invariant::V3, lowest.1 > done.1, || {
            let (task, life, at) = (&span.task, &span.life, seconds(lowest.0));
            format!("{life} had done step {} of {task}; step {} was done at {at}", done.1, lowest.1)
        });
    }
}

/// Looks at every task that ran when all processes were killed at once, and came back with their disks before anybody
/// had to go on without some of them.
fn judge_restarts(
    verdict: &mut Verdict,
    record: &Record,
    spans: &[Span],
    around: &Circumstances<'_>,
) {
    let Circumstances { timeline, pace, timing, .. } = around;
    for span in spans.iter().filter(|_| around.disks) {
        let Some(end) = around.ended(&span.life).filter(|end| *end == span.stop) else { continue };
        let at_once = |at: Nanos| at.abs_diff(end) <= nanos(pace.delay);
        let mut there = timeline
            .processes
            .iter()
            .filter(|process| process.from < end && process.until.is_none_or(|until| until >= end));
        let all = there.all(|process| process.until.is_some_and(at_once));
        // Nothing else was going on, and what that did is on its way still.
        let before = end.saturating_sub(nanos(timing.gap_of_silence(pace)));
        let mut faults = timeline.between(before, end);
        if !all || !faults.all(|fault| at_once(fault.from)) {
            continue;
        }
        let back: Vec<Nanos> = timeline.between(end, end).filter_map(|fault| fault.until).collect();
        let (Some(first), Some(last)) = (back.iter().min(), back.iter().max()) else { continue };
        if last - first >= nanos(timing.boot_wait) {
            continue;
        }
        let next = timeline.happenings.iter().map(|fault| fault.from).filter(|from| from > last);
        let until = next.min().unwrap_or(Nanos::MAX);
        let done =
            record.steps(span).iter().rfind(|(at, _)| *at + unsaved(&span.task, around) <= end);
        let later = spans.iter().flat_map(|span| record.steps(span));
        let later = later.filter(|(at, _)| (end + 1..until).contains(at));
        let Some((done, lowest)) = done.zip(later.min_by_key(|(_, step)| *step)) else { continue };
        verdict.check(Invariant::V3, lowest.1 > done.1, || {
            let (task, at) = (&span.task, seconds(lowest.0));
            format!(
                "all were killed after step {} of {task}; step {} was done at {at}",
                done.1, lowest.1
            )
        });
    }
}

/// Looks at every task whose process was killed during a black hole, after gossip had time to spread its first commit. The
/// task may have no replica, but it must not start from scratch before the operator resumes it.
fn judge_black_holes(
    verdict: &mut Verdict,
    record: &Record,
    spans: &[Span],
    around: &Circumstances<'_>,
) {
    let Circumstances { timeline, timing, .. } = around;
    for span in spans {
        let Some(end) = around.ended(&span.life).filter(|end| *end == span.stop) else { continue };
        let known = span.start + unsaved(&span.task, around) + nanos(timing.silence_floor);
        let in_hole = timeline.between(end, end).any(|fault| fault.kind == FaultKind::BlackHole);
        if !in_hole || end < known || !around.reach.is_whole_between(span.start, end) {
            continue;
        }
        let mut steps = spans.iter().flat_map(|span| record.steps(span));
        let again = steps.find(|(at, step)| *step == 0 && (end..timeline.mended).contains(at));
        verdict.check(Invariant::V3, again.is_none(), || {
            let (task, life, end) = (&span.task, &span.life, seconds(end));
            format!("{task} had committed on {life}, which died at {end}, and restarted at step 0")
        });
    }
}
