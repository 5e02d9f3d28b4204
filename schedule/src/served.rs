//! The state of a schedule, and what it does next. Pure: the caller brings the clock.
//!
//! The state lists the periods that are served, and a time inside a period never gets a run again.
//! Missed times leave a gap between two periods. A clock that jumps forward leaves the same gap, so
//! when that clock returns, the schedule continues from the period before the gap.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::times::{Expression, Missed, Times};

/// The most periods that a state lists. Beyond that, the shortest gap counts as served.
const MAX_PERIODS: usize = 32;

/// The state of a schedule's task: the time ranges that the schedule has already handled.
//
// 466079c knows only `until` and `due`. Always write both: a build refuses a state if it would drop
// one field and also fill another with its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Served {
    /// The end of the period that the schedule continues from.
    until: Option<i64>,
    /// The run of this time is to start, however late it is by now.
    pub(crate) due: Option<i64>,
    /// The first and last second of each served period, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    periods: Vec<(i64, i64)>,
    /// The expression that has applied so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    expression: Option<Expression>,
    /// When the task arrived at a build without this schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    removed: Option<i64>,
    /// The sessions since then that lack the schedule, each by the random half of its nonce.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) visited: Vec<u64>,
}

/// The result of [`Served::advance`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// The state has changed, and a run may be due. Commit the state before the run starts.
    Commit,
    /// As `Commit`; missed times up to this one get no run.
    Skipped(i64),
    /// As `Commit`; the clock is back from this time.
    ClockWentBack(i64),
    /// Nothing is to do before this time, or ever.
    Wait(Option<i64>),
}

impl Served {
    /// Makes the next decision. No run may be due.
    pub(crate) fn advance(&mut self, times: &Times, now: i64) -> Next {
        debug_assert!(self.due.is_none());
        self.visited.clear();
        let Some(until) = self.until else {
            (self.expression, self.removed) = (Some(times.expression().clone()), None);
            self.serve(now, now);
            return Next::Commit;
        };
        let last_missed = now - times.late_seconds() - 1;
        if self.periods.is_empty() {
            self.serve(i64::MIN, until);
        }
        if let Some(removed) = self.removed.take() {
            // A short stay on such a build is part of the deploy that adds the schedule.
            if removed.max(until) < last_missed {
                self.serve(last_missed, last_missed);
            }
            return Next::Commit;
        }
        let is_changed = self.expression.as_ref() != Some(times.expression());
        let earlier = match &self.expression {
            _ if !is_changed => None,
            known => known.as_ref().and_then(|expression| times.with(expression)),
        };
        if is_changed && earlier.is_none() {
            // 466079c does not record its expression. If its last time is none of ours, it
            // probably had another expression, and our earlier times were not missed.
            if until < last_missed && !times.includes(until) {
                self.serve(last_missed, last_missed);
            }
            self.expression = Some(times.expression().clone());
            return Next::Commit;
        }

        // Up to the change of an expression, only times of both the old and the new one count.
        let earlier = earlier.as_ref().unwrap_or(times);
        let first = times.first_shared(earlier, until, now);
        if let Some(time) = first.filter(|time| *time > last_missed) {
            self.due = self.period_of(time).is_none().then_some(time);
            self.serve(until, time);
            return Next::Commit;
        }
        if let Some(next) = self.follow_clock(until, now) {
            return next;
        }
        match (first, times.missed()) {
            (Some(first), Missed::Once) => {
                let last = times.last_shared(earlier, first, now).unwrap_or(first);
                self.due = Some(last);
                let leaves_gap = last != first || is_changed;
                self.serve(if leaves_gap { last } else { until }, last);
                Next::Commit
            }
            (Some(_), Missed::Skip) => {
                self.serve(last_missed, last_missed);
                Next::Skipped(last_missed)
            }
            (None, _) if is_changed => {
                // Leave no gap where the old expression had no time: a node whose clock is a
                // second behind would find missed times of the new expression there.
                let idle_until = earlier.after(until).map_or(now, |time| now.min(time - 1));
                self.serve(until, idle_until.max(until));
                self.serve(now, now);
                self.expression = Some(times.expression().clone());
                Next::Commit
            }
            (None, _) => Next::Wait(self.next_unserved(times, until)),
        }
    }

    /// Whether a time has come since the end of the served period.
    pub(crate) fn is_due(&self, times: &Times, now: i64) -> bool {
        self.until.and_then(|until| times.after(until)).is_some_and(|time| time <= now)
    }

    /// Records that this build lacks the schedule. False if the state says so already.
    pub(crate) fn mark_removed(&mut self, now: i64) -> bool {
        let is_new = self.removed.is_none();
        self.removed.get_or_insert(now);
        is_new
    }

    /// How long the task has been on builds that lack the schedule, whichever way the clock was set.
    pub(crate) fn removed_for(&self, now: i64) -> Duration {
        Duration::from_secs(self.removed.map_or(0, |since| since.abs_diff(now)))
    }

    /// The end of the served period, if the clock has not reached it.
    pub(crate) fn ahead_of(&self, now: i64) -> Option<i64> {
        self.until.filter(|until| now < *until)
    }

    /// Continues from the last period that has begun by `now`. None if that changes nothing.
    fn follow_clock(&mut self, until: i64, now: i64) -> Option<Next> {
        let begun = self.periods.iter().rfind(|(first, _)| *first <= now);
        let end = begun.map_or(now, |(_, last)| *last);
        if end == until {
            return None;
        }
        self.serve(end, end);
        Some(if end < until { Next::ClockWentBack(until) } else { Next::Commit })
    }

    fn next_unserved(&self, times: &Times, until: i64) -> Option<i64> {
        let mut time = times.after(until)?;
        while let Some((_, last)) = self.period_of(time) {
            time = times.after(last)?;
        }
        Some(time)
    }

    fn period_of(&self, time: i64) -> Option<(i64, i64)> {
        self.periods.iter().copied().find(|(first, last)| (*first..=*last).contains(&time))
    }

    /// Adds a served period, joins it with those that it touches, and continues from its end.
    fn serve(&mut self, mut first: i64, mut last: i64) {
        debug_assert!(first <= last);
        self.periods.retain(|&(from, to)| {
            let touches = from <= last.saturating_add(1) && first <= to.saturating_add(1);
            if touches {
                (first, last) = (first.min(from), last.max(to));
            }
            !touches
        });
        let at = self.periods.partition_point(|(from, _)| *from < first);
        self.periods.insert(at, (first, last));
        self.until = Some(last);

        if self.periods.len() > MAX_PERIODS {
            // The gaps beside this period stay open: the clock may have just jumped over one.
            let gaps = (1..self.periods.len()).filter(|next| *next != at && *next != at + 1);
            let length = |next: &usize| self.periods[*next].0.abs_diff(self.periods[next - 1].1);
            if let Some(next) = gaps.min_by_key(length) {
                self.periods[next - 1].1 = self.periods.remove(next).1;
            }
        }
    }
}

#[cfg(test)]
mod tests;
