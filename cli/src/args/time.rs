//! Points in time, as people type them.

use jiff::civil::{DateTime, Time};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};

use crate::text::parse_duration;

/// Returns Unix milliseconds. A time without an offset is in this machine's zone.
pub(super) fn parse(text: &str) -> Result<u64, &'static str> {
    let zone = match (TimeZone::try_system(), std::env::var_os("TZ")) {
        (Ok(zone), _) => zone,
        // Containers often have no zone at all.
        (Err(_), None) => TimeZone::UTC,
        // Debian 13 and Ubuntu 24.04 leave out old names, such as `US/Eastern`.
        (Err(_), Some(name)) => TimeZoneDatabase::bundled()
            .get(name.to_string_lossy().trim_start_matches(':'))
            .map_err(|_| "TZ names no known time zone: use a name such as Europe/Berlin")?,
    };
    let time = resolve(text, &Timestamp::now().to_zoned_datetime(zone)).ok_or(
        "give a time such as 2h, 30min, today, 'yesterday 22:00', 2026-12-27, '2026-12-27 22:00' \
         or 2026-12-27T22:00:00Z",
    )?;
    Ok(u64::try_from(time.as_millisecond()).unwrap_or(0))
}

fn resolve(text: &str, now: &ZonedDateTime) -> Option<Timestamp> {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    // Before the case is lost, because "1M" may mean a month.
    if let Ok(duration) = parse_duration(text.trim_end_matches(" ago")) {
        return now.timestamp().checked_sub(duration).ok();
    }
    if let Ok(exact) =
        text.parse().or_else(|_| text.parse().map(|it: ZonedDateTime| it.timestamp()))
    {
        return Some(exact);
    }
    let text = text.to_lowercase();
    // The program's own output ends in "UTC".
    let (text, now) = match text.strip_suffix(" utc") {
        None if text == "now" => return Some(now.timestamp()),
        Some(text) => (text, now.with_time_zone(TimeZone::UTC)),
        None => (text.as_str(), now.clone()),
    };
    now.time_zone().to_timestamp(local(text, now.datetime())?).ok()
}

fn local(text: &str, now: DateTime) -> Option<DateTime> {
    let clock = |text| Time::strptime("%H:%M", text).or_else(|_| Time::strptime("%T", text)).ok();
    let (today, yesterday) = (now.date(), now.date().yesterday().ok()?);
    if let Some(time) = clock(text) {
        return Some(if time <= now.time() { today } else { yesterday }.to_datetime(time));
    }
    match text.split_once(' ').unwrap_or((text, "00:00")) {
        ("today", time) => Some(today.to_datetime(clock(time)?)),
        ("yesterday", time) => Some(yesterday.to_datetime(clock(time)?)),
        // The parser would ignore an unknown zone in brackets.
        _ if text.contains('[') => None,
        _ => text.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Summer time began on the day before.
    fn in_berlin(text: &str) -> Option<String> {
        let now = "2026-03-30T09:00[Europe/Berlin]".parse().ok()?;
        resolve(text, &now).map(|time| time.strftime("%F %H:%M").to_string())
    }

    #[test]
    fn reads_times_in_the_local_zone() {
        for (text, utc) in [
            ("now", "2026-03-30 07:00"),
            ("30min", "2026-03-30 06:30"),
            ("2 hours ago", "2026-03-30 05:00"),
            (" Today\r\n", "2026-03-29 22:00"),
            ("yesterday", "2026-03-28 23:00"),
            ("yesterday  22:00", "2026-03-29 20:00"),
            ("22:00", "2026-03-29 20:00"),
            ("8:15", "2026-03-30 06:15"),
            ("2026-12-27", "2026-12-26 23:00"),
            ("2026-12-27 22:00", "2026-12-27 21:00"),
            ("2026-12-27T22:00", "2026-12-27 21:00"),
            ("2026-12-27 22:00:00 UTC", "2026-12-27 22:00"),
            ("2026-12-27T22:00:00.5Z", "2026-12-27 22:00"),
            ("2026-12-27T22:00:00-05:00", "2026-12-28 03:00"),
            ("2026-12-27T22:00[Asia/Tokyo]", "2026-12-27 13:00"),
        ] {
            assert_eq!(in_berlin(text).as_deref(), Some(utc), "{text:?}");
        }
    }

    #[test]
    fn refuses_to_guess() {
        for text in [
            "",
            " ",
            "12",
            "1M",
            "03/04/2026",
            "2026-02-30",
            "25:00",
            "today 9:00 pm",
            "2026-12-27T22:00[Mars]",
        ] {
            assert_eq!(in_berlin(text), None, "{text:?}");
        }
    }
}
