//! The timeline of a flow, as a part of `show`.

use handover::inspect::{Timeline, TimelineEntry, TimelineKind, TimelineOutcome};

use crate::page::{Page, Span, Tone, plain};
use crate::text::{counted, date_and_time, span, word};

pub(super) fn print(page: &mut Page, timeline: &Timeline) {
    let count = |number, noun| counted(usize::try_from(number).unwrap_or(usize::MAX), noun);
    let (mut rows, mut unplaced) = (Vec::new(), timeline.steps_left_out);
    for entry in &timeline.entries {
        if entry.left_out_before > 0 {
            unplaced = unplaced.saturating_sub(entry.left_out_before);
            let gap = format!("{} left out", count(entry.left_out_before, "step"));
            rows.push(["...", "", "", "", &gap].map(plain).into());
        }
        rows.push(row(entry));
    }
    if !rows.is_empty() {
        page.table(&["TIME (UTC)", "WHAT", "NAME", "TOOK", "OUTCOME"], rows);
    }
    if unplaced > 0 {
        let steps = count(unplaced, "step");
        page.text(plain(format!("The record of {steps} was dropped to make room for newer ones.")));
    }
    if timeline.commands_left_out > 0 {
        let commands = count(timeline.commands_left_out, "earlier command");
        page.text(plain(format!("Left out: {commands}.")));
    }
    page.blank();
}

fn row(entry: &TimelineEntry) -> Vec<Span> {
    vec![
        plain(date_and_time(entry.at_unix_ms)),
        plain(word(entry.kind)),
        plain(&entry.name),
        plain(entry.took_ms.map(span).unwrap_or_default()),
        outcome(entry),
    ]
}

fn outcome(entry: &TimelineEntry) -> Span {
    let (tone, mut text) = match (entry.outcome, &entry.signal) {
        _ if entry.kind == TimelineKind::Command => return plain(""),
        (TimelineOutcome::Done, Some(signal)) => (Tone::Plain, format!("read \"{signal}\"")),
        (TimelineOutcome::Open, _) => (Tone::Strong, "current".to_owned()),
        (TimelineOutcome::Failed, _) => (Tone::Bad, "failed".to_owned()),
        (TimelineOutcome::Interrupted, _) => (Tone::Warning, "interrupted".to_owned()),
        (other, _) => (Tone::Plain, word(other)),
    };
    if entry.attempts > 1 {
        text += &format!(", {} attempts", entry.attempts);
    }
    match &entry.error {
        Some(error) if entry.outcome == TimelineOutcome::Failed => text += &format!(": {error}"),
        Some(error) => text += &format!("; last error: {error}"),
        None => {}
    }
    tone.of(text)
}
