//! A run as a picture: who ran what when, beside the faults.

use maud::{Html, html};

use crate::fabric::Nanos;
use crate::observer::Span;
use crate::scenario::Scenario;
use crate::timeline::{Happening, Timeline};
use crate::verdict::{Gap, Overlap};
use crate::world::Outcome;

const WIDTH: f64 = 1_240.0;
/// Left of the time axis: what a row is.
const LABELS: f64 = 76.0;
const ROW: f64 = 15.0;
const AXIS: f64 = 18.0;
/// How many overlaps are listed, the longest against their bounds first.
const LISTED: usize = 12;

/// One run.
pub(super) struct Picture {
    seed: u64,
    replay: String,
    timeline: Timeline,
    overlaps: Vec<Overlap>,
    gaps: Vec<Gap>,
    violations: usize,
}

impl Picture {
    pub(super) fn new(scenario: &Scenario, run: &Outcome) -> Self {
        let mut overlaps = run.verdict.overlaps.clone();
        overlaps.sort_by(|a, b| {
            let part = |overlap: &Overlap| overlap.part().unwrap_or(f64::INFINITY);
            part(b).total_cmp(&part(a))
        });
        Self {
            seed: run.seed,
            replay: scenario.replay(run.seed),
            timeline: run.timeline.clone(),
            overlaps,
            gaps: run.verdict.gaps.clone(),
            violations: run.verdict.violations.len(),
        }
    }

    pub(super) fn draw(&self, open: bool) -> Html {
        html! {
            details open[open] {
                summary {
                    "Seed " (self.seed) ": " (self.overlaps.len()) " overlaps, " (self.gaps.len()) " gaps"
                    @if self.violations > 0 { ", " span.ill { (self.violations) " violations" } }
                }
                div.wide { (self.rows()) }
                (self.pairs())
                p { code { (self.replay) } }
            }
        }
    }

    fn rows(&self) -> Html {
        let (hosts, tasks, faults) = (self.hosts(), self.tasks(), self.labels());
        let faults = faults.len() as f64;
        let [nodes_at, tasks_at] =
            [faults, faults + hosts.len() as f64].map(|rows| AXIS + rows * ROW + ROW / 2.0);
        let tasks_at = tasks_at + ROW / 2.0;
        let height = tasks_at + tasks.len() as f64 * ROW + 4.0;
        html! {
            svg viewBox=(format!("0 0 {WIDTH} {height}")) width=(WIDTH) height=(height) {
                (self.axis(height))
                (self.faults(height))
                @for (index, host) in hosts.iter().enumerate() {
                    @let y = nodes_at + index as f64 * ROW;
                    text x="0" y=(y + 11.0) { (host) }
                    @for life in self.timeline.processes.iter().filter(|life| life.host == **host) {
                        @let until = life.until.unwrap_or(self.timeline.end);
                        (self.bar(colour(index), y + 4.0, 7.0, life.from, until, "the process runs"))
                    }
                }
                @for (index, task) in tasks.iter().enumerate() {
                    @let y = tasks_at + index as f64 * ROW;
                    text x="0" y=(y + 11.0) { (task) }
                    @for span in self.timeline.spans.iter().filter(|span| span.task == **task) {
                        @let host = hosts.iter().position(|host| **host == span.life.host);
                        // Below the copy that ran before it, and runs on.
                        @let (top, height) = if self.is_second(span) { (7.5, 5.5) } else { (2.0, 11.0) };
                        (self.bar(colour(host.unwrap_or_default()), y + top, height, span.start, span.stop, &of(span)))
                    }
                    // The shortest are to be seen, too.
                    @for gap in self.gaps.iter().filter(|gap| gap.task == **task) {
                        (self.bar("gap", y + 5.0, 5.0, gap.start, gap.stop, "runs nowhere"))
                    }
                    @for twice in self.overlaps.iter().filter(|overlap| overlap.task == **task) {
                        (self.bar("twice", y + 1.0, 13.0, twice.start, twice.stop, &pair(twice)))
                    }
                }
            }
        }
    }

    fn is_second(&self, span: &Span) -> bool {
        let before = |other: &&Span| {
            let key = |span: &Span| (span.start, span.epoch);
            other.task == span.task && key(other) < key(span) && span.start < other.stop
        };
        self.timeline.spans.iter().any(|other| before(&other))
    }

    /// Hosts and tasks are named so that their names' order is theirs, up to their lengths.
    fn hosts(&self) -> Vec<&str> {
        let mut hosts: Vec<&str> =
            self.timeline.processes.iter().map(|process| process.host.as_str()).collect();
        hosts.sort_by_key(|host| (host.len(), *host));
        hosts.dedup();
        hosts
    }

    fn tasks(&self) -> Vec<&str> {
        let mut tasks: Vec<&str> =
            self.timeline.spans.iter().map(|span| span.task.as_str()).collect();
        tasks.sort_unstable();
        tasks.dedup();
        tasks
    }

    fn x(&self, at: Nanos) -> f64 {
        let whole = self.timeline.end.max(1) as f64;
        LABELS + (WIDTH - LABELS) * (at as f64 / whole).min(1.0)
    }

    fn bar(&self, class: &str, y: f64, height: f64, from: Nanos, until: Nanos, what: &str) -> Html {
        let (x, to) = (self.x(from), self.x(until));
        html! {
            rect class=(class) x=(format!("{x:.1}")) y=(y) width=(format!("{:.1}", (to - x).max(1.0))) height=(height) {
                title { (what) ", " (seconds(from)) " to " (seconds(until)) " (" (seconds(until - from)) ")" }
            }
        }
    }

    /// The time, in minutes, and where faults end.
    fn axis(&self, height: f64) -> Html {
        let minutes = self.timeline.end / 60_000_000_000;
        let each = (minutes / 20).max(1);
        html! {
            @for minute in (0..=minutes).step_by(each as usize) {
                @let x = format!("{:.1}", self.x(minute * 60_000_000_000));
                line.grid x1=(x) y1=(AXIS) x2=(x) y2=(height) {}
                @if self.x(minute * 60_000_000_000) < WIDTH - 36.0 { text x=(x) y="12" { (minute) " min" } }
                @else { text.left x=(x) y="12" { (minute) " min" } }
            }
            @let x = format!("{:.1}", self.x(self.timeline.mended));
            line.mended x1=(x) y1=(AXIS) x2=(x) y2=(height) { title { "from here on everything is as it should be" } }
        }
    }

    /// What happened to whom, in the order of the first time.
    fn labels(&self) -> Vec<String> {
        let mut labels = Vec::new();
        for fault in &self.timeline.happenings {
            let label = label(fault);
            if !labels.contains(&label) {
                labels.push(label);
            }
        }
        labels
    }

    /// Each fault in the row of its kind, and as a shade over everything.
    fn faults(&self, height: f64) -> Html {
        let mut rows: Vec<Option<String>> = self.labels().into_iter().map(Some).collect();
        let labels = self.labels();
        html! {
            @for fault in &self.timeline.happenings {
                @let until = fault.until.unwrap_or(self.timeline.end);
                @let index = labels.iter().position(|of| *of == label(fault)).unwrap_or_default();
                @let y = AXIS + index as f64 * ROW;
                @let first = rows.get_mut(index).and_then(Option::take);
                @let label = label(fault);
                @let class = format!("shade {}", fault.kind.label());
                (self.bar(&class, y + 1.0, height - y, fault.from, until, &label))
                // Where it would not fit right of it, it stands left of it.
                @if first.is_none() {
                } @else if self.x(fault.from) < WIDTH * 0.85 {
                    text x=(format!("{:.1}", self.x(fault.from) + 2.0)) y=(y + 11.0) { (label) }
                } @else {
                    text.left x=(format!("{:.1}", self.x(fault.from) - 2.0)) y=(y + 11.0) { (label) }
                }
            }
        }
    }

    /// Each overlap beside its bound.
    fn pairs(&self) -> Html {
        if self.overlaps.is_empty() {
            return html! {};
        }
        html! {
            table {
                thead { tr { th { "task" } th { "ran on" } th { "and on" } th { "from" } th { "for" } th { "at most" } th {} } }
                tbody {
                    @for twice in self.overlaps.iter().take(LISTED) {
                        tr {
                            td.name { (twice.task) }
                            @for life in &twice.lives { td.name { (life) } }
                            td { (seconds(twice.start)) }
                            td { (seconds(twice.lasted())) }
                            @match twice.bound {
                                Some(bound) => td { (seconds(bound)) },
                                None => td.ill { "nothing explains it" },
                            }
                            td.meter {
                                @let part = twice.part().unwrap_or(1.0);
                                div { div style=(format!("width:{:.0}%", (part * 100.0).min(100.0))) {} }
                            }
                        }
                    }
                }
            }
            @if self.overlaps.len() > LISTED { p { "and " (self.overlaps.len() - LISTED) " that came less close" } }
        }
    }
}

fn label(fault: &Happening) -> String {
    format!("{} {}", fault.kind.label(), fault.whom)
}

fn of(span: &Span) -> String {
    format!("{} on {}, epoch {}", span.task, span.life, span.epoch)
}

fn pair(twice: &Overlap) -> String {
    let [one, other] = &twice.lives;
    let bound = twice.bound.map_or("nothing".to_owned(), seconds);
    format!("{} twice, on {one} and on {other}; its bound is {bound}", twice.task)
}

/// There are as many colours as one can tell apart.
const fn colour(index: usize) -> &'static str {
    const COLOURS: [&str; 8] = ["c0", "c1", "c2", "c3", "c4", "c5", "c6", "c7"];
    COLOURS[index % COLOURS.len()]
}

fn seconds(nanos: Nanos) -> String {
    format!("{:.2} s", nanos as f64 / 1e9)
}
