//! What a person reads in a browser: one page that needs nothing else.

mod histogram;
mod picture;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use maud::{DOCTYPE, Html, html};

use self::picture::Picture;
use super::{Durations, Report, Spread};
use crate::scenario::Scenario;
use crate::verdict::Invariant;
use crate::world::Outcome;

/// How many runs of a scenario are drawn.
const DRAWN: usize = 3;

/// A scenario's part of the page.
pub(crate) struct Section {
    pub(crate) report: Report,
    durations: Durations,
    pictures: Vec<Picture>,
}

impl Section {
    /// Draws the runs in which something was found, and then those whose copies came closest to their bounds.
    pub(crate) fn new(scenario: &Scenario, report: Report, outcomes: &[Outcome]) -> Self {
        let closest = |run: &Outcome| {
            run.verdict.overlaps.iter().filter_map(|o| o.part()).fold(0.0, f64::max)
        };
        let mut runs: Vec<&Outcome> = outcomes.iter().collect();
        runs.sort_by(|a, b| {
            let failed = |run: &Outcome| !run.verdict.violations.is_empty();
            failed(b).cmp(&failed(a)).then(closest(b).total_cmp(&closest(a)))
        });
        let drawn = runs.into_iter().take(DRAWN).map(|run| Picture::new(scenario, run));
        Self { report, durations: Durations::of(outcomes), pictures: drawn.collect() }
    }
}

/// Writes the page.
pub(crate) fn save(sections: &[Section], path: &Path) -> Result<()> {
    fs::write(path, page(sections).into_string())
        .with_context(|| format!("cannot write {}", path.display()))
}

fn page(sections: &[Section]) -> Html {
    let reports = || sections.iter().map(|section| &section.report);
    let hours = reports().map(|report| report.simulated_s).sum::<f64>() / 3600.0;
    let runs: u64 = reports().map(|report| report.runs).sum();
    let failed: usize = reports().map(|report| report.failures.len()).sum();
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "handover: simulated clusters" }
                style { (Html::from_already_escaped_const(include_str!("style.css"))) }
            }
            body {
                h1 { "handover: simulated clusters" }
                p.lead {
                    (runs) " runs of " (sections.len()) " scenarios, " (format!("{hours:.1}"))
                    " hours of simulated time. "
                    @if failed > 0 { span.ill { "In " (failed) " runs something was violated." } }
                    @else if reports().all(|report| report.is_well(true)) { span.well { "Nothing was violated." } }
                    @else { span.ill { "Nothing was violated, but not everything was put to the test." } }
                }
                h2 { "How long" }
                (summary(sections))
                h2 { "What was checked, and how often" }
                (invariants(sections))
                @for section in sections { (scenario(section)) }
            }
        }
    }
}

fn summary(sections: &[Section]) -> Html {
    html! {
        div.wide { table {
            thead {
                tr {
                    th rowspan="2" { "scenario" } th rowspan="2" { "runs" }
                    th colspan="4" { "two copies at once" } th colspan="3" { "after a heal, ms" }
                    th colspan="3" { "ran nowhere, ms" } th colspan="3" { "given up after, ms" }
                }
                tr {
                    th { "pairs" } th { "p50 s" } th { "max s" } th { "of its bound, at most" }
                    th { "p50" } th { "max" } th { "bound" }
                    @for _ in 0..2 { th { "p50" } th { "p99" } th { "max" } }
                }
            }
            tbody {
                @for Section { report, .. } in sections {
                    tr.ill[!report.failures.is_empty()] {
                        th.name { a href={ "#" (report.scenario) } { (report.scenario) } }
                        td { (report.runs) }
                        td { (report.overlaps.count) }
                        (cells(&report.overlaps, &[|s| s.p50_ms / 1e3, |s| s.max_ms / 1e3], 1))
                        @if report.bounds.count > 0 { td { (format!("{:.0} %", report.closest * 100.0)) } }
                        @else { td.none { "–" } }
                        (cells(&report.after_heal, &[|s| s.p50_ms, |s| s.max_ms], 0))
                        @if report.after_heal.count > 0 { td { (format!("{:.0}", report.after_heal_bound_ms)) } }
                        @else { td.none { "–" } }
                        (cells(&report.gaps, &[|s| s.p50_ms, |s| s.p99_ms, |s| s.max_ms], 0))
                        (cells(&report.detections, &[|s| s.p50_ms, |s| s.p99_ms, |s| s.max_ms], 0))
                    }
                }
            }
        } }
    }
}

fn cells(spread: &Spread, of: &[fn(&Spread) -> f64], digits: usize) -> Html {
    html! {
        @for value in of {
            @if spread.count > 0 { td { (format!("{:.digits$}", value(spread))) } }
            @else { td.none { "–" } }
        }
    }
}

/// Every invariant in every scenario.
fn invariants(sections: &[Section]) -> Html {
    html! {
        div.wide { table.checks {
            thead { tr { th {} @for what in Invariant::ALL { th { div { (what.to_string()) } } } } }
            tbody {
                @for Section { report, .. } in sections {
                    tr {
                        th.name { a href={ "#" (report.scenario) } { (report.scenario) } }
                        @for what in Invariant::ALL {
                            @match report.checks.get(&what) {
                                Some(0) => td.ill { "never" },
                                Some(times) => td { (times) },
                                None => td.none title="its faults cannot break it" { "–" },
                            }
                        }
                    }
                }
            }
        } }
    }
}

fn legend() -> Html {
    html! {
        p.legend {
            "Each task has a row, in the colour of the node that runs it. "
            span.key.red {} " Two copies run at once. "
            span.key.grey {} " It runs nowhere. "
            span.key.violet {} span.key.brown {} span.key.green {}
            " Shades: a process was killed; something else was wrong; one was started or told to stop. "
            "From the dashed line on all is mended. The pointer tells more."
        }
    }
}

fn scenario(section: &Section) -> Html {
    let Section { report, durations, pictures } = section;
    html! {
        section id=(report.scenario) {
            h2 { (report.scenario) }
            p.lead { (report.about) }
            p {
                (report.runs) " runs of " (report.nodes) " nodes and " (report.tasks) " tasks, seeds "
                (report.seeds[0]) " to " (report.seeds[1]) ". "
                @for (fault, times) in &report.faults { (fault) " " (times) ". " }
                (report.steps) " steps, " (report.repeated) " of them again. "
            }
            @for failure in &report.failures {
                div.failure {
                    strong { "Seed " (failure.seed) }
                    ul { @for violation in &failure.violations { li { (violation) } } }
                    code { (failure.replay) }
                }
            }
            div.histograms {
                (histogram::draw("Two copies at once", &durations.overlaps))
                (histogram::draw("… after a heal", &durations.after_heal))
                (histogram::draw("A task ran nowhere", &durations.gaps))
                (histogram::draw("Until a lost node was given up", &durations.detections))
            }
            @if !pictures.is_empty() { (legend()) }
            @for (index, picture) in pictures.iter().enumerate() { (picture.draw(index == 0)) }
        }
    }
}
