//! Durations, times and sizes as people write and read them, and foreign text made harmless.

use std::fmt::Write;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use handover::Timing;
use handover::nodes::NodeId;
use handover::tasks::Progress;

/// Reads "90s", "1.5h", "1h30m" and the like.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    const HOW: &str = "give a number with its unit, such as 500ms, 90s, 5m, 1h or 2d";
    let mut rest = text.trim();
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    let mut ms = 0.0;
    loop {
        let (number, after) = split_while(rest, |c| c.is_ascii_digit() || c == '.');
        let (unit, after) = split_while(after, |c| c.is_ascii_alphabetic());
        let unit = match unit {
            "ms" => 1.0,
            "s" | "sec" | "second" | "seconds" => 1e3,
            "m" | "min" | "minute" | "minutes" => 60e3,
            "h" | "hour" | "hours" => 3600e3,
            "d" | "day" | "days" => 86_400e3,
            _ => return Err(HOW),
        };
        ms += number.parse::<f64>().map_err(|_| HOW)? * unit;
        rest = after;
        if ms > Timing::LONGEST.as_millis() as f64 {
            return Err("give less than a hundred years");
        }
        if rest.is_empty() {
            return Ok(Duration::from_micros((ms * 1000.0).round() as u64));
        }
    }
}

fn split_while(text: &str, belongs: impl Fn(char) -> bool) -> (&str, &str) {
    let (first, rest) = text.split_at(text.find(|c| !belongs(c)).unwrap_or(text.len()));
    (first, rest.trim_start())
}

/// "9 ms", "41 s", "4 min", "1 h 30 min", "3 d".
pub(crate) fn span(ms: u64) -> String {
    let seconds = ms / 1000;
    let (minutes, hours) = (seconds / 60, seconds / 3600);
    match seconds {
        0 => format!("{ms} ms"),
        1..120 => format!("{seconds} s"),
        120..3600 => format!("{minutes} min"),
        3600..36_000 if !minutes.is_multiple_of(60) => format!("{hours} h {} min", minutes % 60),
        3600..172_800 => format!("{hours} h"),
        _ => format!("{} d", hours / 24),
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn now_unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis)
}

/// The time since then, by this machine's clock.
pub(crate) fn age(unix_ms: u64) -> String {
    span(now_unix_ms().saturating_sub(unix_ms))
}

/// "03:12:07", in UTC.
pub(crate) fn time_of_day(unix_ms: u64) -> String {
    let seconds = unix_ms / 1000 % 86_400;
    format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// "2026-03-01 03:12:07", in UTC.
pub(crate) fn date_and_time(unix_ms: u64) -> String {
    let leap = |year: u64| {
        u64::from(year.is_multiple_of(4) && !year.is_multiple_of(100) || year.is_multiple_of(400))
    };
    // The calendar repeats every 400 years.
    let days = unix_ms / 86_400_000;
    let (mut year, mut day) = (1970 + days / 146_097 * 400, days % 146_097);
    while day >= 365 + leap(year) {
        day -= 365 + leap(year);
        year += 1;
    }
    let mut month = 1;
    for length in [31, 28 + leap(year), 31, 30, 31, 30, 31, 31, 30, 31, 30] {
        if day < length {
            break;
        }
        day -= length;
        month += 1;
    }
    format!("{year}-{month:02}-{:02} {}", day + 1, time_of_day(unix_ms))
}

/// "03-01 03:12", in UTC.
pub(crate) fn day_and_minute(unix_ms: u64) -> String {
    let full = date_and_time(unix_ms);
    full[full.len() - "03-01 03:12:07".len()..full.len() - ":07".len()].to_owned()
}

/// "2026-03-01 03:12:07 UTC, 4 min ago".
pub(crate) fn moment(unix_ms: u64) -> String {
    format!("{} UTC, {} ago", date_and_time(unix_ms), age(unix_ms))
}

pub(crate) fn size(bytes: u64) -> String {
    match bytes {
        0..1024 => format!("{bytes} B"),
        1024..1_048_576 => format!("{:.1} KiB", bytes as f64 / 1024.0),
        _ => format!("{:.1} MiB", bytes as f64 / 1_048_576.0),
    }
}

/// "1 task", "2 tasks".
pub(crate) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// "42/100", or "42" where the total is not known.
pub(crate) fn fraction(progress: &Progress) -> String {
    match progress.total {
        0 => progress.done.to_string(),
        total => format!("{}/{total}", progress.done),
    }
}

pub(crate) fn joined<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// None if the other name is not similar.
pub(crate) fn distance(name: &str, other: &str) -> Option<usize> {
    let (name, other) = (name.to_lowercase(), other.to_lowercase());
    let distance = strsim::osa_distance(&name, &other);
    (distance <= (name.chars().count() / 3).max(1) || other.contains(&name)).then_some(distance)
}

/// Ends a sentence about an unknown name, with the most similar known name or the first ten.
pub(crate) fn suggestion<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    let known = Vec::from_iter(known);
    match known.iter().filter_map(|other| Some((distance(name, other)?, other))).min() {
        Some((_, similar)) => format!("; did you mean {similar}?"),
        None if known.is_empty() => ".".to_owned(),
        None => format!("; the choices include {}.", joined(known.iter().take(10))),
    }
}

/// A sentence about a task with the task's node before it, unless it names that node itself.
pub(crate) fn on_node(node: &NodeId, text: &str) -> String {
    // An id such as "a" or "step" may stand in any sentence by chance.
    let is_word = node.as_str().chars().all(|c| c.is_ascii_alphabetic());
    match !is_word && text.split([' ', ',', ';', ':']).any(|word| word == node.as_str()) {
        true => text.to_owned(),
        false => format!("on {node} {text}"),
    }
}

/// The word that a unit variant has in JSON.
pub(crate) fn word(variant: impl serde::Serialize) -> String {
    let value = serde_json::to_value(variant).unwrap_or_default();
    value.as_str().unwrap_or("unknown").to_owned()
}

/// A command of this program with one name, for a POSIX shell.
pub(crate) fn command(verb: &str, name: &str) -> String {
    let dashes = if name.starts_with('-') { "-- " } else { "" };
    match name.chars().all(|c| c.is_ascii_alphanumeric() || "/_-.:@+,".contains(c)) {
        true => format!("handover {verb} {dashes}{name}"),
        false => format!("handover {verb} {dashes}'{}'", name.replace('\'', r"'\''")),
    }
}

/// Whether a character can steer a terminal, break a line, or reorder the text around it.
pub(crate) fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// One line that a terminal only shows.
pub(crate) fn harmless(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\r' | '\t' => line.push(' '),
            c if is_unsafe(c) => drop(write!(line, "{}", c.escape_unicode())),
            c => line.push(c),
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        let good = [
            ("90s", 90_000),
            ("1.5h", 5_400_000),
            ("1h 30 min", 5_400_000),
            ("2d", 172_800_000),
            ("500ms", 500),
            ("0", 0),
        ];
        for (text, ms) in good {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in
            ["", "90", "s", "-1s", "1x", "1.2.3s", "1h30", "1e9s", "99999999999999999999d", "１s"]
        {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn dates_know_leap_years() {
        assert_eq!(date_and_time(0), "1970-01-01 00:00:00");
        assert_eq!(date_and_time(951_782_400_000), "2000-02-29 00:00:00");
        assert_eq!(date_and_time(1_735_689_599_999), "2024-12-31 23:59:59");
        assert_eq!(date_and_time(4_107_542_400_000), "2100-03-01 00:00:00");
        assert_eq!(date_and_time(u64::MAX), "584556019-04-03 14:25:51");
    }

    #[test]
    fn a_name_stays_one_word_in_a_command() {
        assert_eq!(command("why", "import/1"), "handover why import/1");
        assert_eq!(command("why", "it's $(x)"), r"handover why 'it'\''s $(x)'");
        assert_eq!(command("why", "--json"), "handover why -- --json");
    }
}
