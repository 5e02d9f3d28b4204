//! Rates, and the times at which the calls or starts of a key may happen (Rule 34).

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::Name;
use crate::time::Time;

/// A permit for a rate-limited call expires if it is not used within this time after it became due.
pub const PERMIT_TTL: Duration = Duration::from_millis(100);
/// Permits are refused if the first would be due later than this, so that a changed rate applies soon.
const RESERVATION_HORIZON: Duration = Duration::from_secs(1);

const DAY_MS: u64 = 86_400_000;
/// The milliseconds of each unit, and its spellings. The first spelling is the one to print.
const UNITS: [(u64, &[&str]); 5] = [
    (DAY_MS, &["d", "day", "days"]),
    (3_600_000, &["h", "hr", "hour", "hours"]),
    (60_000, &["min", "m", "mins", "minute", "minutes"]),
    (1000, &["s", "sec", "secs", "second", "seconds"]),
    (1, &["ms"]),
];

/// A number of calls or starts in a period. They are spread evenly, without bursts: `600/min` is
/// the same as `10/s`. A rate is serialized as its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub struct Rate {
    count: u32,
    period_ms: u64,
}

/// The text is not a valid rate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is no rate: give a whole number above 0 and a period of up to 31 days, as in 10/s, \
     600/min, 1/5s or 1000/d"
)]
#[non_exhaustive]
pub struct InvalidRate(String);

impl Rate {
    const MAX_PERIOD_MS: u64 = 31 * DAY_MS;

    /// Creates a rate. A `count` of 0 counts as 1, and the period is clamped to between a
    /// millisecond and 31 days.
    pub const fn new(count: u32, period: Duration) -> Self {
        let period_ms = match period.as_millis() {
            0 => 1,
            ms if ms > Self::MAX_PERIOD_MS as u128 => Self::MAX_PERIOD_MS,
            ms => ms as u64,
        };
        Self { count: if count == 0 { 1 } else { count }, period_ms }
    }

    /// Like [`Rate::new`], with a period of one second.
    pub const fn per_second(count: u32) -> Self {
        Self::new(count, Duration::from_secs(1))
    }

    /// Like [`Rate::new`], with a period of one minute.
    pub const fn per_minute(count: u32) -> Self {
        Self::new(count, Duration::from_secs(60))
    }

    /// Returns the time between two calls, rounded up to a microsecond.
    pub const fn interval(self) -> Duration {
        Duration::from_micros((self.period_ms * 1000).div_ceil(self.count as u64))
    }

    fn parse(text: &str) -> Option<Self> {
        let text = text.trim_start_matches('\u{feff}').to_lowercase();
        let (count, period) = text.split_once('/').or_else(|| text.split_once("per"))?;
        let period = period.trim();
        let (units, unit) = period.split_at(period.find(|c: char| !c.is_ascii_digit())?);
        let units: u64 = if units.is_empty() { 1 } else { units.parse().ok()? };
        let (unit_ms, _) = UNITS.iter().find(|(_, names)| names.contains(&unit.trim()))?;
        let (count, period_ms) = (count.trim().parse().ok()?, units.checked_mul(*unit_ms)?);
        (count > 0 && (1..=Self::MAX_PERIOD_MS).contains(&period_ms))
            .then_some(Self { count, period_ms })
    }
}

impl FromStr for Rate {
    type Err = InvalidRate;

    fn from_str(text: &str) -> Result<Self, InvalidRate> {
        Self::parse(text).ok_or_else(|| InvalidRate(text.chars().take(40).collect()))
    }
}

impl TryFrom<String> for Rate {
    type Error = InvalidRate;

    fn try_from(text: String) -> Result<Self, InvalidRate> {
        text.parse()
    }
}

impl From<Rate> for String {
    fn from(rate: Rate) -> Self {
        rate.to_string()
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = UNITS.iter().find(|(ms, _)| self.period_ms.is_multiple_of(*ms));
        let (unit_ms, names) = unit.ok_or(fmt::Error)?;
        match self.period_ms / unit_ms {
            1 => write!(f, "{}/{}", self.count, names[0]),
            units => write!(f, "{}/{units}{}", self.count, names[0]),
        }
    }
}

/// Permits for rate-limited calls, which become due one [interval](Rate::interval) apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Permits {
    /// The time until the first permit is due. If `count` is 0, the time to wait before asking again.
    pub delay: Duration,
    /// The number of permits.
    pub count: u32,
}

impl Permits {
    /// Creates permits.
    pub const fn new(delay: Duration, count: u32) -> Self {
        Self { delay, count }
    }
}

/// Spaces out the calls of each key. A *turn* is the time at which one call may happen.
#[derive(Clone, Debug, Default)]
pub struct Pacer {
    /// For each key, the time of its last permitted call, and the time after which the entry can be dropped.
    last_turns: BTreeMap<Name, (Time, Time)>,
    len_after_sweep: usize,
}

impl Pacer {
    /// Reserves times for the next `wanted` calls of a key, or for none if the first is over a second away.
    pub fn reserve(&mut self, key: &Name, rate: Rate, wanted: u32, now: Time) -> Permits {
        let delay = self.delay(key, rate, now);
        if delay > RESERVATION_HORIZON {
            return Permits::new(delay - RESERVATION_HORIZON / 2, 0);
        }
        let further = rate.interval().saturating_mul(wanted.saturating_sub(1));
        self.record_turn(key, rate, now + delay + further, now);
        Permits::new(delay, wanted.max(1))
    }

    pub fn delay(&self, key: &Name, rate: Rate, now: Time) -> Duration {
        self.next_turn(key, rate).map_or(Duration::ZERO, |turn| turn.since(now))
    }

    /// Records a call that is due. A call that is late by less than [`PERMIT_TTL`] does not delay the following ones.
    pub fn take_turn(&mut self, key: &Name, rate: Rate, now: Time) {
        let turn = self.next_turn(key, rate).filter(|turn| now.since(*turn) < PERMIT_TTL);
        self.record_turn(key, rate, turn.unwrap_or(now), now);
    }

    fn next_turn(&self, key: &Name, rate: Rate) -> Option<Time> {
        self.last_turns.get(key).map(|(last, _)| *last + rate.interval())
    }

    fn record_turn(&mut self, key: &Name, rate: Rate, turn: Time, now: Time) {
        self.last_turns.insert(key.clone(), (turn, turn + rate.interval() + PERMIT_TTL));
        if self.last_turns.len() > 2 * self.len_after_sweep.max(64) {
            self.last_turns.retain(|_, (_, expires)| *expires > now);
            self.len_after_sweep = self.last_turns.len();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn reads_rates_as_people_type_them() {
        for text in
            ["10/s", " 10 / S\r\n", "10 per second", "10/1s", "\u{feff}10/sec", "10/1000 ms"]
        {
            assert_eq!(text.parse(), Ok(Rate::per_second(10)), "{text:?}");
        }
        for text in ["", "10", "0/s", "-1/s", "0.5/s", "1,000/s", "1/0s", "1/32d", "1/month", "1/5"]
        {
            assert!(text.parse::<Rate>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn forgets_keys_that_are_no_longer_used() {
        let mut pacer = Pacer::default();
        for n in 0..10_000 {
            pacer.take_turn(
                &Name::new(format!("{n}")).unwrap(),
                Rate::per_second(1),
                Time::from_micros(n * 100_000),
            );
        }
        assert!(pacer.last_turns.len() <= 128);
    }

    proptest! {
        #[test]
        fn a_rate_survives_its_text(count: u32, units in 0..100u64, unit in 0..UNITS.len()) {
            let rate = Rate::new(count, Duration::from_millis(units * UNITS[unit].0));
            prop_assert_eq!(rate.to_string().parse(), Ok(rate));
        }

        #[test]
        fn every_accepted_text_has_an_interval(text in "[0-9]{0,12}(/| per )[0-9]{0,22}(s|ms|d|\\PC{0,2})") {
            prop_assert!(text.parse::<Rate>().ok().is_none_or(|rate| !rate.interval().is_zero()));
        }

        #[test]
        fn reserved_turns_are_an_interval_apart(requests in prop::collection::vec((0..400u64, 1..6u32), 1..60)) {
            let (key, rate) = (Name::new("provider").unwrap(), Rate::per_second(10));
            let (mut pacer, mut now, mut turns) = (Pacer::default(), Time::ZERO, Vec::new());
            for (gap_ms, wanted) in requests {
                now = now + Duration::from_millis(gap_ms);
                let Permits { delay, count } = pacer.reserve(&key, rate, wanted, now);
                turns.extend((0..count).map(|n| now + delay + rate.interval() * n));
            }
            prop_assert!(!turns.is_empty());
            prop_assert!(turns.windows(2).all(|pair| pair[1].since(pair[0]) >= rate.interval()));
        }
    }
}
