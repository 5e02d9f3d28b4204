//! The rules that keep a bad rollout from losing tasks (Rules 44 to 46).

use std::{fs, slice};

use super::logging::log_of_this_thread;
use super::seeds::Names;
use super::*;
use crate::store::MemoryStore;
use crate::{Enqueue, Error, Key, Mode};

const ENDLESS: CountTo = CountTo { end: u64::MAX, pause_ms: 500 };
const SHORT: CountTo = CountTo { end: 2, pause_ms: 5 };
/// Longer than every wait after which a node without these rules starts alone.
const LONG: Duration = Duration::from_secs(12);
const BUDGET: Duration = Duration::from_secs(20);

fn strict(id: &str, seeds: Seeds) -> NodeBuilder {
    log();
    let node = builder(id, seeds, Arc::new(AtomicBool::new(true)));
    node.drain_budget(BUDGET)
}

fn pod(id: &str, dns: &Names) -> NodeBuilder {
    strict(id, Seeds::Dns("shop-headless:7946".into())).network(Arc::new(dns.clone()))
}

/// Starts a node, and has DNS list it.
async fn listed(node: NodeBuilder, dns: &Names) -> Node {
    let node = node.start().await.unwrap();
    dns.add(node.address());
    node
}

async fn joined(node: NodeBuilder, dns: &Names) -> Node {
    let node = listed(node, dns).await;
    timeout(Duration::from_secs(3), node.wait_ready()).await.expect("it is ready soon").unwrap();
    node
}

fn memory_store() -> MemoryStore {
    MemoryStore::with_clock(Arc::new(TokioClock))
}

/// An address at which nothing listens.
fn unused(port: u16) -> SocketAddr {
    ([127, 9, 9, 9], port).into()
}

/// Waits, asserts that the nodes are unready and start nothing, and returns the first one's reason.
async fn why_they_wait(nodes: &[Node]) -> String {
    sleep(LONG).await;
    for node in nodes {
        assert!(!node.is_ready() && !node.may_next_start(), "{:?}", node.session());
        assert!(matches!(node.run::<Count>("twice", SHORT).await, Err(RunError::NotReady)));
    }
    let troubles = nodes[0].overview().await.unwrap().troubles;
    let why = troubles.into_iter().map(|it| it.why).find(|why| why.reason == "cluster_not_met");
    let why = why.expect("it says why");
    assert_eq!(why.command, Some(format!("handover stop-waiting {}", nodes[0].session().node)));
    why.text
}

async fn done(node: &Node, name: &str) -> u64 {
    node.get::<Count>(name).progress().await.map_or(0, |it| it.done)
}

fn runs_on(node: &Node, name: &str) -> bool {
    let entry = node.whereis(name);
    entry.is_some_and(|it| it.state == TaskState::Running && it.session == *node.session())
}

fn spawn_drain(node: &Node) -> tokio::task::JoinHandle<DrainReport> {
    let node = node.clone();
    tokio::spawn(async move { node.drain().await })
}

/// A check that passes once the flag is set.
fn checked_by(node: NodeBuilder, passes: &Arc<AtomicBool>) -> NodeBuilder {
    let passes = passes.clone();
    node.ready_check(move |_| {
        let passes = passes.load(Ordering::Relaxed);
        async move { if passes { Ok(()) } else { Err(Error::retry("the database refuses")) } }
    })
}

#[tokio::test(start_paused = true)]
async fn single_replica_waits_for_dns_and_is_ready_once_listed() {
    let dns = Names::default();
    let node = pod("a", &dns).start().await.unwrap();
    let why = why_they_wait(slice::from_ref(&node)).await;
    assert!(why.contains("no address is known from shop-headless:7946"), "{why}");
    dns.add(node.address());
    timeout(Duration::from_secs(3), node.wait_ready()).await.unwrap().unwrap();
    sleep(LONG).await;
    assert_eq!(node.overview().await.unwrap().needs_you, 0);
}

#[tokio::test(start_paused = true)]
async fn majority_of_new_nodes_with_a_wrong_key_founds_no_cluster() {
    let (file, _listening) = log_of_this_thread();
    let dns = Names::default();
    let old = joined(pod("old", &dns), &dns).await;
    let mut new = Vec::new();
    for id in ["x", "y", "z"] {
        new.push(listed(pod(id, &dns).key(Key::new([9; 32])), &dns).await);
    }
    let why = why_they_wait(&new).await;
    assert!(why.contains("handshake fails") && why.contains(&old.address().to_string()), "{why}");
    assert!(fs::read_to_string(file.path()).unwrap().contains("has not met its cluster"));

    // A draining stranger is no running cluster.
    new.pop().unwrap().drain().await;
    why_they_wait(&new).await;
    // The strangers do not keep out a node with the right key.
    joined(pod("undo", &dns), &dns).await;
}

#[tokio::test(start_paused = true)]
async fn first_start_needs_a_majority_of_a_list() {
    let seeds = || Seeds::Addresses((1..=3).map(unused).collect());
    let a = strict("a", seeds()).listen(unused(1)).start().await.unwrap();
    let why = why_they_wait(slice::from_ref(&a)).await;
    assert!(why.contains("nothing listens at 127.9.9.9:2, 127.9.9.9:3"), "{why}");
    let _b = ready(strict("b", seeds()).listen(unused(2))).await;
    timeout(SOON, a.wait_ready()).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn restarted_first_node_that_lists_only_itself_rejoins_its_peers() {
    let mut patient = timing();
    patient.solo_after = Duration::from_secs(5);
    let first = || strict("a", unused(21).into()).listen(unused(21)).timing(patient.clone());
    let a = ready(first()).await;
    let b = ready(strict("b", a.address().into())).await;
    a.close().await;
    b.run::<Count>("job", ENDLESS).await.unwrap();
    sleep(LONG).await;
    let a = ready(first()).await;
    assert!(a.whereis("job").is_some());

    a.close().await;
    let wrong = first().key(Key::new([9; 32])).start().await.unwrap();
    let why = why_they_wait(slice::from_ref(&wrong)).await;
    assert!(why.contains(&b.address().to_string()), "{why}");
}

#[tokio::test(start_paused = true)]
async fn own_name_counts_although_the_hosts_file_makes_it_loopback() {
    let dns = Names::default();
    dns.add(([127, 0, 1, 1], 31).into());
    let node = pod("a", &dns).listen(unused(31)).advertise("10.9.0.1:31");
    ready(node).await;
}

#[tokio::test(start_paused = true)]
async fn replacement_beside_lost_hosts_needs_a_survivor_or_the_command() {
    let dns = Names::default();
    (11..=14).for_each(|port| dns.add(unused(port)));
    let first = listed(pod("a", &dns), &dns).await;
    why_they_wait(slice::from_ref(&first)).await;
    first.order("a", NodeOrder::StopWaiting).await.unwrap();
    timeout(SOON, first.wait_ready()).await.unwrap().unwrap();
    joined(pod("b", &dns), &dns).await;
}

#[tokio::test(start_paused = true)]
async fn single_replica_starts_as_the_only_voter_but_not_as_one_of_three() {
    let quorum = |dns, voters: &[&str]| {
        pod("a", dns)
            .mode(Mode::Quorum)
            .voters(voters.to_vec())
            .timing(Timing::of_mode(Mode::Quorum))
    };
    let (dns, other_dns) = (Names::default(), Names::default());
    let node = joined(quorum(&dns, &["a"]), &dns).await;
    node.run::<Count>("job", SHORT).await.unwrap().output().await.unwrap();
    let waiting = listed(quorum(&other_dns, &["a", "b", "c"]), &other_dns).await;
    sleep(LONG).await;
    assert!(!waiting.is_ready() && waiting.may_next_start());
}

#[tokio::test(start_paused = true)]
async fn last_node_runs_its_tasks_until_a_late_successor_takes_them() {
    let dns = Names::default();
    let old = joined(pod("old", &dns).queue(), &dns).await;
    old.run::<Count>("job", ENDLESS).await.unwrap();
    old.run::<Count>("paused", ENDLESS).await.unwrap().pause().await.unwrap();
    let later = Enqueue::default().after(BUDGET * 2);
    old.enqueue::<Count>("queued", SHORT, later).await.unwrap();
    let drain = spawn_drain(&old);
    sleep(BUDGET - Duration::from_secs(3)).await;
    let before = done(&old, "job").await;
    assert!(before > 30, "it has kept running: {before}");

    let new = joined(pod("new", &dns).queue(), &dns).await;
    assert!(drain.await.unwrap().is_clean());
    old.leave().await.unwrap();
    until("it runs on the successor", || runs_on(&new, "job")).await;
    assert!(done(&new, "job").await >= before);
    assert_eq!(new.get::<Count>("paused").state(), Some(TaskState::Paused));
    timeout(BUDGET * 2, new.get::<Count>("queued").output()).await.unwrap().unwrap();
}

/// The second drain begins in each stage of the first one's handovers.
#[tokio::test(start_paused = true)]
async fn tasks_keep_running_if_their_target_drains_during_the_handover() {
    const QUICK: CountTo = CountTo { end: u64::MAX, pause_ms: 10 };
    let names: Vec<String> = (0..12).map(|number| format!("job/{number}")).collect();
    for delay_ms in [2, 6, 10, 14] {
        let dns = Names::default();
        let (a, b) = (joined(pod("a", &dns), &dns).await, joined(pod("b", &dns), &dns).await);
        for name in &names {
            a.run::<Count>(name, QUICK).await.unwrap();
            sleep(Duration::from_millis(1)).await;
        }
        spawn_drain(&a);
        sleep(Duration::from_millis(delay_ms)).await;
        spawn_drain(&b);
        sleep(Duration::from_secs(2)).await;
        for name in &names {
            let owner = if runs_on(&a, name) { &a } else { &b };
            let before = done(owner, name).await;
            sleep(Duration::from_millis(30)).await;
            assert!(done(owner, name).await > before, "{name} has stopped, at {delay_ms} ms");
        }
        a.close().await;
        b.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn last_node_waits_its_whole_budget_and_names_the_lost_tasks() {
    let (file, _listening) = log_of_this_thread();
    let dns = Names::default();
    let node = joined(pod("a", &dns), &dns).await;
    node.run::<Count>("import/7", ENDLESS).await.unwrap();
    assert!(node.drain().await.elapsed >= BUDGET);
    let error = node.leave().await.unwrap_err();
    assert_eq!(error, LeaveError::Lost(vec![Name::new("import/7").unwrap()]));
    assert!(error.to_string().contains("import/7"), "{error}");
    assert_eq!(node.leave().await, Err(error), "a second call");
    assert_eq!(node.drain().await.code(), 75);
    let log = fs::read_to_string(file.path()).unwrap();
    let errors: Vec<&str> = log.lines().filter(|line| line.contains(" ERROR ")).collect();
    assert!(matches!(errors[..], [line] if line.contains("import/7")), "{log}");
}

#[tokio::test(start_paused = true)]
async fn second_signal_ends_the_wait_for_a_successor() {
    let dns = Names::default();
    let node = joined(pod("a", &dns), &dns).await;
    node.run::<Count>("job", ENDLESS).await.unwrap();
    let signals = [0, 3].map(|after| (Duration::from_secs(after), Signal::Terminate));
    let report = node.drain_on(Script(signals.to_vec())).await;
    assert_eq!((report.code(), report.elapsed.as_secs()), (143, 3));
}

#[tokio::test(start_paused = true)]
async fn last_node_does_not_wait_if_nothing_would_be_lost() {
    let dns = Names::default();
    let idle = joined(pod("idle", &dns).queue(), &dns).await;
    let job = idle.enqueue::<Count>("job", SHORT, Enqueue::default()).await.unwrap();
    job.output().await.unwrap();
    let other_dns = Names::default();
    let with_store = joined(pod("stored", &other_dns).store(memory_store()), &other_dns).await;
    with_store.run::<Count>("job", ENDLESS).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    for node in [idle, with_store] {
        let report = node.drain().await;
        assert!(report.is_clean() && report.elapsed < BUDGET / 4, "{report:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn last_node_waits_for_the_sake_of_a_failed_run() {
    struct Fails;
    impl Task for Fails {
        const KIND: &'static str = "fails";
        type Args = ();
        type State = ();
        type Output = ();
        async fn step(&self, _: &mut Cx, (): &(), (): &mut ()) -> crate::Result<Step<()>> {
            Err(Error::fatal("bad input"))
        }
    }
    let dns = Names::default();
    let old = joined(pod("old", &dns).task(Fails), &dns).await;
    old.run::<Fails>("job", ()).await.unwrap().output().await.unwrap_err();
    let drain = spawn_drain(&old);
    sleep(BUDGET / 2).await;
    let new = joined(pod("new", &dns).task(Fails), &dns).await;
    assert!(drain.await.unwrap().is_clean());
    old.leave().await.unwrap();
    assert_eq!(new.get::<Fails>("job").state(), Some(TaskState::Failed));
}

#[tokio::test(start_paused = true)]
async fn report_after_leaving_counts_a_successor_that_came_after_the_drain() {
    let old = start("old", None).await;
    let job = old.run::<Count>("job", ENDLESS).await.unwrap();
    counted(&job, 5).await;
    assert_eq!(old.drain().await.code(), 75);
    let new = start("new", Some(&old)).await;
    until("it resumes", || runs_on(&new, "job")).await;
    old.leave().await.unwrap();
    assert_eq!(old.drain().await.code(), 0);
    assert!(done(&new, "job").await >= 5);
}

#[tokio::test(start_paused = true)]
async fn node_of_the_newest_build_gets_no_task_until_its_check_passes() {
    for store in [None, Some(memory_store())] {
        let node = |id, seeds| match &store {
            Some(store) => strict(id, seeds).store(store.clone()),
            None => strict(id, seeds).queue(),
        };
        let (old, passes) = (ready(node("old", Seeds::None)).await, Arc::default());
        let new = node("new", old.address().into()).revision("r2").rollout(2);
        let new = ready(checked_by(new, &passes)).await;
        for round in 0..8 {
            let started = new.run::<Count>(format!("run/{round}"), SHORT).await.unwrap();
            let queued = old.enqueue::<Count>(format!("queued/{round}"), SHORT, Enqueue::default());
            for task in [started, queued.await.unwrap()] {
                assert_eq!(task.output().await.unwrap().by, ["old"]);
            }
            sleep(Duration::from_secs(1)).await;
        }
        assert!(!new.is_ready() && !new.may_next_start());
        let troubles = format!("{:?}", old.overview().await.unwrap().troubles);
        assert!(troubles.contains("the database refuses"), "{troubles}");

        passes.store(true, Ordering::Relaxed);
        until("it is ready", || new.is_ready()).await;
        sleep(Duration::from_secs(1)).await;
        let task = old.run::<Count>("after", SHORT).await.unwrap();
        assert_eq!(task.output().await.unwrap().by, ["new"]);
    }
}

#[tokio::test(start_paused = true)]
async fn unchecked_worker_without_links_fetches_nothing_beside_a_checked_one() {
    let store = memory_store();
    let worker = |id| strict(id, Seeds::None).store(store.clone());
    let old = ready(worker("old")).await;
    let new = ready(checked_by(worker("new"), &Arc::default())).await;
    for round in 0..10 {
        let task = new.enqueue::<Count>(format!("job/{round}"), SHORT, Enqueue::default()).await;
        assert_eq!(task.unwrap().output().await.unwrap().by, ["old"]);
        sleep(Duration::from_secs(1)).await;
    }
    drop(old);
}

#[tokio::test(start_paused = true)]
async fn check_that_waits_for_a_task_does_not_block_a_first_start() {
    for (store, enqueues) in [(false, false), (false, true), (true, false), (true, true)] {
        let (dns, store) = (Names::default(), store.then(memory_store));
        let mut nodes = Vec::new();
        for id in ["a", "b", "c"] {
            let node = match &store {
                Some(store) => pod(id, &dns).store(store.clone()),
                None => pod(id, &dns).queue(),
            };
            let node = node.ready_check(move |node| async move {
                node.wait_ready().await?;
                let task = match enqueues {
                    true => node.enqueue::<Count>("migrate", SHORT, Enqueue::default()).await?,
                    false => node.run::<Count>("migrate", SHORT).await?,
                };
                task.output().await?;
                Ok(())
            });
            nodes.push(listed(node, &dns).await);
        }
        until("all are ready", || nodes.iter().all(Node::is_ready)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn draining_node_keeps_its_task_while_its_successor_is_unchecked() {
    let (dns, passes) = (Names::default(), Arc::default());
    let mut patient = timing();
    patient.alone_after = Duration::from_secs(30);
    let old = joined(pod("old", &dns), &dns).await;
    old.run::<Count>("job", ENDLESS).await.unwrap();
    let drain = spawn_drain(&old);
    let new = joined(checked_by(pod("new", &dns).timing(patient), &passes), &dns).await;
    sleep(Duration::from_secs(8)).await;
    assert!(runs_on(&old, "job"));
    passes.store(true, Ordering::Relaxed);
    assert_eq!(drain.await.unwrap().moved, 1);
    until("it runs on the successor", || runs_on(&new, "job")).await;
}
