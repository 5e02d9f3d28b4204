//! The tasks of each kind, now and over time.

use std::collections::BTreeMap;

use handover::controls::Pause;
use handover::inspect::{KindCounts, Overview, Trends};
use handover::store::Stats;
use handover::tasks::Kind;
use serde::Serialize;

use super::watch;
use crate::args::Kinds;
use crate::failure::{Code, Failure, Outcome};
use crate::out::Out;
use crate::page::{Page, Span, Tone, plain};
use crate::remote::Remote;
use crate::text::{joined, span, suggestion};

/// The most characters in a chart.
const CHART_WIDTH: usize = 32;
const BARS: [char; 9] = ['·', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

#[derive(Debug, Serialize)]
struct Report {
    kinds: BTreeMap<Kind, KindCounts>,
    paused_kinds: BTreeMap<Kind, Pause>,
    backlog_unknown: bool,
    trends: Trends,
}

pub(super) fn run(remote: &Remote, out: &mut Out, args: &Kinds) -> Outcome {
    let window = if args.day { "day" } else { "hour" };
    let ask = || fetch(remote, window, args.kind.as_ref());
    if args.watch.watch {
        return watch::forever(out, &args.watch, ask, |mut page, report| {
            draw(&mut page, report, window);
            page
        });
    }
    let report = ask()?;
    out.either(&report, |page| draw(page, &report, window));
    if let Some(kind) = args.kind.as_ref().filter(|_| report.kinds.is_empty()) {
        warn_if_unknown(remote, out, kind.as_str());
    }
    Ok(Code::Done)
}

/// Only warns, because the kind may come with the next deploy.
pub(super) fn warn_if_unknown(remote: &Remote, out: &Out, kind: &str) {
    let Ok(overview) = remote.get::<Overview>("overview", &[]) else { return };
    let known = Vec::from_iter(overview.value.kinds.keys().map(Kind::as_str));
    if !known.contains(&kind) {
        out.note(&format!("Warning: the cluster knows no kind {kind}{}", suggestion(kind, known)));
    }
}

fn fetch(remote: &Remote, window: &str, only: Option<&Kind>) -> Result<Report, Failure> {
    let mut trends = remote.get::<Trends>("trends", &[("window", window.into())])?.value;
    let Overview { mut kinds, controls, backlog_unknown, .. } = remote.get("overview", &[])?.value;
    if let Some(only) = only {
        kinds.retain(|kind, _| kind == only);
        trends.kinds.retain(|kind, _| kind == only);
    }
    Ok(Report { kinds, paused_kinds: controls.paused_kinds, backlog_unknown, trends })
}

fn draw(page: &mut Page, report: &Report, window: &str) {
    let rows =
        report.kinds.iter().map(|(kind, of)| row(kind, of, report.paused_kinds.contains_key(kind)));
    page.table(&["KIND", "WAITING", "OLDEST", "RUNNING", "SLEEPING", "FAILED", ""], rows.collect());
    if report.backlog_unknown {
        page.text(
            Tone::Warning.of("The store or the queue did not answer, so its tasks are missing."),
        );
    }
    for (kind, periods) in &report.trends.kinds {
        page.blank();
        page.text(Tone::Strong.of(format!("{kind}, in the last {window}")));
        page.table(&[], charts(periods));
    }
    if !report.trends.from_store {
        page.blank();
        page.text(plain(
            "Without a store, the charts lack the work of processes that have stopped.",
        ));
    }
}

fn row(kind: &Kind, of: &KindCounts, is_paused: bool) -> Vec<Span> {
    let others = [(of.held, "held"), (of.paused, "paused"), (of.parked, "parked")];
    let others = others.iter().filter(|it| it.0 > 0).map(|(count, word)| format!("{count} {word}"));
    vec![
        plain(kind),
        plain(format!("{:>7}", of.waiting)),
        plain(format!("{:>6}", of.oldest_wait_ms.map_or("-".into(), span))),
        plain(format!("{:>7}", of.running)),
        plain(format!("{:>8}", of.sleeping)),
        if of.failed > 0 { Tone::Bad } else { Tone::Plain }.of(format!("{:>6}", of.failed)),
        Tone::Warning.of(joined(is_paused.then(|| "PAUSED".to_owned()).into_iter().chain(others))),
    ]
}

/// The throughput, and each other measure that was ever above zero.
fn charts(periods: &[Stats]) -> Vec<Vec<Span>> {
    let bars: Vec<_> =
        periods.chunks(periods.len().div_ceil(CHART_WIDTH).max(1)).map(sum).collect();
    let all = sum(periods);
    let chart = |label: &str, value: fn(&Stats) -> u64, summary: String| {
        let line = sparkline(&Vec::from_iter(bars.iter().map(value)));
        let row = vec![plain(format!("  {label:<15}")), plain(format!("{line}  {summary}"))];
        (label == "finished" || value(&all) > 0).then_some(row)
    };
    let waits = format!("mean {}, max {}", span(mean_wait_ms(&all)), span(all.wait_max_ms));
    let rows = [
        chart("finished", |it| it.finished, all.finished.to_string()),
        chart("failed", |it| it.failed, all.failed.to_string()),
        chart("failed attempts", |it| it.failed_attempts, all.failed_attempts.to_string()),
        chart("wait", mean_wait_ms, waits),
        chart("backlog", |it| it.backlog, format!("max {}", all.backlog)),
    ];
    rows.into_iter().flatten().collect()
}

fn sum(periods: &[Stats]) -> Stats {
    let mut sum = Stats::default();
    periods.iter().for_each(|period| sum.add(period));
    sum
}

fn mean_wait_ms(stats: &Stats) -> u64 {
    stats.wait_sum_ms.checked_div(stats.started).unwrap_or(0)
}

/// Rounds up, so that a single failure does not look like none.
fn sparkline(values: &[u64]) -> String {
    let top = u128::from(values.iter().copied().fold(1, u64::max));
    values.iter().map(|&value| BARS[(u128::from(value) * 8).div_ceil(top) as usize]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sparkline_tells_little_from_nothing() {
        assert_eq!(sparkline(&[0, 1, u64::MAX / 2, u64::MAX]), "·▁▄█");
        assert_eq!(sparkline(&[0, 0]), "··");
    }
}
