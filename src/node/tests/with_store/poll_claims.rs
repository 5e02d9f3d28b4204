//! Runs that the poll claims, which need no write to start.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::connection::Connection;
use super::*;
use crate::rules::machine::QUIET_PERIOD;
use crate::store::{Action, Change, Command, Work, Write};

/// Enqueues runs as a user's transaction does, which tells no node.
async fn enqueue(shop: &Shop, names: &[String], work_s: u64) -> Vec<Write> {
    let args = rmp_serde::to_vec_named(&Plan { work_s, ..Plan::default() }).unwrap().into();
    let work = Work { kind: Kind::new(Planned::KIND).unwrap(), args, nodes: Vec::new().into() };
    let write = |name: &String| Write {
        name: Name::new(name).unwrap(),
        run: Uuid::now_v7(),
        change: Change::Enqueue(work.clone(), Enqueue::default()),
    };
    let writes: Vec<_> = names.iter().map(write).collect();
    shop.store.write("user", "", &writes).await.unwrap();
    writes
}

fn names(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}/{number}")).collect()
}

async fn until_finished(shop: &Shop, names: &[String]) {
    for name in names {
        shop.until(name, |status| *status == Status::Finished).await;
        assert_eq!(shop.begun(name), [0], "{name}");
    }
}

/// Returns between two heartbeats, whose polls claim nothing.
async fn lone_node(shop: &Shop, connection: &Connection) -> Node {
    let node = shop.node_with("a", None, connection.clone()).await;
    sleep(Duration::from_millis(2500)).await;
    node
}

#[tokio::test(start_paused = true)]
async fn jobs_start_without_a_write() {
    let shop = Shop::new();
    let connection = Connection::to(&shop.store);
    let (_a, jobs) = (lone_node(&shop, &connection).await, names("job", 300));
    enqueue(&shop, &jobs, 0).await;
    until_finished(&shop, &jobs).await;
    assert_eq!(connection.claims.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn lost_answer_delays_its_jobs_by_seconds_and_repeats_no_other_job() {
    let shop = Shop::new();
    let connection = Connection::to(&shop.store);
    let (_a, long, lost) =
        (lone_node(&shop, &connection).await, names("long", 3), names("lost", 3));
    enqueue(&shop, &long, 8).await;
    until("they run", || shop.steps.lock().unwrap().len() == 3).await;
    connection.loses_claim.store(true, Ordering::Relaxed);
    let began = Instant::now();
    enqueue(&shop, &lost, 0).await;
    until_finished(&shop, &lost).await;
    assert!(!connection.loses_claim.load(Ordering::Relaxed));
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    until_finished(&shop, &long).await;
}

#[tokio::test(start_paused = true)]
async fn command_between_the_claim_and_the_start_is_obeyed() {
    let cancel = Action::Cancel { retention: HOUR };
    for (action, status) in [(Action::Pause, Status::Paused), (cancel, Status::Cancelled)] {
        let shop = Shop::new();
        let mut connection = Connection::to(&shop.store);
        connection.poll_delay = Duration::from_millis(50);
        let _a = lone_node(&shop, &connection).await;
        let Write { name, run, .. } = enqueue(&shop, &names("t", 1), 3).await.remove(0);
        shop.until("t/0", |status| *status == Status::Active).await;
        assert_eq!(shop.begun("t/0"), [0; 0]);
        let command = Command { version: Some(1 << 50), ..Command::new(name, run, action) };
        shop.store.apply("user", &[command]).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let shown = shop.status("t/0").await;
        assert!(shown == Some(status) || shown == Some(Status::Cancelling), "{shown:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn claim_that_arrives_in_a_drain_goes_to_another_node() {
    let shop = Shop::new();
    let mut connection = Connection::to(&shop.store);
    connection.poll_delay = Duration::from_millis(200);
    let (a, jobs) = (lone_node(&shop, &connection).await, names("job", 5));
    enqueue(&shop, &jobs, 0).await;
    shop.until("job/0", |status| *status == Status::Active).await;
    a.drain().await;
    let _b = shop.node("b", Some(&a)).await;
    until_finished(&shop, &jobs).await;
    assert_eq!(connection.claims.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn jobs_do_not_wait_for_earlier_ends_but_only_as_many_as_there_are_slots() {
    let shop = Shop { max_running: 5, ..Shop::new() };
    let mut connection = Connection::to(&shop.store);
    connection.write_delay = Duration::from_millis(400);
    let (_a, jobs) = (lone_node(&shop, &connection).await, names("job", 40));
    enqueue(&shop, &jobs, 0).await;
    sleep(Duration::from_millis(300)).await;
    assert_eq!(shop.status("job/0").await, Some(Status::Active));
    assert_eq!(shop.steps.lock().unwrap().len(), 10);
    until_finished(&shop, &jobs).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn long_tasks_stay_evenly_spread() {
    for pause_ms in [0, 20, 2000] {
        let shop = Shop::new();
        let (a, b) = shop.pair().await;
        let _c = shop.node("c", Some(&a)).await;
        b.wait_for(3).await.unwrap();
        let (short, long) = (names("short", 200), names("long", 60));
        enqueue(&shop, &short, 0).await;
        until_finished(&shop, &short).await;
        // A node reports its load within 100 ms.
        sleep(Duration::from_millis(if pause_ms == 0 { 200 } else { 3000 })).await;
        for some in long.chunks(if pause_ms == 0 { 60 } else { 1 }) {
            enqueue(&shop, some, 3600).await;
            sleep(Duration::from_millis(pause_ms)).await;
        }
        sleep(Duration::from_secs(1) + QUIET_PERIOD).await;
        let mut counts = BTreeMap::<_, usize>::new();
        for name in &long {
            *counts.entry(a.whereis(name).unwrap().node).or_default() += 1;
        }
        assert!(
            counts.len() == 3 && counts.values().all(|it| (15..=25).contains(it)),
            "{counts:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn node_with_a_peer_claims_a_stream_of_jobs_and_shares_the_long_ones_that_follow() {
    let shop = Shop::new();
    let connection = Connection::to(&shop.store);
    let a = shop.node_with("a", None, connection.clone()).await;
    let _b = shop.node_with("b", Some(&a), connection.clone()).await;
    sleep(Duration::from_millis(2500)).await;
    let (short, long) = (names("short", 400), names("long", 60));
    for some in short.chunks(10) {
        enqueue(&shop, some, 0).await;
        sleep(Duration::from_millis(5)).await;
    }
    until_finished(&shop, &short).await;
    let written = connection.claims.swap(0, Ordering::Relaxed);
    assert!(written < 200, "{written}");
    enqueue(&shop, &long, 3600).await;
    until("all run", || shop.steps.lock().unwrap().len() == 460).await;
    sleep(Duration::from_secs(1) + QUIET_PERIOD).await;
    let here = a.list("long/").iter().filter(|it| it.node.as_str() == "a").count();
    assert!((26..=34).contains(&here), "{here}");
}
