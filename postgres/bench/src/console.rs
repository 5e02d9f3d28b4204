//! An operator's requests to a large table, and a rate through a rolling deploy.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use handover::controls::Rate;
use handover::inspect::{BulkCommand, Sort, TaskQuery};
use handover::tasks::{Kind, Name, TaskState};
use handover::{Cx, Node, Step, Task};
use handover_postgres::Postgres;
use handover_postgres::tokio_postgres::Client;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::sleep;

use crate::cluster::{Process, now_us};
use crate::{connect, fresh_database, spread};

const HISTORY: &str = include_str!("../../tests/support/history.sql");
const ROUNDS: usize = 9;
const DAY_MS: u64 = 86_400_000;
/// The length of each undisturbed phase.
const CALM: Duration = Duration::from_secs(5);

/// Takes steps of 50 ms. Prints `gap MICROSECONDS` with the time between two steps.
pub(crate) struct Ticker;

impl Task for Ticker {
    const KIND: &'static str = "ticker";
    type Args = ();
    /// The end of the last step.
    type State = Option<u64>;
    type Output = ();

    async fn step(
        &self,
        _: &mut Cx,
        (): &(),
        last: &mut Option<u64>,
    ) -> handover::Result<Step<()>> {
        if let Some(last) = *last {
            println!("gap {}", now_us().saturating_sub(last));
        }
        sleep(Duration::from_millis(50)).await;
        *last = Some(now_us());
        Ok(Step::More)
    }
}

/// Prints `call UNIX_MICROSECONDS` as often as the rate allows.
pub(crate) struct Caller;

impl Task for Caller {
    const KIND: &'static str = "caller";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> handover::Result<Step<()>> {
        cx.throttle("provider", Rate::per_second(10)).await?;
        println!("call {}", now_us());
        Ok(Step::More)
    }
}

pub(crate) async fn measure(rows: u64) -> Result<()> {
    large_table(rows).await?;
    rate_through_a_deploy().await
}

async fn large_table(rows: u64) -> Result<()> {
    let (url, (sender, mut lines)) = (fresh_database("console").await?, unbounded_channel());
    let (store, db) = (Postgres::connect(&url).await?, connect(&url).await?);
    // No node runs the kinds of these rows, so the backlog stays.
    db.batch_execute(&HISTORY.replace("ROWS", &rows.to_string())).await?;
    db.batch_execute("vacuum analyze handover.tasks").await?;
    let nodes = Process::start_three(&url, &sender).await?;
    let seed: SocketAddr = nodes[0].address.parse()?;
    let node = Node::builder("bench").node_id("console").revision("1").seeds(seed);
    let node = node.store(store).start().await?;
    node.wait_ready().await?;
    db.batch_execute(
        "select handover.start('ticker/' || i, 'ticker') from generate_series(1, 30) i",
    )
    .await?;

    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        // A node reuses the store's counts for a moment.
        sleep(Duration::from_secs(2)).await;
        let began = Instant::now();
        node.overview().await?;
        times.push(began.elapsed());
    }
    println!("overview of {rows} rows: {}", spread(times));
    pages(&node).await?;
    cancel(&node, &db, &mut lines).await?;
    Ok(node.leave().await?)
}

async fn pages(node: &Node) -> Result<()> {
    let now_ms = now_us() / 1000;
    let yesterday = (Some(now_ms - 2 * DAY_MS), Some(now_ms - DAY_MS));
    for (label, mut query) in [
        ("all", query(|_| ())),
        ("a kind", query(|it| it.kind = Kind::new("webhook").ok())),
        ("waiting", query(|it| it.state = Some(TaskState::Waiting))),
        ("failed", query(|it| it.state = Some(TaskState::Failed))),
        ("a common key", query(|it| it.key = Name::new("supplier").ok())),
        ("a rare key", query(|it| it.key = Name::new("customer/7").ok())),
        ("a prefix", query(|it| it.prefix = "report/".into())),
        ("children", query(|it| it.prefix = "import/1000~0000000a/".into())),
        ("yesterday", query(|it| (it.since_unix_ms, it.until_unix_ms) = yesterday)),
    ] {
        for sort in [Sort::Name, Sort::Time] {
            (query.folded, query.sort, query.descending) = (true, sort, sort == Sort::Time);
            let (mut times, mut total) = (Vec::new(), 0);
            for round in 0..ROUNDS {
                // Each request differs, so that no cache answers it.
                query.limit = 100 + round;
                let began = Instant::now();
                total = node.tasks(&query).await?.total;
                times.push(began.elapsed());
            }
            println!("page of {label} by {sort:?}, {total} matches: {}", spread(times));
        }
    }
    Ok(())
}

async fn cancel(node: &Node, db: &Client, lines: &mut UnboundedReceiver<String>) -> Result<()> {
    let sql =
        "select count(*), min(queued_ms) from handover.tasks where stage in ('ready', 'blocked')";
    let queued = db.query_one(sql, &[]).await?;
    let (count, since_ms): (i64, i64) = (queued.get(0), queued.try_get(1)?);
    let waiting = query(|it| {
        (it.state, it.since_unix_ms) = (Some(TaskState::Waiting), Some(since_ms as u64))
    });
    let mut longest_gap =
        || numbers(lines).into_iter().max().map(Duration::from_micros).context("no task runs");
    longest_gap()?;
    sleep(CALM).await;
    let (before, began) = (longest_gap()?, Instant::now());
    node.bulk(BulkCommand::Cancel, &waiting).await?;
    let took = began.elapsed();
    // A task reports a gap only when the gap is over.
    sleep(Duration::from_secs(1)).await;
    let during = longest_gap()?;
    ensure!(db.query_one(sql, &[]).await?.get::<_, i64>(0) == 0, "some tasks still wait");
    println!(
        "{count} cancelled in {took:.2?}; longest gap between steps: {before:.1?} before, {during:.1?} during"
    );
    Ok(())
}

async fn rate_through_a_deploy() -> Result<()> {
    let (url, (sender, mut lines)) = (fresh_database("rate").await?, unbounded_channel());
    let mut nodes = Process::start_three(&url, &sender).await?;
    let start = "select handover.start('caller/' || i, 'caller') from generate_series(1, 12) i";
    connect(&url).await?.batch_execute(start).await?;
    sleep(CALM).await;
    for _ in 0..3 {
        nodes.push(Process::start(&url, nodes.last(), sender.clone()).await?);
        nodes.remove(0).drain().await?;
        sleep(CALM).await;
    }
    let mut calls = numbers(&mut lines);
    calls.sort_unstable();
    let seconds = (now_us() - calls.first().context("no call was made")?) as f64 / 1e6;
    let second_from = |at: usize| calls[at..].partition_point(|call| *call < calls[at] + 1_000_000);
    let most = (0..calls.len()).map(second_from).max().unwrap_or(0);
    let mean = calls.len() as f64 / seconds;
    println!(
        "calls at 10/s through a deploy: at most {most} in a second, {mean:.2} on average over {seconds:.0} s"
    );
    Ok(())
}

fn query(change: impl FnOnce(&mut TaskQuery)) -> TaskQuery {
    let mut query = TaskQuery::default();
    change(&mut query);
    query
}

/// Takes the numbers that the tasks have printed so far.
fn numbers(lines: &mut UnboundedReceiver<String>) -> Vec<u64> {
    let printed = std::iter::from_fn(|| lines.try_recv().ok());
    printed.filter_map(|line| line.split_once(' ')?.1.parse().ok()).collect()
}
