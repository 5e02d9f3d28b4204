//! Whatever ends the copy of a task, a handover that fails included, another one begins in time once nothing more
//! happens. In `lonely` and `quorum` that is V4 too: what a fenced node has stopped goes on elsewhere.

use std::collections::BTreeSet;
use std::time::Duration;

use handover::Mode;

use super::{Circumstances, Gap, Invariant, Verdict, gaps, seconds};
use crate::fabric::{Nanos, nanos};
use crate::observer::{Record, Span};
use crate::releases::Fields;
use crate::scenario::FaultKind;

/// A node gives a call to the store up after so long.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// A task that stands by claims again after so long.
const STORE_BEAT: Duration = Duration::from_secs(1);

/// Looks at every time in which a task that had not ended ran nowhere, unless something else happened meanwhile and it
/// ran soon after that.
pub(super) fn judge(
    verdict: &mut Verdict,
    record: &Record,
    spans: &[Span],
    around: &Circumstances<'_>,
) {
    let Some(last) = spans.iter().max_by_key(|span| span.stop) else { return };
    let never_again = (!record.done.contains_key(&last.task)).then(|| Gap {
        task: last.task.clone(),
        start: last.stop,
        stop: around.timeline.end.max(last.stop),
    });
    for gap in gaps(record, spans).into_iter().chain(never_again) {
        let next = spans.iter().find(|span| span.start == gap.stop).unwrap_or(last);
        let (since, until) = quiet(&gap, spans, around);
        let bound = bound(&gap, next, spans, around).max(store_bound(since, around))
            + throttled(since, until, around);
        let is_in_time = until - since <= bound;
        let is_lost = around.told.lost.contains(&gap.task);
        if !is_in_time && is_lost && without(since, until, &gap, next, around) > around.replicas {
            continue;
        }
        let mut faults = around.timeline.happenings.iter();
        if is_in_time && faults.any(|fault| gap.start < fault.from && fault.from < gap.stop) {
            continue;
        }
        verdict.check(Invariant::H5, is_in_time, || {
            let [from, until, bound] = [since, until, bound].map(seconds);
            format!(
                "{} ran nowhere from {from} to {until}, though nothing happened: the bound is {bound}",
                gap.task
            )
        });
    }
}

/// The longest time in it in which nothing happened, nothing was in the way, such as a cut, and somebody could have taken
/// the task up; if there was none, the time after the last event.
fn quiet(gap: &Gap, spans: &[Span], around: &Circumstances<'_>) -> (Nanos, Nanos) {
    let within = around.timeline.events().filter(|at| gap.start < *at && *at < gap.stop);
    let mut events: Vec<Nanos> = within.chain([gap.start, gap.stop]).collect();
    events.sort_unstable();
    let last = events.iter().rev().nth(1).map_or(gap.start, |at| *at);
    let ends = [FaultKind::Crash, FaultKind::PowerOff, FaultKind::Drain, FaultKind::Start];
    let harmless = [FaultKind::Clock, FaultKind::Deploy, FaultKind::Forge, FaultKind::Replay];
    let in_the_way = |from: Nanos, until: Nanos| {
        let mut others = around
            .timeline
            .happenings
            .iter()
            .filter(|fault| !ends.contains(&fault.kind) && !harmless.contains(&fault.kind));
        others.any(|fault| fault.from < until && fault.until.is_none_or(|end| end > from))
    };
    let last_run = spans.iter().find(|span| span.stop == gap.start).map(|span| &span.life);
    let process = last_run.and_then(|life| around.timeline.process(&life.host, life.number));
    let written = process.map_or_else(Fields::default, |process| process.fields);
    // A task that ends processes waits for a person, also if another such task ended its last process first.
    let killed = &around.told.killed;
    let held_back = last_run.is_some_and(|life| killed.contains_key(life))
        && killed.values().any(|task| *task == gap.task)
        && around.told.held_back.contains(&gap.task);
    let enough = |from: Nanos, until: Nanos| {
        let there =
            around.timeline.processes.iter().filter(|process| {
                process.from <= from && process.until.is_none_or(|end| end >= until)
            });
        // A task whose state no running build can read waits for another build.
        let is_read = there.clone().any(|process| process.fields.read(written));
        let up: BTreeSet<&String> = there.map(|process| &process.host).collect();
        let votes = around.voters.iter().filter(|voter| up.contains(voter)).count();
        let may_run = !held_back || from >= around.timeline.mended;
        may_run
            && is_read
            && up.len() > 1
            && (around.mode != Mode::Quorum || votes * 2 > around.voters.len())
    };
    let times = events.iter().copied().zip(events.iter().copied().skip(1));
    let quiet = times.filter(|(from, until)| enough(*from, *until) && !in_the_way(*from, *until));
    quiet.max_by_key(|(from, until)| until - from).unwrap_or((last, gap.stop))
}

/// How long nobody may take it up: the owner is missed by its silence, unless it was told to stop or somebody refused in
/// its name.
fn bound(gap: &Gap, next: &Span, spans: &[Span], around: &Circumstances<'_>) -> Nanos {
    let timing = around.timing;
    let silent = timing.gap_of_silence(&around.pace);
    let before = gap.start.saturating_sub(nanos(silent));
    let mut faults = around.timeline.between(before, gap.stop);
    let (cause, others) = (faults.next(), faults.next());
    let ends = |span: &&Span| span.stop == gap.start;
    let told = cause.filter(|fault| {
        let owner = spans.iter().find(ends).is_some_and(|span| span.life.host == fault.whom);
        let refused = fault.kind == FaultKind::Crash && around.mode == Mode::Available;
        owner && (refused || fault.kind == FaultKind::Drain)
    });
    // Of two that are left, neither is a witness for the other.
    if told.is_some() && others.is_none() && around.running.len() > 3 {
        return nanos(silent - timing.silence_floor);
    }
    // So many at once look like a fault of one's own (Rule 7).
    let hosts: BTreeSet<&String> = around.timeline.processes.iter().map(|p| &p.host).collect();
    let away = away(gap, next, around);
    let brake = match away >= 3 && 2 * away > hosts.len() {
        true => timing.gap_of_many(&around.pace) - silent,
        false => Duration::ZERO,
    };
    // Who hears nobody waits for longer before it believes to be the only one left.
    let alone = around.reach.is_alone(&next.life.host, gap.start, gap.stop);
    let waits =
        if alone { timing.alone_after + timing.gossip_interval * 2 } else { timing.silence_floor };
    nanos(
        silent - timing.silence_floor
            + waits
            + brake
            + timing.takeover_delay * around.running.len() as u32,
    )
}

/// The part of a time that passed under a CPU limit. An overloaded node delays steps on purpose (Rule 37).
fn throttled(from: Nanos, until: Nanos, around: &Circumstances<'_>) -> Nanos {
    let limits =
        around.timeline.happenings.iter().filter(|fault| fault.kind == FaultKind::Throttle);
    let overlaps = limits
        .map(|it| it.until.map_or(until, |end| end.min(until)).saturating_sub(it.from.max(from)));
    overlaps.max().unwrap_or(0)
}

/// How long a task may stand by if the store has only just come back at `since`, and else zero: a call from before runs into
/// its timeout, and then the store may name a holder that has no copy (Rule 30).
fn store_bound(since: Nanos, around: &Circumstances<'_>) -> Nanos {
    let outages =
        around.timeline.happenings.iter().filter(|fault| fault.kind == FaultKind::StoreAway);
    let mut ends = outages.filter_map(|fault| fault.until).filter(|end| *end <= since);
    match ends.any(|end| since < end + nanos(STORE_TIMEOUT)) {
        true => nanos(STORE_TIMEOUT + around.timing.silence_floor + STORE_BEAT * 2),
        false => 0,
    }
}

/// How many nodes that may have the newest state did not come back while nothing happened: with disks all that were there.
fn without(
    since: Nanos,
    until: Nanos,
    gap: &Gap,
    next: &Span,
    around: &Circumstances<'_>,
) -> usize {
    if !around.disks {
        return away(gap, next, around);
    }
    let processes = &around.timeline.processes;
    let hosts: BTreeSet<&String> = processes.iter().map(|process| &process.host).collect();
    let there = |host: &&String| {
        processes.iter().any(|process| {
            process.host == **host
                && process.from <= since
                && process.until.is_none_or(|end| end >= until)
        })
    };
    hosts.len() - hosts.iter().filter(|host| there(host)).count()
}

/// How many nodes were gone, or out of reach of who took it up, since shortly before it stopped: copies take a while to be
/// made anew.
fn away(gap: &Gap, next: &Span, around: &Circumstances<'_>) -> usize {
    let before = gap.start.saturating_sub(nanos(around.timing.gap_of_silence(&around.pace)));
    let during = |from: Nanos, until: Option<Nanos>| {
        from <= gap.stop && until.is_none_or(|until| until >= before)
    };
    let ended = around
        .timeline
        .processes
        .iter()
        .filter(|process| process.until.is_some_and(|until| during(until, Some(until))));
    let mut away: BTreeSet<&String> = ended.map(|process| &process.host).collect();
    let hosts = around.timeline.processes.iter().map(|process| &process.host);
    away.extend(hosts.filter(|host| {
        let windows = around.reach.windows(host, &next.life.host);
        windows.iter().any(|window| during(window.cut, window.healed))
    }));
    away.len()
}
