//! Every system is asked for the same: jobs that do nothing or wait as for a request, each inserted in a transaction of its
//! own, with workers that each run a hundred at once.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use handover_postgres::tokio_postgres::Client;
use tokio::process::Command;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::systems::{self, Began, Gate, NAMES, System};
use crate::{connect, cpu, delay, fresh_database, server, spread};

const ONE_BY_ONE: u32 = 200;
const MANY: u32 = 5000;
/// As long as a call of another service.
const JOB_LENGTH: Duration = Duration::from_millis(200);
pub(crate) const PRODUCERS: usize = 16;

/// Each system runs in a process of its own, with all its workers.
pub(crate) async fn compare(rounds: u64, workers: usize, delay: Option<Duration>) -> Result<()> {
    println!("workers: {workers}, delay: {:?}", delay.unwrap_or_default());
    let server = server()?;
    let server = match delay {
        Some(delay) => delay::in_front_of(&server, delay)?,
        None => server,
    };
    let chosen = std::env::var("SYSTEMS").unwrap_or_else(|_| NAMES.join(" "));
    for name in Vec::from_iter(chosen.split_whitespace()).repeat(rounds as usize) {
        in_process(&server, ["system", name, &workers.to_string()], 300).await?;
    }
    Ok(())
}

pub(crate) async fn compare_beside_snapshot(seconds: u64) -> Result<()> {
    for name in ["handover", "river"] {
        in_process(&server()?, ["beside-snapshot", name, &seconds.to_string()], seconds + 60)
            .await?;
    }
    Ok(())
}

async fn in_process(server: &str, arguments: [&str; 3], seconds: u64) -> Result<()> {
    let (name, mut process) = (arguments[1], Command::new(std::env::current_exe()?));
    let status = process.env("SERVER", server).args(arguments).kill_on_drop(true).status();
    match timeout(Duration::from_secs(seconds), status).await {
        Ok(status) => ensure!(status?.success(), "{name} has failed"),
        Err(_) => println!("{name}: not done after {seconds} s"),
    }
    Ok(())
}

/// A system with its workers, on an empty database.
struct Bench {
    system: System,
    db: Client,
    beginnings: mpsc::UnboundedReceiver<Instant>,
    gate: watch::Sender<Gate>,
}

impl Bench {
    async fn start(name: &str, workers: usize) -> Result<Self> {
        let url = fresh_database("queue").await?;
        let (times, beginnings) = mpsc::unbounded_channel();
        let gate = watch::Sender::new(Gate::Open { job_length: Duration::ZERO });
        let began = Began { times, gate: gate.subscribe() };
        let system = systems::start(name, &url, began, workers).await?;
        sleep(Duration::from_secs(1)).await;
        Ok(Self { system, db: connect(&url).await?, beginnings, gate })
    }

    async fn insert_many(&self, first: u32) -> Result<()> {
        let inserts = stream::iter(first..first + MANY).map(&self.system.insert);
        inserts.buffer_unordered(PRODUCERS).try_collect().await
    }

    /// Waits until the jobs of `insert_many` have begun and their ends are stored, and returns their rate.
    async fn finish_many(&mut self, first: u32, since: Instant) -> Result<f64> {
        for _ in 0..MANY {
            self.beginnings.recv().await;
        }
        // Counting costs the server processor time, so it waits until the last job can have ended.
        let gate = *self.gate.borrow();
        if let Gate::Open { job_length } = gate {
            sleep(job_length).await;
        }
        while self.db.query_one(self.system.finished, &[]).await?.get::<_, i64>(0)
            < i64::from(first + MANY)
        {
            sleep(Duration::from_millis(10)).await;
        }
        Ok(f64::from(MANY) / since.elapsed().as_secs_f64())
    }
}

pub(crate) async fn measure(name: &str, workers: usize) -> Result<()> {
    let (mut bench, mut waits) = (Bench::start(name, workers).await?, Vec::new());
    for id in 0..ONE_BY_ONE {
        sleep(Duration::from_millis(20)).await;
        (bench.system.insert)(id).await?;
        let committed = Instant::now();
        waits.push(bench.beginnings.recv().await.context("the worker has ended")? - committed);
    }
    println!("{name}: from commit to the first step: {}", spread(waits));

    let began = Instant::now();
    bench.insert_many(ONE_BY_ONE).await?;
    let rate = bench.finish_many(ONE_BY_ONE, began).await?;
    println!("{name}: {rate:.0} jobs a second with concurrent inserts");

    for (batch, job_length) in (1..).zip([Duration::ZERO, JOB_LENGTH]) {
        let first = ONE_BY_ONE + MANY * batch;
        bench.gate.send_replace(Gate::Closed);
        bench.insert_many(first).await?;
        let before = cpu::Times::read(&bench.db).await?;
        bench.gate.send_replace(Gate::Open { job_length });
        let rate = bench.finish_many(first, Instant::now()).await?;
        let cost = cpu::Times::read(&bench.db).await?.per_job_since(&before, MANY);
        println!("{name}: {rate:.0} jobs of {job_length:?} a second from a filled queue; {cost}");
    }
    // The workers are not asked to stop.
    std::process::exit(0)
}

/// Inserts jobs as fast as the worker begins them, while a transaction prevents vacuum.
pub(crate) async fn beside_snapshot(name: &str, seconds: u64) -> Result<()> {
    let Bench { system, db, mut beginnings, gate: _gate } = Bench::start(name, 1).await?;
    db.batch_execute(&format!("begin isolation level repeatable read; {}", system.finished))
        .await?;
    let backlog = Semaphore::new(MANY as usize);
    let insert = async |id| {
        backlog.acquire().await?.forget();
        (system.insert)(id).await
    };
    let inserts = stream::iter(0..).map(insert).buffer_unordered(PRODUCERS).try_collect::<()>();
    let (tenth, mut rates) = (Duration::from_secs(seconds) / 10, Vec::new());
    let count = async {
        for _ in 0..10 {
            let mut jobs = 0;
            let _ = timeout(tenth, async {
                while beginnings.recv().await.is_some() {
                    backlog.add_permits(1);
                    jobs += 1;
                }
            })
            .await;
            rates.push(f64::from(jobs) / tenth.as_secs_f64());
        }
    };
    tokio::select! {
        failed = inserts => failed?,
        () = count => {}
    }
    println!(
        "{name}: jobs a second in each tenth of {seconds} s beside an open snapshot: {rates:.0?}"
    );
    std::process::exit(0)
}
