//! The memory of three nodes while a million rooms sleep in Postgres.
//! Starts a server of its own, and needs Linux.
//!
//! ```text
//! cargo bench -p handover-postgres --bench sleeping_rooms
//! ```
//!
//! `REAL` rooms (60,000) get a call and fall asleep. Copies of one of their rows make up `ROOMS` (a million).
#![allow(clippy::unwrap_used, clippy::expect_used)]

#[allow(dead_code, reason = "the tests use the rest")]
#[path = "../tests/support/mod.rs"]
mod support;

use std::ops::Range;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use handover::{Cx, Node, Result, Seeds, Step, Task};
use handover_postgres::Postgres;
use observer::meter::Percentiles;
use observer::process::Process;
use observer::stdio::{commands, say};
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::time::sleep;

use crate::support::{Server, until};

const NODES: usize = 3;
/// So many rooms are awake together.
const WAVE: u64 = 2000;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Keeps lines, emits each, and answers with their number.
struct Room;

impl Task for Room {
    const KIND: &'static str = "room";
    type Args = ();
    type State = Vec<String>;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), lines: &mut Vec<String>) -> Result<Step<()>> {
        if let Some(request) = cx.receive::<String>().await {
            lines.push(request.message.clone());
            cx.emit(&request.message)?;
            request.answer(lines.len());
        }
        Ok(Step::More)
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(Duration::from_secs(1))
    }
}

/// Tells a node to send a line to each room, which then has `lines`.
#[derive(Serialize, Deserialize)]
struct Order {
    rooms: Range<u64>,
    lines: usize,
    at_once: usize,
}

/// The durations of the calls in nanoseconds, or the first error. A node's first report says that it is ready.
type Report = std::result::Result<Vec<u64>, String>;

struct Cluster {
    nodes: Vec<Process<Report>>,
    server: Server,
}

#[tokio::main]
async fn main() {
    observer::log::to_stderr();
    if let Ok(url) = std::env::var("NODE_OF") {
        return node(&url).await;
    }
    // As in `cargo test --all-targets`.
    if !std::env::args().any(|argument| argument == "--bench") {
        return println!("Nothing is measured without --bench, which `cargo bench` gives.");
    }
    let size = |name, usual| std::env::var(name).map_or(usual, |it| it.parse().expect("a number"));
    let (real, rooms) = (size("REAL", 60_000), size("ROOMS", 1_000_000));
    let mut cluster = Cluster::start().await;
    println!("without rooms: {:?} MiB", cluster.resident_mib());

    for (wave, first) in (0..real).step_by(WAVE as usize).enumerate() {
        let end = real.min(first + WAVE);
        cluster.call(wave % NODES, Order { rooms: first..end, lines: 1, at_once: 64 }).await;
        cluster.until_all_sleep().await;
        if end % (5 * WAVE) == 0 || end == real {
            println!("{end} rooms have fallen asleep: {:?} MiB", cluster.resident_mib());
        }
    }

    cluster.copy_row(real..rooms).await;
    // Each node polls the large table many times.
    sleep(Duration::from_secs(15)).await;
    let asleep = "select count(*) from handover.tasks where wake_at is not null";
    let asleep = cluster.server.number(asleep).await;
    assert_eq!(asleep as u64, rooms.max(real), "a room has woken without a call");
    println!("{asleep} rooms sleep: {:?} MiB", cluster.resident_mib());

    // A copy cannot wake, because its checkpoint has the name of the original.
    let calls = cluster.call(0, Order { rooms: 0..real.min(200), lines: 2, at_once: 1 }).await;
    println!("a call that wakes its room, in ms: {:?}", Percentiles::millis(calls));
    cluster.until_all_sleep().await;
    println!("afterwards: {:?} MiB", cluster.resident_mib());
}

async fn node(url: &str) {
    // First, because this ends the process when its parent is gone.
    let mut orders = commands();
    let node = Node::builder("rooms").listen("127.0.0.1:0").seeds(Seeds::Store);
    let node = node.node_id(format!("n{}", std::process::id())).task(Room);
    let node = node.store(Postgres::connect(url).await.unwrap()).start().await.unwrap();
    node.wait_for(NODES).await.unwrap();
    say(&Report::Ok(Vec::new()));
    while let Some(Order { rooms, lines, at_once }) = orders.recv().await {
        let call = async |number| {
            let (room, began) = (node.get::<Room>(&format!("room/{number}")), Instant::now());
            match room.ask::<_, usize>("x".repeat(200)).or_start(()).await {
                Ok(answer) if answer == lines => Ok(began.elapsed().as_nanos() as u64),
                other => Err(format!("room/{number} has answered {other:?}, and not {lines}")),
            }
        };
        say(&stream::iter(rooms).map(call).buffer_unordered(at_once).try_collect::<Vec<_>>().await);
    }
}

impl Cluster {
    async fn start() -> Self {
        let server = Server::with(&["fsync=off", "max_wal_size=4GB"]).await;
        // Creates the schema.
        server.store().await;
        let spawn = |number| {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.env("NODE_OF", server.url());
            Process::spawn(&format!("node {number}"), command).unwrap()
        };
        let mut nodes: Vec<Process<Report>> = (0..NODES).map(spawn).collect();
        for node in &mut nodes {
            node.expect(TIMEOUT, "that it is ready", Some).await.unwrap().unwrap();
        }
        Self { nodes, server }
    }

    async fn call(&mut self, via: usize, order: Order) -> Vec<u64> {
        self.nodes[via].send(&order).await.unwrap();
        self.nodes[via].expect(TIMEOUT, "how its calls went", Some).await.unwrap().unwrap()
    }

    async fn until_all_sleep(&self) {
        let awake =
            "select count(*) from handover.tasks where stage = 'started' and wake_at is null";
        until("all rooms sleep", async || {
            sleep(Duration::from_millis(500)).await;
            self.server.number(awake).await == 0
        })
        .await;
    }

    /// Copies the row of the first room, with its state, under each number.
    async fn copy_row(&self, numbers: Range<u64>) {
        let client = self.server.client().await;
        let columns = "select string_agg(quote_ident(attname), ', ') from pg_attribute
            where attrelid = 'handover.tasks'::regclass and attnum > 0 and not attisdropped
              and attname not in ('name', 'run', 'number')";
        let columns: String = client.query_one(columns, &[]).await.unwrap().get(0);
        let Range { start, end } = numbers;
        let copy = format!(
            "insert into handover.tasks (name, run, {columns})
             select 'room/' || i, gen_random_uuid(), {columns}
             from handover.tasks, generate_series({start}, {end} - 1) i where name = 'room/0';
             analyze handover.tasks"
        );
        client.batch_execute(&copy).await.unwrap();
    }

    fn resident_mib(&self) -> Vec<u64> {
        let resident = |node: &Process<Report>| {
            let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid()?)).ok()?;
            let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
            Some(kib.trim().strip_suffix(" kB")?.parse::<u64>().ok()? / 1024)
        };
        self.nodes.iter().map(|node| resident(node).expect("Linux has /proc")).collect()
    }
}
