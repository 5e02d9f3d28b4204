//! How fast: node processes on loopback, measured from outside.
//!
//! ```text
//! cargo bench --bench cluster -- [sigkill] [sigterm] [checkpoint] [idle] [lifetime] [names] [rooms] [--json PATH] [--svg PATH]
//! ```

#![allow(unreachable_pub, reason = "a program has no callers")]

mod cluster;
mod lifetime;
mod machine;
mod names;
mod node;
mod plot;
mod rooms;
mod scenarios;
mod sizes;
mod tasks;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::builder::PossibleValuesParser;
use clap::{Parser, Subcommand};
use observer::{meter, process, stdio};
use serde_json::{Map, Value, json};

use self::machine::{Machine, ProcessorTime};

#[derive(Debug, Parser)]
struct Arguments {
    #[command(subcommand)]
    role: Option<Role>,
    /// What to measure. Default: everything. `rooms` stands for all names that begin with it.
    #[arg(value_parser = PossibleValuesParser::new(EVERYTHING.into_iter().chain([ROOMS])))]
    names: Vec<String>,
    /// Where to write the figures.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Where to draw what `names` has measured.
    #[arg(long)]
    svg: Option<PathBuf>,
    /// How often each figure is measured.
    #[arg(long, default_value = "1")]
    repeat: NonZeroUsize,
    /// How many short tasks `lifetime` runs.
    #[arg(long, default_value_t = 1_000_000)]
    tasks: u64,
    /// The cluster sizes that `sizes` measures.
    #[arg(long, value_delimiter = ',', default_value = "3,12,24")]
    nodes: Vec<NonZeroUsize>,
    /// How many other nodes keep each checkpoint. Default: the library's.
    #[arg(long)]
    replicas: Option<usize>,
    /// Given by `cargo bench`; without it nothing is measured, as in `cargo test --all-targets`.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Subcommand)]
enum Role {
    /// A node process; the program starts these itself.
    #[command(hide = true)]
    Node(node::Options),
}

const EVERYTHING: [&str; 25] = [
    "sigkill",
    "sigkill-idle",
    "sigkill-many",
    "sigkill-resident",
    "sigterm",
    "sigterm-steps",
    "sigterm-idle",
    "sigterm-many",
    "sigterm-64k",
    "checkpoint",
    "idle",
    "start",
    "sizes",
    "lifetime",
    "names",
    "names-asked",
    "names-seen",
    "names-churn",
    "names-survived",
    "mail",
    "rooms-faults",
    "rooms-latency",
    "rooms-rate",
    "rooms-fan-out",
    "rooms-idle",
];

/// The scenarios of tasks that serve.
const ROOMS: &str = "rooms";

/// How many names one node registers, in turn.
const SIZES: [u64; 4] = [1_000, 10_000, 100_000, 1_000_000];

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    if let Some(Role::Node(options)) = arguments.role {
        observer::log::to_stderr();
        return node::run(options).await;
    }
    if !arguments.bench {
        println!("Nothing is measured without --bench, which `cargo bench` gives.");
        return Ok(ExitCode::SUCCESS);
    }
    anyhow::ensure!(cfg!(target_os = "linux"), "this benchmark needs Linux: it reads /proc");
    if let Some(replicas) = arguments.replicas {
        cluster::REPLICAS.get_or_init(|| replicas.to_string());
    }
    let machine = serde_json::to_value(Machine::here())?;
    println!("machine: {machine}");
    let mut names = Vec::new();
    for name in &arguments.names {
        match name.as_str() {
            ROOMS => names.extend(EVERYTHING.into_iter().filter(|name| name.starts_with(ROOMS))),
            name => names.push(name),
        }
    }
    if names.is_empty() {
        names = EVERYTHING.to_vec();
    }
    let mut figures = Map::new();
    for name in names {
        let mut runs = Vec::new();
        for _ in 0..arguments.repeat.get() {
            let before = ProcessorTime::now();
            let figures = measure(name, arguments.tasks, &arguments.nodes).await?;
            let stolen_percent = ProcessorTime::now().stolen_percent_since(before);
            println!("{name} (stolen: {stolen_percent} %): {figures}");
            runs.push(json!({ "stolen_percent": stolen_percent, "figures": figures }));
        }
        figures.insert(name.to_owned(), Value::Array(runs));
    }
    if let (Some(path), Some(Value::Array(runs))) = (arguments.svg, figures.get("names")) {
        plot::draw(&path, runs)?;
    }
    if let Some(path) = arguments.json {
        let all = json!({ "machine": machine, "figures": figures });
        std::fs::write(path, serde_json::to_string_pretty(&all)? + "\n")?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn measure(name: &str, tasks: u64, nodes: &[NonZeroUsize]) -> anyhow::Result<Value> {
    match name {
        "sigkill" => scenarios::sigkill(4, 4000, 1000, 0).await,
        "sigkill-idle" => scenarios::sigkill(4, 4000, 3_600_000, 0).await,
        // So many commits each second would keep two cores busy by themselves.
        "sigkill-many" => scenarios::sigkill(3, 18_000, 3_600_000, 0).await,
        // The kernel frees memory before it closes sockets, so a large process is slow to be missed.
        "sigkill-resident" => {
            let mut runs = Vec::new();
            for ballast in [100, 300, 1000] {
                runs.push(scenarios::sigkill(4, 4000, 1000, ballast).await?);
            }
            Ok(Value::Array(runs))
        }
        "lifetime" => lifetime::measure(tasks).await,
        "sigterm" => scenarios::sigterm(1000, 10, 0).await,
        "sigterm-steps" => {
            let mut runs = Vec::new();
            for step_ms in [10, 100, 1000, 3000] {
                runs.push(scenarios::sigterm(1000, step_ms, 0).await?);
            }
            Ok(Value::Array(runs))
        }
        "sigterm-idle" => scenarios::sigterm_idle(20_000).await,
        "sigterm-many" => scenarios::sigterm(10_000, 1000, 0).await,
        "sigterm-64k" => scenarios::sigterm(1000, 10, 64 << 10).await,
        "checkpoint" => scenarios::checkpoint().await,
        "start" => Ok(json!([scenarios::start(3_000).await?, scenarios::start(30_000).await?])),
        "sizes" => {
            let mut runs = Vec::new();
            for nodes in nodes {
                runs.push(sizes::measure(nodes.get()).await?);
            }
            Ok(Value::Array(runs))
        }
        "names" => {
            let mut sizes = Vec::new();
            for size in SIZES {
                sizes.push(names::size(size).await?);
            }
            Ok(Value::Array(sizes))
        }
        "names-asked" => names::asked().await,
        "names-seen" => names::seen().await,
        "names-churn" => names::churn().await,
        "names-survived" => names::survived(1_000_000).await,
        "mail" => names::mail().await,
        "rooms-faults" => rooms::faults().await,
        "rooms-latency" => rooms::latency().await,
        "rooms-rate" => rooms::rate().await,
        "rooms-fan-out" => rooms::fan_out(10_000).await,
        "rooms-idle" => rooms::idle(20_000).await,
        _ => scenarios::idle(10_000).await,
    }
}
