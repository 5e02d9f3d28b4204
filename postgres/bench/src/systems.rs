//! Each system with its workers, set up to react as fast as its settings allow.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::sleep;

use crate::queues::PRODUCERS;

pub(crate) const NAMES: &[&str] = match cfg!(feature = "all-peers") {
    true => &["handover", "river", "apalis", "underway"],
    false => &["handover", "river"],
};
const AT_ONCE: usize = 100;
const POOL: u32 = 40;

/// The body of every job.
#[derive(Clone)]
pub(crate) struct Began {
    /// Gets the time at which a job has begun.
    pub(crate) times: mpsc::UnboundedSender<Instant>,
    pub(crate) gate: watch::Receiver<Gate>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Gate {
    /// Jobs wait, so that the queue fills.
    Closed,
    Open {
        job_length: Duration,
    },
}

impl Began {
    async fn run(mut self) {
        let gate = self.gate.wait_for(|gate| *gate != Gate::Closed).await.map(|gate| *gate);
        let _ = self.times.send(Instant::now());
        if let Ok(Gate::Open { job_length }) = gate
            && !job_length.is_zero()
        {
            sleep(job_length).await;
        }
    }
}

pub(crate) struct System {
    /// Returns when the job is committed.
    pub(crate) insert: Box<dyn Fn(u32) -> BoxFuture<'static, Result<()>>>,
    /// Counts the jobs whose end is stored.
    pub(crate) finished: &'static str,
}

#[derive(Clone, Debug, Deserialize, Serialize, riverqueue::JobArgs)]
#[river(kind = "nothing")]
struct Nothing {
    id: u32,
}

pub(crate) async fn start(name: &str, url: &str, began: Began, workers: usize) -> Result<System> {
    if name == "handover" {
        return handover(url, began, workers).await;
    }
    for worker in 1..workers {
        peer(name, url, began.clone(), worker).await?;
    }
    peer(name, url, began, 0).await
}

/// Starts one worker, which outlives the result.
async fn peer(name: &str, url: &str, began: Began, worker: usize) -> Result<System> {
    let id = format!("bench-{worker}");
    match name {
        "river" => river(url, began, id).await,
        #[cfg(feature = "all-peers")]
        "apalis" => apalis(url, began, id).await,
        #[cfg(feature = "all-peers")]
        "underway" => underway(url, began).await,
        _ => bail!("no system is called {name}"),
    }
}

struct Note(Began);

impl handover::Task for Note {
    const KIND: &'static str = "nothing";
    type Args = Nothing;
    type State = ();
    type Output = ();

    async fn step(
        &self,
        _: &mut handover::Cx,
        _: &Nothing,
        (): &mut (),
    ) -> handover::Result<handover::Step<()>> {
        self.0.clone().run().await;
        Ok(handover::Step::Done(()))
    }
}

/// Through connections of the user's, as the peers insert; `Node::enqueue` would write in batches.
async fn handover(url: &str, began: Began, workers: usize) -> Result<System> {
    let mut nodes = Vec::<handover::Node>::new();
    for worker in 0..workers {
        let mut node = handover::Node::builder("bench").node_id(format!("bench-{worker}"));
        if let Some(first) = nodes.first() {
            node = node.seeds(first.address());
        }
        let store = handover_postgres::Postgres::connect(url).await?;
        let node = node.revision("1").max_running(AT_ONCE as u32).store(store);
        let node = node.task(Note(began.clone())).start().await?;
        node.wait_ready().await?;
        nodes.push(node);
    }
    let clients =
        futures_util::future::try_join_all((0..PRODUCERS).map(|_| crate::connect(url))).await?;
    // A pool, as the peers have: no insert queues behind another while a connection is free.
    let clients = Arc::new(Mutex::new(clients));
    let insert = Box::new(move |id: u32| -> BoxFuture<'static, Result<()>> {
        let (_alive, clients) = (&nodes, clients.clone());
        Box::pin(async move {
            let client = clients.lock().await.pop().context("no connection is free")?;
            handover_postgres::start::<Note>(&client, &id.to_string(), &Nothing { id }).await?;
            clients.lock().await.push(client);
            Ok(())
        })
    });
    Ok(System { insert, finished: "select count(*) from handover.tasks where stage = 'finished'" })
}

async fn river(url: &str, began: Began, id: String) -> Result<System> {
    use riverqueue::{BoxError, Client, Job, QueueConfig, WorkContext, WorkOutcome, Workers};
    let pool =
        riverqueue::sqlx::postgres::PgPoolOptions::new().max_connections(POOL).connect(url).await?;
    riverqueue::migrate::PostgresMigrator::new(pool.clone()).migrate_up().await?;
    let mut workers = Workers::new();
    workers.add_fn(move |_: WorkContext, _: Job<Nothing>| {
        began.clone().run().map(|()| Ok::<_, BoxError>(WorkOutcome::Complete))
    })?;
    // The default is 100 ms.
    let client = Client::builder(pool).workers(workers).fetch_cooldown(Duration::from_millis(1));
    let client = client.id(id).queue("default", QueueConfig::new(AT_ONCE)).build()?;
    client.start()?.detach();
    let insert = Box::new(move |id| -> BoxFuture<'static, Result<()>> {
        let client = client.clone();
        Box::pin(async move { Ok(client.insert(Nothing { id }).await.map(drop)?) })
    });
    Ok(System { insert, finished: "select count(*) from river_job where state = 'completed'" })
}

#[cfg(feature = "all-peers")]
async fn apalis(url: &str, began: Began, id: String) -> Result<System> {
    use apalis::prelude::*;
    use apalis_postgres::{Config, PostgresStorage};
    let pool =
        riverqueue::sqlx::postgres::PgPoolOptions::new().max_connections(POOL).connect(url).await?;
    PostgresStorage::setup(&pool).await?;
    let config = Config::default().queue("nothing").batch_size(AT_ONCE);
    let storage = PostgresStorage::<Nothing>::new(&pool).with_config(config);
    let backend = storage
        .clone()
        .with_pubsub()
        .poll_with_strategy(Strategy::new().interval(Duration::from_millis(100)));
    let work = move |_: Nothing| began.clone().run().map(Ok::<_, BoxDynError>);
    tokio::spawn(WorkerBuilder::new(id).backend(backend).concurrency(AT_ONCE).build(work).run());
    let insert = Box::new(move |id| -> BoxFuture<'static, Result<()>> {
        let mut storage = storage.clone();
        Box::pin(async move { Ok(storage.push(Nothing { id }).await?) })
    });
    Ok(System { insert, finished: "select count(*) from apalis.jobs where status = 'Done'" })
}

#[cfg(feature = "all-peers")]
async fn underway(url: &str, began: Began) -> Result<System> {
    use underway::{Job, To};
    let pool = sqlx8::postgres::PgPoolOptions::new().max_connections(POOL).connect(url).await?;
    underway::run_migrations(&pool).await?;
    let job = Job::builder().step(move |_, _: Nothing| began.clone().run().map(|()| To::done()));
    let job = Arc::new(job.name("nothing").pool(pool).build().await?);
    let mut worker = job.worker();
    // Each job that runs holds a connection, and needs a second one for moments.
    worker.set_concurrency_limit(8);
    tokio::spawn(async move { worker.run().await });
    let insert = Box::new(move |id| -> BoxFuture<'static, Result<()>> {
        let job = job.clone();
        Box::pin(async move { Ok(job.enqueue(&Nothing { id }).await.map(drop)?) })
    });
    Ok(System { insert, finished: "select count(*) from underway.task where state = 'succeeded'" })
}
