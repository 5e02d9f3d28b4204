//! Whole clusters of the shipped node code in a deterministic world. See `README.md`.

#[cfg(not(tokio_unstable))]
compile_error!(
    "simulations replay only with `--cfg tokio_unstable`, which .cargo/config.toml sets: \
     do not override RUSTFLAGS, or add the flag"
);

mod accounts;
mod calls;
mod clock;
mod consumers;
mod cpu;
mod disk;
mod entropy;
mod fabric;
#[cfg(test)]
mod fixed_seeds;
mod host;
mod locks;
mod log;
mod machine;
mod names;
mod observer;
mod panics;
mod pictures;
mod planted;
mod releases;
mod report;
mod runs;
mod scenario;
mod store;
mod task;
#[cfg(test)]
mod tests;
mod timeline;
mod trace;
mod verdict;
mod windows;
mod workload;
mod world;

use std::fs;
use std::io::{self, Write};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand};

use crate::report::html::Section;
use crate::report::{Detail, Report};
use crate::scenario::Scenario;

/// Runs whole clusters of handover nodes in a deterministic world.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs scenarios under many seeds; all that come with the program if none is named.
    Run {
        /// Names, or paths of TOML files.
        scenarios: Vec<String>,
        /// From the first to the last, both included.
        #[arg(long, value_name = "A..B", default_value = "1..10", value_parser = parse_seeds)]
        seeds: RangeInclusive<u64>,
        #[command(flatten)]
        size: Size,
        /// How many run at once. Default: one on each core.
        #[arg(long)]
        jobs: Option<usize>,
        /// Writes what came of it there, for programs and for `compare`.
        #[arg(long, value_name = "PATH")]
        json: Option<PathBuf>,
        /// Writes a page for a browser there: who ran what when, beside the faults, and all figures.
        #[arg(long, value_name = "PATH")]
        html: Option<PathBuf>,
        /// Also prints all figures, their bounds, and how often each invariant was checked.
        #[arg(long)]
        details: bool,
    },
    /// Lists the scenarios that come with the program.
    List,
    /// Runs one scenario under one seed.
    Replay {
        /// A name, or the path of a TOML file.
        scenario: String,
        #[arg(long)]
        seed: u64,
        #[command(flatten)]
        size: Size,
        /// Prints what happened, with the world's time and the node. `RUST_LOG` filters it.
        #[arg(long)]
        trace: bool,
    },
    /// Generates the tables of `docs/duplicate-windows.md` and `docs/internals/measurements.md`.
    Windows,
    /// Draws the timelines in `docs/pictures` from simulated runs.
    Pictures,
    /// Runs what a report is about again, and says what has changed; fails if something takes longer now.
    Compare {
        /// What `run --json` wrote.
        baseline: PathBuf,
        /// How much longer than before is none the worse, as a part.
        #[arg(long, default_value_t = 0.1)]
        tolerance: f64,
        /// How many run at once. Default: one on each core.
        #[arg(long)]
        jobs: Option<usize>,
    },
}

/// What differs from the scenarios' files.
#[derive(Clone, Copy, Debug, Args)]
struct Size {
    /// How many nodes there are at the start.
    #[arg(long)]
    nodes: Option<u32>,
    /// How long faults go on.
    #[arg(long)]
    minutes: Option<u32>,
}

impl Size {
    fn of(self, wanted: &[String]) -> Result<Vec<Scenario>> {
        let (mut fit, all) = (Vec::new(), wanted.is_empty());
        for scenario in scenario::find(wanted)? {
            match scenario.resized(self.nodes, self.minutes) {
                Ok(scenario) => fit.push(scenario),
                // Nobody has asked for this one.
                Err(error) if all => eprintln!("skipped: {error:#}"),
                Err(error) => return Err(error),
            }
        }
        Ok(fit)
    }
}

fn parse_seeds(text: &str) -> Result<RangeInclusive<u64>> {
    let (first, last) = text.split_once("..").context("two numbers, as in 1..50")?;
    let (first, last) = (first.parse()?, last.trim_start_matches('=').parse()?);
    ensure!(first <= last, "the first comes first");
    Ok(first..=last)
}

fn main() -> ExitCode {
    start(Arguments::parse(), &mut io::stdout())
}

fn start(arguments: Arguments, out: &mut impl Write) -> ExitCode {
    match obey(arguments.command, out) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Whether all went well.
fn obey(command: Command, out: &mut impl Write) -> Result<bool> {
    ensure!(
        cfg!(target_os = "linux") || matches!(command, Command::List | Command::Windows),
        "simulations run only on Linux, where they replace the C library's clock, random numbers \
         and disk writes: use a Linux container or virtual machine"
    );
    match command {
        Command::List => {
            for scenario in scenario::find(&[])? {
                writeln!(out, "{:<15} {}", scenario.name, scenario.about)?;
            }
            Ok(true)
        }
        Command::Run { scenarios, seeds, size, jobs, json, html, details } => {
            let detail = if details { Detail::Full } else { Detail::Brief };
            let mut sections = Vec::new();
            // After each: it may take hours, and must not be lost in the end.
            let save = |sections: &[Section]| -> Result<()> {
                if let Some(path) = &json {
                    report::save(sections.iter().map(|section| &section.report), path)?;
                }
                html.as_ref().map_or(Ok(()), |path| report::html::save(sections, path))
            };
            let scenarios = size.of(&scenarios)?;
            // What cannot be written is known now, and nothing of before is lost.
            for path in json.iter().chain(&html) {
                let file = fs::File::options().append(true).create(true).open(path);
                file.with_context(|| format!("cannot write {}", path.display()))?;
            }
            for (number, scenario) in scenarios.iter().enumerate() {
                let place = (number + 1, scenarios.len());
                let section = runs::report(scenario, seeds.clone(), jobs, place);
                writeln!(out, "{}", report::describe(&section.report, detail))?;
                sections.push(section);
                save(&sections)?;
            }
            let reports: Vec<&Report> = sections.iter().map(|section| &section.report).collect();
            write!(out, "{}", report::summary(&reports))?;
            Ok(reports.iter().all(|report| report.is_well(true)))
        }
        Command::Replay { scenario, seed, size, trace } => {
            if trace {
                log::to_stdout();
            }
            let mut well = true;
            for scenario in size.of(&[scenario])? {
                let begun = Instant::now();
                let outcome = world::run(&scenario, seed);
                let (fingerprint, events) = (outcome.fingerprint, outcome.events);
                let report = Report::new(&scenario, &[outcome], begun.elapsed());
                write!(out, "{}", report::describe(&report, Detail::Figures))?;
                writeln!(out, "fingerprint {fingerprint:016x} of {events} events")?;
                well &= report.is_well(false);
            }
            Ok(well)
        }
        Command::Windows => {
            windows::Figures::load()?.write_pages()?;
            Ok(true)
        }
        Command::Pictures => pictures::write().map(|()| true),
        Command::Compare { baseline, tolerance, jobs } => {
            let (mut well, mut all) = (true, Vec::new());
            for before in report::load(&baseline)? {
                let size = Size { nodes: Some(before.nodes), minutes: Some(before.minutes) };
                let scenarios = size.of(std::slice::from_ref(&before.found_as))?;
                all.extend(scenarios.into_iter().map(|scenario| (before.clone(), scenario)));
            }
            ensure!(!all.is_empty(), "{} says nothing of any scenario", baseline.display());
            for (number, (before, scenario)) in all.iter().enumerate() {
                let ([first, last], place) = (before.seeds, (number + 1, all.len()));
                let now = runs::report(scenario, first..=last, jobs, place).report;
                let (text, none_longer) = report::compare(before, &now, tolerance);
                write!(out, "{text}")?;
                if !now.is_well(true) {
                    write!(out, "{}", report::describe(&now, Detail::Full))?;
                }
                well &= none_longer && now.is_well(true);
            }
            Ok(well)
        }
    }
}
