//! Tasks in a database that works.

use std::time::{Duration, Instant};

use handover::errors::{OutputError, RunError, StartError};
use handover::tasks::TaskState;
use handover::{Enqueue, Mode};
use handover_postgres::start;
use tokio::time::sleep;

use crate::cluster::{Count, Order, ready, soon, until_reason};
use crate::proxy::Proxy;
use crate::support::{Server, until};

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn work_outlives_a_deploy_and_then_all_nodes_at_once() {
    let server = Server::new().await;
    let (count, url) = (Count::default(), server.url());
    let a = count.node("a", &url, None).await;
    a.run::<Count>("t", Order::endless()).await.unwrap();
    count.goes_on("t", 5).await;
    let b = count.node("b", &url, Some(&a)).await;
    assert_eq!(a.drain().await.moved, 1);
    a.leave().await.unwrap();
    count.runs_on("t", &b).await;
    let report = b.drain().await;
    assert!(report.is_clean() && report.parked == 1, "{report:?}");
    b.leave().await.unwrap();

    let c = count.node("c", &url, None).await;
    count.runs_on("t", &c).await;
    let steps = count.steps("t");
    assert!(steps.iter().zip(1..).all(|(stepped, step)| stepped.step == step), "no step twice");
    assert!(steps.is_sorted_by_key(|stepped| stepped.fence.epoch));

    let stored = "select seq from handover.tasks";
    let seq = server.number(stored).await;
    until("another checkpoint", async || server.number(stored).await > seq).await;
    c.close().await;
    let d = count.node("d", &url, None).await;
    // As a service does at each start. It joins the run that only the store knows, with its args and its keys.
    d.run::<Count>("t", Order::of(1)).await.unwrap();
    let resumed = count.runs_on("t", &d).await;
    assert!(resumed.step > seq as u64 + 1);
    let same_step = count.steps("t").into_iter().filter(|earlier| earlier.step == resumed.step);
    assert!(same_step.into_iter().all(|earlier| earlier.key == resumed.key));
    count.goes_on("t", 3).await;
    d.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_node_is_taken_over_and_the_store_stands_in_for_replicas() {
    let server = Server::new().await;
    let (count, url) = (Count::default(), server.url());
    let a = ready(count.builder("a", &url).await.replicas(0), None).await;
    a.run::<Count>("t", Order { forced: true, ..Order::endless() }).await.unwrap();
    let b = ready(count.builder("b", &url).await.replicas(0), Some(&a)).await;
    until("b knows it", async || b.whereis("t").is_some()).await;
    count.goes_on("t", 5).await;
    let before = count.numbers("t").len() as u64;
    a.close().await;
    assert!(count.runs_on("t", &b).await.step >= before, "only the step under way is repeated");
    b.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn orders_and_ends_outlive_the_cluster() {
    let server = Server::new().await;
    let (count, url) = (Count::default(), server.url());
    let a = count.node("a", &url, None).await;
    assert_eq!(soon(a.run::<Count>("done", Order::of(2)).await.unwrap().output()).await, Ok(2));
    let failing =
        a.run::<Count>("failed", Order { fails_at: Some(3), ..Order::of(4) }).await.unwrap();
    assert!(matches!(soon(failing.output()).await, Err(OutputError::Failed(_))));
    for name in ["paused", "cancelled"] {
        a.run::<Count>(name, Order::endless()).await.unwrap();
        count.goes_on(name, 2).await;
    }
    a.task("paused").pause().await.unwrap();
    a.task("cancelled").cancel().await.unwrap();
    let kept = "select count(*) from handover.tasks where paused or stage = 'cancelled'";
    until("the store knows", async || server.number(kept).await == 2).await;
    a.leave().await.unwrap();
    let steps = count.all().len();

    let b = count.node("b", &url, None).await;
    until_reason(&b, "paused", "paused").await;
    assert_eq!(soon(b.get::<Count>("done").output()).await, Ok(2));
    assert_eq!(soon(b.run::<Count>("done", Order::of(9)).await.unwrap().output()).await, Ok(2));
    let cancelled = b.run::<Count>("cancelled", Order::of(1)).await.unwrap();
    assert_eq!(soon(cancelled.output()).await, Err(OutputError::Cancelled));
    let failed = b.run::<Count>("failed", Order::of(1)).await.unwrap();
    assert!(
        matches!(soon(failed.output()).await, Err(OutputError::Failed(why)) if why.contains("in the input"))
    );
    assert_eq!(count.all().len(), steps, "nothing has run again");

    failed.retry().await.unwrap();
    until("it finishes", async || failed.state() == Some(TaskState::Finished)).await;
    assert_eq!(count.numbers("failed"), [1, 2, 3, 3, 4]);
    b.task("paused").resume().await.unwrap();
    count.goes_on("paused", 2).await;
    assert!(count.numbers("paused").into_iter().zip(1..).all(|(step, nth)| step == nth));
    assert_eq!(soon(b.rerun::<Count>("done", Order::of(3)).await.unwrap().output()).await, Ok(3));
    b.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn a_task_starts_with_its_transaction_and_never_after_a_rollback() {
    let server = Server::new().await;
    let count = Count::default();
    let (a, mut user) = (count.node("a", &server.url(), None).await, server.client().await);
    let tx = user.transaction().await.unwrap();
    start::<Count>(&tx, "never", &Order::of(1)).await.unwrap();
    // Longer than a node takes to poll.
    sleep(Duration::from_millis(1200)).await;
    tx.rollback().await.unwrap();
    let tx = user.transaction().await.unwrap();
    start::<Count>(&tx, "rust", &Order::of(2)).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(soon(a.get::<Count>("rust").output()).await, Ok(2));

    let trigger = "create table imports (id int);
        create function import() returns trigger language plpgsql as $$ begin
            perform handover.start('import/' || new.id, 'count', jsonb_build_object('steps', new.id)); return new; end $$;
        create trigger import after insert on imports for each row execute function import();
        insert into imports values (3)";
    server.execute(trigger).await;
    assert_eq!(soon(a.get::<Count>("import/3").output()).await, Ok(3));
    assert!(count.steps("never").is_empty());

    server.execute(r#"select handover.start('typo', 'count', '{"steps": "three"}'), handover.start('lost', 'cuont')"#).await;
    until_reason(&a, "typo", "failed").await;
    assert_eq!(until_reason(&a, "lost", "no_kind").await, "waits, and no node runs the kind cuont");
    server
        .execute(r#"select handover.start('typo', 'count', '{"steps": 3}', again => true)"#)
        .await;
    until("the mended task runs", async || count.numbers("typo") == [1, 2, 3]).await;
    a.run::<Count>("endless", Order::endless()).await.unwrap();
    count.goes_on("endless", 1).await;
    server.execute("select handover.cancel('endless')").await;
    assert_eq!(soon(a.get::<Count>("endless").output()).await, Err(OutputError::Cancelled));
    a.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn tasks_wait_for_room_their_time_and_their_limit_and_say_so() {
    let server = Server::new().await;
    let count = Count::default();
    let a = ready(count.builder("a", &server.url()).await.max_running(1), None).await;
    a.run::<Count>("first", Order::endless()).await.unwrap();
    assert!(matches!(a.run::<Count>("refused", Order::of(1)).await, Err(RunError::Full)));
    let enqueue = async |name, how| a.enqueue::<Count>(name, Order::of(1), how).await.unwrap();
    let low = enqueue("low", Enqueue::default()).await;
    enqueue("high", Enqueue::default().priority(1)).await;
    let dropped = enqueue("dropped", Enqueue::default().priority(2)).await;
    enqueue("tomorrow", Enqueue::default().priority(3).after(Duration::from_secs(86_400))).await;
    assert_eq!(
        until_reason(&a, "low", "waits_for_room").await,
        "waits for a node with capacity for count"
    );
    assert!(until_reason(&a, "tomorrow", "waits_for_time").await.contains("23 h"));
    low.pause().await.unwrap();
    until_reason(&a, "low", "paused").await;
    low.resume().await.unwrap();
    a.run::<Count>("low", Order::of(7)).await.expect("it joins, and keeps its place");
    dropped.cancel().await.unwrap();
    assert_eq!(soon(dropped.output()).await, Err(OutputError::Cancelled));
    a.task("first").cancel().await.unwrap();
    assert_eq!(soon(low.output()).await, Ok(1));
    let mut names: Vec<_> = count.all().into_iter().map(|stepped| stepped.name).collect();
    names.dedup();
    names.retain(|name| name != "first");
    assert_eq!(names, ["high", "low"]);

    let (asked, delay) = (Instant::now(), Duration::from_millis(300));
    soon(enqueue("soon", Enqueue::default().after(delay)).await.output()).await.unwrap();
    assert!(asked.elapsed() >= delay);

    let b = count.node("b", &server.url(), Some(&a)).await;
    for name in ["c/1", "c/2", "c/3"] {
        let how = Enqueue::default().limit("customer", 2).unwrap();
        b.enqueue::<Count>(name, Order::endless(), how).await.unwrap();
    }
    count.goes_on("c/2", 3).await;
    assert_eq!(
        until_reason(&a, "c/3", "waits_for_limit").await,
        "waits for one of the 2 slots of customer"
    );
    assert!(count.steps("c/3").is_empty());
    b.task("c/1").cancel().await.unwrap();
    count.goes_on("c/3", 1).await;
    tokio::join!(a.close(), b.close());
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn a_deploy_moves_a_running_task_into_the_store() {
    let server = Server::new().await;
    let count = Count::default();
    let refused = count.without_store("a").mode(Mode::External).start().await.unwrap_err();
    assert!(matches!(refused, StartError::Mode { .. }), "{refused}");
    let old = ready(count.without_store("old"), None).await;
    let refused = old.enqueue::<Count>("u", Order::of(1), Enqueue::default()).await.unwrap_err();
    assert!(matches!(refused, RunError::NoQueue(_)), "{refused}");
    old.run::<Count>("t", Order::endless()).await.unwrap();
    count.goes_on("t", 3).await;
    let new = count.node("new", &server.url(), Some(&old)).await;
    // There, back as in a rollback, and there again.
    for node in [&new, &old, &new] {
        soon(old.task("t").move_to(node.session().node.as_str())).await.unwrap();
        count.goes_on("t", 3).await;
    }
    old.leave().await.unwrap();
    new.leave().await.unwrap();
    let next = count.node("next", &server.url(), None).await;
    count.runs_on("t", &next).await;
    assert!(count.numbers("t").into_iter().zip(1..).all(|(step, nth)| step == nth));
    next.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_node_asks_once_a_second() {
    let server = Server::new().await;
    let (count, proxy) = (Count::default(), Proxy::to(server.port).await);
    let a = count.node("a", &proxy.url, None).await;
    for name in 0..20 {
        let order = Order { step_ms: 600_000, ..Order::of(1) };
        a.run::<Count>(name.to_string(), order).await.unwrap();
    }
    until("all are in their step", async || count.all().len() == 20).await;
    // The node reviews the sleepers once, two seconds after its start.
    sleep(Duration::from_secs(5)).await;
    let (before, begun) = (proxy.statements(), Instant::now());
    sleep(Duration::from_secs(4)).await;
    let asked = proxy.statements() - before;
    assert!((1..=begun.elapsed().as_secs() + 1).contains(&asked.into()), "{asked}");
    a.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn callers_that_wait_for_outputs_cost_no_statements_of_their_own() {
    let server = Server::new().await;
    let (count, proxy) = (Count::default(), Proxy::to(server.port).await);
    let a = count.node("a", &proxy.url, None).await;
    let mut waiters = tokio::task::JoinSet::new();
    for name in 0..200 {
        let later = Enqueue::default().after(Duration::from_secs(3600));
        let task = a.enqueue::<Count>(name.to_string(), Order::of(1), later).await.unwrap();
        waiters.spawn(async move { task.output().await });
    }
    let waited_for = "select count(*) from handover.tasks where waiters is not null";
    until("the store knows all waiters", async || server.number(waited_for).await == 200).await;
    // All waiters look again once, five seconds after the node's first poll.
    sleep(Duration::from_secs(8)).await;
    let (before, begun) = (proxy.statements(), Instant::now());
    // Long enough for callers that would poll every ten seconds.
    sleep(Duration::from_secs(12)).await;
    let asked = proxy.statements() - before;
    assert!(u64::from(asked) <= 2 * begun.elapsed().as_secs(), "{asked}");
    assert!(waiters.try_join_next().is_none());
    a.close().await;
}
