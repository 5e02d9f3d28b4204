//! A service with the admin router, and tasks that misbehave on request: to try the program and the page, and for their tests.
//!
//! ```text
//! cargo run -p handover-cli --example shop -- shop-0 --http 127.0.0.1:7070 --listen 127.0.0.1:7000
//! cargo run -p handover-cli --example shop -- shop-1 --seed 127.0.0.1:7000
//! curl -X POST '127.0.0.1:7070/start?name=import/1'
//! curl -X POST '127.0.0.1:7070/start?name=import/2&fault=fails'
//! curl -X POST '127.0.0.1:7070/checkout?name=order/1'
//! curl -X POST '127.0.0.1:7070/hold/lock?name=report/today'
//! cargo run -p handover-cli -- status
//! ```
//!
//! `/start` takes `name`, `label`, `only` (a node), `count` (so many tasks, with a number after the name), and the fields of [`work::Order`]. `--help` lists the settings. The first
//! line of the output is JSON with the two addresses.

mod checkout;
mod firewall;
mod work;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::{Router, routing::post};
use clap::{Parser, ValueEnum};
use handover::names::Registration;
use handover::placement::Nodes;
use handover::{Key, Mode, Node, NodeBuilder, Result, Retry, Timing, signal};
use handover_admin::Admin;
use serde::Deserialize;
use work::{Careless, Import, Order};

#[derive(Parser)]
struct Settings {
    id: String,
    #[arg(long, default_value = "shop")]
    cluster: String,
    #[arg(long, default_value = "127.0.0.1:0")]
    http: SocketAddr,
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    #[arg(long)]
    advertise: Option<SocketAddr>,
    #[arg(long)]
    seed: Vec<SocketAddr>,
    /// Forms a cluster of its own if no seed answers.
    #[arg(long)]
    may_start_alone: bool,
    #[arg(long, default_value = "r1")]
    revision: String,
    #[arg(long, value_enum, default_value = "first")]
    release: Release,
    #[arg(long)]
    label: Vec<String>,
    #[arg(long)]
    key: Option<String>,
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Drops the node's traffic while this file names its protocol: `tcp`, `udp` or both. HTTP always passes.
    #[arg(long)]
    firewall: Option<PathBuf>,
    /// Runs in the mode `quorum`.
    #[arg(long, value_delimiter = ',')]
    voters: Vec<String>,
    #[arg(long, default_value_t = 10_000)]
    max_running: u32,
    #[arg(long, default_value_t = 100_000)]
    max_names: usize,
    #[arg(long, default_value_t = 25_000)]
    drain_budget_ms: u64,
    #[arg(long)]
    step_timeout_ms: Option<u64>,
    #[arg(long)]
    run_timeout_ms: Option<u64>,
    /// Notices faults in seconds, and retries ten times a second without end.
    #[arg(long)]
    quick: bool,
    #[arg(long)]
    read_token: Option<String>,
    #[arg(long)]
    change_token: Option<String>,
}

/// The code of the kind `import`.
#[derive(Clone, Copy, ValueEnum)]
enum Release {
    First,
    /// Has changed the type of a field.
    Careless,
    /// Has raised the state's version, and reads no older one.
    Second,
    /// Has dropped the kind.
    Without,
}

impl Settings {
    fn import<const VERSION: u32>(&self) -> Import<VERSION> {
        let often = Duration::from_millis(100);
        Import {
            timeout: self.step_timeout_ms.map(Duration::from_millis),
            run_timeout: self.run_timeout_ms.map(Duration::from_millis),
            retry: if self.quick {
                Retry::default().attempts(100_000).delays(often, often)
            } else {
                Retry::default()
            },
        }
    }

    fn timing(&self, mode: Mode) -> Timing {
        let (mut timing, ms) = (Timing::of_mode(mode), Duration::from_millis);
        if self.quick {
            (timing.gossip_interval, timing.takeover_delay, timing.solo_after) =
                (ms(100), ms(100), ms(300));
            (timing.silence_floor, timing.fence_after, timing.stop_grace) =
                (ms(5000), ms(2000), ms(1000));
            (timing.boot_wait, timing.state_wait) = (ms(1000), ms(1000));
        }
        timing
    }

    fn builder(&self) -> Result<NodeBuilder> {
        let mode = if self.voters.is_empty() { Mode::Available } else { Mode::Quorum };
        let mut node = Node::builder(&self.cluster)
            .in_memory()
            .node_id(&self.id)
            .listen(self.listen)
            .revision(&self.revision)
            .wait_for_cluster(!self.may_start_alone)
            .labels(&self.label)
            .mode(mode)
            .voters(&self.voters)
            .timing(self.timing(mode))
            .max_running(self.max_running)
            .max_names(self.max_names)
            .drain_budget(Duration::from_millis(self.drain_budget_ms));
        if !self.seed.is_empty() {
            node = node.seeds(handover::Seeds::Addresses(self.seed.clone()));
        }
        if let Some(address) = self.advertise {
            node = node.advertise(address);
        }
        if let Some(secret) = &self.key {
            node = node.key(Key::from_secret(secret)?);
        }
        if let Some(path) = &self.data_dir {
            node = node.data_dir(path);
        }
        if let Some(file) = &self.firewall {
            node = node.network(firewall::network(file.clone()));
        }
        Ok(match self.release {
            Release::First => node.task(self.import::<1>()).task(checkout::Checkout),
            Release::Careless => node.task(Careless),
            Release::Second => node.task(self.import::<2>()),
            Release::Without => node,
        })
    }
}

#[derive(Deserialize)]
struct Place {
    name: String,
    label: Option<String>,
    only: Option<String>,
    count: Option<u32>,
    /// Only for `/checkout`.
    undo_error: Option<String>,
}

async fn start(
    State(node): State<Node>,
    Query(at): Query<Place>,
    Query(order): Query<Order>,
) -> (StatusCode, String) {
    let started = async {
        let nodes = Nodes::all().labelled(at.label)?.only(at.only)?;
        let numbered = |count| (0..count).map(|number| format!("{}{number}", at.name)).collect();
        let mut starts = tokio::task::JoinSet::new();
        for name in at.count.map_or_else(|| vec![at.name.clone()], numbered) {
            let (node, order, nodes) = (node.clone(), order.clone(), nodes.clone());
            starts
                .spawn(async move { node.run_on::<Import<1>>(name, order, nodes).await.map(drop) });
        }
        Result::<()>::Ok(starts.join_all().await.into_iter().collect::<Result<_, _>>()?)
    };
    answer(started.await)
}

async fn check_out(State(node): State<Node>, Query(at): Query<Place>) -> (StatusCode, String) {
    answer(
        node.run::<checkout::Checkout>(at.name, at.undo_error).await.map(drop).map_err(Into::into),
    )
}

/// Holds a name, a lock or a place in a group until the process ends. A lock is awaited in the background.
async fn hold(
    State(node): State<Node>,
    Path(kind): Path<String>,
    Query(Place { name, .. }): Query<Place>,
) -> (StatusCode, String) {
    let names = node.names();
    let held = match kind.as_str() {
        "name" => names.register(name, &()).await,
        "group" => names.join(name, &()).await,
        "lock" => {
            tokio::spawn(async move { names.lock(name).await.map(Registration::forget) });
            return answer(Ok(()));
        }
        _ => return (StatusCode::NOT_FOUND, "choose `name`, `lock` or `group`\n".into()),
    };
    answer(held.map(Registration::forget).map_err(Into::into))
}

fn answer(started: Result<()>) -> (StatusCode, String) {
    match started {
        Ok(()) => (StatusCode::ACCEPTED, String::new()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    let (told, settings) = (signal::term_or_int(), Settings::parse());
    let listener = tokio::net::TcpListener::bind(settings.http).await?;
    let metrics = handover_admin::record_metrics()?;
    let node = settings.builder()?.start().await?;
    let mut admin = Admin::new(&node).metrics(metrics);
    if let Some(token) = settings.read_token {
        admin = admin.read_token(token);
    }
    if let Some(token) = settings.change_token {
        admin = admin.change_token(token);
    }
    let app = Router::new()
        .route("/start", post(start))
        .route("/checkout", post(check_out))
        .route("/hold/{kind}", post(hold))
        .merge(admin.router()?);
    println!("{}", serde_json::json!({ "http": listener.local_addr()?, "gossip": node.address() }));
    tokio::spawn(handover_admin::serve(listener, app.with_state(node.clone())));
    let report = node.drain_on(told).await;
    node.leave().await.unwrap_or_else(|error| eprintln!("{error}"));
    std::process::exit(report.code().into())
}
