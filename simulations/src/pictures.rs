//! Draws the manual's timelines, `docs/pictures/*.svg`, from the scenarios in `scenarios/pictures`.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use maud::{Html, html};

use crate::fabric::Nanos;
use crate::report::counted;
use crate::scenario::{self, Scenario};
use crate::timeline::Happening;
use crate::windows::{docs, duration};
use crate::world::{self, Outcome};

/// A unit is about one pixel on a phone.
const WIDTH: i64 = 360;
const HEIGHT: i64 = 250;
const LANES_LEFT: i64 = 38;
const LANES_RIGHT: i64 = 340;
const LANES_TOP: i64 = 58;
const LANE_HEIGHT: i64 = 34;
const AXIS: i64 = LANES_TOP + 3 * LANE_HEIGHT;
const SECOND: i64 = 1_000_000_000;

const INK: &str = "#1f2328";
const GREY: &str = "#8c959f";
const BLUE: &str = "#0b5cad";
const RED: &str = "#b3261e";

/// A picture of one task, on three nodes, through one fault of `n3`, where the task starts.
struct Picture {
    name: &'static str,
    fault: &'static str,
    /// The axis begins one tick before the fault.
    tick_s: i64,
    until_s: i64,
}

const PICTURES: [Picture; 3] = [
    Picture { name: "handover", fault: "n3 gets SIGTERM", tick_s: 1, until_s: 3 },
    Picture { name: "takeover", fault: "n3 loses power", tick_s: 5, until_s: 15 },
    Picture { name: "partition", fault: "n3 is cut off", tick_s: 20, until_s: 80 },
];

/// Simulates the scenarios again, and writes their pictures.
pub(crate) fn write() -> Result<()> {
    for picture in &PICTURES {
        let (path, svg) = (picture.path(), picture.draw()?);
        fs::write(&path, svg).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// The marked time: the duplicate window, or else the pause.
struct Window {
    start: Nanos,
    stop: Nanos,
    colour: &'static str,
    label: String,
    caption: String,
}

impl Window {
    fn of(run: &Outcome) -> Result<Self> {
        let overlap = run.verdict.overlaps.iter().max_by_key(|it| it.lasted());
        let gap = run.verdict.gaps.iter().max_by_key(|it| it.stop - it.start);
        let (start, stop, colour, name, copies) = match (overlap, gap) {
            (Some(it), _) => (it.start, it.stop, "#f5b942", "Duplicate window", "Two copies"),
            (None, Some(it)) => (it.start, it.stop, "#b4bdc7", "Pause", "No duplicate"),
            (None, None) => bail!("the fault did not affect the task: aim it at the task's node"),
        };
        let label = format!("{name}: {}", duration(Duration::from_nanos(stop - start)));
        let caption = match run.repeated {
            0 => format!("{copies}. No completed step ran twice."),
            steps => format!("{copies}. {} ran twice.", counted(steps, "completed step")),
        };
        Ok(Self { start, stop, colour, label, caption })
    }
}

impl Picture {
    fn path(&self) -> PathBuf {
        docs().join(format!("pictures/{}.svg", self.name))
    }

    fn draw(&self) -> Result<String> {
        let scenario =
            Scenario::read(&scenario::folder().join(format!("pictures/{}.toml", self.name)))?;
        let run = world::run(&scenario, 1);
        ensure!(run.verdict.violations.is_empty(), "a violation: {}", scenario.replay(1));
        let fault = run.timeline.happenings.first().context("the scenario has no fault")?;
        let window = Window::of(&run)?;
        let x = |at: Nanos| self.x(at as i64 - fault.from as i64);
        // A pause of milliseconds must still be visible.
        let window_width = (x(window.stop) - x(window.start)).max(3);
        let svg = html! {
            svg xmlns="http://www.w3.org/2000/svg" viewBox={ "0 0 " (WIDTH) " " (HEIGHT) }
                width=(WIDTH * 4 / 3) role="img" font-family="Helvetica, Arial, sans-serif"
                font-size="13" fill=(INK) {
                title { (scenario.about) ". " (window.label) ". " (window.caption) }
                // An image cannot see its page's theme, so it brings its own background.
                rect x="0.5" y="0.5" width=(WIDTH - 1) height=(HEIGHT - 1) rx="6" fill="#f6f8fa" stroke=(GREY) {}
                text x="12" y="24" font-size="15" font-weight="bold" { (scenario.about) }
                rect x=(x(window.start)) y=(LANES_TOP) width=(window_width) height=(AXIS - LANES_TOP) fill=(window.colour) {}
                @for (row, host) in (0..).zip(scenario.names()) { (lane(row, &host, &run, x)) }
                (self.fault_marks(fault, x))
                (self.axis())
                (legend(12, BLUE, "The task runs"))
                (legend(140, window.colour, &window.label))
                text x="12" y=(HEIGHT - 16) { (window.caption) }
            }
        };
        Ok(svg.into_string().replace("><", ">\n<").replace("\n</", "</") + "\n")
    }

    /// The position of a time, given in nanoseconds since the fault.
    fn x(&self, since_fault: i64) -> i64 {
        let length = (self.tick_s + self.until_s) * SECOND;
        let offset = (since_fault + self.tick_s * SECOND).clamp(0, length);
        LANES_LEFT + offset * (LANES_RIGHT - LANES_LEFT) / length
    }

    fn fault_marks(&self, fault: &Happening, x: impl Fn(Nanos) -> i64) -> Html {
        let start = x(fault.from);
        let end = fault.until.map(x).filter(|end| start < *end && *end < LANES_RIGHT);
        let mark = |x: i64, label: &str| {
            html! {
                line x1=(x) x2=(x) y1=(LANES_TOP - 6) y2=(AXIS) stroke=(RED) stroke-width="2" stroke-dasharray="4 3" {}
                text x=(x) y=(LANES_TOP - 11) text-anchor="middle" fill=(RED) { (label) }
            }
        };
        html! {
            (mark(start, self.fault))
            @if let Some(end) = end { (mark(end, "n3 is back")) }
        }
    }

    fn axis(&self) -> Html {
        html! {
            line x1=(LANES_LEFT) x2=(LANES_RIGHT) y1=(AXIS) y2=(AXIS) stroke=(INK) {}
            @for second in (0..=self.until_s).step_by(self.tick_s as usize) {
                @let x = self.x(second * SECOND);
                line x1=(x) x2=(x) y1=(AXIS) y2=(AXIS + 5) stroke=(INK) {}
                text x=(x) y=(AXIS + 20) text-anchor="middle" { (second) " s" }
            }
        }
    }
}

/// Draws a line while the node's process lives, and a bar while it runs the task.
fn lane(row: i64, host: &str, run: &Outcome, x: impl Fn(Nanos) -> i64) -> Html {
    let y = LANES_TOP + row * LANE_HEIGHT + LANE_HEIGHT / 2;
    let timeline = &run.timeline;
    html! {
        text x="12" y=(y + 5) { (host) }
        @for process in timeline.processes.iter().filter(|it| it.host == host) {
            line x1=(x(process.from)) x2=(x(process.until.unwrap_or(timeline.end))) y1=(y) y2=(y) stroke=(GREY) {}
        }
        @for span in timeline.spans.iter().filter(|it| it.life.host == host) {
            rect x=(x(span.start)) y=(y - 8) width=(x(span.stop) - x(span.start)) height="16" fill=(BLUE) {}
        }
    }
}

fn legend(x: i64, colour: &str, label: &str) -> Html {
    html! {
        rect x=(x) y=(AXIS + 38) width="14" height="14" fill=(colour) {}
        text x=(x + 20) y=(AXIS + 50) { (label) }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: runs a simulation")]
    fn the_pictures_show_the_current_runs() {
        for picture in &PICTURES {
            assert!(
                picture.draw().unwrap() == fs::read_to_string(picture.path()).unwrap(),
                "{}.svg is stale: run `cargo run -p simulations -- pictures`",
                picture.name
            );
        }
    }
}
