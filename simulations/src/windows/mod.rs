//! Generates the tables of two pages: the bounds for the default timing in
//! `docs/duplicate-windows.md`, and the measured windows in `docs/internals/measurements.md`.

mod locks;
mod situations;

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use handover::nodes::Pace;
use handover::{Mode, Timing};
use serde::Deserialize;

use self::situations::{ALL, Figure, Measured, Situation, Window};
use crate::report::{self, Report, Spread};

/// What was measured on real kernels, as their tests write it.
#[derive(Deserialize)]
struct Real {
    scenario: String,
    overlaps: Milliseconds,
    after_heal: Milliseconds,
    gaps: Milliseconds,
}

#[derive(Clone, Copy, Deserialize)]
struct Milliseconds {
    count: u64,
    p50: f64,
    p99: f64,
    max: f64,
    /// Of the longest.
    #[serde(default)]
    bound: Option<f64>,
}

/// The measurements that the pages quote.
pub(crate) struct Figures {
    simulated: Vec<Report>,
    real: Vec<Real>,
}

pub(crate) fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs")
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

impl Figures {
    /// Reads the measurements in `docs/measured`.
    pub(crate) fn load() -> Result<Self> {
        let real = docs().join("measured/kernels.json");
        let text = read(&real)?;
        let real = serde_json::from_str(&text).with_context(|| format!("in {}", real.display()))?;
        Ok(Self { simulated: report::load(&docs().join("measured/simulations.json"))?, real })
    }

    /// Generates the tables again, and writes them into their pages.
    pub(crate) fn write_pages(&self) -> Result<()> {
        for (path, page) in self.pages()? {
            fs::write(&path, page).with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    /// Returns the path of each page, and its text with freshly generated tables.
    fn pages(&self) -> Result<[(PathBuf, String); 2]> {
        let page = |file: &str, tables: &[(&str, String)]| -> Result<(PathBuf, String)> {
            let path = docs().join(file);
            let mut text = read(&path)?;
            for (mark, table) in tables {
                text = replace(&text, mark, table)?;
            }
            Ok((path, text))
        };
        let (common, rare): (Vec<_>, Vec<_>) = ALL.iter().partition(|it| it.is_common);
        Ok([
            page(
                "duplicate-windows.md",
                &[("what happens", what_happens(&common)), ("locks", locks::table())],
            )?,
            page(
                "internals/measurements.md",
                &[
                    ("rare events", what_happens(&rare)),
                    ("what was measured", self.what_was_measured()),
                ],
            )?,
        ])
    }

    fn what_was_measured(&self) -> String {
        let mut table = String::from(
            "| event | mode | measure | simulated | real processes |\n|---|---|---|---|---|\n",
        );
        for situation in ALL {
            for measured in situation.measured {
                let Measured { mode, figure, simulated, real } = measured;
                let what = match figure {
                    Figure::Twice => "duplicate window",
                    Figure::AfterHeal => "duplicate window after the heal",
                    Figure::Nowhere => "gap",
                };
                let simulated = simulated.and_then(|name| self.simulated(name, *figure));
                let real = real.and_then(|name| self.real(name, *figure));
                let cell = |found: Option<String>| found.unwrap_or_else(|| "-".into());
                let _ = writeln!(
                    table,
                    "| {} | `{mode}` | {what} | {} | {} |",
                    situation.name,
                    cell(simulated),
                    cell(real)
                );
            }
        }
        let real = self.real.iter().map(|real| &real.overlaps);
        let parts = real.filter_map(|of| Some(of.max / of.bound?)).fold(0.0, f64::max);
        let simulated = self.simulated.iter().map(|report| report.closest).fold(0.0, f64::max);
        let ended = self.simulated.iter().filter(|report| report.after_heal_bound_ms > 0.0);
        let healed = ended
            .map(|report| report.after_heal.max_ms / report.after_heal_bound_ms)
            .fold(0.0, f64::max);
        let _ = writeln!(
            table,
            "\nIn simulation, duplicate windows reached at most {:.0} % of their bound; \
            most of that time is the partition itself.\n\
            With real processes, they reached at most {:.0} % of a bound that includes the extra half second.\n\
            After a partition healed, the remaining window reached at most {:.0} % of its own bound.",
            simulated * 100.0,
            parts * 100.0,
            healed * 100.0
        );
        table
    }

    fn simulated(&self, scenario: &str, figure: Figure) -> Option<String> {
        let report = self.simulated.iter().find(|report| report.scenario == scenario)?;
        let (Spread { count, p50_ms, p99_ms, max_ms }, bound) = match figure {
            Figure::Twice => (report.overlaps, Some(report.bounds.max_ms)),
            Figure::AfterHeal => (report.after_heal, Some(report.after_heal_bound_ms)),
            Figure::Nowhere => (report.gaps, None),
        };
        Some(spread(scenario, Milliseconds { count, p50: p50_ms, p99: p99_ms, max: max_ms, bound }))
    }

    fn real(&self, scenario: &str, figure: Figure) -> Option<String> {
        let real = self.real.iter().find(|real| real.scenario == scenario)?;
        let spread_of = match figure {
            Figure::Twice => real.overlaps,
            Figure::AfterHeal => real.after_heal,
            Figure::Nowhere => real.gaps,
        };
        Some(spread(scenario, spread_of))
    }
}

/// Of a few only the longest: they have no percentiles. A hundredth part of fewer than a hundred is none.
fn spread(scenario: &str, of: Milliseconds) -> String {
    let Milliseconds { count, p50, p99, max, bound } = of;
    let text = |ms: f64| duration(Duration::from_secs_f64(ms / 1e3));
    let bound = bound.map_or_else(String::new, |bound| format!(" of {}", text(bound)));
    match count {
        0 => format!("never ({scenario})"),
        1..20 => format!("at most {}{bound} ({scenario}, {count})", text(max)),
        20..100 => format!("{} / - / {}{bound} ({scenario}, {count})", text(p50), text(max)),
        _ => {
            format!("{} / {} / {}{bound} ({scenario}, {count})", text(p50), text(p99), text(max))
        }
    }
}

fn what_happens(situations: &[&Situation]) -> String {
    let mut text = String::new();
    for (mode, about) in [
        (Mode::Available, "`available` is the default mode. Its failure timeout is 10 s."),
        (Mode::Lonely, "The other rows of the table for `available` also apply here."),
        (
            Mode::Quorum,
            "The failure timeout is 15 s in this mode. The other rows of the table for `available` also apply here.",
        ),
    ] {
        let (timing, pace) = (Timing::of_mode(mode), Pace::default());
        let _ = writeln!(
            text,
            "### `{mode}`\n\n{about}\n\n| event | longest duplicate | longest pause | what happens |\n|---|---|---|---|"
        );
        for situation in situations {
            let Some(outcome) = situation.outcome(mode) else { continue };
            let [twice, nowhere] = [&outcome.twice, &outcome.nowhere].map(|window| match window {
                Window::None => "-".to_owned(),
                // The manual explains the formulas of the common events once, below its tables.
                Window::For(_, value) if situation.is_common => duration(value(&timing, &pace)),
                Window::For(formula, value) => {
                    format!("**{}** ({formula})", duration(value(&timing, &pace)))
                }
                Window::Depends(formula) => (*formula).to_owned(),
            });
            let _ =
                writeln!(text, "| {} | {twice} | {nowhere} | {} |", situation.name, outcome.what);
        }
        text.push('\n');
    }
    text.truncate(text.trim_end().len() + 1);
    text
}

/// To three digits.
pub(crate) fn duration(of: Duration) -> String {
    match of.as_secs_f64() {
        0.0 => "0".into(),
        seconds if seconds < 0.001 => "under 1 ms".into(),
        seconds if seconds < 0.9995 => format!("{:.0} ms", seconds * 1e3),
        seconds if seconds < 9.995 => format!("{seconds:.2} s"),
        seconds => format!("{seconds:.1} s"),
    }
}

/// Puts a table between its marks.
fn replace(page: &str, what: &str, table: &str) -> Result<String> {
    let (begin, end) = (format!("<!-- generated: {what} -->\n"), "<!-- end -->");
    let (before, rest) = page.split_once(&begin).with_context(|| format!("no mark for {what}"))?;
    let (_, after) = rest.split_once(end).with_context(|| format!("no end of {what}"))?;
    ensure!(!table.contains(end), "a table within a table");
    Ok(format!("{before}{begin}\n{table}\n{end}{after}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// If not: `cargo run --profile checked -p simulations -- windows`.
    #[test]
    fn the_page_says_what_the_formulas_and_the_measurements_say() {
        for (path, generated) in Figures::load().unwrap().pages().unwrap() {
            assert_eq!(generated, read(&path).unwrap(), "{}", path.display());
        }
    }

    #[test]
    fn every_measurement_that_the_page_names_is_there() {
        let figures = Figures::load().unwrap();
        for measured in ALL.iter().flat_map(|situation| situation.measured) {
            let Measured { figure, simulated, real, .. } = *measured;
            let simulated = simulated.is_none_or(|name| figures.simulated(name, figure).is_some());
            let real = real.is_none_or(|name| figures.real(name, figure).is_some());
            assert!(simulated && real, "{:?} and {:?}", measured.simulated, measured.real);
        }
    }
}
