//! Durations, counts, lists and commands, for people.

use std::fmt::Display;

use super::Why;
pub(crate) use crate::clock::ms;
use crate::error::one_line;
use crate::rules::ids::Name;

/// How many items a sentence names.
const NAMED: usize = 3;

/// "9 ms", "41 s", "14 min", "3 h 5 min"
pub(crate) fn span(ms: u64) -> String {
    let (seconds, minutes) = (ms / 1000, ms / 60_000);
    match ms {
        0..1000 => format!("{ms} ms"),
        1000..10_000 if ms % 1000 >= 100 => format!("{seconds}.{} s", ms % 1000 / 100),
        1000..120_000 => format!("{seconds} s"),
        120_000..7_200_000 => format!("{minutes} min"),
        _ => format!("{} h {} min", minutes / 60, minutes % 60),
    }
}

/// "1 task", "2 tasks"
pub(crate) fn count(number: impl TryInto<u64>, one: &str, many: &str) -> String {
    let number = number.try_into().unwrap_or(u64::MAX);
    format!("{number} {}", if number == 1 { one } else { many })
}

/// "a, b, c and 4 more"
pub(crate) fn list(items: &[impl Display]) -> String {
    let named = items.iter().take(NAMED).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match items.len().saturating_sub(NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// A command of the program, with an argument that a shell and the program both take as text.
pub(crate) fn command(verb: &str, argument: &str) -> String {
    let dashes = if argument.starts_with('-') { "-- " } else { "" };
    format!("handover {verb} {dashes}{}", quoted(argument))
}

/// The command that retries a task from a step.
pub(crate) fn retry_command(task: &Name, step: &str) -> String {
    match task.as_str().starts_with('-') || step.starts_with('-') {
        true => command(&format!("retry --from={}", quoted(step)), task.as_str()),
        false => format!("{} --from {}", command("retry", task.as_str()), quoted(step)),
    }
}

fn quoted(argument: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+~:@,".contains(c);
    match argument.chars().all(is_plain) && !argument.starts_with('~') && !argument.is_empty() {
        true => argument.to_owned(),
        false => format!("'{}'", argument.replace('\'', r"'\''")),
    }
}

impl Why {
    /// A state of affairs that needs nobody.
    pub(crate) fn calm(reason: &str, text: impl Display) -> Self {
        let (reason, text) = (reason.to_owned(), one_line(text));
        Self { reason, text, advice: None, command: None, needs_you: false }
    }

    /// A state of affairs that needs a person.
    pub(crate) fn urgent(reason: &str, text: impl Display, advice: impl Display) -> Self {
        Self::calm(reason, text).advise(advice).urgent_if(true)
    }

    pub(crate) fn urgent_if(self, needs_you: bool) -> Self {
        Self { needs_you, ..self }
    }

    pub(crate) fn advise(self, advice: impl Display) -> Self {
        Self { advice: Some(one_line(advice)), ..self }
    }

    pub(crate) fn with_command(self, verb: &str, argument: &str) -> Self {
        Self { command: Some(command(verb, argument)), ..self }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use super::*;

    #[test]
    fn durations_are_as_exact_as_people_need() {
        let spans = [9, 1000, 2540, 41_900, 840_000, 11_100_000].map(span);
        assert_eq!(spans, ["9 ms", "1 s", "2.5 s", "41 s", "14 min", "3 h 5 min"]);
    }

    #[test]
    fn a_shell_takes_any_name_in_a_command_as_one_word() {
        for name in
            ["import/42", "a b", "it's", "$(exit 3)", "`x`;y", "~", "a~0/b", "*", "é\\", "--json"]
        {
            let script = format!(
                "handover() {{ for last; do :; done; printf %s \"$last\"; }}; {}",
                command("why", name)
            );
            let said = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(said.stdout).unwrap(), name);
        }
        assert_eq!(command("why", "--json"), "handover why -- --json");
    }
}
