//! Bursts of concurrent calls (`TASKS` sets their number): one node, whose database answers
//! 2 ms late. Starts a server of its own.
//!
//! ```text
//! cargo bench -p handover-postgres --bench bursts
//! ```
#![allow(clippy::unwrap_used, clippy::expect_used)]

#[allow(dead_code, reason = "the tests use the rest")]
#[path = "../tests/support/mod.rs"]
mod support;

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use handover::controls::Rate;
use handover::tasks::Signal;
use handover::{Cx, Enqueue, Handle, Node, Result, Step, Task};
use handover_postgres::Postgres;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::{Server, until, url_at};

const DELAY: Duration = Duration::from_millis(2);
const GO: Signal<()> = Signal::new("go");
const SECOND: Duration = Duration::from_secs(1);

/// Sleeps until it gets a signal.
struct Sleeper;

impl Task for Sleeper {
    const KIND: &'static str = "sleeper";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        Ok(cx.try_signal(GO).await?.map_or(Step::Wait(SECOND * 86_400), Step::Done))
    }
}

/// Makes throttled calls, and counts them.
struct Caller(Arc<AtomicU64>);

impl Task for Caller {
    const KIND: &'static str = "caller";
    /// The key, its calls per second, and the number of calls.
    type Args = (String, u32, u32);
    type State = u32;
    type Output = ();

    async fn step(&self, cx: &mut Cx, args: &Self::Args, made: &mut u32) -> Result<Step<()>> {
        cx.throttle(&args.0, Rate::per_second(args.1)).await?;
        self.0.fetch_add(1, Ordering::Relaxed);
        *made += 1;
        Ok(if *made < args.2 { Step::More } else { Step::Done(()) })
    }
}

struct Setup {
    node: Node,
    calls: Arc<AtomicU64>,
    /// The number of connections that the node has opened.
    connections: Arc<AtomicU64>,
    server: Server,
}

#[tokio::main]
async fn main() {
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).init();
    let size = std::env::var("TASKS").map_or(15_000, |size| size.parse().expect("a number"));
    signals_and_waiters(size).await;
    many_keys().await;
    neighbour().await;
    young_table().await;
}

async fn signals_and_waiters(size: usize) {
    let it = Setup::new(10_000).await;
    let enqueue = async |node: Node, name: String| {
        node.enqueue::<Sleeper>(name, (), Enqueue::default()).await.is_ok()
    };
    it.burst("enqueue", size, enqueue).await;
    it.until("wake_at is not null", size).await;
    it.burst("run", size, async |node, name| node.run::<Sleeper>(name, ()).await.is_ok()).await;
    it.burst("why", size, async |node, name| node.task(name).why().await.is_ok()).await;

    let idle = it.transactions().await;
    let mut waiters: JoinSet<_> = names(size)
        .map(|name| it.node.get::<Sleeper>(&name))
        .map(|task| async move { task.output().await })
        .collect();
    it.until("waiters is not null", size).await;
    println!("transactions a second: {idle} idle, {} with {size} waiters", it.transactions().await);
    let began = Instant::now();
    it.server.execute("select handover.cancel('t/0')").await;
    waiters.join_next().await;
    println!("from a cancellation in SQL to its waiter: {:.0?}", began.elapsed());

    let began = Instant::now();
    it.burst("signal", size, async |node, name| {
        name == "t/0" || node.get::<Sleeper>(&name).signal(GO, ()).await.is_ok()
    })
    .await;
    let failed = waiters.join_all().await.iter().filter(|output| output.is_err()).count();
    println!("all waiters have their outputs after {:.1?}, {failed} failed", began.elapsed());
    it.node.close().await;
}

async fn many_keys() {
    let it = Setup::new(10_000).await;
    for name in names(500) {
        it.node
            .enqueue::<Caller>(&name, (name.clone(), 2, u32::MAX), Enqueue::default())
            .await
            .unwrap();
    }
    sleep(SECOND * 2).await;
    it.calls.store(0, Ordering::Relaxed);
    sleep(SECOND * 10).await;
    println!("500 keys at 2/s: {} calls a second", it.calls.load(Ordering::Relaxed) / 10);
    it.node.close().await;
}

async fn neighbour() {
    let it = Setup::new(20).await;
    it.burst("enqueue", 5000, async |node, name| one_call(node, name, "big").await.is_ok()).await;
    let began = Instant::now();
    one_call(it.node.clone(), "small".into(), "small").await.unwrap().output().await.unwrap();
    println!("a task behind 5,000 with another key at 5/s, on 20 slots: {:.0?}", began.elapsed());
    it.node.close().await;
}

async fn one_call(node: Node, name: String, key: &str) -> Result<Handle<Caller>> {
    Ok(node.enqueue::<Caller>(name, (key.into(), 5, 1), Enqueue::default().key(key)?).await?)
}

async fn young_table() {
    let server = Server::new().await;
    server.store().await;
    let start = |last| {
        format!("select count(handover.start('t/' || n, 'k')) from generate_series(1, {last}) n")
    };
    server.execute(&format!("{}; analyze", start(60))).await;
    let began = Instant::now();
    server.execute(&start(20_060)).await;
    println!("20,000 starts in one statement, into a table with 60 rows: {:.1?}", began.elapsed());
}

fn names(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|n| format!("t/{n}"))
}

impl Setup {
    async fn new(max_running: u32) -> Self {
        let (server, calls, connections) =
            (Server::with(&[]).await, Arc::default(), Arc::default());
        let url = url_at(relay(server.port, Arc::clone(&connections)));
        let node = Node::builder("bursts").store(Postgres::connect(&url).await.unwrap());
        let node = node.max_running(max_running).task(Sleeper).task(Caller(Arc::clone(&calls)));
        let node = node.start().await.unwrap();
        node.wait_ready().await.unwrap();
        Self { node, calls, connections, server }
    }

    /// Makes one call for each name, all at once.
    async fn burst<F>(&self, what: &str, size: usize, call: impl Fn(Node, String) -> F)
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let (began, before) = (Instant::now(), self.connections.load(Ordering::Relaxed));
        let calls: JoinSet<_> = names(size).map(|name| call(self.node.clone(), name)).collect();
        let failed = calls.join_all().await.iter().filter(|is_ok| !**is_ok).count();
        let new = self.connections.load(Ordering::Relaxed) - before;
        println!(
            "{size} × {what}: {:.2?}, {failed} failed, {new} new connections",
            began.elapsed()
        );
    }

    async fn until(&self, condition: &str, rows: usize) {
        let count = format!("select count(*) from handover.tasks where {condition}");
        until(condition, async || {
            sleep(SECOND / 2).await;
            self.server.number(&count).await == rows as i64
        })
        .await;
    }

    /// The database's transactions a second. Its statistics lag by up to ten seconds.
    async fn transactions(&self) -> i64 {
        let commits = "select sum(xact_commit)::bigint from pg_stat_database";
        sleep(SECOND * 12).await;
        let before = self.server.number(commits).await;
        sleep(SECOND * 20).await;
        (self.server.number(commits).await - before) / 20
    }
}

/// Relays connections to a port, and delays the answers. Returns its own port.
fn relay(port: u16, connections: Arc<AtomicU64>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            connections.fetch_add(1, Ordering::Relaxed);
            let Ok(far) = TcpStream::connect(("127.0.0.1", port)) else { return };
            pump(&near, &far, Duration::ZERO);
            pump(&far, &near, DELAY);
        }
    });
    own
}

fn pump(from: &TcpStream, to: &TcpStream, delay: Duration) {
    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
    to.set_nodelay(true).unwrap();
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 20];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            thread::sleep(delay);
            if to.write_all(&buffer[..len]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}
