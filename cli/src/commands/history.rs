//! The past: `history` and `twice`.

use std::time::Duration;

use handover::inspect::{Happened, Happening, History, HistoryQuery};

use super::{check_node, names, task};
use crate::args;
use crate::failure::{Code, Outcome};
use crate::out::Out;
use crate::page::{Page, Span, Tone, plain};
use crate::remote::Remote;
use crate::text::{date_and_time, millis, moment, now_unix_ms, span};

pub(super) fn list(remote: &Remote, out: &mut Out, args: &args::History) -> Outcome {
    let mut query = vec![("since", seconds(args.since)), ("limit", args.limit.to_string())];
    query.extend(args.task.iter().map(|task| ("task", task.to_string())));
    query.extend(args.node.iter().map(|node| ("node", node.to_string())));
    let from = asked_from(args.since);
    let answer = remote.get::<History>("history", &query)?;
    let history = &answer.value;
    // A name with entries need not exist any more.
    if history.total == 0 {
        args.node.iter().try_for_each(|node| check_node(remote, node))?;
        let mut unregistered = args.task.iter().filter(|name| names::find(remote, name).is_none());
        unregistered.try_for_each(|name| task::find(remote, name).map(drop))?;
    }
    out.either(&answer, |page| {
        entries(page, history, args.task.is_none());
        page.blank();
        page.labelled(Tone::Strong.of("WHOLE CLUSTER "), plain(&history.totals.text));
        if is_short(history, from) {
            page.text(plain(format!("{}.", complete(history))));
        }
    });
    Ok(Code::Done)
}

pub(super) fn twice(remote: &Remote, out: &mut Out, since: Duration, check: bool) -> Outcome {
    let limit = HistoryQuery::MAX_LIMIT.to_string();
    let query = [("since", seconds(since)), ("conflicts", "true".into()), ("limit", limit)];
    let from = asked_from(since);
    let answer = remote.get::<History>("history", &query)?;
    let history = &answer.value;
    let is_short = is_short(history, from);
    out.either(&answer, |page| {
        let (asked, node) = (span(millis(since)), &history.seen_by);
        let locks = history.totals.locks_twice;
        page.text(match history.totals.twice.saturating_sub(locks) {
            0 if locks > 0 => plain(format!("No task ran twice, as far as {node} knows.")),
            0 if is_short => plain(format!("No task ran twice, as far back as {node} knows.")),
            0 => {
                Tone::Good.of(format!("No task ran twice in the last {asked}, as {node} sees it."))
            }
            1 => Tone::Bad.of(format!("A task ran twice in the last {asked}, as {node} sees it.")),
            times => Tone::Bad.of(format!(
                "Tasks ran twice {times} times in the last {asked}, as {node} sees it."
            )),
        });
        match locks {
            0 => {}
            1 => page.text(Tone::Bad.of(format!("A lock had two holders in the last {asked}."))),
            times => page.text(
                Tone::Bad.of(format!("Locks had two holders {times} times in the last {asked}.")),
            ),
        }
        if is_short {
            page.text(Tone::Warning.of(format!("{}; you asked for {asked}.", complete(history))));
        }
        if !history.entries.is_empty() {
            page.blank();
            entries(page, history, true);
        }
    });
    Ok(Code::needs_you(check && history.totals.twice > 0))
}

fn seconds(since: Duration) -> String {
    millis(since).div_ceil(1000).max(1).to_string()
}

fn asked_from(since: Duration) -> u64 {
    now_unix_ms().saturating_sub(millis(since))
}

/// Whether the history begins later than was asked for. The margin is for the request, and for two clocks that differ.
fn is_short(history: &History, from_unix_ms: u64) -> bool {
    history.complete_since_unix_ms > from_unix_ms.saturating_add(2000)
}

fn complete(history: &History) -> String {
    format!("The history is complete only since {}", moment(history.complete_since_unix_ms))
}

/// The oldest first, as in a log: the newest stays on the screen.
pub(super) fn entries(page: &mut Page, history: &History, with_names: bool) {
    if history.entries.is_empty() {
        return page.text(plain(format!(
            "The history has no such entry, as {} sees it.",
            history.seen_by
        )));
    }
    let row = |entry: &Happening| {
        vec![plain(date_and_time(entry.at_unix_ms)), sentence(entry, with_names)]
    };
    page.table(&["TIME (UTC)", "EVENT"], history.entries.iter().rev().map(row).collect());
    if history.total > history.entries.len() {
        let (shown, all) = (history.entries.len(), history.total);
        page.text(plain(format!(
            "These are the newest {shown} of {all}; `history --limit` lists more."
        )));
    }
}

pub(super) fn sentence(entry: &Happening, with_name: bool) -> Span {
    let tone = match entry.what {
        Happened::Conflict { twice: true, .. }
        | Happened::Crashed { .. }
        | Happened::Halted { .. } => Tone::Bad,
        Happened::Conflict { .. } | Happened::Failing { .. } => Tone::Warning,
        _ => Tone::Plain,
    };
    match entry.task.as_ref().filter(|_| with_name) {
        Some(task) => tone.of(format!("{task}: {}", entry.text)),
        None => tone.of(&entry.text),
    }
}
