//! Tasks in a database that fails, and behind a network that does.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use handover::errors::RunError;
use handover::{Enqueue, Node};
use handover_postgres::Postgres;
use tokio::time::sleep;

use crate::cluster::{Count, Order, ready, soon, until_reason};
use crate::proxy::Proxy;
use crate::support::{Server, connect, until};

const PAYMENTS: &str = "create table payments (id bigserial, name text, step bigint, epoch bigint)";

async fn assert_no_older_owner_wrote_after_a_newer(server: &Server) {
    let late = "select count(*) from payments a join payments b using (name) where a.id < b.id and a.epoch > b.epoch";
    assert!(server.number("select count(*) from payments").await > 0);
    assert_eq!(server.number(late).await, 0);
}

pub(crate) async fn has_trouble(node: &Node, reason: &str) -> bool {
    node.overview().await.unwrap().troubles.iter().any(|trouble| trouble.why.reason == reason)
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn without_the_server_tasks_run_on_then_pause_and_then_go_on_by_themselves() {
    let mut server = Server::new().await;
    let count = Count::default();
    let a =
        ready(count.builder("a", &server.url()).await.store_grace(Duration::from_secs(5)), None)
            .await;
    a.run::<Count>("t", Order::endless()).await.unwrap();
    let short = a.run::<Count>("short", Order { step_ms: 1500, ..Order::of(1) }).await.unwrap();
    count.goes_on("t", 3).await;
    until("short is in its step", async || count.numbers("short") == [1]).await;
    server.kill();
    until("the node says so", async || has_trouble(&a, "store_away").await).await;
    let listing = a.tasks(&Default::default()).await.unwrap();
    assert!(listing.backlog_error.is_some(), "the listing says that it is incomplete");
    count.goes_on("t", 3).await;
    // Also where it joins: gossip cannot tell whether the store has that run.
    for name in ["new", "t"] {
        assert!(matches!(a.run::<Count>(name, Order::of(1)).await, Err(RunError::Store(_))));
    }
    until_reason(&a, "t", "waits_for_store").await;
    let steps = count.all().len();
    sleep(Duration::from_millis(300)).await;
    assert_eq!(count.all().len(), steps);

    server.start().await;
    count.goes_on("t", 3).await;
    assert_eq!(soon(short.output()).await, Ok(1));
    assert_eq!(count.numbers("short"), [1], "an end waits for the store, and is not repeated");
    assert!(count.numbers("t").into_iter().zip(1..).all(|(step, nth)| step == nth));
    until("the trouble is gone", async || !has_trouble(&a, "store_away").await).await;
    a.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn cut_commits_and_lost_answers_cost_no_task_and_repeat_no_step() {
    let server = Server::new().await;
    let (count, proxy) = (Count::default(), Proxy::to(server.port).await);
    let a = count.node("a", &proxy.url, None).await;
    let b = count.node("b", &proxy.url, Some(&a)).await;
    proxy.lose_every(4);
    let order = Order { forced: true, ..Order::of(10) };
    let enqueue =
        |name: u32| b.enqueue::<Count>(name.to_string(), order.clone(), Enqueue::default());
    let tasks = join_all((0..20).map(enqueue)).await;
    until("some have begun", async || count.all().len() > 30).await;
    a.leave().await.unwrap();
    for task in tasks {
        assert_eq!(soon(task.unwrap().output()).await, Ok(10));
    }
    assert!(proxy.lost() >= 4, "{}", proxy.lost());
    for name in 0..20 {
        assert_eq!(count.numbers(&name.to_string()), [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
    }
    b.close().await;
}

/// The two nodes never hear each other, as on both sides of a cut.
#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn a_node_keeps_its_tasks_while_it_reaches_the_store_and_is_refused_afterwards() {
    let server = Server::new().await;
    server.execute(PAYMENTS).await;
    let (count, proxy) = (Count::default(), Proxy::to(server.port).await);
    let a = count.node("a", &proxy.url, None).await;
    // Its own writes get through all the time.
    let paying = Order { pays_at: Some(server.url()), step_ms: 100, ..Order::endless() };
    a.run::<Count>("pays", paying.clone()).await.unwrap();
    a.run::<Count>("long", Order { step_ms: 600_000, ..Order::of(1) }).await.unwrap();
    count.goes_on("pays", 2).await;
    let b = count.node("b", &server.url(), None).await;
    b.run::<Count>("pays", paying).await.unwrap();
    until_reason(&b, "pays", "in_store").await;
    // Longer than the silence floor.
    sleep(Duration::from_secs(7)).await;
    assert!(count.all().iter().all(|stepped| stepped.fence.session.starts_with("a/")));

    proxy.lead_to(None);
    for name in ["pays", "long"] {
        count.runs_on(name, &b).await;
    }
    count.goes_on("pays", 10).await;
    proxy.lead_to(Some(server.port));
    for name in ["pays", "long"] {
        assert!(until_reason(&a, name, "stands_by").await.starts_with("waits for b/"));
    }
    assert_eq!(a.task("pays").info().await.unwrap().activity.unwrap().attempts, 0);
    assert_no_older_owner_wrote_after_a_newer(&server).await;

    // The copy that stood by goes on from the other one's state.
    b.leave().await.unwrap();
    let last =
        count.steps("pays").into_iter().rfind(|it| it.fence.session.starts_with("b/")).unwrap();
    let next = || count.steps("pays").into_iter().find(|it| it.fence.epoch > last.fence.epoch);
    until("a goes on", async || next().is_some()).await;
    assert_eq!(next().unwrap().step, last.step + 1);
    a.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_the_fence_refuses_is_no_failed_attempt() {
    let server = Server::new().await;
    server.execute(PAYMENTS).await;
    let count = Count::default();
    let a =
        count.builder("a", &server.url()).await.checkpoint_every(Duration::from_secs(600), 1 << 20);
    let a = ready(a, None).await;
    a.run::<Count>("t", Order { pays_at: Some(server.url()), ..Order::endless() }).await.unwrap();
    let before = count.goes_on("t", 3).await;
    server.execute("select handover.restored()").await;
    assert!(count.goes_on("t", 4).await.fence.epoch > before.fence.epoch);
    assert!(count.all().iter().all(|stepped| stepped.attempt == 1));
    assert_eq!(server.number("select count(*) - count(distinct step) from payments").await, 0);
    a.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_tells_a_promoted_standby_what_it_lacks() {
    let mut primary = Server::new().await;
    let (count, proxy) = (Count::default(), Proxy::to(primary.port).await);
    let a = count.node("a", &proxy.url, None).await;
    a.run::<Count>("moved", Order::endless()).await.unwrap();
    a.run::<Count>("cancelled", Order::endless()).await.unwrap();
    let later = Enqueue::default().limit("one", 1).unwrap();
    a.enqueue::<Count>("in the way", Order::endless(), later.clone()).await.unwrap();
    let ended = a.enqueue::<Count>("ended", Order::of(2), later).await.unwrap();
    count.goes_on("in the way", 1).await;
    let standby = primary.stale_standby().await;

    // The standby lacks all of this.
    a.run::<Count>("begun", Order::endless()).await.unwrap();
    let b = count.node("b", &proxy.url, Some(&a)).await;
    soon(a.task("moved").move_to("b")).await.unwrap();
    count.runs_on("moved", &b).await;
    for name in ["cancelled", "in the way"] {
        a.task(name).cancel().await.unwrap();
    }
    assert_eq!(soon(ended.output()).await, Ok(2));
    primary.kill();
    let highest = count.all().iter().map(|stepped| stepped.fence.epoch).max().unwrap();
    standby.execute("select pg_promote()").await;
    proxy.lead_to(Some(standby.port));

    for name in ["moved", "begun"] {
        until("a new token", async || count.goes_on(name, 1).await.fence.epoch > highest).await;
        let mut numbers = count.numbers(name);
        // A run without a record starts anew from its state, which drops the step under way.
        numbers.dedup_by(|a, b| a == b && name == "begun");
        assert!(numbers.into_iter().zip(1..).all(|(step, nth)| step == nth), "{name}");
    }
    let ends = "select count(*) from handover.tasks where stage in ('finished', 'cancelled')";
    until("the ends are stored again", async || standby.number(ends).await == 3).await;
    assert_eq!(count.numbers("ended"), [1, 2]);
    tokio::join!(a.close(), b.close());
}

#[needs::pgbouncer]
#[tokio::test(flavor = "multi_thread")]
async fn a_pool_that_the_users_load_has_exhausted_moves_no_task() {
    let server = Server::new().await;
    let (_pooler, url) = server.pooler(2).await;
    let count = Count::default();
    let node = async |id, listens_at: Option<&str>, beside| {
        let store = Postgres::connect(&url).await.unwrap().listen_at(listens_at).unwrap();
        ready(count.without_store(id).store(store), beside).await
    };
    let a = node("a", Some(&server.url()), None).await;
    let b = node("b", None, Some(&a)).await;
    a.run::<Count>("t", Order::endless()).await.unwrap();
    let before = count.goes_on("t", 3).await;
    let hogs = [connect(&url).await.unwrap(), connect(&url).await.unwrap()];
    for hog in &hogs {
        hog.batch_execute("begin; select 1").await.unwrap();
    }
    let begun = Instant::now();
    until("the node says so", async || has_trouble(&a, "store_away").await).await;
    sleep(Duration::from_secs(7).saturating_sub(begun.elapsed())).await;
    let during = count.goes_on("t", 3).await;
    drop(hogs);
    let stored = "select seq from handover.tasks";
    until("the store catches up", async || server.number(stored).await as u64 > during.step).await;
    assert_eq!(count.goes_on("t", 1).await.fence, before.fence);
    let task = b.enqueue::<Count>("u", Order::of(1), Enqueue::default()).await.unwrap();
    assert_eq!(soon(task.output()).await, Ok(1));
    tokio::join!(a.close(), b.close());
}
