//! The pauses of kinds and keys, and the rates of keys.

use std::collections::{BTreeMap, BTreeSet};

use handover::controls::{Controls, Pause, Rate};
use handover::inspect::{Overview, TaskPage, ThrottleInfo};
use handover::tasks::Name;
use serde_json::json;

use super::kinds;
use crate::failure::{Code, Outcome};
use crate::out::Out;
use crate::page::{Page, Span, Tone, plain, prompt};
use crate::remote::Remote;
use crate::text::{command, counted, span, suggestion};

/// The most pauses, and the most rates, on the first screen.
const SHOWN: usize = 10;
const RATES_HEAD: [&str; 3] = ["KEY", "RATE", ""];

/// The two things that can be paused as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Group {
    Kind,
    Key,
}

impl Group {
    const fn word(self) -> &'static str {
        match self {
            Self::Kind => "kind",
            Self::Key => "key",
        }
    }

    fn pauses(self, of: &Controls) -> BTreeMap<&str, &Pause> {
        match self {
            Self::Kind => of.paused_kinds.iter().map(|(kind, it)| (kind.as_str(), it)).collect(),
            Self::Key => of.paused_keys.iter().map(|(key, it)| (key.as_str(), it)).collect(),
        }
    }

    fn resume_command(self, name: &str) -> Span {
        prompt(&command(&format!("resume-{}", self.word()), name))
    }
}

pub(super) fn pause(
    remote: &Remote,
    out: &mut Out,
    group: Group,
    name: &str,
    reason: Option<String>,
) -> Outcome {
    // The node truncates the reason, but would refuse a very long query.
    let reason = reason.unwrap_or_default().chars().take(Controls::MAX_REASON).collect();
    let query = [(group.word(), name.to_owned()), ("reason", reason)];
    let answer = remote.order::<Controls>("controls/pause", &query)?;
    out.either(&answer, |page| {
        page.text(plain(format!(
            "The {} {name} is paused: its tasks begin no further step, until you run",
            group.word()
        )));
        page.indented(group.resume_command(name));
    });
    match group {
        Group::Kind => kinds::warn_if_unknown(remote, out, name),
        Group::Key => warn_if_unused(remote, out, name),
    }
    Ok(Code::Done)
}

/// Any text is a valid key, so a typing error would otherwise look like a success.
fn warn_if_unused(remote: &Remote, out: &Out, key: &str) {
    let tasks = remote.get::<TaskPage>("tasks", &[("key", key.into()), ("limit", "1".into())]);
    if !tasks.is_ok_and(|page| page.value.total == 0 && page.value.backlog_error.is_none()) {
        return;
    }
    let Ok(overview) = remote.get::<Overview>("overview", &[]) else { return };
    let throttled = Vec::from_iter(overview.value.throttles.iter().map(|it| it.key.as_str()));
    if !throttled.contains(&key) {
        out.note(&format!(
            "Warning: no task has the key \"{key}\", and no call waits for that key now{}",
            suggestion(key, throttled)
        ));
    }
}

pub(super) fn resume(remote: &Remote, out: &mut Out, group: Group, name: &str) -> Outcome {
    let before = remote.get::<Controls>("controls", &[])?.value;
    // Sent in any case, because this node may not have learned of the pause yet.
    let answer = remote.order::<Controls>("controls/resume", &[(group.word(), name.to_owned())])?;
    let (paused, word) = (group.pauses(&before), group.word());
    out.either(&answer, |page| {
        page.text(match paused.contains_key(name) {
            true => plain(format!("The {word} {name} is resumed.")),
            false => Tone::Warning.of(format!(
                "The {word} {name} was not paused{}",
                suggestion(name, paused.into_keys())
            )),
        });
    });
    Ok(Code::Done)
}

pub(super) fn set_rate(remote: &Remote, out: &mut Out, key: &Name, rate: Option<Rate>) -> Outcome {
    let before = remote.get::<Controls>("controls", &[])?.value.rates;
    let query =
        [("key", key.to_string()), ("rate", rate.map_or_else(|| "off".into(), String::from))];
    let answer = remote.order::<Controls>("controls/rate", &query)?;
    let text = match (rate, before.get(key)) {
        (Some(rate), None) => format!("The rate of {key} is {rate} in the whole cluster."),
        (Some(rate), Some(old)) => format!("The rate of {key} is {rate}; it was {old}."),
        (None, Some(old)) => {
            format!("The rate of {key}, {old}, is removed. A rate in the code applies again.")
        }
        (None, None) => format!(
            "No rate was set for {key}{}",
            suggestion(key.as_str(), before.keys().map(Name::as_str))
        ),
    };
    out.either(&answer, |page| page.text(plain(text)));
    if rate.is_some() {
        warn_if_unused(remote, out, key.as_str());
    }
    Ok(Code::Done)
}

pub(super) fn list_rates(remote: &Remote, out: &mut Out, key: Option<&Name>) -> Outcome {
    let overview = remote.get::<Overview>("overview", &[])?.value;
    let (mut rates, mut throttles) = (overview.controls.rates, overview.throttles);
    if let Some(key) = key {
        rates.retain(|other, _| other == key);
        throttles.retain(|it| it.key == *key);
    }
    let (rows, scope) =
        (rate_rows(&rates, &throttles), key.map(|key| format!(" for {key}")).unwrap_or_default());
    out.either(&json!({ "rates": rates, "throttles": throttles }), |page| match rows.is_empty() {
        true => page.text(plain(format!("No rate is set{scope}, and no call waits for one."))),
        false => page.table(&RATES_HEAD, rows),
    });
    Ok(Code::Done)
}

fn rate_rows(rates: &BTreeMap<Name, Rate>, throttles: &[ThrottleInfo]) -> Vec<Vec<Span>> {
    let keys: BTreeSet<_> = rates.keys().chain(throttles.iter().map(|it| &it.key)).collect();
    let row = |key: &Name| {
        let throttle = throttles.iter().find(|it| it.key == *key);
        let (rate, source) = match rates.get(key) {
            Some(rate) => (*rate, "set for the cluster"),
            None => (throttle?.rate, "from the code"),
        };
        let calls = throttle.map(|it| format!("; {} waiting", counted(it.waiting, "call")));
        Some(vec![plain(key), plain(rate), plain(source.to_owned() + &calls.unwrap_or_default())])
    };
    keys.into_iter().filter_map(row).collect()
}

/// The pauses and rates on the first screen.
pub(super) fn draw(page: &mut Page, overview: &Overview) {
    let of = |group: Group| group.pauses(&overview.controls).into_iter().map(move |it| (group, it));
    let pauses: Vec<_> = of(Group::Kind).chain(of(Group::Key)).collect();
    if !pauses.is_empty() {
        let rows = pauses.iter().take(SHOWN).flat_map(|(group, (name, pause))| {
            let time = span(overview.now_unix_ms.saturating_sub(pause.since_unix_ms));
            let colon = if pause.reason.is_empty() { "" } else { ": " };
            [
                vec![
                    Tone::Strong.of(format!("{} {name}", group.word())),
                    plain(format!("for {time}{colon}{}", pause.reason)),
                ],
                vec![plain(""), group.resume_command(name)],
            ]
        });
        page.blank();
        page.text(Tone::Warning.of("PAUSED"));
        page.table(&[], rows.collect());
        draw_remainder(page, pauses.len(), "handover status --json");
    }
    let rates = rate_rows(&overview.controls.rates, &overview.throttles);
    if !rates.is_empty() {
        page.blank();
        page.table(&RATES_HEAD, rates.iter().take(SHOWN).cloned().collect());
        draw_remainder(page, rates.len(), "handover rate");
    }
}

fn draw_remainder(page: &mut Page, total: usize, command: &str) {
    if total > SHOWN {
        page.beside([plain(format!("and {} more", total - SHOWN)), prompt(command)]);
    }
}
