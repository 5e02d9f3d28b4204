//! Bookings on real processes. The agency holds each booking at another point, so one `kill -9`
//! strikes at all points at once.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use handover::errors::OutputError;
use handover::inspect::Rest;
use handover::nodes::NodeState;
use handover::{Node, NodeBuilder, Result, Timing};
use handover_postgres::Postgres;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};

use super::agency::Agency;
use super::flow::{APPROVED, Booking};
use crate::cluster::soon;
use crate::support::{Server, until};

/// Makes the test program a node. Holds the JSON of a [`Worker`].
const WORKER: &str = "BOOKING_WORKER";
const BOOKED: [&str; 3] = ["charge", "flight", "hotel"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fate {
    Cancelled,
    CancelledThenKilled,
    KilledThenCancelled,
    KilledThenApproved,
    CancelledThenKilledInUndo,
    DeclinedThenKilledInUndo,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    fate: Fate,
    /// The request that gets no answer, or the wait for the approval.
    point: &'static str,
    /// Whether that request has its effect.
    has_effect: bool,
}

impl Case {
    fn all() -> BTreeMap<String, Self> {
        use Fate::*;
        let mut cases = Vec::new();
        for fate in [Cancelled, CancelledThenKilled, KilledThenCancelled, KilledThenApproved] {
            cases.push(Self { fate, point: "approval", has_effect: false });
            cases.extend(Self::around(fate, BOOKED));
        }
        for fate in [CancelledThenKilledInUndo, DeclinedThenKilledInUndo] {
            cases.extend(Self::around(fate, ["undo charge", "undo flight", "undo hotel"]));
        }
        let name = |it: &Self| format!("{:?}/{}/{}", it.fate, it.point, it.has_effect);
        cases.into_iter().map(|case| (name(&case), case)).collect()
    }

    fn around(fate: Fate, points: [&'static str; 3]) -> impl Iterator<Item = Self> {
        let both = move |point| [false, true].map(|has_effect| Self { fate, point, has_effect });
        points.into_iter().flat_map(both)
    }

    /// How often its request gets no answer.
    fn holds(self) -> usize {
        if self.fate == Fate::KilledThenCancelled { 2 } else { 1 }
    }
}

/// What the agency knows.
#[derive(Default)]
struct Books {
    /// The trip and the subject of each request to book or charge, by key.
    requests: BTreeMap<String, (String, String)>,
    made: BTreeSet<String>,
    /// The keys of the undos of each request.
    undone: BTreeMap<String, BTreeSet<String>>,
    /// How often each trip has reached its point.
    arrivals: BTreeMap<String, usize>,
}

impl Books {
    /// Returns whether the request gets an answer.
    fn request(&mut self, cases: &BTreeMap<String, Case>, [what, of, key]: [String; 3]) -> bool {
        let (trip, point) = match self.requests.get(&of) {
            Some((trip, subject)) => (trip.clone(), format!("undo {subject}")),
            None => (of.clone(), what.clone()),
        };
        let case = cases.get(&trip).filter(|case| case.point == point);
        let held = case.filter(|case| {
            let arrivals = self.arrivals.entry(trip).or_default();
            *arrivals += 1;
            *arrivals <= case.holds()
        });
        let has_effect = held.is_none_or(|case| case.has_effect);
        if what == "undo" {
            self.undone.entry(of).or_default().extend(has_effect.then_some(key));
        } else {
            self.made.extend(has_effect.then(|| key.clone()));
            self.requests.insert(key, (of, what));
        }
        held.is_none()
    }

    fn booked(&self, trip: &str) -> Vec<&str> {
        let stands = |key: &&String| self.undone.get(*key).is_none_or(BTreeSet::is_empty);
        let made = self.made.iter().filter(stands).map(|key| &self.requests[key]);
        let mut booked = Vec::from_iter(made.filter(|it| it.0 == trip).map(|it| it.1.as_str()));
        booked.sort_unstable();
        booked
    }
}

async fn serve(listener: TcpListener, books: Arc<Mutex<Books>>) {
    let cases = Arc::new(Case::all());
    loop {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let (books, cases) = (Arc::clone(&books), Arc::clone(&cases));
        tokio::spawn(async move {
            let mut line = String::new();
            stream.read_line(&mut line).await.ok()?;
            let is_answered =
                books.lock().unwrap().request(&cases, serde_json::from_str(&line).ok()?);
            match is_answered {
                true => stream.write_u8(1).await.ok(),
                false => stream.read_u8().await.ok().map(drop),
            }
        });
    }
}

/// The agency, as a node sees it.
struct Remote(SocketAddr);

impl Remote {
    async fn request(&self, request: [&str; 3]) -> Result<()> {
        let mut stream = TcpStream::connect(self.0).await?;
        stream.write_all((serde_json::to_string(&request)? + "\n").as_bytes()).await?;
        Ok(stream.read_u8().await.map(drop)?)
    }
}

impl Agency for Remote {
    async fn book(&self, what: &str, trip: &str, key: String) -> Result<u64> {
        self.request([what, trip, &key]).await.map(|()| 7)
    }

    async fn release(&self, booking: String, key: String) -> Result<()> {
        self.request(["undo", &booking, &key]).await
    }

    async fn charge(&self, trip: &str, key: String) -> Result<()> {
        self.request(["charge", trip, &key]).await
    }

    async fn refund(&self, charge: String, key: String) -> Result<()> {
        self.request(["undo", &charge, &key]).await
    }
}

async fn builder(cluster: &str, id: &str, url: Option<&str>) -> NodeBuilder {
    let (mut timing, ms) = (Timing::default(), Duration::from_millis);
    (timing.gossip_interval, timing.takeover_delay) = (ms(100), ms(100));
    (timing.solo_after, timing.boot_wait, timing.stop_grace) = (ms(50), ms(0), ms(500));
    let node = Node::builder(cluster).node_id(id).revision("1").timing(timing);
    match url {
        Some(url) => node.store(Postgres::connect(url).await.unwrap()),
        None => node.in_memory(),
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Worker {
    cluster: String,
    id: String,
    url: Option<String>,
    seed: SocketAddr,
    agency: SocketAddr,
}

impl Worker {
    /// Starts the test program again, and waits until `seed` has a link to it.
    async fn start(&self, seed: &Node) -> Child {
        let test = "booking::processes::bookings_leave_nothing_booked_without_a_store";
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", test]).env(WORKER, serde_json::to_string(self).unwrap());
        let process =
            command.stdin(Stdio::piped()).stdout(Stdio::null()).kill_on_drop(true).spawn();
        let is_up = |it: &handover::nodes::PeerStatus| {
            it.session.node.as_str() == self.id
                && it.linked
                && !it.kinds.is_empty()
                && it.state == NodeState::Up
        };
        until("the worker is up", async || seed.peers().iter().any(is_up)).await;
        process.unwrap()
    }

    /// Runs until the test closes its input.
    async fn run(self) {
        let node = builder(&self.cluster, &self.id, self.url.as_deref()).await.seeds(self.seed);
        let _node = node.task(Booking(Remote(self.agency))).start().await.unwrap();
        let _ = tokio::io::stdin().read_u8().await;
    }
}

async fn cancel_and_kill_at_every_point(url: Option<String>) {
    let (cases, books) = (Case::all(), Arc::<Mutex<Books>>::default());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (cluster, agency) = (observer::cluster_name().to_string(), listener.local_addr().unwrap());
    tokio::spawn(serve(listener, Arc::clone(&books)));
    let node = builder(&cluster, "caller", url.as_deref()).await.start().await.unwrap();
    soon(node.wait_ready()).await.unwrap();
    let mut worker = Worker { cluster, id: "first".into(), url, seed: node.address(), agency };
    let mut first = worker.start(&node).await;

    let handle = |trip: &str| node.get::<Booking<Remote>>(trip);
    let reaches = async |trip: &String, point, times| {
        let waits = async || node.task(trip).info().await.is_ok_and(|it| it.rest == Rest::Sleeping);
        let is_held = || books.lock().unwrap().arrivals.get(trip) >= Some(&times);
        let is_there = async || if point == "approval" { waits().await } else { is_held() };
        until(&format!("{trip} reaches {point}"), is_there).await;
    };
    let with_fate = |fate| cases.iter().filter(move |(_, case)| case.fate == fate);
    join_all(cases.iter().map(async |(trip, case)| {
        node.run::<Booking<Remote>>(trip, trip.clone()).await.unwrap();
        if case.point.starts_with("undo") {
            reaches(trip, "approval", 1).await;
            match case.fate {
                Fate::DeclinedThenKilledInUndo => {
                    handle(trip).signal(APPROVED, false).await.unwrap();
                }
                _ => handle(trip).cancel().await.unwrap(),
            }
        }
        reaches(trip, case.point, 1).await;
        if case.fate == Fate::Cancelled {
            handle(trip).cancel().await.unwrap();
            soon(handle(trip).output()).await.unwrap_err();
        }
    }))
    .await;

    worker.id = "second".into();
    let _second = worker.start(&node).await;
    let cancel = async |(trip, _): (&String, _)| handle(trip).cancel().await.unwrap();
    join_all(with_fate(Fate::CancelledThenKilled).map(cancel)).await;
    first.kill().await.unwrap();

    join_all(cases.iter().map(async |(trip, case)| {
        match case.fate {
            Fate::KilledThenApproved => handle(trip).signal(APPROVED, true).await.unwrap(),
            Fate::KilledThenCancelled => {
                reaches(trip, case.point, 2).await;
                handle(trip).cancel().await.unwrap();
            }
            _ => {}
        }
        let output = tokio::time::timeout(crate::support::SOON, handle(trip).output()).await;
        let Ok(output) = output else { panic!("{trip}: {:?}", node.task(trip).why().await) };
        let booked: &[&str] = match (case.fate, output) {
            (Fate::KilledThenApproved, Ok(Some(_))) => &BOOKED,
            (Fate::DeclinedThenKilledInUndo, Ok(None)) => &[],
            (Fate::KilledThenApproved | Fate::DeclinedThenKilledInUndo, output) => {
                panic!("{trip}: {output:?}")
            }
            (_, Err(OutputError::Cancelled)) => &[],
            (_, output) => panic!("{trip}: {output:?}"),
        };
        assert_eq!(books.lock().unwrap().booked(trip), booked, "{trip}");
    }))
    .await;
    let books = books.lock().unwrap();
    assert!(books.undone.values().all(|keys| keys.len() == 1), "{:?}", books.undone);
    for trip in cases.iter().filter(|it| it.1.fate != Fate::KilledThenApproved).map(|it| it.0) {
        assert_eq!(books.booked(trip), [""; 0], "{trip} has booked after its end");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bookings_leave_nothing_booked_without_a_store() {
    match env::var(WORKER) {
        Ok(worker) => serde_json::from_str::<Worker>(&worker).unwrap().run().await,
        Err(_) => cancel_and_kill_at_every_point(None).await,
    }
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bookings_leave_nothing_booked_with_postgres() {
    let server = Server::new().await;
    cancel_and_kill_at_every_point(Some(server.url())).await;
}
