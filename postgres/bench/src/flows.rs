//! Flows and signals on one node with default settings, beside DBOS on the same server.

use std::ops::ControlFlow::Continue;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use handover::prelude::{Flow, FlowCx, Node, Signal};
use handover_postgres::Postgres;
use handover_postgres::tokio_postgres::Client;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::{connect, fresh_database, spread};

const STEPS: u32 = 20;
const SAMPLES: usize = 100;
/// A flow needs seconds to fall asleep in the store again.
const WAKES: usize = 15;
const PING: Signal<()> = Signal::new("ping");

/// Returns the mean time of a step, of which each returns 100 bytes.
struct Steps;

impl Flow for Steps {
    const KIND: &'static str = "steps";
    type Args = ();
    type Output = Duration;

    async fn run(&self, f: &mut FlowCx, (): &()) -> handover::Result<Duration> {
        f.step("first", async |_| Ok(())).await?;
        let began = Instant::now();
        for step in 0..STEPS {
            f.step(format!("step {step}"), async |_| Ok("x".repeat(100))).await?;
        }
        Ok(began.elapsed() / STEPS)
    }
}

async fn dbos_steps((): ()) -> dbos::Result<Duration> {
    dbos::step("first", || async { dbos::Result::<()>::Ok(()) }).await?;
    let began = Instant::now();
    for _ in 0..STEPS {
        dbos::step("step", || async { dbos::Result::<String>::Ok("x".repeat(100)) }).await?;
    }
    Ok(began.elapsed() / STEPS)
}

/// Runs some rounds, and from then on reports the step after each signal.
struct Listener(mpsc::UnboundedSender<Instant>);

impl Flow for Listener {
    const KIND: &'static str = "listener";
    /// The rounds before the first wait, and the deadline of each wait in seconds.
    type Args = (u64, u64);
    type Output = ();

    async fn run(&self, f: &mut FlowCx, &(busy, seconds): &(u64, u64)) -> handover::Result<()> {
        let deadline = Duration::from_secs(seconds);
        let rounds = f.repeat("rounds", 0).run(async |mut f, round: u64| {
            if round < busy {
                f.step("work", async |_| Ok(())).cheap().await?;
            } else if f.signal("ping", PING).within(deadline).or_none().await?.is_some() {
                f.step("report", async |_| Ok(self.0.send(Instant::now())?)).await?;
            }
            Ok(Continue(round + 1))
        });
        rounds.await
    }
}

pub(crate) async fn measure() -> Result<()> {
    let (url, (sender, reports)) = (fresh_database("flows").await?, mpsc::unbounded_channel());
    let node = Node::builder("bench").store(Postgres::connect(&url).await?);
    let node = node.task(Steps).task(Listener(sender)).start().await?;
    node.wait_ready().await?;
    let db = connect(&url).await?;
    compare_steps(&node, &db).await?;
    time_signals(&node, db, reports).await
}

async fn compare_steps(node: &Node, db: &Client) -> Result<()> {
    let mut config = dbos::Config::new("bench", fresh_database("dbos").await?);
    config.app_version = Some("1".into());
    let dbos = dbos::DBOS::new(config);
    let workflow = dbos.register_workflow("steps", dbos_steps)?;
    dbos.launch().await?;
    db.batch_execute("create table bare as select 1 as id, '' as state").await?;
    let update = db.prepare("update bare set state = $1 where id = 1").await?;
    let (mut ours, mut theirs, mut bare) = (Vec::new(), Vec::new(), Vec::new());
    let run = async |name: String| anyhow::Ok(node.run::<Steps>(name, ()).await?.output().await?);
    for sample in 0..SAMPLES {
        ours.push(run(format!("alone/{sample}")).await?);
        theirs.push(workflow.run(()).await?);
        let began = Instant::now();
        for _ in 0..STEPS {
            db.execute(&update, &[&"x".repeat(100)]).await?;
        }
        bare.push(began.elapsed() / STEPS);
    }
    println!("a step of a flow: {}\na step of DBOS: {}", spread(ours), spread(theirs));
    println!("a bare UPDATE: {}", spread(bare));

    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for sample in 0..9 {
        let began = Instant::now();
        try_join_all((0..100).map(|flow| run(format!("many/{sample}/{flow}")))).await?;
        ours.push(began.elapsed());
        let began = Instant::now();
        try_join_all((0..100).map(async |_| workflow.run(()).await)).await?;
        theirs.push(began.elapsed());
    }
    println!("100 flows at once: {}\n100 workflows of DBOS: {}", spread(ours), spread(theirs));
    dbos.shutdown().await;
    Ok(())
}

/// A flow that sleeps in the store resumes from its checkpoint for each signal.
async fn time_signals(
    node: &Node,
    mut db: Client,
    mut reports: mpsc::UnboundedReceiver<Instant>,
) -> Result<()> {
    let mut cases = [
        ("in memory", (10, 5), Vec::new()),
        ("in the store after 10 rounds", (10, 3600), Vec::new()),
        ("in the store after 1,000,000 rounds", (1_000_000, 3600), Vec::new()),
    ];
    for (name, args, _) in &cases {
        node.run::<Listener>(name, *args).await?.signal(PING, ()).await?;
        reports.recv().await;
    }
    for _ in 0..WAKES {
        for (name, (_, seconds), times) in &mut cases {
            sleep(Duration::from_millis(100)).await;
            let is_held = "select keeper is not null from handover.tasks where name = $1";
            while *seconds > 10 && db.query_one(is_held, &[name]).await?.get(0) {
                sleep(Duration::from_millis(100)).await;
            }
            let tx = db.transaction().await?;
            handover_postgres::signal(&tx, name, PING, &(), None).await?;
            let committing = Instant::now();
            tx.commit().await?;
            times.push(reports.recv().await.context("the node has ended")? - committing);
        }
    }
    for (name, _, times) in cases {
        println!("from a signal to the next step, {name}: {}", spread(times));
    }
    Ok(())
}
