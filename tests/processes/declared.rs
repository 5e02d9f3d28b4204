//! Twelve declared consumers, judged by what their feed sees on its sockets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::support::{Build, Cluster, Setup, bounded, example};

const CONSUMERS: usize = 12;
const LINE_INTERVAL: Duration = Duration::from_millis(100);
/// A kill repeats the lines of one checkpoint interval. The rest is for a busy machine.
const MOST_REPEATED: u64 = 30;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Flow {
    #[default]
    Lines,
    Quiet,
    /// The feed closes every connection.
    Away,
}

/// One connection of a consumer.
#[derive(Debug)]
struct Visit {
    name: String,
    node: String,
    topic: String,
    from: u64,
    /// The offset after the last line that the consumer has echoed.
    until: u64,
    is_open: bool,
    said_bye: bool,
}

#[derive(Debug, Default)]
struct Seen {
    flow: Flow,
    visits: Vec<Visit>,
}

impl Seen {
    fn open(&self) -> impl Iterator<Item = &Visit> {
        self.visits.iter().filter(|visit| visit.is_open)
    }

    fn offsets(&self) -> BTreeMap<String, u64> {
        self.visits.iter().map(|visit| (visit.name.clone(), visit.until)).collect()
    }

    fn counts(&self) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        self.open().for_each(|visit| *counts.entry(visit.node.as_str()).or_default() += 1);
        counts
    }
}

#[derive(Clone, Default)]
struct Feed(Arc<Mutex<Seen>>);

impl Feed {
    async fn listen(&self) -> SocketAddr {
        let (feed, listener) = (self.clone(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            loop {
                tokio::spawn(feed.clone().serve(listener.accept().await.unwrap().0));
            }
        });
        address
    }

    /// Sends the next line only after the echo of the last, so no echo is unread when it closes.
    async fn serve(self, stream: TcpStream) {
        let (reader, mut writer) = stream.into_split();
        let mut lines = BufReader::new(reader).lines();
        let Ok(Some(greeting)) = lines.next_line().await else { return };
        let words = Vec::from_iter(greeting.split(' ').map(str::to_owned));
        let [name, node, topic, from] = words.try_into().unwrap();
        let from = from.parse().unwrap();
        let index = {
            let visits = &mut self.seen().visits;
            visits.push(Visit {
                name,
                node,
                topic,
                from,
                until: from,
                is_open: true,
                said_bye: false,
            });
            visits.len() - 1
        };
        let mut offset = from;
        let last = loop {
            let flow = self.seen().flow;
            if flow == Flow::Away {
                break None;
            }
            if let Ok(line) = timeout(LINE_INTERVAL, lines.next_line()).await {
                break line.ok().flatten();
            }
            if flow == Flow::Lines {
                let _ = writer.write_all(format!("{offset}\n").as_bytes()).await;
                match lines.next_line().await.ok().flatten() {
                    Some(echo) if echo == offset.to_string() => offset += 1,
                    last => break last,
                }
                self.seen().visits[index].until = offset;
            }
        };
        let visit = &mut self.seen().visits[index];
        (visit.is_open, visit.said_bye) = (false, last.as_deref() == Some("bye"));
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap()
    }

    async fn until(&self, what: &str, is_so: impl Fn(&Seen) -> bool) {
        let begun = Instant::now();
        while !is_so(&self.seen()) {
            assert!(begun.elapsed().as_secs() < 60, "never {what}: {:#?}", self.seen());
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until the nodes have equal shares, and every consumer has read far enough for a new start to show.
    async fn settles(&self, nodes: &[&str], topic: &str) {
        self.seen().flow = Flow::Lines;
        let even = BTreeMap::from_iter(nodes.iter().map(|node| (*node, CONSUMERS / nodes.len())));
        let before = self.seen().offsets();
        self.until(&format!("spread as {even:?}"), |seen| {
            let has_read = |it: &Visit| it.until > before.get(&it.name).unwrap_or(&0) + 10;
            seen.counts() == even && seen.open().all(has_read)
        })
        .await;
        let seen = self.seen();
        assert_eq!(seen.offsets().len(), CONSUMERS);
        assert!(seen.open().all(|visit| visit.topic == topic), "{seen:#?}");
    }

    /// Each connection continues where the consumer's last one ended, unless that was on the killed node.
    fn assert_no_offset_lost(&self, killed: &str) {
        let (seen, mut last) = (self.seen(), BTreeMap::<&str, &Visit>::new());
        for visit in &seen.visits {
            let before = last.insert(&visit.name, visit);
            let until = before.map_or(0, |it| it.until);
            let was_killed = before.is_some_and(|it| it.node == killed && !it.said_bye);
            let repeated = if was_killed { MOST_REPEATED } else { 0 };
            let is_next = visit.from <= until && until <= visit.from + repeated;
            assert!(is_next, "{visit:?} follows {before:?}");
        }
    }
}

async fn start(cluster: &mut Cluster, ids: &[&str], revision: &'static str) {
    let build = Build { program: example("ledger_node"), revision };
    ids.iter().for_each(|id| cluster.deploy(id, &build));
    cluster.start_all(ids).await;
}

/// A rolling deploy that starts each new node first.
async fn deploy(cluster: &mut Cluster, old: [&str; 2], new: [&str; 2], revision: &'static str) {
    for (old, new) in old.into_iter().zip(new) {
        start(cluster, &[new], revision).await;
        let stopped = cluster.stop(old).await;
        assert_eq!(stopped.status.code(), Some(0), "{stopped:?}");
        assert!(stopped.after < Duration::from_secs(10), "{stopped:?}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn twelve_consumers_keep_their_offsets_and_stay_evenly_spread() {
    bounded(async {
        let feed = Feed::default();
        let setup =
            Setup { feed: Some(feed.listen().await), default_timing: true, ..Setup::default() };
        let mut cluster = Cluster::empty(setup);
        start(&mut cluster, &["a1", "a2"], "r1").await;
        feed.settles(&["a1", "a2"], "r1").await;

        feed.seen().flow = Flow::Away;
        let before = feed.seen().visits.len();
        let attempts =
            |seen: &Seen, name| seen.visits[before..].iter().filter(|it| it.name == name).count();
        let has_outlasted =
            |seen: &Seen| seen.offsets().into_keys().all(|name| attempts(seen, name) > 6);
        feed.until("twice the attempts of the kind", has_outlasted).await;
        feed.settles(&["a1", "a2"], "r1").await;

        // Consumers that wait for a quiet feed do not delay a drain, and say goodbye.
        feed.seen().flow = Flow::Quiet;
        sleep(Duration::from_secs(2)).await;
        let waiting = Vec::from_iter(feed.seen().visits.iter().map(|visit| visit.is_open));
        deploy(&mut cluster, ["a1", "a2"], ["b1", "b2"], "r2").await;
        feed.settles(&["b1", "b2"], "r2").await;
        for (visit, has_waited) in feed.seen().visits.iter().zip(waiting) {
            assert!(visit.said_bye || !has_waited, "{visit:?}");
        }

        deploy(&mut cluster, ["b1", "b2"], ["c1", "c2"], "r1").await;
        feed.settles(&["c1", "c2"], "r1").await;

        cluster.kill("c1").await;
        feed.settles(&["c2"], "r1").await;
        start(&mut cluster, &["c3"], "r1").await;
        feed.settles(&["c2", "c3"], "r1").await;

        let before = feed.seen().visits.len();
        start(&mut cluster, &["c4", "c5"], "r1").await;
        feed.settles(&["c2", "c3", "c4", "c5"], "r1").await;
        sleep(Duration::from_secs(6)).await;
        // On a busy machine, one node may join so late that the other has got four.
        let moves = feed.seen().visits.len() - before;
        assert!((6..=7).contains(&moves), "{:#?}", &feed.seen().visits[before..]);
        feed.assert_no_offset_lost("c1");
    })
    .await;
}
