//! The bytes that flows write to the WAL and send over links, by their number of steps.

use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use handover::net::{Datagrams, Listener, Network, Stream, SystemNetwork};
use handover::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex, split};
use tokio::time::sleep;
use uuid::Uuid;

use crate::cluster::{Count, ready};
use crate::support::Server;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Shape {
    /// Steps with results of so many bytes.
    Steps(usize),
    /// A step returns 128 bytes for each round of the loop after it.
    List,
    /// Each round adds 2 KiB to the loop's value.
    Transcript,
    /// Items, or children, with results of 1 KiB.
    All,
    Children,
}

/// Text that neither repeats nor compresses well.
async fn text(len: usize) -> Result<String> {
    let word = |_| format!("{:08x}", Uuid::now_v7().as_u128() as u32);
    Ok((0..len / 8).map(word).collect())
}

struct Import;

impl Flow for Import {
    const KIND: &'static str = "import";
    type Args = (Shape, usize);
    type Output = String;

    async fn run(&self, f: &mut FlowCx, &(shape, count): &(Shape, usize)) -> Result<String> {
        match shape {
            Shape::Steps(len) => {
                let mut last = String::new();
                for page in 0..count {
                    last = f.step(format!("page-{page}"), |_| text(len)).await?;
                }
                return Ok(last);
            }
            Shape::List => {
                f.step("list", |_| text(128 * count)).await?;
                let rounds = f.repeat("rounds", 0usize).run(async |mut f, index| {
                    if index == count {
                        return Ok(Break(()));
                    }
                    f.step("ask", |_| text(0)).await?;
                    Ok(Continue(index + 1))
                });
                rounds.await?;
            }
            Shape::Transcript => {
                let rounds = f.repeat("rounds", Vec::new()).run(async |mut f, mut transcript| {
                    if transcript.len() == count {
                        return Ok(Break(()));
                    }
                    transcript.push(f.step("ask", |_| text(2048)).await?);
                    Ok(Continue(transcript))
                });
                rounds.await?;
            }
            Shape::All => {
                // Items that end within one checkpoint interval would never be written.
                let page = |_, _| sleep(Duration::from_millis(50)).then(|()| text(1024));
                f.all("pages", 4, 0..count, page).await?;
            }
            Shape::Children => {
                f.children::<Self>("pages", 16, vec![(Shape::Steps(1024), 1); count]).await?;
            }
        }
        Ok(String::new())
    }
}

/// Counts the bytes of all links, in both directions.
#[derive(Debug, Default)]
struct Meter(Arc<AtomicI64>);

async fn pass(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    bytes: Arc<AtomicI64>,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    while let len @ 1.. = from.read(&mut buffer).await? {
        bytes.fetch_add(len as i64, Ordering::Relaxed);
        to.write_all(&buffer[..len]).await?;
    }
    to.shutdown().await
}

#[async_trait]
impl Network for Meter {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        SystemNetwork.bind(address).await
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        SystemNetwork.listen(address).await
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        let (from_peer, to_peer) = split(SystemNetwork.connect(address).await?);
        let (near, far) = duplex(64 << 10);
        let (from_node, to_node) = split(far);
        tokio::spawn(pass(from_peer, to_node, Arc::clone(&self.0)));
        tokio::spawn(pass(from_node, to_peer, Arc::clone(&self.0)));
        Ok(Box::new(near))
    }

    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool> {
        SystemNetwork.refuses_datagrams(address).await
    }
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn ten_times_the_steps_cost_at_most_fifteen_times_the_bytes() {
    // After a checkpoint of the server, the first write to each page would count in full.
    let settings = ["fsync=off", "autovacuum=off", "checkpoint_timeout=1d"];
    let (server, meter) = (Server::with(&settings).await, Arc::<Meter>::default());
    let node = async |id| {
        let node = Count::default().builder(id, &server.url()).await;
        node.network(Arc::<Meter>::clone(&meter)).task(Import)
    };
    let a = ready(node("a").await, None).await;
    let b = ready(node("b").await, Some(&a)).await;
    let totals = async || {
        let wal = server.number("select (pg_current_wal_insert_lsn() - '0/0')::bigint").await;
        [wal, meter.0.load(Ordering::Relaxed)]
    };
    let cost = async |shape, count| {
        let (before, name) = (totals().await, Uuid::now_v7().to_string());
        a.run::<Import>(name, (shape, count)).await.unwrap().output().await.unwrap();
        let after = totals().await;
        [0, 1].map(|it| (after[it] - before[it]) as f64 / 1e6)
    };
    // The first writes to each table cost more.
    cost(Shape::Steps(1024), 10).await;

    let mut ratios = Vec::new();
    for (shape, count) in [
        (Shape::Steps(1024), 50),
        (Shape::Steps(8), 30),
        (Shape::Steps(32 << 10), 10),
        (Shape::List, 50),
        (Shape::Transcript, 40),
        (Shape::All, 50),
        (Shape::Children, 20),
    ] {
        let (few, many) = (cost(shape, count).await, cost(shape, count * 10).await);
        for (at, what) in ["WAL", "links"].into_iter().enumerate() {
            let (few, many) = (few[at], many[at]);
            println!("{shape:?} x {count}, {what}: {few:.2} MB, {many:.2} MB: {:.1}", many / few);
            // The clock decides how many checkpoints the first two write, and the shorter run of the
            // third never has a large one.
            let is_bound = !matches!(shape, Shape::All | Shape::Children | Shape::Steps(8));
            ratios.extend(is_bound.then_some(many / few));
        }
    }
    assert!(ratios.iter().all(|ratio| *ratio <= 15.0), "{ratios:.1?}");
    assert_eq!(server.number("select count(*) from handover.deltas").await, 0);
    a.close().await;
    b.close().await;
}
