//! Actors on several nodes, with and without a store.

mod alarms;
mod crashes;
mod dead_letters;
mod deletion;
mod fields;
mod flows;
mod following;
mod lives;
mod others;
mod reads;
mod rollbacks;
mod states;
mod unlinked;
mod versions;

use std::sync::Mutex;

use super::*;
use crate::actor::{Actor, ActorCx, ActorRef, Change, Handler};
use crate::error::{Error, Result};
use crate::rules::ids::SessionId;
use crate::store::MemoryStore;

const SECOND: Duration = Duration::from_secs(1);
/// The alarm adds this number.
const RANG: u64 = 999;

/// One thing that a handler does.
#[derive(Clone, Serialize, Deserialize)]
enum Op {
    Push(u64),
    Work(u64),
    Fail,
    Fatal,
    Panic,
    /// Fails while [`World::is_broken`].
    Fragile,
    /// The same, with a fatal error.
    Brittle,
    /// Has the test crash the node, while [`World::is_broken`].
    Crash,
    Alarm(u32),
    NoAlarm,
    Close,
    Start(u64),
    Send(char, Vec<Op>),
    Ask(char, Vec<Op>),
}

#[derive(Default)]
struct World {
    is_broken: AtomicBool,
    /// The alarm sets itself again, and is still at work at that time.
    is_polling: AtomicBool,
    /// What the alarm does first.
    alarm: Mutex<Option<Op>>,
    /// The node that a handler waits to crash with.
    doomed: Mutex<Option<SessionId>>,
    delete_after: Mutex<Option<Duration>>,
    rings: Mutex<Vec<Instant>>,
    started: Mutex<Vec<(u64, Uuid)>>,
}

impl World {
    fn check(&self) -> Result<()> {
        if self.is_broken.load(Ordering::Relaxed) {
            Err(Error::retry("it is broken"))
        } else {
            Ok(())
        }
    }
}

struct List(Arc<World>);

impl Actor for List {
    const KIND: &'static str = "list";
    type State = Vec<u64>;
    type Event = u64;
    type Messages = (Vec<Op>,);

    async fn alarm(&self, cx: &mut ActorCx<Self>, list: &mut Vec<u64>) -> Result<()> {
        let first = self.0.alarm.lock().unwrap().clone();
        self.handle(cx, list, first.into_iter().collect()).await?;
        list.push(RANG);
        cx.emit(&RANG)?;
        if self.0.is_polling.load(Ordering::Relaxed) {
            cx.set_alarm(cx.now() + SECOND / 10);
            sleep(SECOND / 5).await;
        }
        self.0.check()?;
        self.0.rings.lock().unwrap().push(Instant::now());
        Ok(())
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(3 * SECOND)
    }

    fn delete_after(&self) -> Option<Duration> {
        *self.0.delete_after.lock().unwrap()
    }

    fn retry(&self) -> crate::Retry {
        crate::Retry::default().attempts(10)
    }
}

impl Handler<Vec<Op>> for List {
    const NAME: &'static str = "ops";
    type Answer = usize;

    async fn handle(
        &self,
        cx: &mut ActorCx<Self>,
        list: &mut Vec<u64>,
        ops: Vec<Op>,
    ) -> Result<usize> {
        for op in ops {
            match op {
                Op::Push(number) => {
                    list.push(number);
                    cx.emit(&number)?;
                }
                Op::Work(ms) => sleep(Duration::from_millis(ms)).await,
                Op::Fail => return Err(Error::retry_after_because(SOON, "a bug")),
                Op::Fatal => return Err(Error::fatal("a bug")),
                Op::Panic => panic!("a bug"),
                Op::Fragile => self.0.check()?,
                Op::Brittle => self.0.check().map_err(Error::into_fatal)?,
                Op::Crash if self.0.check().is_ok() => {}
                Op::Crash => {
                    *self.0.doomed.lock().unwrap() = Some(cx.node().session().clone());
                    std::future::pending::<()>().await;
                }
                Op::Alarm(seconds) => cx.set_alarm(cx.now() + seconds * SECOND),
                Op::NoAlarm => cx.clear_alarm(),
                Op::Close => cx.close(),
                Op::Start(number) => drop(cx.start::<Note>(number)?),
                Op::Send(id, ops) => cx.send(&cx.node().actor::<Self>(id), ops)?,
                Op::Ask(id, ops) => drop(cx.node().actor::<Self>(id).ask(ops).await?),
            }
        }
        Ok(list.len())
    }
}

struct Note(Arc<World>);

impl Task for Note {
    const KIND: &'static str = "note";
    type Args = u64;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, number: &u64, (): &mut ()) -> Result<Step<()>> {
        self.0.started.lock().unwrap().push((*number, cx.run().uuid));
        Ok(Step::Done(()))
    }
}

/// Three hosts, and a node that only calls.
struct Stage {
    world: Arc<World>,
    store: Option<MemoryStore>,
    web: Node,
    hosts: Vec<Node>,
    started: usize,
}

/// Runs a test without a store, and then with one.
async fn in_both_modes(test: impl AsyncFn(Stage)) {
    for store in [None, Some(MemoryStore::with_clock(Arc::new(TokioClock)))] {
        println!("with a store: {}", store.is_some());
        let web = ready(Stage::node("web", None, store.as_ref())).await;
        let mut stage = Stage { world: Arc::default(), store, web, hosts: Vec::new(), started: 0 };
        for _ in 0..3 {
            stage.add_host().await;
        }
        Box::pin(test(stage)).await;
    }
}

impl Stage {
    fn node(id: &str, seed: Option<&Node>, store: Option<&MemoryStore>) -> NodeBuilder {
        // No promise may depend on a periodic checkpoint.
        let node =
            builder(id, seeds_of(seed), Arc::default()).checkpoint_every(100 * SOON, 1 << 20);
        store.cloned().into_iter().fold(node, NodeBuilder::store)
    }

    async fn add_host(&mut self) {
        self.started += 1;
        let node =
            Self::node(&format!("host-{}", self.started), Some(&self.web), self.store.as_ref());
        let node = node.actor(List(self.world.clone())).task(Note(self.world.clone()));
        self.hosts.push(ready(node.task(flows::Report(self.world.clone()))).await);
        sleep(SECOND / 2).await;
    }

    fn list(&self, id: char) -> ActorRef<List> {
        self.web.actor(id)
    }

    async fn ask(&self, id: char, ops: impl Into<Vec<Op>>) -> usize {
        self.list(id).ask(ops.into()).await.unwrap()
    }

    async fn read(&self, id: char) -> Vec<u64> {
        self.list(id).state().await.unwrap()
    }

    async fn why(&self, id: char) -> crate::inspect::Why {
        self.web.task(self.list(id).name()).why().await.unwrap()
    }

    fn task(&self, id: char) -> AnyTask {
        self.web.task(self.list(id).name())
    }

    fn set_broken(&self, is_broken: bool) {
        self.world.is_broken.store(is_broken, Ordering::Relaxed);
    }

    /// The reasons on the first screen.
    async fn troubles(&self) -> Vec<String> {
        let troubles = self.web.overview().await.unwrap().troubles.into_iter();
        troubles.filter(|it| it.task.is_some()).map(|it| it.why.reason).collect()
    }

    /// Stops the actor's last host, and adds another.
    async fn replace_host(&mut self, id: char, crashes: bool) {
        let owner = self.web.whereis(self.list(id).name()).unwrap().session;
        self.replace(&owner, crashes).await;
    }

    async fn replace(&mut self, owner: &SessionId, crashes: bool) {
        let host =
            self.hosts.remove(self.hosts.iter().position(|it| it.session() == owner).unwrap_or(0));
        if crashes {
            host.close().await;
        } else {
            host.leave().await.unwrap();
        }
        self.add_host().await;
    }
}

#[tokio::test(start_paused = true)]
async fn any_failure_rolls_back_its_message_alone() {
    in_both_modes(async |stage| {
        stage.ask('a', []).await;
        let (began, work) = (Instant::now(), Op::Send('b', vec![Op::Push(1)]));
        let asks = (0..90).map(|number| {
            let mut ops = vec![Op::Push(number)];
            if number % 2 == 1 {
                let failure = [Op::Fail, Op::Fatal, Op::Panic][number as usize % 3].clone();
                ops.extend([work.clone(), Op::Start(1), Op::Alarm(1), Op::Close, failure]);
            }
            stage.list('a').ask(ops).into_future()
        });
        for (number, answer) in futures_util::future::join_all(asks).await.into_iter().enumerate() {
            let has_failed =
                matches!(&answer, Err(MailError::Failed { why, .. }) if why.contains("a bug"));
            assert!(if number % 2 == 1 { has_failed } else { answer.is_ok() }, "{answer:?}");
        }
        assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
        sleep(2 * SECOND).await;
        assert_eq!(stage.read('a').await, Vec::from_iter((0..90).step_by(2)));
        assert!(
            stage.web.whereis("list/b").is_none() && stage.world.started.lock().unwrap().is_empty()
        );
    })
    .await;
}
