//! Which time a schedule serves next. Pure: the caller brings the clock.

use std::time::Duration;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use crate::ScheduleError;

/// The fate of times that have passed while no node served the schedule: the cluster was down, or the task was paused.
/// A cluster remembers its schedules through a stop of all nodes only with a store or with data directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missed {
    /// The last of them gets its run, late.
    Once,
    /// None gets a run.
    Skip,
}

/// A cron expression in a time zone.
///
/// In a change to summer time, a fixed time such as `30 2 * * *` that does not exist that day runs at the end of the gap,
/// and one that exists twice runs the first time. An expression with `*` or `/` in its hour or minute goes by real time.
#[derive(Clone, Debug)]
pub struct Times {
    cron: Cron,
    zone: TimeZone,
    missed: Missed,
    late: Duration,
}

/// See [`Times::next`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Wait(Timestamp),
    Run(Timestamp),
    /// No time up to this one gets a run.
    PassOver(Timestamp),
    Never,
}

impl Times {
    /// Five fields (minute, hour, day, month, weekday), or six with seconds first, or a word such as `@daily`; and a zone
    /// such as `Europe/Berlin` or `UTC`.
    ///
    /// # Errors
    /// The expression cannot be read or never comes true, or the zone is unknown.
    pub fn new(cron: &str, zone: &str, missed: Missed) -> Result<Self, ScheduleError> {
        let bad = |why: String| ScheduleError::Expression { text: cron.to_owned(), why };
        let parser = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard).build();
        let times = Self {
            cron: parser.parse(cron.trim()).map_err(|error| bad(error.to_string()))?,
            zone: TimeZone::get(zone.trim()).map_err(|_| ScheduleError::Zone(zone.to_owned()))?,
            missed,
            late: Duration::from_secs(120),
        };
        times.after(Timestamp::UNIX_EPOCH).ok_or_else(|| bad("it never comes true".into()))?;
        Ok(times)
    }

    /// A time counts as missed when it is longer ago than this; until then each time gets its run. Default: two minutes,
    /// which a takeover stays below. Less than two seconds count as two.
    #[must_use]
    pub fn missed_after(mut self, late: Duration) -> Self {
        self.late = late.max(Duration::from_secs(2));
        self
    }

    /// The next thing to do once all times up to `served` are dealt with.
    pub(crate) fn next(&self, served: Option<Timestamp>, now: Timestamp) -> Next {
        let Some(served) = served else { return Next::PassOver(now) };
        let Some(next) = self.after(served) else { return Next::Never };
        // In whole seconds, as the state is.
        let in_time =
            now.checked_sub(self.late).and_then(|at| Timestamp::from_second(at.as_second()));
        match (in_time, self.missed) {
            _ if now < next => Next::Wait(next),
            (Ok(in_time), Missed::Skip) if next < in_time => Next::PassOver(in_time),
            (Ok(in_time), Missed::Once) if next < in_time => {
                let last = self.cron.find_previous_occurrence(&self.local(now), true);
                Next::Run(last.map_or(next, |last| last.timestamp().max(next)))
            }
            _ => Next::Run(next),
        }
    }

    pub(crate) fn local(&self, time: Timestamp) -> ZonedDateTime {
        time.to_zoned_datetime(self.zone.clone())
    }

    fn after(&self, time: Timestamp) -> Option<Timestamp> {
        self.cron.find_next_occurrence(&self.local(time), false).ok().map(|next| next.timestamp())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// The runs, in UTC, of a schedule that has served `served`, and is at work from `from` to `until`.
    fn runs(cron: &str, missed: Missed, [served, from, until]: [&str; 3]) -> Vec<String> {
        let at = |time: &str| format!("2026-{time}Z").parse::<Timestamp>().unwrap();
        let times = Times::new(cron, "Europe/Berlin", missed).unwrap();
        let (mut served, mut now, mut runs) = (at(served), at(from), Vec::new());
        while now <= at(until) {
            match times.next(Some(served), now) {
                Next::Wait(time) => now = time,
                Next::PassOver(time) => served = time,
                Next::Run(time) => {
                    runs.push(time.strftime("%m-%dT%H:%M").to_string());
                    served = time;
                }
                Next::Never => break,
            }
        }
        runs
    }

    #[test]
    fn a_fixed_time_runs_once_on_both_days_of_a_change() {
        let spring = ["03-28T00:00", "03-28T00:00", "03-30T12:00"];
        assert_eq!(
            runs("30 2 * * *", Missed::Skip, spring),
            ["03-28T01:30", "03-29T01:00", "03-30T00:30"]
        );
        let autumn = ["10-24T00:00", "10-24T00:00", "10-26T12:00"];
        assert_eq!(
            runs("30 2 * * *", Missed::Skip, autumn),
            ["10-24T00:30", "10-25T00:30", "10-26T01:30"]
        );
        let day = ["10-25T00:00", "10-25T00:00", "10-25T23:00"];
        assert_eq!(runs("30 2,14 * * *", Missed::Skip, day), ["10-25T00:30", "10-25T13:30"]);
    }

    #[test]
    fn an_interval_goes_by_real_time() {
        for day in ["03-29", "10-25"] {
            let [from, until] = ["00:00", "03:00"].map(|time| format!("{day}T{time}"));
            let hours = ["01:00", "02:00", "03:00"].map(|time| format!("{day}T{time}"));
            assert_eq!(runs("@hourly", Missed::Skip, [&from, &from, &until]), hours);
        }
    }

    #[test]
    fn after_days_without_a_node_the_last_time_runs_or_none() {
        let down = ["06-01T12:00", "06-04T12:00:00.5", "06-05T12:00"];
        assert_eq!(runs("30 2 * * *", Missed::Once, down), ["06-04T00:30", "06-05T00:30"]);
        assert_eq!(runs("30 2 * * *", Missed::Skip, down), ["06-05T00:30"]);
        for (day, first) in [("03-29", "03-29T01:00"), ("10-25", "10-25T00:30")] {
            let back = format!("{day}T12:00");
            assert_eq!(runs("30 2 * * *", Missed::Once, ["01-01T12:00", &back, &back]), [first]);
        }
    }

    #[test]
    fn a_takeover_misses_no_time_and_a_clock_that_is_set_back_repeats_none() {
        let gap = ["06-01T12:00", "06-01T12:02:30", "06-01T12:03"];
        assert_eq!(
            runs("* * * * *", Missed::Skip, gap),
            ["06-01T12:01", "06-01T12:02", "06-01T12:03"]
        );
        let set_back = ["06-01T12:00", "06-01T11:00", "06-01T12:01"];
        assert_eq!(runs("* * * * *", Missed::Once, set_back), ["06-01T12:01"]);
    }

    #[test]
    fn expressions_are_read_as_people_type_them_or_refused_with_the_cause() {
        for (cron, zone) in
            [(" 0  9 * * mon-FRI\r\n", "europe/berlin\n"), ("@daily", "UTC"), ("0 0 29 2 *", "UTC")]
        {
            Times::new(cron, zone, Missed::Skip).unwrap();
        }
        for (cron, zone, cause) in [
            ("0 0 30 2 *", "UTC", "never comes true"),
            ("61 * * * *", "UTC", "cannot be used"),
            ("", "UTC", "cannot be used"),
            ("@daily", "Berlin", "no time zone is called"),
        ] {
            let refused = Times::new(cron, zone, Missed::Skip).unwrap_err().to_string();
            assert!(refused.contains(cause), "{refused}");
        }
    }
}
