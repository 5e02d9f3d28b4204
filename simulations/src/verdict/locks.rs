//! The invariants N2 to N5, for the contenders of `[locks]`.

use std::time::Duration;

use handover::nodes::Pace;
use handover::{Mode, Timing};

use super::{Circumstances, Invariant, Verdict, Window, seconds};
use crate::fabric::{Nanos, nanos};
use crate::locks::Turn;
use crate::scenario::FaultKind;
use crate::timeline::Happening;

/// The measured values for the table of locks in `docs/duplicate-windows.md`. A stalled process counts as no holder.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LockWindows {
    /// The longest time for which two turns worked at once.
    pub(crate) twice: Nanos,
    /// The longest time between two turns for which the second one waited.
    pub(crate) free: Nanos,
}

/// The time for which two holders can continue after a partition heals or a process wakes: two rounds of gossip to meet, one
/// retransmission or dial of the link, and their messages.
pub(crate) fn lock_after_heal(timing: &Timing, pace: &Pace) -> Duration {
    timing.overlap_after_heal(&Pace { step: Duration::from_secs(1), ..*pace })
}

/// The time from a release until the next waiter works: one delay for the news, and a round trip each to ask the peers and,
/// in `lonely` and `quorum`, to tell them.
pub(crate) fn lock_handover(pace: &Pace) -> Duration {
    pace.delay * 5
}

pub(super) fn judge(verdict: &mut Verdict, around: &Circumstances<'_>) {
    let locks = &around.told.locks;
    for (lock, counter) in &locks.counters {
        let (value, acknowledged) = (counter.value, counter.acknowledged);
        verdict.held(Invariant::N2, acknowledged.saturating_sub(1));
        verdict.check(Invariant::N2, value == acknowledged, || {
            format!("counter-{lock} is {value} after {acknowledged} acknowledged additions")
        });
        let turns: Vec<&Turn> = locks.turns.iter().filter(|turn| turn.lock == *lock).collect();
        for turn in &turns {
            verdict.check(Invariant::N3, turn.changed_to.is_none(), || {
                format!("{}, and later had epoch {:?}", describe(turn, around), turn.changed_to)
            });
            judge_result(verdict, turn, &turns, around);
        }
        judge_overlaps(verdict, &turns, around);
        judge_waits(verdict, &turns, around);
    }
    for (life, count) in locks.unfinished.iter().filter(|(life, _)| around.ended(life).is_none()) {
        verdict.check(Invariant::N5, *count == 0, || {
            format!("{count} contenders on {life} added nothing after the faults")
        });
    }
}

/// A turn must not return `Ok` if another one, with a token at least as high, began before its work ended.
fn judge_result(verdict: &mut Verdict, turn: &Turn, turns: &[&Turn], around: &Circumstances<'_>) {
    let Some(ended) = turn.ended.filter(|_| turn.is_ok) else { return };
    let mut rivals = turns.iter().filter(|other| {
        let is_other = !std::ptr::eq(**other, turn);
        is_other && other.epoch >= turn.epoch && other.began < ended && other.began >= turn.asked
    });
    let rival = rivals.find(|rival| !cannot_know(turn, rival, around));
    verdict.check(Invariant::N4, rival.is_none(), || {
        let rival = rival.map(|rival| describe(rival, around)).unwrap_or_default();
        format!("{} and got `Ok`, although {rival}", describe(turn, around))
    });
}

/// Whether the mode allows a turn to miss its rival.
fn cannot_know(turn: &Turn, rival: &Turn, around: &Circumstances<'_>) -> bool {
    let (host, ended) = (&turn.life.host, end(turn, around));
    // A machine whose clocks stood still takes its last echo for a recent one.
    let lately = ended.saturating_sub(nanos(around.timing.fence_after));
    if around.timeline.frozen(host, lately, ended) > 0 {
        return true;
    }
    let at = turn.began.max(rival.began);
    let Some(Window { cut, healed, .. }) = partition(turn, rival, around) else { return false };
    let until = healed.map_or(at, |healed| healed.min(at));
    let faults = || around.timeline.between(cut, until);
    let is_alone = |it: &Turn| around.reach.is_alone(&it.life.host, cut, until);
    match around.mode {
        Mode::Quorum => false,
        // In bad weather all nodes count as alone, although some of them reach each other.
        Mode::Lonely if is_alone(turn) || is_alone(rival) => {
            faults().any(|fault| fault.kind == FaultKind::Weather)
        }
        _ => faults().any(Happening::severs),
    }
}

/// The partition or stall between two turns' hosts in which the later turn began, or which had just ended then.
fn partition(one: &Turn, other: &Turn, around: &Circumstances<'_>) -> Option<Window> {
    let at = one.began.max(other.began);
    let over = |window: &Window| Some(window.healed? + after_heal(window, around));
    let mut windows = around.reach.windows(&one.life.host, &other.life.host).into_iter();
    let mut found = windows.find(|it| it.cut <= at && over(it).is_none_or(|over| at <= over))?;
    // The hosts had no time to meet between these windows.
    for next in windows {
        if over(&found).is_some_and(|over| next.cut <= over) {
            found = Window { cut: found.cut, ..next };
        }
    }
    Some(found)
}

fn after_heal(window: &Window, around: &Circumstances<'_>) -> Nanos {
    nanos(lock_after_heal(around.timing, &around.pace(window)))
}

/// Two turns work at once only in a partition or after a stall, and one of them stops soon after it.
fn judge_overlaps(verdict: &mut Verdict, turns: &[&Turn], around: &Circumstances<'_>) {
    let mut working: Vec<(Nanos, &Turn)> = Vec::new();
    let mut covered = None;
    for (from, until, turn) in running(turns, around) {
        working.retain(|(until, _)| *until > from);
        for (stop, other) in working.iter().map(|(end, other)| (until.min(*end), other)) {
            verdict.locks.twice = verdict.locks.twice.max(stop - from);
            let in_time =
                |it: Window| it.healed.is_none_or(|at| stop <= at + after_heal(&it, around));
            verdict.check(
                Invariant::N4,
                partition(other, turn, around).is_some_and(in_time),
                || format!("{}, while {}", describe(other, around), describe(turn, around)),
            );
        }
        if let Some(covered) = covered {
            let free = from.saturating_sub(turn.asked.max(covered));
            verdict.locks.free = verdict.locks.free.max(free);
        }
        covered = covered.max(Some(until));
        working.push((until, turn));
    }
}

/// The periods in which turns worked and their processes ran, in the order of their starts.
fn running<'a>(turns: &[&'a Turn], around: &Circumstances<'_>) -> Vec<(Nanos, Nanos, &'a Turn)> {
    let stalls = [FaultKind::Pause, FaultKind::Suspend, FaultKind::Freeze];
    let mut periods = Vec::new();
    for turn in turns {
        let (mut from, until) = (turn.began, end(turn, around));
        let is_stall = |it: &&Happening| it.whom == turn.life.host && stalls.contains(&it.kind);
        for stall in around.timeline.between(from, until).filter(is_stall) {
            periods.push((from, stall.from, *turn));
            from = stall.until.unwrap_or(until);
        }
        periods.push((from, until, *turn));
    }
    periods.retain(|(from, until, _)| from < until);
    periods.sort_by_key(|(from, ..)| *from);
    periods
}

/// Once the cluster has recovered from its last fault, a released lock is taken promptly, and in the order of the calls.
fn judge_waits(verdict: &mut Verdict, turns: &[&Turn], around: &Circumstances<'_>) {
    let handover = nanos(lock_handover(&around.pace));
    let mut released = 0;
    for (index, turn) in turns.iter().enumerate() {
        let last_fault = around.timeline.last_event(turn.began).unwrap_or_default();
        let since = turn.asked.max(last_fault + nanos(around.missed_within));
        if since < turn.began {
            let free = turn.began.saturating_sub(since.max(released));
            verdict.check(Invariant::N5, free <= handover, || {
                format!("{}, after it had been free for {}", describe(turn, around), seconds(free))
            });
            let earlier = turns[..index].iter().rev().take_while(|other| other.began > since);
            let overtook = earlier.filter(|other| other.asked > since + handover).count();
            verdict.check(Invariant::N5, overtook == 0, || {
                let (turn, since) = (describe(turn, around), seconds(since));
                format!("{turn}, after {overtook} turns that were asked for later than {since}")
            });
        }
        released = released.max(end(turn, around));
    }
}

fn end(turn: &Turn, around: &Circumstances<'_>) -> Nanos {
    turn.ended.or_else(|| around.ended(&turn.life)).unwrap_or(around.timeline.end)
}

fn describe(turn: &Turn, around: &Circumstances<'_>) -> String {
    let Turn { lock, life, epoch, .. } = turn;
    let [from, until] = [turn.began, end(turn, around)].map(seconds);
    format!("{life} held counter-{lock} (epoch {epoch}) from {from} to {until}")
}
