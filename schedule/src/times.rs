//! The times that a cron expression names in a time zone, in Unix seconds.

use std::time::Duration;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};
use serde::{Deserialize, Serialize};

use crate::ScheduleError;
use crate::surprises::surprises;

/// The most candidates that a search for a time of two expressions tries.
const MAX_CANDIDATES: usize = 1000;

/// The policy for occurrences that were missed, because the cluster was down or the schedule's
/// task or the kind of its runs was paused. A cluster remembers its schedules after all nodes have stopped only if it has a
/// store or data directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missed {
    /// The latest missed occurrence runs late, and the others are skipped.
    Once,
    /// All missed occurrences are skipped.
    Skip,
}

/// A cron expression in a time zone.
///
/// Daylight saving time affects fixed times such as `30 2 * * *`. If the time does not exist on a
/// day, the task runs at the end of the gap. If the time occurs twice, the task runs only the first
/// time. An expression with `*` or `/` in its hour or minute field follows elapsed time.
///
/// If both day and weekday are restricted, a match of either is enough: `0 9 1 * MON` runs on the
/// 1st and on every Monday. A step value restarts with each hour, day or month, so `*/90 * * * *`
/// runs hourly. [`Schedules::start`](crate::Schedules::start) logs a warning about such a step
/// value.
///
/// To run on the month's first Monday, write `0 9 * * MON#1`, or `0 9 1-7 * +MON`, where `+` means
/// that both fields must match. `0 0 31 * *` skips the shorter months: write `L` for the last day.
#[derive(Clone, Debug)]
pub struct Times {
    expression: Expression,
    cron: Cron,
    zone: TimeZone,
    missed: Missed,
    late: Duration,
}

/// An expression and its zone as they were given, for messages and for a schedule's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Expression {
    pub(crate) cron: String,
    pub(crate) zone: String,
}

/// The system's rules may be newer. Debian 13 and Ubuntu 24.04 leave out old names, such as `US/Eastern`.
fn find_zone(system: &TimeZoneDatabase, name: &str) -> Result<TimeZone, jiff::Error> {
    system.get(name).or_else(|_| TimeZoneDatabase::bundled().get(name))
}

impl Times {
    /// Parses a cron expression for a time zone such as `Europe/Berlin` or `UTC`. The expression
    /// has five fields (minute, hour, day, month, weekday), has six fields with seconds first, or
    /// is an alias such as `@daily`. A seventh field adds the year.
    ///
    /// # Errors
    /// The expression cannot be parsed or never matches, or the time zone is unknown.
    pub fn new(cron: &str, zone: &str, missed: Missed) -> Result<Self, ScheduleError> {
        let bad = |why: String| ScheduleError::Expression { text: cron.to_owned(), why };
        let parser = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard).build();
        let times = Self {
            expression: Expression { cron: cron.trim().to_owned(), zone: zone.trim().to_owned() },
            cron: parser.parse(cron.trim()).map_err(|error| bad(error.to_string()))?,
            zone: find_zone(jiff::tz::db(), zone.trim())
                .map_err(|_| ScheduleError::Zone(zone.to_owned()))?,
            missed,
            late: Duration::from_secs(120),
        };
        times.after(0).ok_or_else(|| bad("it matches no date".into()))?;
        Ok(times)
    }

    /// Sets how late an occurrence may be before it counts as missed. Every occurrence within this
    /// delay still runs. The default is two minutes, which is longer than a takeover takes. A delay
    /// under two seconds counts as two seconds.
    #[must_use]
    pub fn missed_after(mut self, late: Duration) -> Self {
        self.late = late.max(Duration::from_secs(2));
        self
    }

    pub(crate) const fn expression(&self) -> &Expression {
        &self.expression
    }

    pub(crate) const fn missed(&self) -> Missed {
        self.missed
    }

    pub(crate) fn late_seconds(&self) -> i64 {
        u32::try_from(self.late.as_secs()).unwrap_or(u32::MAX).into()
    }

    /// The times of another expression; none if this build cannot read that expression.
    pub(crate) fn with(&self, expression: &Expression) -> Option<Self> {
        Self::new(&expression.cron, &expression.zone, self.missed).ok()
    }

    pub(crate) fn surprises(&self) -> Vec<String> {
        surprises(&self.cron)
    }

    pub(crate) fn local(&self, time: i64) -> Result<ZonedDateTime, jiff::Error> {
        Ok(Timestamp::from_second(time)?.to_zoned_datetime(self.zone.clone()))
    }

    pub(crate) fn includes(&self, time: i64) -> bool {
        self.after(time.saturating_sub(1)) == Some(time)
    }

    /// The first time that is later than `time`.
    pub(crate) fn after(&self, time: i64) -> Option<i64> {
        let next = self.cron.find_next_occurrence(&self.local(time).ok()?, false);
        Some(next.ok()?.timestamp().as_second())
    }

    /// The last time that is not later than `time`.
    pub(crate) fn up_to(&self, time: i64) -> Option<i64> {
        let last = self.cron.find_previous_occurrence(&self.local(time).ok()?, true);
        Some(last.ok()?.timestamp().as_second())
    }

    /// The first time of both expressions that is later than `after`, and not later than `end`.
    pub(crate) fn first_shared(&self, other: &Self, mut after: i64, end: i64) -> Option<i64> {
        for _ in 0..MAX_CANDIDATES {
            let own = self.after(after).filter(|time| *time <= end)?;
            let others = other.after(own - 1)?;
            if others == own {
                return Some(own);
            }
            after = others - 1;
        }
        None
    }

    /// The last time of both expressions from `start` to `end`, both included.
    pub(crate) fn last_shared(&self, other: &Self, start: i64, mut end: i64) -> Option<i64> {
        for _ in 0..MAX_CANDIDATES {
            let own = self.up_to(end).filter(|time| *time >= start)?;
            end = other.up_to(own)?;
            if end == own {
                return Some(own);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_zone_that_the_system_lacks_comes_from_the_bundle() {
        let find = |name| find_zone(&TimeZoneDatabase::none(), name);
        for (name, minutes) in [("US/Eastern", -300), ("Asia/Calcutta", 330), ("Europe/Kiev", 180)]
        {
            let offset = find(name).unwrap().to_offset(Timestamp::UNIX_EPOCH);
            assert_eq!(offset.seconds(), minutes * 60, "{name}");
        }
        assert!(find("Mars/Olympus").is_err());
    }

    #[test]
    fn odd_whitespace_changes_no_time() {
        let next = |cron| Times::new(cron, "UTC", Missed::Skip).unwrap().after(1_000_000);
        for cron in ["\t30\t9  * *\tmon\r\n", "30\u{a0}9 *\u{2009}* MON", "30 9\n* * 1"] {
            assert_eq!(next(cron), next("30 9 * * 1"), "{cron:?}");
        }
    }

    #[test]
    fn expressions_are_read_as_people_type_them_or_refused_with_the_cause() {
        for (cron, zone) in
            [(" 0  9 * * mon-FRI\r\n", "europe/berlin\n"), ("@daily", "UTC"), ("0 0 29 2 *", "UTC")]
        {
            Times::new(cron, zone, Missed::Skip).unwrap();
        }
        for (cron, zone, cause) in [
            ("0 0 30 2 *", "UTC", "matches no date"),
            ("0 0 31 4,6 *", "UTC", "matches no date"),
            ("0 0 0 29 2 * 2031", "UTC", "matches no date"),
            ("0 9, 17 * * *", "UTC", "cannot be used"),
            ("0 9 ,17 * * *", "UTC", "cannot be used"),
            ("* /5 * * * *", "UTC", "cannot be used"),
            ("\u{feff}0 9 * * *", "UTC", "\\u{feff}"),
            ("61 * * * *", "UTC", "cannot be used"),
            ("", "UTC", "cannot be used"),
            ("@daily", "Berlin", "the time zone \"Berlin\" is unknown"),
        ] {
            let refused = Times::new(cron, zone, Missed::Skip).unwrap_err().to_string();
            assert!(refused.contains(cause), "{refused}");
        }
    }
}
