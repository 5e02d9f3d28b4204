//! A failed run that a forwarded signal replaces: with a store, with the nodes' queue, and with neither.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Mutex;

use super::inspecting::until_reason;
use super::*;
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx};
use crate::rules::controls::Target;
use crate::store::MemoryStore;
use crate::task::Retry;
use crate::tasks::Signal;

const SECOND: Duration = Duration::from_secs(1);
const EVENT: Signal<u32> = Signal::new("event");

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Plan {
    Step,
    Child,
    Undo,
}

/// A mail service that refuses the event 1 until it is fixed.
#[derive(Default)]
struct Service {
    is_mended: AtomicBool,
    /// The name and the key of each attempt to send the event 1.
    attempts: Mutex<Vec<(String, String)>>,
    /// An undo adds 0.
    sent: Mutex<Vec<u32>>,
}

#[derive(Clone)]
struct Mail(Arc<Service>);

impl Flow for Mail {
    const KIND: &'static str = "mail";
    type Args = u32;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, event: &u32) -> Result<()> {
        let mail = f.step("mail", async |s| {
            sleep(2 * SECOND).await;
            if *event == 1 {
                self.0.attempts.lock().unwrap().push((s.name().to_owned(), s.key()));
                if !self.0.is_mended.load(Ordering::Relaxed) {
                    return Err(Error::retry("the service is down"));
                }
            }
            self.0.sent.lock().unwrap().push(*event);
            Ok(())
        });
        mail.retry(Retry::default().attempts(1)).await
    }
}

struct Digest(Mail);

impl Flow for Digest {
    const KIND: &'static str = "digest";
    type Args = Plan;
    type Output = ();

    fn retention(&self) -> Option<Duration> {
        Some(3600 * SECOND)
    }

    async fn run(&self, f: &mut FlowCx, plan: &Plan) -> Result<()> {
        let first = f.signal("first", EVENT).await?;
        if *plan == Plan::Undo {
            let undo = async |_, _| {
                self.0.0.sent.lock().unwrap().push(0);
                Ok(())
            };
            f.step("reserve", async |_| Ok(())).undo(undo).await?;
        }
        let rounds = f.repeat("mails", Some(first)).run(async |mut f, event| {
            match (event, plan) {
                (Some(event), Plan::Child) => f.child::<Mail>("mail", event).await?,
                (Some(event), _) => self.0.run(&mut f, &event).await?,
                (None, _) => return Ok(Break(())),
            }
            f.signal("next", EVENT).within(5 * SECOND).or_none().await.map(Continue)
        });
        rounds.await
    }
}

struct Site {
    store: Option<MemoryStore>,
    has_queue: bool,
    service: Arc<Service>,
}

impl Site {
    fn all() -> [Self; 3] {
        let store = MemoryStore::with_clock(Arc::new(TokioClock));
        let site = |(store, has_queue)| Self { store, has_queue, service: Arc::default() };
        [(Some(store), false), (None, true), (None, false)].map(site)
    }

    fn builder(&self, id: &str, seed: Option<&Node>) -> NodeBuilder {
        println!("node {id}, store: {}, queue: {}", self.store.is_some(), self.has_queue);
        let mail = Mail(self.service.clone());
        let node =
            builder(id, seeds_of(seed), Arc::default()).task(mail.clone()).task(Digest(mail));
        let node = if self.has_queue { node.queue() } else { node };
        self.store.iter().cloned().fold(node, NodeBuilder::store)
    }

    fn sent(&self) -> Vec<u32> {
        self.service.sent.lock().unwrap().clone()
    }

    async fn assert_recovers(&self, node: &Node, aside: &str) {
        assert_eq!(self.sent(), [2]);
        let why = node.task(aside).why().await.unwrap();
        assert!(why.needs_you && why.text.contains("the service is down"), "{why:?}");
        self.service.is_mended.store(true, Ordering::Relaxed);
        node.task(aside).retry().await.unwrap();
        node.task(aside).signal("event", 3, None).await.unwrap();
        timeout(30 * SECOND, node.get::<Digest>(aside).output()).await.unwrap().unwrap();
        assert_eq!(self.sent(), [2, 1, 3]);
        let attempts = self.service.attempts.lock().unwrap();
        assert!(matches!(&attempts[..], [first, second] if first == second), "{attempts:?}");
    }
}

async fn send(node: &Node, name: &str, event: u32, plan: Plan) {
    node.get::<Digest>(name).signal(EVENT, event).or_follow_up(plan).await.unwrap();
}

/// Sends the event 1, and the event 2 after a pause. Returns the suffix of the first run's new name.
async fn replace(node: &Node, name: &str, plan: Plan, pause: Duration) -> String {
    send(node, name, 1, plan).await;
    sleep(pause).await;
    let run = node.task(name).info().await.unwrap().run;
    send(node, name, 2, plan).await;
    sleep(10 * SECOND).await;
    format!(".failed-{:08x}", crate::rules::family::tag(run))
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn failure_is_retried_with_its_name_its_keys_and_only_its_own_events() {
    for (plan, seconds) in [(Plan::Step, 1), (Plan::Step, 5), (Plan::Child, 5)] {
        for site in Site::all() {
            let a = ready(site.builder("a", None)).await;
            let aside = format!("t{}", replace(&a, "t", plan, seconds * SECOND).await);
            site.assert_recovers(&a, &aside).await;
            a.close().await;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn failure_outlasts_a_crash_and_a_deploy() {
    for site in Site::all() {
        let a = ready(site.builder("a", None)).await;
        let b = ready(site.builder("b", Some(&a))).await;
        let aside = format!("t{}", replace(&a, "t", Plan::Step, 5 * SECOND).await);
        a.close().await;
        let c = ready(site.builder("c", Some(&b))).await;
        sleep(15 * SECOND).await;
        b.leave().await.unwrap();
        site.assert_recovers(&c, &aside).await;
        c.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn cancel_of_the_retried_run_reaches_its_child() {
    for site in Site::all() {
        let a = ready(site.builder("a", None)).await;
        let aside = a.task(format!("t{}", replace(&a, "t", Plan::Child, 5 * SECOND).await));
        site.service.is_mended.store(true, Ordering::Relaxed);
        aside.retry().await.unwrap();
        sleep(3 * SECOND).await;
        a.pause_all(Target::kind("mail").unwrap(), "").await.unwrap();
        aside.signal("event", 3, None).await.unwrap();
        sleep(3 * SECOND).await;
        aside.cancel().await.unwrap();
        sleep(3 * SECOND).await;
        a.resume_all(Target::kind("mail").unwrap()).await.unwrap();
        sleep(10 * SECOND).await;
        assert_eq!(site.sent(), [2, 1]);
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn dismissal_ends_the_alarm_before_or_after_the_next_run() {
    for site in Site::all() {
        let a = ready(site.builder("a", None)).await;
        let alarms = async || {
            let troubles = a.overview().await.unwrap().troubles;
            Vec::from_iter(troubles.iter().filter_map(|it| Some(it.task.as_ref()?.to_string())))
        };
        send(&a, "t", 1, Plan::Step).await;
        until_reason(&a, "t", "failed").await;
        a.task("t").dismiss().await.unwrap();
        let aside = format!("t{}", replace(&a, "t", Plan::Step, 5 * SECOND).await);
        assert_eq!(alarms().await, [aside.as_str()]);
        a.task(&aside).dismiss().await.unwrap();
        sleep(10 * SECOND).await;
        assert_eq!(alarms().await, [""; 0]);
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn failure_that_cannot_continue_stays_visible_and_refuses_a_retry() {
    let (long, clipped) = ("é".repeat(125), "é".repeat(59) + "...");
    let cases = [("t", "t", Plan::Undo, &[0, 2][..]), (&long, &clipped, Plan::Step, &[2])];
    for (name, kept, plan, sent) in cases {
        for site in Site::all() {
            let a = ready(site.builder("a", None)).await;
            let aside = format!("{kept}{}", replace(&a, name, plan, 5 * SECOND).await);
            assert!(until_reason(&a, &aside, "failed").await.why.needs_you);
            let data = a.task(&aside).data().await.unwrap();
            assert!(data.state.is_some(), "{data:?}");
            let refused = a.task(&aside).retry().await;
            assert!(matches!(refused, Err(HandleError::NothingToRetry { .. })), "{refused:?}");
            a.task(&aside).dismiss().await.unwrap();
            assert_eq!(site.sent(), sent);
            a.close().await;
        }
    }
}
