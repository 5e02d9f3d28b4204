//! What a node process does with names when it is told to.

use std::collections::HashMap;
use std::hint::black_box;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use foldhash::quality::RandomState;
use futures_util::{StreamExt, TryStreamExt, stream};
use handover::names::{Consent, Names, Process, Registration};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{interval, sleep};

use crate::meter::now;

/// How long lookups are counted.
const COUNTED: Duration = Duration::from_secs(1);
/// Between two looks at how many names are known.
const LOOK: Duration = Duration::from_micros(200);
/// Between two registrations that are announced.
pub const APART: Duration = Duration::from_millis(1);
const SERVER: &str = "server";

/// To a node.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Register so many names in one go, from that number on, without asking anybody.
    Hold { first: u64, count: u64 },
    /// Wait until so many are known.
    Reach { count: usize },
    /// Look up names that are known, in no order.
    LookUp { threads: usize },
    /// The same in a plain map that one thread owns: what the machine takes for a lookup.
    LookUpPlain {},
    /// Register names for which the others are asked, so many at once.
    Ask { count: u64, at_once: usize },
    /// Register names one after the other, a millisecond apart, without asking anybody.
    Announce { count: u64 },
    /// See so many of those names appear.
    Observe { count: usize },
    /// Say something else of held names, so often a second.
    Change { per_second: u64, seconds: u64 },
    /// Serve a process.
    Serve {},
    /// Call it, one call after the other, with 100 bytes.
    Call { count: u64 },
    /// Send it so many messages of 100 bytes.
    Cast { count: u64 },
    /// Send back what one connection brings.
    Echo {},
    /// Exchange 100 bytes with that, so often: what the machine takes for a call. After a pause, threads have to be woken.
    Ping { address: SocketAddr, count: u64, pause: Duration },
}

/// From a node. Moments are nanoseconds of the meter's clock.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// From when to when it took.
    Took { from: u64, to: u64 },
    /// How often something was done in a second.
    Rate { per_second: f64 },
    /// When each thing happened, or how long it took.
    Times { nanos: Vec<u64> },
    /// Where something listens.
    Listening { address: SocketAddr },
    /// How many messages arrived, and in how long.
    Arrived { count: u64, nanos: u64 },
}

/// The name of that number.
fn text(mut number: usize) -> [u8; 16] {
    let mut text = *b"user/00000000000";
    for digit in text[5..].iter_mut().rev() {
        *digit += (number % 10) as u8;
        number /= 10;
    }
    text
}

/// Does what it is told, one thing after the other.
#[derive(Debug)]
pub struct Clerk {
    names: Names,
    id: String,
    held: Vec<Registration>,
    server: Option<Process>,
}

impl Clerk {
    pub fn new(names: Names, id: &str) -> Self {
        Self { names, id: id.to_owned(), held: Vec::new(), server: None }
    }

    pub async fn obey(&mut self, order: Order) -> anyhow::Result<Answer> {
        let from = now();
        match order {
            Order::Hold { first, count } => {
                let names = (first..first + count).map(|i| (format!("user/{i:011}"), ()));
                let (held, _) = self.names.register_all(names, Consent::Local).await?;
                self.held = held;
            }
            Order::Reach { count } => {
                while self.names.count() != count {
                    sleep(LOOK).await;
                }
            }
            Order::LookUp { threads } => {
                let find = |name: &str| black_box(self.names.lookup(name)).is_some();
                return Ok(look_up(self.names.count(), threads, find));
            }
            Order::LookUpPlain {} => {
                let known = self.names.count();
                let entry = |i| (String::from_utf8_lossy(&text(i)).into_owned(), i);
                let map: HashMap<_, _, RandomState> = (0..known).map(entry).collect();
                return Ok(look_up(known, 1, |name| black_box(map.get(name)).is_some()));
            }
            Order::Ask { count, at_once } => return self.ask(count, at_once).await,
            Order::Announce { count } => return self.announce(count).await,
            Order::Observe { count } => {
                let mut holders = self.names.follow("new/");
                holders.snapshot();
                let mut nanos = Vec::with_capacity(count);
                while nanos.len() < count
                    && let Some((_, holder)) = holders.next().await
                {
                    if holder.is_some() {
                        nanos.push(now());
                    }
                }
                return Ok(Answer::Times { nanos });
            }
            Order::Change { per_second, seconds } => {
                let mut ticks = interval(Duration::from_millis(10));
                let held = self.held.iter().cycle();
                let mut names = held.zip(0..per_second * seconds).peekable();
                while names.peek().is_some() {
                    ticks.tick().await;
                    for (name, i) in names.by_ref().take(per_second as usize / 100) {
                        name.update(&i).await?;
                    }
                }
            }
            Order::Serve {} => {
                let mut heard = 0_u64;
                let count = move |_: String| {
                    heard += 1;
                    std::future::ready(heard)
                };
                self.server = Some(self.names.process(SERVER, &(), count).await?);
            }
            Order::Call { count } => {
                let message = "m".repeat(100);
                let mut nanos = Vec::with_capacity(count as usize);
                for _ in 0..count {
                    let begun = Instant::now();
                    let _: u64 = self.names.call(SERVER, message.clone()).await?;
                    nanos.push(begun.elapsed().as_nanos() as u64);
                }
                return Ok(Answer::Times { nanos });
            }
            Order::Cast { count } => {
                let message = "m".repeat(100);
                let before: u64 = self.names.call(SERVER, String::new()).await?;
                for _ in 0..count {
                    self.names.cast(SERVER, message.clone()).await?;
                }
                let after: u64 = self.names.call(SERVER, String::new()).await?;
                return Ok(Answer::Arrived { count: after - before - 1, nanos: now() - from });
            }
            Order::Echo {} => {
                let listener = TcpListener::bind("127.0.0.1:0").await?;
                let address = listener.local_addr()?;
                tokio::spawn(async move {
                    let (mut stream, _) = listener.accept().await?;
                    stream.set_nodelay(true)?;
                    let (mut read, mut write) = stream.split();
                    tokio::io::copy(&mut read, &mut write).await
                });
                return Ok(Answer::Listening { address });
            }
            Order::Ping { address, count, pause } => {
                let mut stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                let (mut message, mut nanos) = ([0; 100], Vec::with_capacity(count as usize));
                for _ in 0..count {
                    let begun = Instant::now();
                    stream.write_all(&message).await?;
                    stream.read_exact(&mut message).await?;
                    nanos.push(begun.elapsed().as_nanos() as u64);
                    if !pause.is_zero() {
                        sleep(pause).await;
                    }
                }
                return Ok(Answer::Times { nanos });
            }
        }
        Ok(Answer::Took { from, to: now() })
    }

    async fn ask(&mut self, count: u64, at_once: usize) -> anyhow::Result<Answer> {
        let begun = Instant::now();
        let (names, id) = (&self.names, &self.id);
        let registrations = stream::iter(0..count).map(|i| async move {
            let begun = Instant::now();
            let held = names.register(format!("{id}/{at_once}/{i}"), &()).await?;
            anyhow::Ok((held, begun.elapsed().as_nanos() as u64))
        });
        let done: Vec<_> = registrations.buffer_unordered(at_once).try_collect().await?;
        if at_once > 1 {
            let per_second = count as f64 / begun.elapsed().as_secs_f64();
            return Ok(Answer::Rate { per_second });
        }
        Ok(Answer::Times { nanos: done.into_iter().map(|(_, took)| took).collect() })
    }

    async fn announce(&mut self, count: u64) -> anyhow::Result<Answer> {
        let mut nanos = Vec::with_capacity(count as usize);
        let mut held = Vec::with_capacity(count as usize);
        for i in 0..count {
            nanos.push(now());
            held.push(self.names.register_as(format!("new/{i}"), &(), Consent::Local).await?);
            sleep(APART).await;
        }
        Ok(Answer::Times { nanos })
    }
}

/// Counts the lookups that threads make in a second, among `known` names.
fn look_up(known: usize, threads: usize, find: impl Fn(&str) -> bool + Sync) -> Answer {
    // Coprime to the number of names or not: neighbours in it are far apart in memory.
    let stride = known * 5 / 8 + 1;
    // In the order in which they are wanted: each is at hand, as in a message that has just come.
    let wanted: Vec<[u8; 16]> = (0..known).map(|i| text(i * stride % known)).collect();
    let count = |first: usize| {
        let (mut found, begun) = (0_u64, Instant::now());
        let mut names = wanted.iter().cycle().skip(first * known / threads);
        while begun.elapsed() < COUNTED {
            for name in names.by_ref().take(1000) {
                let name = std::str::from_utf8(name).unwrap_or_default();
                found += u64::from(find(name));
            }
        }
        found as f64 / begun.elapsed().as_secs_f64()
    };
    let per_second = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|i| scope.spawn(move || count(i))).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()).sum()
    });
    Answer::Rate { per_second }
}
