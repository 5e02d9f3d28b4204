//! Tasks that sleep as records of the store.

use super::connection::Connection;
use super::*;
use crate::link::LinkEvent;
use crate::node::control::Control;
use crate::node::tests::serving::plug::Plug;
use crate::rules::claim::{Claim, Phase};
use crate::rules::interface::Event;

#[tokio::test(start_paused = true)]
async fn a_long_sleeper_is_only_a_record_and_wakes_on_time_after_all_nodes_are_replaced() {
    let shop = Shop::new();
    let (a, b) = shop.pair().await;
    a.run::<Planned>("trial", sleeper(60)).await.unwrap();
    shop.until_asleep("trial").await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!((known(&a).await, known(&b).await), (0, 0));
    until_reason(&b, "trial", "sleeping").await;

    let joined = b.run::<Planned>("trial", sleeper(1)).await.unwrap();
    assert_eq!(known(&b).await, 0, "joining does not load the task");
    assert!(joined.run().is_some());
    let report = a.drain().await;
    assert_eq!((report.moved, report.released, report.parked), (0, 0, 0));
    a.leave().await.unwrap();
    b.close().await;

    let c = shop.node("c", None).await;
    c.get::<Planned>("trial").output().await.unwrap();
    assert_eq!(shop.begun("trial"), [0, 1]);
    let late = shop.gap("trial").checked_sub(Duration::from_secs(60)).expect("it woke early");
    assert!(late < Duration::from_secs(1), "{late:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn sleepers_wake_between_the_steps_of_tasks_that_never_free_their_slots() {
    let shop = Shop { max_running: 1, ..Shop::new() };
    let (a, b) = shop.pair().await;
    for name in (0..200).map(|n| format!("sleeper/{n}")) {
        a.enqueue::<Planned>(&name, sleeper(600), Enqueue::default()).await.unwrap();
        shop.until_asleep(&name).await;
    }
    let endless = Plan { steps: u32::MAX, work_s: 1, ..Plan::default() };
    for name in ["endless/a", "endless/b", "new"] {
        b.enqueue::<Planned>(name, endless.clone(), Enqueue::default()).await.unwrap();
    }
    sleep(Duration::from_secs(610)).await;
    for name in (0..200).map(|n| format!("sleeper/{n}")) {
        assert_eq!(shop.status(&name).await, Some(Status::Finished), "{name}");
        assert!(shop.gap(&name) < Duration::from_secs(605), "{name}: {:?}", shop.gap(&name));
    }
    assert_eq!(shop.begun("new"), [0; 0], "new work still waits for a slot");
}

#[tokio::test(start_paused = true)]
async fn a_handle_follows_its_run_through_several_sleeps() {
    let shop = Shop::new();
    let (a, _b) = shop.pair().await;
    let plan = Plan { steps: 4, text: "done".into(), copies: 1, ..sleeper(10) };
    let handle = a.run::<Planned>("drip", plan).await.unwrap();
    assert_eq!(handle.output().await.unwrap(), "done");
    assert_eq!(shop.begun("drip"), [0, 1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_call_wakes_a_sleeper_that_reads_messages_and_no_other() {
    let shop = Shop::new();
    let (a, b) = shop.pair().await;
    let listener = Plan { steps: 9, listens: true, ..sleeper(3600) };
    a.run::<Planned>("agent", listener).await.unwrap();
    a.run::<Planned>("deaf", sleeper(3600)).await.unwrap();
    for (step, node) in [(1, &b), (2, &a)] {
        shop.until_asleep("agent").await;
        let answer = node.get::<Planned>("agent").call::<(), u32>(Duration::from_secs(1), ()).await;
        assert_eq!(answer.unwrap(), step);
    }
    shop.until_asleep("agent").await;
    b.get::<Planned>("agent").call::<(), u32>(Duration::from_secs(1), ()).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    assert_eq!(shop.begun("agent"), [0, 1, 2, 3]);

    let unheard = b.get::<Planned>("deaf").call::<(), u32>(Duration::from_secs(3), ()).await;
    assert!(unheard.is_err());
    assert_eq!(shop.begun("deaf"), [0]);
}

#[tokio::test(start_paused = true)]
async fn a_task_that_backs_off_in_the_store_keeps_its_attempts_and_needs_the_operator() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    let plan = Plan { fails: Some(Failure::Retryable), ..Plan::default() };
    let handle = a.run::<Planned>("hook", plan).await.unwrap();
    shop.until_asleep("hook").await;
    let why = a.task("hook").why().await.unwrap();
    assert!(why.text.contains("attempt 1 failed: the supplier is down"), "{why:?}");
    assert_eq!(a.overview().await.unwrap().needs_you, 1);
    let Err(OutputError::Failed(error)) = handle.output().await else { panic!("it did not fail") };
    assert!(error.contains("attempt 3"), "{error}");
    assert_eq!(shop.begun("hook"), [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_sleeper_keeps_its_place_in_its_limit() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    let how = || Enqueue::default().limit("customer", 1).unwrap();
    a.enqueue::<Planned>("first", sleeper(20), how()).await.unwrap();
    let second = a.enqueue::<Planned>("second", Plan::default(), how()).await.unwrap();
    shop.until_asleep("first").await;
    until_reason(&a, "second", "waits_for_limit").await;
    second.output().await.unwrap();
    assert_eq!(shop.begun("first"), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_paused_sleeper_waits_for_resume_and_then_for_the_rest_of_its_sleep() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    for name in ["early", "late"] {
        a.run::<Planned>(name, sleeper(40)).await.unwrap();
        shop.until_asleep(name).await;
        a.task(name).pause().await.unwrap();
        until_reason(&a, name, "paused").await;
    }
    a.task("early").resume().await.unwrap();
    sleep(Duration::from_secs(60)).await;
    assert!(shop.gap("early") >= Duration::from_secs(40));
    assert_eq!(shop.begun("late"), [0]);
    a.task("late").resume().await.unwrap();
    timeout(SOON, a.get::<Planned>("late").output()).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_task_that_fell_asleep_after_a_move_stays_asleep_when_a_node_joins() {
    let shop = Shop::new();
    let (a, b) = shop.pair().await;
    let plan = Plan { steps: 3, work_s: 2, ..sleeper(3600) };
    let nodes = Nodes::all().only(["a", "b"]).unwrap();
    b.cordon().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    a.run_on::<Planned>("moved", plan, nodes).await.unwrap();
    b.uncordon().await.unwrap();
    sleep(Duration::from_millis(500)).await;
    a.close().await;
    sleep(Duration::from_secs(10)).await;
    let c = shop.node("c", Some(&b)).await;
    sleep(Duration::from_secs(20)).await;
    assert_eq!(shop.begun("moved"), [0, 0], "the crash repeats the first step, and nothing else");
    let why = c.task("moved").why().await.unwrap();
    assert!(!why.needs_you, "{why:?}");
}

#[tokio::test(start_paused = true)]
async fn sleeper_wakes_on_a_node_that_joined_as_it_fell_asleep() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    a.run::<Planned>("t", sleeper(15)).await.unwrap();
    shop.until_asleep("t").await;
    let b = shop.node("b", Some(&a)).await;
    a.cordon().await.unwrap();
    until("it wakes", || shop.begun("t") == [0, 1]).await;
    tokio::join!(a.close(), b.close());
}

#[tokio::test(start_paused = true)]
async fn name_runs_again_on_a_node_that_joined_as_its_last_run_fell_asleep() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    a.run::<Planned>("t", sleeper(3600)).await.unwrap();
    shop.until_asleep("t").await;
    let b = shop.node("b", Some(&a)).await;
    a.cordon().await.unwrap();
    a.task("t").cancel().await.unwrap();
    a.enqueue::<Planned>("t", sleeper(3600), Enqueue::default().again()).await.unwrap();
    until("it runs again", || shop.begun("t") == [0, 0]).await;
    tokio::join!(a.close(), b.close());
}

/// A stalled node reads a claim from a link that broke before the claim's tombstone was sent.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn claim_that_gossip_never_retracts_delays_no_sleeper_and_no_later_run() {
    for (runs_again, steps) in [(false, [0, 1]), (true, [0, 0])] {
        let shop = Shop::new();
        let a = shop.node("a", None).await;
        // This task keeps the session's watermark below the next claim.
        a.run::<Planned>("long", Plan { steps: 1, work_s: 3600, ..Plan::default() }).await.unwrap();
        let task = a.run::<Planned>("t", Plan { work_s: 2, ..sleeper(20) }).await.unwrap();
        let name = Name::new("t").unwrap();
        let of = name.clone();
        let claim = a
            .local()
            .read(move |it| it.machine().own_task(&of).map(|own| own.claim().clone()))
            .await
            .unwrap();
        shop.until_asleep("t").await;
        sleep(Duration::from_secs(3)).await;
        a.cordon().await.unwrap();
        let b = shop.node("b", Some(&a)).await;
        let stale = Event::Claims { of: a.session().clone(), changes: vec![(name, claim)] };
        b.local().read(|it| Control::behind(it).unwrap().feed(stale)).await.unwrap();
        until("b believes the claim", || b.whereis("t").is_some()).await;
        if runs_again {
            task.cancel().await.unwrap();
            a.enqueue::<Planned>("t", sleeper(3600), Enqueue::default().again()).await.unwrap();
        }
        sleep(Duration::from_secs(22)).await;
        assert_eq!(shop.begun("t"), steps);
    }
}

#[tokio::test(start_paused = true)]
async fn woken_task_continues_soon_after_losing_to_the_claim_from_before_its_sleep() {
    lose_to_stale_claim(|stale, woken| stale.run.number = woken.run.number + 1).await;
}

#[tokio::test(start_paused = true)]
async fn woken_task_continues_soon_after_yielding_to_a_stale_claim_with_a_higher_epoch() {
    lose_to_stale_claim(|stale, woken| (stale.run, stale.epoch) = (woken.run, woken.epoch.next()))
        .await;
}

/// `raise` puts the claim from before a task's sleep above that of the woken task.
async fn lose_to_stale_claim(raise: fn(&mut Claim, Entry)) {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    a.run::<Planned>("long", Plan { steps: 1, work_s: 3600, ..Plan::default() }).await.unwrap();
    let task = a.run::<Planned>("t", Plan { work_s: 5, ..sleeper(15) }).await.unwrap();
    let name = Name::new("t").unwrap();
    let of = name.clone();
    let claim = a.local().read(move |it| it.machine().own_task(&of).map(|own| own.claim().clone()));
    let mut claim = claim.await.unwrap().unwrap();
    shop.until_asleep("t").await;
    sleep(Duration::from_secs(3)).await;
    a.cordon().await.unwrap();
    let b = shop.node("b", Some(&a)).await;
    until("it wakes", || shop.begun("t") == [0, 1]).await;

    // As a partition heals, gossip shows that claim for a moment.
    raise(&mut claim, b.whereis("t").unwrap());
    for claim in [Some(claim), None] {
        let event = Event::Claims { of: a.session().clone(), changes: vec![(name.clone(), claim)] };
        b.local().read(|it| Control::behind(it).unwrap().feed(event)).await.unwrap();
        sleep(Duration::from_secs(2)).await;
    }
    sleep(Duration::from_secs(10)).await;
    assert_eq!(shop.begun("t"), [0, 1, 1]);
    timeout(SOON, task.output()).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn call_that_waits_for_a_queued_task_reads_its_row_less_and_less_often() {
    let shop = Shop::new();
    let connection = Connection::to(&shop.store);
    let a = shop.node_with("a", None, connection.clone()).await;
    a.cordon().await.unwrap();
    let task = a.enqueue::<Planned>("t", sleeper(1), Enqueue::default()).await.unwrap();
    let _call = tokio::spawn(async move { task.call::<(), u32>(HOUR, ()).await });
    sleep(Duration::from_secs(20)).await;
    connection.describes.store(0, Ordering::Relaxed);
    sleep(Duration::from_secs(20)).await;
    let reads = connection.describes.load(Ordering::Relaxed);
    assert!((1..=6).contains(&reads), "{reads} reads in 20 s");
}

#[tokio::test(start_paused = true)]
async fn claim_of_an_ended_run_is_dropped_when_its_link_comes_back() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    a.run::<Planned>("long", Plan { steps: 1, work_s: 3600, ..Plan::default() }).await.unwrap();
    let task =
        a.run::<Planned>("t", Plan { steps: 1, work_s: 2, ..Plan::default() }).await.unwrap();
    let name = Name::new("t").unwrap();
    let of = name.clone();
    let claim = a.local().read(move |it| it.machine().own_task(&of).map(|own| own.claim().clone()));
    let claim = claim.await.unwrap();
    task.output().await.unwrap();
    sleep(Duration::from_secs(10)).await;
    let b = shop.node("b", Some(&a)).await;
    let stale = Event::Claims { of: a.session().clone(), changes: vec![(name, claim)] };
    b.local().read(|it| Control::behind(it).unwrap().feed(stale)).await.unwrap();
    until("b believes the claim", || b.whereis("t").is_some_and(|it| it.is_active())).await;
    let session = a.session().clone();
    let down = LinkEvent::Down { session: session.clone(), refused: false };
    for event in [down, LinkEvent::Up { session, address: None }] {
        b.local().read(|it| Control::behind(it).unwrap().on_link(event)).await.unwrap();
    }
    sleep(Duration::from_secs(5)).await;
    assert_eq!((b.whereis("t"), b.whereis("long").is_some()), (None, true));
}

/// The store wakes the task again, on a node that then takes the running claim for a stale one.
#[tokio::test(start_paused = true)]
async fn woken_task_stays_known_although_a_failover_has_lost_its_wake() {
    let shop = Shop::new();
    let connection = Connection::to(&shop.store);
    let a = shop.node_with("a", None, connection.clone()).await;
    a.run::<Planned>("t", Plan { work_s: 25, ..sleeper(15) }).await.unwrap();
    shop.until_asleep("t").await;
    let standby = shop.store.standby();
    until("it wakes", || shop.begun("t") == [0, 1]).await;
    a.cordon().await.unwrap();
    let b = shop.node("b", Some(&a)).await;
    // A long step changes its claim once, which would show the claim to `b` again.
    sleep(Duration::from_secs(8)).await;
    connection.set_broken(true);
    shop.store.fail_over(&standby);
    shop.until("t", |status| *status == Status::Active).await;
    // Otherwise `b` fetches the run again, and learns of the claim when it offers the run.
    b.cordon().await.unwrap();
    connection.set_broken(false);
    sleep(Duration::from_secs(5)).await;
    let owner = b.whereis("t").filter(Entry::is_active).map(|it| it.session);
    assert_eq!(owner.as_ref(), Some(a.session()));
    assert_eq!(shop.begun("t"), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn pause_from_a_departed_node_does_not_stop_a_resumed_sleeper_on_a_new_node() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    let task = a.run::<Planned>("t", Plan { work_s: 2, ..sleeper(15) }).await.unwrap();
    let b = shop.node("b", Some(&a)).await;
    b.task("t").pause().await.unwrap();
    until_reason(&a, "t", "paused").await;
    b.leave().await.unwrap();
    task.resume().await.unwrap();
    shop.until_asleep("t").await;
    sleep(Duration::from_secs(2)).await;
    let c = shop.node("c", Some(&a)).await;
    a.cordon().await.unwrap();
    until("it wakes", || shop.begun("t").contains(&1)).await;
    tokio::join!(a.close(), c.close());
}

/// Each node of a rollout learns from gossip that the first node had the task.
async fn moved_sleeper_leaves_memory(crashes: bool) {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    a.run::<Planned>("t", Plan { steps: 3, work_s: 3, ..sleeper(40) }).await.unwrap();
    let mut last = shop.node("b", Some(&a)).await;
    sleep(Duration::from_secs(1)).await;
    match crashes {
        true => a.close().await,
        false => a.leave().await.unwrap(),
    }
    sleep(Duration::from_secs(10)).await;
    let (asleep, steps) = (shop.status("t").await, shop.begun("t").len());
    assert!(matches!(asleep, Some(Status::Sleeping(_))), "{asleep:?}");
    for id in ["c", "d"] {
        let next = shop.node(id, Some(&last)).await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!((known(&last).await, known(&next).await), (0, 0), "beside {id}");
        std::mem::replace(&mut last, next).leave().await.unwrap();
    }
    assert_eq!(shop.status("t").await, asleep);
    sleep(Duration::from_secs(40)).await;
    assert_eq!(shop.begun("t").len(), steps + 1);
    assert!(shop.gap("t") < Duration::from_secs(44), "{:?}", shop.gap("t"));
}

#[tokio::test(start_paused = true)]
async fn sleeper_that_a_deploy_has_moved_leaves_memory() {
    moved_sleeper_leaves_memory(false).await;
}

#[tokio::test(start_paused = true)]
async fn sleeper_that_a_crash_has_moved_leaves_memory() {
    moved_sleeper_leaves_memory(true).await;
}

#[tokio::test(start_paused = true)]
async fn call_reaches_a_sleeper_whose_only_copy_in_gossip_was_superseded() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    let plan = Plan { listens: true, work_s: 1, ..sleeper(3600) };
    a.run::<Planned>("t", plan).await.unwrap();
    let name = Name::new("t").unwrap();
    let of = name.clone();
    let claim = a.local().read(move |it| it.machine().own_task(&of).map(|own| own.claim().clone()));
    let mut claim = claim.await.unwrap().unwrap();
    shop.until_asleep("t").await;
    sleep(Duration::from_secs(3)).await;
    a.cordon().await.unwrap();
    let b = shop.node("b", Some(&a)).await;
    // A new node asks the store anyway, until it has seen that it has a link to every session.
    sleep(Duration::from_secs(10)).await;

    claim.phase = Phase::Superseded;
    let event = Event::Claims { of: a.session().clone(), changes: vec![(name, Some(claim))] };
    b.local().read(|it| Control::behind(it).unwrap().feed(event)).await.unwrap();
    let task = b.get::<Planned>("t");
    until("gossip shows only that copy", || task.state() == Some(TaskState::Superseded)).await;
    assert_eq!(task.call::<(), u32>(SOON, ()).await.unwrap(), 1);
}

/// The node on standby claims the task under the sleep's epoch, and gets the row after that sleep.
#[tokio::test(start_paused = true)]
async fn task_that_was_on_standby_during_a_sleep_is_known_after_the_partition() {
    let (shop, plug) = (Shop::new(), Plug::default());
    let task = Planned { steps: shop.steps.clone(), is_fixed: false };
    let a = builder("a", seeds_of(None), Arc::default()).revision(shop.revision).task(task);
    let a = ready(a.store(shop.store.clone()).network(Arc::new(plug.clone()))).await;
    let b = shop.node("b", Some(&a)).await;
    a.wait_for(2).await.unwrap();
    b.cordon().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    a.run::<Planned>("t", Plan { work_s: 20, ..sleeper(10) }).await.unwrap();
    b.uncordon().await.unwrap();
    a.task("t").pause().await.unwrap();
    sleep(Duration::from_secs(35)).await;
    // The resume on `a` and the takeover by `b` raise the epoch alike.
    plug.set_cut(true);
    for node in [&a, &b] {
        node.task("t").resume().await.unwrap();
    }
    shop.until_asleep("t").await;
    sleep(Duration::from_secs(4)).await;
    plug.set_cut(false);
    sleep(Duration::from_secs(15)).await;
    assert_eq!(shop.begun("t"), [0, 0, 1], "the pause has dropped the first step");
    let owner = a.whereis("t").filter(Entry::is_active).map(|it| it.session);
    assert_eq!(owner.as_ref(), Some(b.session()));
}
