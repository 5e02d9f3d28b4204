//! A node that hears no majority of the members confirms nothing.

use std::sync::Mutex;

use super::seeds::Names;
use super::serving::plug::Plug;
use super::*;
use crate::actor::{Actor, ActorCx, Handler};
use crate::error::Result;
use crate::flow::{Flow, FlowCx};
use crate::node::shared::error::{ControlError, SignalError};
use crate::node::wire::question::NodeOrder;
use crate::rules::controls::Target;
use crate::store::Enqueue;
use crate::task::Retry;
use crate::task::signals::Signal;

const SECOND: Duration = Duration::from_secs(1);
/// Long enough for every node to notice a split, and for an isolated node to take tasks over.
const TAKEOVER: Duration = Duration::from_secs(12);
const APPROVED: Signal<bool> = Signal::new("approved");

struct Account;

#[derive(Serialize, Deserialize)]
enum Op {
    Add(u64),
    Close,
}

impl Actor for Account {
    const KIND: &'static str = "account";
    type State = u64;
    type Event = ();
    type Messages = (Op,);
}

impl Handler<Op> for Account {
    const NAME: &'static str = "op";
    type Answer = u64;

    async fn handle(&self, cx: &mut ActorCx<Self>, balance: &mut u64, op: Op) -> Result<u64> {
        match op {
            Op::Add(amount) => *balance += amount,
            Op::Close => cx.close(),
        }
        Ok(*balance)
    }
}

/// Adds up what it is sent, and finishes at a zero.
struct Till;

impl Task for Till {
    const KIND: &'static str = "till";
    type Args = ();
    type State = u64;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, (): &(), sum: &mut u64) -> Result<Step<u64>> {
        let Some(request) = cx.receive::<u64>().await else { return Ok(Step::More) };
        let amount = request.message;
        *sum += amount;
        request.answer(*sum);
        Ok(if amount == 0 { Step::Done(*sum) } else { Step::More })
    }
}

/// Forces a checkpoint at each step.
struct Careful;

impl Task for Careful {
    const KIND: &'static str = "careful";
    type Args = ();
    type State = u64;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), steps: &mut u64) -> Result<Step<()>> {
        sleep(SECOND).await;
        *steps += 1;
        cx.progress(*steps, u64::MAX);
        cx.checkpoint_now();
        Ok(Step::More)
    }
}

/// Waits for its arguments' time, and then makes each kind of call in one step, which has one short attempt.
struct Caller(Arc<Mutex<Vec<String>>>);

impl Flow for Caller {
    const KIND: &'static str = "caller";
    type Args = Duration;
    type Output = u64;

    async fn run(&self, f: &mut FlowCx, delay: &Duration) -> Result<u64> {
        f.sleep("delay", *delay).await?;
        let call = f.step("calls", async |s| {
            let node = s.node()?;
            self.0.lock().unwrap().push(node.session().node.to_string());
            let started = node.run::<Asked>("from-step", ()).await?;
            started.signal(APPROVED, true).await?;
            started.pause().await?;
            Ok(node.actor::<Account>("from-step").ask(Op::Add(5)).await?)
        });
        call.timeout(10 * SECOND).retry(Retry::default().attempts(1)).await
    }
}

/// Waits five seconds for an approval, and then takes so many steps of a second.
struct Approval;

impl Flow for Approval {
    const KIND: &'static str = "approval";
    type Args = u32;
    type Output = bool;

    async fn run(&self, f: &mut FlowCx, steps: &u32) -> Result<bool> {
        let answer = f.signal("approval", APPROVED).within(5 * SECOND).or_none().await?;
        for step in 0..*steps {
            f.sleep(step.to_string(), SECOND).await?;
        }
        Ok(answer.is_some())
    }
}

/// Looks for an approval in each of so many steps of a second, and counts the approvals.
struct Poller;

impl Task for Poller {
    const KIND: &'static str = "poller";
    type Args = u32;
    type State = (u32, u32);
    type Output = u32;

    async fn step(&self, cx: &mut Cx, steps: &u32, state: &mut (u32, u32)) -> Result<Step<u32>> {
        let is_approved = cx.try_signal(APPROVED).await?.is_some();
        sleep(SECOND).await;
        *state = (state.0 + 1, state.1 + u32::from(is_approved));
        Ok(if state.0 < *steps { Step::More } else { Step::Done(state.1) })
    }
}

#[derive(Default)]
struct Cluster {
    nodes: Vec<(Node, Plug)>,
    calls: Arc<Mutex<Vec<String>>>,
}

impl Cluster {
    async fn of(ids: &str) -> Self {
        Self::with(ids, |node| node).await
    }

    async fn with(ids: &str, change: impl Fn(NodeBuilder) -> NodeBuilder) -> Self {
        let mut cluster = Self::default();
        for id in ids.chars() {
            let plug = Plug::default();
            let seed = cluster.nodes.first().map(|(node, _)| node);
            let node = builder(&id.to_string(), seeds_of(seed), Arc::default())
                .network(Arc::new(plug.clone()))
                .queue()
                .actor(Account)
                .task(Till)
                .task(Careful)
                .task(Approval)
                .task(Poller)
                .task(Caller(cluster.calls.clone()));
            cluster.nodes.push((ready(change(node)).await, plug));
        }
        sleep(SECOND).await;
        cluster
    }

    fn node(&self, id: &str) -> &Node {
        &self.entry(id).0
    }

    fn set_cut(&self, id: &str, is_cut: bool) {
        self.entry(id).1.set_cut(is_cut);
    }

    fn entry(&self, id: &str) -> &(Node, Plug) {
        self.nodes.iter().find(|(node, _)| node.session().node.as_str() == id).unwrap()
    }

    /// Starts a task, and moves it to a node.
    async fn run_at<T: crate::task::Job>(&self, id: &str, name: &str, args: T::Args) -> Handle<T> {
        let task = self.node(id).run::<T>(name, args).await.unwrap();
        until("it runs", || task.state() == Some(TaskState::Running)).await;
        if task.entry().unwrap().node.as_str() != id {
            task.move_to(id).await.unwrap();
        }
        sleep(SECOND).await;
        task
    }
}

async fn deposit(node: &Node, account: &str, amount: u64) -> Result<u64, MailError> {
    node.actor::<Account>(account).ask(Op::Add(amount)).await
}

async fn till(node: &Node, amount: u64) -> Result<u64, MailError> {
    node.get::<Till>("till").call(10 * SECOND, amount).await
}

async fn confirms(node: &Node) -> bool {
    match node.rerun::<Count>("probe", CountTo { end: 1, pause_ms: 1000 }).await {
        Ok(probe) => probe.cancel().await.is_ok(),
        Err(RunError::NoMajority(_)) => false,
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test(start_paused = true)]
async fn an_isolated_node_fails_each_kind_of_call_and_says_why() {
    let cluster = Cluster::of("abc").await;
    let task = cluster.run_at::<Till>("a", "till", ()).await;
    let a = cluster.node("a");
    deposit(a, "old", 1).await.unwrap();
    cluster.set_cut("a", true);
    sleep(TAKEOVER).await;

    let began = Instant::now();
    let Err(RunError::NoMajority(why)) = a.run::<Asked>("new", ()).await else { panic!() };
    assert!(began.elapsed() >= SOON, "the call waits first");
    assert!(why.contains("1 of 3 members") && why.contains("b, c"), "{why}");
    assert!(why.contains("`handover stop-waiting a`"), "{why}");
    let enqueued = a.enqueue::<Asked>("queued", (), Enqueue::default()).await;
    assert!(matches!(enqueued, Err(RunError::NoMajority(_))));
    for account in ["old", "new"] {
        assert!(matches!(deposit(a, account, 1).await, Err(MailError::NoMajority { .. })));
    }
    assert!(matches!(till(a, 1).await, Err(MailError::NoMajority { .. })));
    let signal = task.signal(APPROVED, true).await;
    assert!(matches!(signal, Err(SignalError::Task(HandleError::NoMajority(_)))), "{signal:?}");
    assert!(matches!(task.pause().await, Err(HandleError::NoMajority(_))));
    assert!(matches!(task.cancel().await, Err(HandleError::NoMajority(_))));
    assert!(matches!(
        a.pause_all(Target::Kind(Kind::new("till").unwrap()), "").await,
        Err(ControlError::NoMajority(_))
    ));
    a.run::<Till>("till", ()).await.expect("a running task can be joined");

    let troubles = a.overview().await.unwrap().troubles;
    let trouble = troubles.iter().find(|it| it.why.reason == "no_majority").unwrap();
    assert_eq!(trouble.why.command.as_deref(), Some("handover stop-waiting a"));

    cluster.set_cut("a", false);
    assert_eq!(deposit(a, "old", 1).await.unwrap(), 2);
    assert!(a.whereis("new").is_none() && a.whereis("queued").is_none());
    assert_eq!(task.state(), Some(TaskState::Running));
}

#[tokio::test(start_paused = true)]
async fn an_isolated_node_confirms_no_deletion_of_an_actor() {
    let cluster = Cluster::of("abc").await;
    let (a, b) = (cluster.node("a"), cluster.node("b"));
    deposit(a, "old", 1).await.unwrap();
    cluster.set_cut("a", true);
    sleep(TAKEOVER).await;
    deposit(b, "new", 1).await.unwrap();

    for account in ["new", "old"] {
        let deleted = a.actor::<Account>(account).delete().await;
        assert!(matches!(deleted, Err(MailError::NoMajority { .. })), "{account}: {deleted:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_run_is_not_started_on_both_sides_before_a_split_is_noticed() {
    let cluster = Cluster::of("abc").await;
    cluster.set_cut("a", true);
    let (a, b) = (cluster.node("a").clone(), cluster.node("b"));
    let alone = tokio::spawn(async move { a.run::<Till>("till", ()).await.unwrap().run() });
    sleep(SECOND).await;
    assert_ne!(cluster.node("a").whereis("till").map(|it| it.state), Some(TaskState::Running));
    let run = b.run::<Till>("till", ()).await.unwrap().run();
    sleep(2 * SECOND).await;
    assert!(!alone.is_finished());
    cluster.set_cut("a", false);
    assert_eq!(alone.await.unwrap(), run);
}

#[tokio::test(start_paused = true)]
async fn one_answer_of_the_majority_outweighs_the_steps_of_a_copy_that_took_over_in_a_minority() {
    for (ids, isolated) in [("abc", "c"), ("ab", "b")] {
        let cluster = Cluster::of(ids).await;
        cluster.run_at::<Till>("a", "till", ()).await;
        assert_eq!(till(cluster.node("a"), 1).await.unwrap(), 1);
        sleep(SECOND).await;
        cluster.set_cut(isolated, true);
        sleep(TAKEOVER).await;
        for _ in 0..3 {
            till(cluster.node(isolated), 1000).await.unwrap_err();
        }
        assert_eq!(till(cluster.node("a"), 10).await.unwrap(), 11);
        cluster.set_cut(isolated, false);
        // This call arrives before the copies are reconciled.
        let late = cluster.node(isolated).get::<Till>("till").ask::<_, u64>(100_u64).await;
        assert_eq!(late.unwrap(), 111, "{ids}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_isolated_copy_does_not_end_a_run_that_the_majority_serves() {
    for delay in [Duration::ZERO, TAKEOVER] {
        let cluster = Cluster::of("abc").await;
        cluster.run_at::<Till>("a", "till", ()).await;
        assert_eq!(till(cluster.node("a"), 1).await.unwrap(), 1);
        cluster.set_cut("a", true);
        sleep(delay).await;
        till(cluster.node("a"), 0).await.unwrap_err();
        sleep(TAKEOVER).await;
        assert_eq!(till(cluster.node("b"), 10).await.unwrap(), 11);
        cluster.set_cut("a", false);
        sleep(TAKEOVER).await;
        assert_eq!(till(cluster.node("a"), 0).await.unwrap(), 11, "{delay:?}");
    }
}

/// The isolated copies would time out, before or after the split is noticed, and then end or get ahead.
#[tokio::test(start_paused = true)]
async fn an_isolated_copy_does_not_discard_a_signal_that_the_majority_has_accepted() {
    for (delay, steps) in [(Duration::ZERO, 0), (3 * SECOND, 0), (3 * SECOND, 40)] {
        let cluster = Cluster::of("abc").await;
        let poller = cluster.run_at::<Poller>("a", "poller", 14 + steps).await;
        let flow = cluster.run_at::<Approval>("a", "flow", steps).await;
        sleep(delay).await;
        cluster.set_cut("a", true);
        let b = cluster.node("b");
        b.get::<Approval>("flow").signal(APPROVED, true).await.unwrap();
        b.get::<Poller>("poller").signal(APPROVED, true).await.unwrap();
        sleep(TAKEOVER).await;
        cluster.set_cut("a", false);
        let outputs = timeout(2 * SOON, async { (flow.output().await, poller.output().await) });
        assert_eq!(outputs.await.unwrap(), (Ok(true), Ok(1)), "{delay:?}, {steps}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_actor_that_is_closed_as_a_split_begins_keeps_the_deposits_of_the_majority() {
    let cluster = Cluster::of("abc").await;
    deposit(cluster.node("a"), "one", 1).await.unwrap();
    sleep(SECOND).await;
    let owner = cluster.node("a").whereis("account/one").unwrap().node;
    let other = cluster.node(if owner.as_str() == "a" { "b" } else { "a" });
    cluster.set_cut(owner.as_str(), true);
    cluster.node(owner.as_str()).actor::<Account>("one").ask(Op::Close).await.unwrap_err();
    assert_eq!(deposit(other, "one", 10).await.unwrap(), 11);
    cluster.set_cut(owner.as_str(), false);
    sleep(TAKEOVER).await;
    assert_eq!(deposit(other, "one", 100).await.unwrap(), 111);
}

#[tokio::test(start_paused = true)]
async fn a_task_that_forces_checkpoints_continues_without_a_majority() {
    let cluster = Cluster::of("abc").await;
    let task = cluster.run_at::<Careful>("a", "careful", ()).await;
    cluster.set_cut("a", true);
    sleep(TAKEOVER).await;
    let before = task.progress().await.unwrap().done;
    sleep(10 * SECOND).await;
    assert!(task.progress().await.unwrap().done >= before + 8);
}

#[tokio::test(start_paused = true)]
async fn calls_in_a_step_only_wait_and_use_up_no_attempt() {
    // `b` is the minority, and the only node that may run the flow.
    let cluster = Cluster::of("ab").await;
    let only_b = Nodes::all().only(["b"]).unwrap();
    let flow = cluster.node("b").run_on::<Caller>("caller", 3 * SECOND, only_b).await.unwrap();
    cluster.set_cut("b", true);
    sleep(2 * SOON).await;
    assert_eq!(flow.state(), Some(TaskState::Running));
    cluster.set_cut("b", false);
    assert_eq!(timeout(SOON, flow.output()).await.unwrap().unwrap(), 5);
    assert_eq!(*cluster.calls.lock().unwrap(), ["b"]);
}

#[tokio::test(start_paused = true)]
async fn of_two_nodes_the_older_continues() {
    let cluster = Cluster::of("ba").await;
    cluster.set_cut("a", true);
    sleep(TAKEOVER).await;
    assert!(confirms(cluster.node("b")).await);
    assert!(!confirms(cluster.node("a")).await);
    cluster.set_cut("a", false);
    assert!(confirms(cluster.node("a")).await);
}

#[tokio::test(start_paused = true)]
async fn members_that_drain_or_are_killed_or_are_lost_one_by_one_stop_counting() {
    let mut cluster = Cluster::of("abcde").await;
    cluster.set_cut("a", true);
    sleep(TAKEOVER).await;
    cluster.set_cut("e", true);
    sleep(TAKEOVER).await;
    assert!(confirms(cluster.node("d")).await);
    let (b, c) = (cluster.nodes.remove(1).0, cluster.nodes.remove(1).0);
    b.drain().await;
    c.close().await;
    let began = Instant::now();
    assert!(confirms(cluster.node("d")).await);
    assert!(began.elapsed() < 2 * SECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_survivor_of_most_hosts_continues_on_an_operators_word() {
    for named in [&["c"][..], &["a", "b"]] {
        let cluster = Cluster::of("abc").await;
        ["a", "b"].into_iter().for_each(|id| cluster.set_cut(id, true));
        sleep(TAKEOVER).await;
        let c = cluster.node("c");
        assert!(!confirms(c).await);
        for id in named {
            c.order(id, NodeOrder::StopWaiting).await.unwrap();
        }
        assert!(confirms(c).await, "{named:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn after_an_operators_word_no_call_waits_until_the_survivor_has_been_alone_for_long() {
    let mut timing = timing();
    timing.alone_after = 120 * SECOND;
    for owner in ["a", "c"] {
        let cluster = Cluster::with("abc", |node| node.replicas(2).timing(timing.clone())).await;
        cluster.run_at::<Till>(owner, "till", ()).await;
        let c = cluster.node("c");
        assert_eq!(till(c, 1).await.unwrap(), 1);
        ["a", "b"].into_iter().for_each(|id| cluster.set_cut(id, true));
        until("the loss is noticed", || !c.local().shared_state.has_majority()).await;
        c.order("c", NodeOrder::StopWaiting).await.unwrap();
        assert_eq!(c.get::<Till>("till").ask::<_, u64>(10_u64).await.unwrap(), 11, "{owner}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_survivor_continues_once_the_seeds_omit_the_lost_hosts_and_all_their_names_resolve() {
    for (seeds, continues) in
        [("shop-headless:7946", true), ("shop-headless:7946,gone:7946", false)]
    {
        let (cluster, names) = (Cluster::of("ab").await, Arc::new(Names::default()));
        cluster.nodes.iter().for_each(|(node, _)| names.add(node.address()));
        let c = builder("c", Seeds::Dns(seeds.to_owned()), Arc::default());
        let c = ready(c.network(names.clone())).await;
        names.add(c.address());
        sleep(4 * SECOND).await;
        ["a", "b"].into_iter().for_each(|id| cluster.set_cut(id, true));
        sleep(TAKEOVER).await;
        assert!(!confirms(&c).await, "the hosts are still listed");
        names.stand_for(&[c.address()]);
        sleep(Seeds::RESOLVE_EVERY * 2).await;
        assert_eq!(confirms(&c).await, continues, "{seeds}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_joins_a_minority_does_not_make_it_a_majority() {
    let cluster = Cluster::of("abc").await;
    ["b", "c"].into_iter().for_each(|id| cluster.set_cut(id, true));
    // The first two join before the split is noticed.
    let a = cluster.node("a");
    let (d, e) = tokio::join!(start("d", Some(a)), start("e", Some(a)));
    sleep(TAKEOVER).await;
    let f = start("f", Some(&d)).await;
    let all = tokio::join!(confirms(a), confirms(&e), confirms(&f));
    assert_eq!(all, (false, false, false));
}

#[tokio::test(start_paused = true)]
async fn with_the_setting_off_an_isolated_node_confirms_by_itself() {
    let cluster = Cluster::with("abc", |node| node.require_majority(false)).await;
    cluster.run_at::<Till>("a", "till", ()).await;
    cluster.set_cut("a", true);
    sleep(TAKEOVER).await;
    assert_eq!(till(cluster.node("a"), 1).await.unwrap(), 1);
    assert!(confirms(cluster.node("a")).await);
}
