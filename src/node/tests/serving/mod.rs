//! Tasks that answer calls and emit events, while they move, crash, sleep and end.

mod answers;
mod bad_calls;
mod calls;
mod casts;
mod events;
mod idle;
mod missed;
mod newer_builds;
pub(super) mod plug;
mod replaced;
mod sizes;

use super::*;
use crate::error::{Error, Result};
use crate::messaging::{EventPosition, Request};
use crate::store::MemoryStore;
use crate::task::{Run, RunCx, Running};

const HOUR: Duration = Duration::from_secs(3600);
const IDLE: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Ask {
    /// Adds a number, emits it, and answers with all numbers once they are saved.
    Write(u64),
    /// The same, with the number alone as its answer. The room works for so many milliseconds first.
    Slow(u64, u64),
    /// Writes, and answers at once.
    Unsaved(u64),
    /// Writes, and then fails the step.
    Fail(u64),
    /// Writes, and fails the step without an answer.
    Bad,
    /// Writes, and ends the run.
    Last(u64),
    /// Emits so many events of so many bytes.
    Burst(u64, usize),
    Echo(String),
    Read,
}

/// Returns whether the run ends.
async fn serve(cx: &Cx, request: Request<Ask>, numbers: &mut Vec<u64>) -> Result<bool> {
    let ask = request.message.clone();
    if let Ask::Slow(_, ms) = ask {
        sleep(Duration::from_millis(ms)).await;
    }
    if let Ask::Write(n) | Ask::Slow(n, _) | Ask::Unsaved(n) | Ask::Fail(n) | Ask::Last(n) = ask {
        numbers.push(n);
        cx.emit(&n)?;
    }
    match &ask {
        Ask::Write(_) | Ask::Last(_) => request.answer(numbers.clone()),
        Ask::Slow(n, _) => request.answer(vec![*n]),
        Ask::Fail(_) => {
            request.answer(numbers.clone());
            sleep(Duration::from_millis(50)).await;
            return Err(Error::retry("a bug"));
        }
        Ask::Burst(count, len) => {
            (0..*count).try_for_each(|_| cx.emit(&"x".repeat(*len)).map(drop))?;
            request.answer(numbers.clone());
        }
        Ask::Bad => {
            numbers.push(0);
            return Err(Error::retry("a bad message"));
        }
        Ask::Echo(text) => request.answer_unsaved(text.clone()),
        Ask::Unsaved(_) | Ask::Read => request.answer_unsaved(numbers.clone()),
    }
    Ok(matches!(ask, Ask::Last(_)))
}

/// With the argument `true`, it idles in `Step::Wait`.
struct Room;

impl Task for Room {
    const KIND: &'static str = "room";
    type Args = bool;
    type State = Vec<u64>;
    type Output = ();

    async fn step(&self, cx: &mut Cx, sleeps: &bool, numbers: &mut Vec<u64>) -> Result<Step<()>> {
        let request = if *sleeps { cx.try_receive() } else { cx.receive().await };
        let Some(request) = request else {
            return Ok(if *sleeps { Step::Wait(HOUR) } else { Step::More });
        };
        Ok(if serve(cx, request, numbers).await? { Step::Done(()) } else { Step::More })
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(IDLE)
    }
}

/// With the argument `true`, it saves by itself and answers after that.
struct Hall;

impl Run for Hall {
    const KIND: &'static str = "hall";
    type Args = bool;
    type State = Vec<u64>;
    type Output = ();

    async fn run(&self, cx: &mut RunCx<Vec<u64>>, saves: &bool) -> Result<()> {
        let mut numbers = cx.state()?;
        loop {
            match cx.receive::<Ask>().await {
                Some(request) if *saves => {
                    if let Ask::Slow(n, ms) = request.message {
                        sleep(Duration::from_millis(ms)).await;
                        numbers.push(n);
                        cx.checkpoint_now(&numbers).await?;
                    }
                    request.answer_unsaved(numbers.clone());
                }
                // No checkpoint here: `receive` asks for one.
                Some(request) => _ = serve(cx, request, &mut numbers).await?,
                None => cx.checkpoint(&numbers).await?,
            }
        }
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(IDLE)
    }
}

/// Hosts that run the rooms, and two nodes that only call them.
struct Hotel {
    store: Option<MemoryStore>,
    hosts: Vec<Node>,
    web: Node,
    other_web: Node,
    started: usize,
}

impl Hotel {
    async fn new(has_store: bool) -> Self {
        let store = has_store.then(|| MemoryStore::with_clock(Arc::new(TokioClock)));
        let web = ready(Self::node("web", None, store.as_ref())).await;
        let other_web = ready(Self::node("other-web", Some(&web), store.as_ref())).await;
        let mut hotel = Self { store, hosts: Vec::new(), web, other_web, started: 0 };
        for _ in 0..3 {
            hotel.add_host().await;
        }
        hotel
    }

    fn node(id: &str, seed: Option<&Node>, store: Option<&MemoryStore>) -> NodeBuilder {
        // Only a saved answer or a saved subscriber brings a checkpoint forward.
        let node = builder(id, seeds_of(seed), Arc::default()).checkpoint_every(HOUR, 1 << 20);
        store.cloned().into_iter().fold(node, NodeBuilder::store)
    }

    async fn add_host(&mut self) {
        self.started += 1;
        let node =
            Self::node(&format!("host-{}", self.started), Some(&self.web), self.store.as_ref());
        self.hosts.push(ready(node.task(Room).task(Running(Hall))).await);
        sleep(Duration::from_millis(500)).await;
    }

    fn room(&self) -> Handle<Room> {
        self.web.get("room")
    }

    /// Starts the room, and reads it.
    async fn open(&self, sleeps: bool) -> Handle<Room> {
        self.room().ask::<_, Vec<u64>>(Ask::Read).or_start(sleeps).await.unwrap();
        self.room()
    }

    /// Starts a room that does not sleep, and moves it to a host.
    async fn open_on(&self, host: &Node) -> Handle<Room> {
        // The other nodes need time to learn of a new host.
        sleep(Duration::from_secs(1)).await;
        let room = self.open(false).await;
        move_room(&room, host).await;
        room
    }

    async fn read(&self) -> Vec<u64> {
        self.room().ask(Ask::Read).await.unwrap()
    }

    /// Takes the room's host out of the list, and adds another.
    async fn replace_owner(&mut self) -> Node {
        self.add_host().await;
        until("it runs", || self.room().state() == Some(TaskState::Running)).await;
        let owner = self.room().entry().unwrap().session;
        self.hosts.remove(self.hosts.iter().position(|it| *it.session() == owner).unwrap())
    }

    async fn deploy(&mut self) {
        timeout(SOON, self.replace_owner().await.leave()).await.unwrap().unwrap();
    }

    async fn crash(&mut self) {
        self.replace_owner().await.close().await;
    }
}

/// Callers that write without a pause until they are stopped.
struct Writers(Arc<AtomicBool>, Vec<tokio::task::JoinHandle<Vec<u64>>>);

impl Writers {
    fn start<F: Future<Output = ()> + Send>(
        count: u64,
        write: impl Fn(u64) -> F + Clone + Send + 'static,
    ) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let writer = |id: u64| {
            let (stop, write) = (stop.clone(), write.clone());
            tokio::spawn(async move {
                let mut written = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let number = id * 1_000_000 + written.len() as u64;
                    write(number).await;
                    written.push(number);
                }
                written
            })
        };
        let writers = (0..count).map(writer).collect();
        Self(stop, writers)
    }

    /// The acknowledged numbers, sorted.
    async fn stop(self) -> Vec<u64> {
        self.0.store(true, Ordering::Relaxed);
        let written = futures_util::future::join_all(self.1).await;
        sorted(written.into_iter().flat_map(Result::unwrap).collect())
    }
}

fn runs_on(room: &Handle<Room>, host: &Node) -> bool {
    room.entry().is_some_and(|it| it.session == *host.session() && it.state == TaskState::Running)
}

async fn move_room(room: &Handle<Room>, to: &Node) {
    room.move_to(to.session().node.as_str()).await.unwrap();
    until("it has moved", || runs_on(room, to)).await;
}

fn sorted(mut numbers: Vec<u64>) -> Vec<u64> {
    numbers.sort_unstable();
    numbers
}

async fn write<T: 'static>(room: &Handle<T>, ask: Ask) -> Vec<u64> {
    room.ask(ask).await.unwrap()
}

/// Calls the room, and does not wait for the answer.
fn spawn_call(room: &Handle<Room>, ask: Ask) {
    let room = room.clone();
    tokio::spawn(async move { room.call::<_, Vec<u64>>(SOON, ask).await });
}

async fn next<E: serde::de::DeserializeOwned>(events: &mut Subscription<E>) -> Option<Update<E>> {
    timeout(SOON, events.next()).await.expect("the stream has an item, or ends")
}

/// The next items, which must be events. Also returns the last position.
async fn take(events: &mut Subscription<u64>, count: usize) -> (Vec<u64>, EventPosition) {
    let (mut numbers, mut last) = (Vec::new(), EventPosition::START);
    while numbers.len() < count {
        match next(events).await {
            Some(Update::Event { position, event }) => (last, ()) = (position, numbers.push(event)),
            other => panic!("{other:?} after {numbers:?}"),
        }
    }
    (numbers, last)
}

async fn assert_quiet<E: serde::de::DeserializeOwned + fmt::Debug>(events: &mut Subscription<E>) {
    let item = timeout(Duration::from_secs(2), events.next()).await;
    assert!(item.is_err(), "{item:?}");
}
