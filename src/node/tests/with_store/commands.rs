//! Commands and starts have one answer, whatever gossip remembers.

use std::sync::atomic::Ordering;

use super::connection::Connection;
use super::*;
use crate::inspect::{BulkCommand, TaskQuery};
use crate::node::control::Control;
use crate::rules::interface::Event;
use crate::store::{Action, Change, Command, End, Write};

impl Shop {
    /// Cancels a run in the store alone, as `handover.cancel` does.
    async fn cancel(&self, name: &str) {
        let name = Name::new(name).unwrap();
        let run = self.store.describe(&name).await.unwrap().unwrap().run;
        let change =
            Change::End { held: None, end: End::Cancelled, checkpoint: None, retention: HOUR };
        self.store.write("user", "", &[Write { name, run, change }]).await.unwrap();
    }
}

fn endless() -> Plan {
    Plan { work_s: 3600, ..Plan::default() }
}

#[tokio::test(start_paused = true)]
async fn a_failed_task_needs_the_operator_and_is_retried_from_its_state_after_a_restart() {
    let mut shop = Shop::new();
    let old = shop.node("old", None).await;
    let plan = Plan { fails: Some(Failure::Fatal), ..sleeper(0) };
    old.run::<Planned>("bill", plan).await.unwrap().output().await.unwrap_err();
    old.leave().await.unwrap();

    shop.is_fixed = true;
    let new = shop.node("new", None).await;
    let overview = new.overview().await.unwrap();
    assert_eq!(overview.summary, "1 task: 1 failed; 1 NEEDS YOU");
    assert_eq!(overview.troubles[0].why.command.as_deref(), Some("handover retry bill"));
    let handle = new.get::<Planned>("bill");
    handle.retry().await.unwrap();
    handle.output().await.unwrap();
    assert_eq!(shop.begun("bill"), [0, 1, 1]);
    assert_eq!(handle.retry().await.unwrap_err(), HandleError::Ended);
}

#[tokio::test(start_paused = true)]
async fn a_long_step_ends_although_the_poll_that_reported_its_cancel_was_lost() {
    let shop = Shop::new();
    let connection = Connection::to(&shop.store);
    let node = shop.node_with("a", None, connection.clone()).await;
    node.run::<Planned>("t", endless()).await.unwrap();
    sleep(Duration::from_millis(2300)).await;
    connection.loses_cancel.store(true, Ordering::Relaxed);
    shop.cancel("t").await;
    sleep(Duration::from_secs(3)).await;
    assert!(!connection.loses_cancel.load(Ordering::Relaxed));
    assert_eq!(node.whereis("t").unwrap().state, TaskState::Cancelled);
}

#[tokio::test(start_paused = true)]
async fn a_retry_right_after_the_failure_runs_again_each_time() {
    let shop = Shop::new();
    let (a, b) = shop.pair().await;
    let plan = Plan { fails: Some(Failure::Fatal), ..Plan::default() };
    let handle = a.run::<Planned>("bill", plan).await.unwrap();
    for (attempts, node) in [(1, &a), (2, &b), (3, &a), (4, &b)] {
        timeout(Duration::from_secs(3), handle.output()).await.unwrap().unwrap_err();
        assert_eq!(shop.begun("bill").len(), attempts);
        node.get::<Planned>("bill").retry().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_node_that_has_missed_a_retry_continues_the_run_after_a_sleep_or_a_crash() {
    for sleeps in [true, false] {
        let shop = Shop::new();
        let stale = shop.node("stale", None).await;
        let plan = Plan { work_s: 5, fails: Some(Failure::Retryable), ..Plan::default() };
        stale.run::<Planned>("bill", plan).await.unwrap().output().await.unwrap_err();
        stale.cordon().await.unwrap();

        // As in a partition, this node shares only the store.
        let other = shop.node("other", None).await;
        other.get::<Planned>("bill").retry().await.unwrap();
        until("the retry has begun", || shop.begun("bill").len() == 4).await;
        if sleeps {
            shop.until_asleep("bill").await;
        }
        other.close().await;
        stale.uncordon().await.unwrap();
        sleep(Duration::from_secs(70)).await;
        assert!(shop.begun("bill").len() > 4, "{sleeps}: {:?}", shop.status("bill").await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancel_in_the_store_reaches_a_waiting_parent_and_its_children_within_a_second() {
    for child in [endless(), sleeper(3600), sleeper(9)] {
        let shop = Shop::new();
        let (a, b) = shop.pair().await;
        let parent = a.run::<Planned>("import", Plan { children: 3, ..child }).await.unwrap();
        until("the children run", || shop.steps.lock().unwrap().len() == 4).await;
        sleep(Duration::from_secs(1)).await;
        shop.cancel("import").await;
        sleep(Duration::from_secs(1)).await;
        for node in [&a, &b] {
            assert_eq!(
                node.local()
                    .read(|it| Control::behind(it).unwrap().runner.running())
                    .await
                    .unwrap(),
                0
            );
        }
        assert_eq!(parent.output().await.unwrap_err(), OutputError::Cancelled);
        assert_eq!(b.overview().await.unwrap().tasks["cancelled"], 4);
        a.close().await;
        b.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_start_after_a_cancel_waits_only_until_the_old_step_is_dropped() {
    let shop = Shop::new();
    let (a, b) = shop.pair().await;
    let cases = [("rerun", true), ("enqueue", true), ("rerun", false), ("enqueue", false)];
    for (number, (start, in_store)) in cases.into_iter().enumerate() {
        let name = format!("sync/{number}");
        a.run::<Planned>(&name, endless()).await.unwrap();
        until("it runs", || shop.begun(&name) == [0]).await;
        match in_store {
            true => shop.cancel(&name).await,
            false => b.task(&name).cancel().await.unwrap(),
        }
        let began = Instant::now();
        let next = match start {
            "rerun" => b.rerun::<Planned>(&name, Plan::default()).await,
            _ => b.enqueue::<Planned>(&name, Plan::default(), Enqueue::default().again()).await,
        };
        timeout(SOON, next.unwrap().output()).await.unwrap().unwrap();
        let grace = if in_store { Duration::ZERO } else { timing().stop_grace };
        assert!(began.elapsed() < grace + Duration::from_millis(1500), "{start} {in_store}");
    }
}

#[tokio::test(start_paused = true)]
async fn follow_ups_of_a_running_task_become_one_run_with_the_last_args() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    let plan = |text: &str| Plan { work_s: 5, text: text.into(), copies: 1, ..Plan::default() };
    let how = || Enqueue::default().follow_up();
    a.enqueue::<Planned>("index", plan("first"), how()).await.unwrap();
    until("it runs", || shop.begun("index") == [0]).await;
    let second = a.enqueue::<Planned>("index", plan("second"), how()).await.unwrap();
    a.enqueue::<Planned>("index", plan("third"), how()).await.unwrap();
    assert_eq!(timeout(SOON, second.output()).await.unwrap().unwrap(), "third");
    assert_eq!(shop.begun("index"), [0, 0]);
    assert!(shop.gap("index") >= Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn a_poison_task_of_the_store_is_quarantined_until_resumed() {
    let shop = Shop::new();
    let old = shop.node("old", None).await;
    let run = old.run::<Planned>("poison", sleeper(5)).await.unwrap().run().unwrap().uuid;
    until("it runs", || shop.begun("poison") == [0]).await;
    old.leave().await.unwrap();
    let action = Action::Quarantine("five processes died".into());
    shop.store
        .apply("old", &[Command::new(Name::new("poison").unwrap(), run, action)])
        .await
        .unwrap();

    let new = shop.node("new", None).await;
    sleep(Duration::from_secs(20)).await;
    assert_eq!(new.whereis("poison").unwrap().state, TaskState::Quarantined);
    let overview = new.overview().await.unwrap();
    assert_eq!((overview.tasks["quarantined"], overview.needs_you), (1, 1));
    assert!(overview.troubles[0].why.text.contains("five processes died"), "{overview:?}");
    assert_eq!(shop.begun("poison"), [0]);
    new.task("poison").resume().await.unwrap();
    timeout(SOON, new.get::<Planned>("poison").output()).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_ended_run_leaves_the_nodes_and_is_still_joined() {
    let shop = Shop::new();
    let (a, b) = shop.pair().await;
    let plan = Plan { text: "once".into(), copies: 1, ..Plan::default() };
    a.run::<Planned>("mail", plan).await.unwrap().output().await.unwrap();
    sleep(Duration::from_secs(5)).await;
    assert_eq!((known(&a).await, known(&b).await), (0, 0));
    let c = shop.node("c", Some(&a)).await;
    let joined = c.run::<Planned>("mail", Plan::default()).await.unwrap();
    assert_eq!(joined.state(), Some(TaskState::Finished));
    assert_eq!(joined.output().await.unwrap(), "once");
    assert_eq!(c.task("mail").pause().await.unwrap_err(), HandleError::Ended);
    assert_eq!(shop.begun("mail"), [0]);
}

/// As an import switches to the store, gossip can show a paused task without its row.
#[tokio::test(start_paused = true)]
async fn resume_by_filter_counts_a_task_once_whose_row_is_not_in_gossip_yet() {
    let shop = Shop::new();
    let mut slow = Connection::to(&shop.store);
    slow.poll_delay = Duration::from_millis(300);
    let a = shop.node_with("a", None, slow).await;
    let task = a.run::<Planned>("t", Plan { work_s: 1, ..sleeper(5) }).await.unwrap();
    let b = shop.node("b", Some(&a)).await;
    task.pause().await.unwrap();
    until_reason(&b, "t", "paused").await;
    sleep(Duration::from_secs(3)).await;
    let name = Name::new("t").unwrap();
    let of = name.clone();
    let claim = a.local().read(move |it| it.machine().own_task(&of).map(|own| own.claim().clone()));
    let mut claim = claim.await.unwrap().unwrap();
    claim.terms.mode = crate::Mode::Available;
    for claim in [None, Some(claim)] {
        let event = Event::Claims { of: a.session().clone(), changes: vec![(name.clone(), claim)] };
        b.local().read(|it| Control::behind(it).unwrap().feed(event)).await.unwrap();
    }
    until("b has the claim", || b.whereis("t").is_some_and(|it| !it.in_store)).await;
    assert_eq!(b.bulk(BulkCommand::Resume, &TaskQuery::default()).await.unwrap().changed, 1);
    timeout(SOON, task.output()).await.unwrap().unwrap();
}
