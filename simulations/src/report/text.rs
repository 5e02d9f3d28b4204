//! What a person reads in a terminal.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::answers::answers;
use super::{Report, counted};
use crate::verdict::{Excused, Invariant};

/// How many violations of one seed are shown; a broken rule is usually broken often.
const SHOWN: usize = 5;

/// How much a report says between its answers and its violations.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Detail {
    /// Only a note, if some invariants were not exercised.
    Brief,
    /// All figures. A single seed need not exercise every invariant.
    Figures,
    /// All figures, and each invariant that was not exercised.
    Full,
}

/// A scenario's runs, as text.
pub(crate) fn describe(report: &Report, detail: Detail) -> String {
    let middle = match detail {
        Detail::Brief => unexercised_note(report),
        Detail::Figures => figures(report),
        Detail::Full => figures(report) + &unexercised_list(report),
    };
    answers(report) + &middle + &failures(report)
}

fn figures(report: &Report) -> String {
    let mut text = String::new();
    let _ = writeln!(
        text,
        "  simulated     {:.2} hours of {} nodes and {} tasks in {:.1} s \
         ({:.0} x real time, {:.0} x per core)",
        report.simulated_s / 3600.0,
        report.nodes,
        report.tasks,
        report.wall_s,
        report.simulated_s / report.wall_s.max(1e-9),
        report.simulated_s / report.busy_s.max(1e-9),
    );
    line(&mut text, "faults", &listed(&report.faults));
    line(&mut text, "nodes said", &listed(&report.events));
    line(&mut text, "run refused", &listed(&report.refusals));
    line(&mut text, "work", &format!("{} steps, {} of them again", report.steps, report.repeated));
    let traffic = format!(
        "{} datagrams ({} lost), {} stream segments, {:.1} MB",
        report.datagrams,
        report.datagrams_lost,
        report.segments,
        report.bytes as f64 / 1e6,
    );
    line(&mut text, "traffic", &traffic);
    line(&mut text, "overlaps", &report.overlaps.to_string());
    if report.bounds.count > 0 {
        let closest = 100.0 * report.closest;
        let text_of = format!("{}; none took more than {closest:.0} % of its own", report.bounds);
        line(&mut text, "  bounds", &text_of);
    }
    let mut after_heal = report.after_heal.to_string();
    if report.after_heal.count > 0 {
        let _ = write!(after_heal, "; bound {:.0} ms", report.after_heal_bound_ms);
    }
    line(&mut text, "  after heal", &after_heal);
    line(&mut text, "detected", &report.detections.to_string());
    line(&mut text, "gaps", &report.gaps.to_string());
    if report.unnoticed.count > 0 {
        line(&mut text, "unnoticed", &report.unnoticed.to_string());
    }
    for (invariant, times) in &report.checks {
        line(&mut text, "checked", &format!("{invariant:<40} {times:>9} times"));
    }
    for (excuse, Excused { cases, broken }) in &report.excused {
        line(&mut text, "excused", &format!("{excuse:<40} {cases:>9} times, {broken} seen broken"));
    }
    text
}

fn unexercised_note(report: &Report) -> String {
    let count = report.never_checked().count() as u64;
    if count == 0 || !report.failures.is_empty() {
        return String::new();
    }
    let checks = counted(count, "check");
    format!(
        "  The faults did not exercise {checks}; `--details` says which.\n  {}\n",
        advice(report)
    )
}

fn unexercised_list(report: &Report) -> String {
    let mut text = String::new();
    for invariant in report.never_checked() {
        let _ = writeln!(text, "  NEVER CHECKED: {invariant}");
    }
    if !text.is_empty() {
        let _ = writeln!(text, "  {}", advice(report));
    }
    text
}

fn advice(report: &Report) -> &'static str {
    use Invariant::{F1, F2, F4, L7, S2, S7, V3};
    // `nobody_missed` waives only the checks that need a long partition.
    let are_waived =
        report.never_checked().all(|it| matches!(it, F1 | F2 | F4 | L7 | S2 | S7 | V3));
    match are_waived && report.overlaps.count == 0 {
        true => {
            "If the faults are meant to be harmless, put `nobody_missed = true` at the top of the file."
        }
        false => "Try more seeds, longer faults, or tasks that run during the faults.",
    }
}

fn failures(report: &Report) -> String {
    let mut text = String::new();
    for failure in &report.failures {
        let _ = writeln!(text, "  seed {} FAILED:", failure.seed);
        for violation in failure.violations.iter().take(SHOWN) {
            let _ = writeln!(text, "    {violation}");
        }
        if failure.violations.len() > SHOWN {
            let _ = writeln!(text, "    and {} more", failure.violations.len() - SHOWN);
        }
        let _ = writeln!(text, "    {}", failure.replay);
    }
    text
}

fn line(text: &mut String, label: &str, value: &str) {
    if !value.is_empty() {
        let _ = writeln!(text, "  {label:<13} {value}");
    }
}

fn listed(counts: &BTreeMap<String, u64>) -> String {
    let parts: Vec<String> = counts.iter().map(|(what, times)| format!("{what} {times}")).collect();
    parts.join(", ")
}
