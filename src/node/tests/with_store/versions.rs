//! A pause, resume or cancel that was accepted takes effect, whichever stage it meets.

use super::connection::Connection;
use super::*;
use crate::controls::Target;
use crate::inspect::{BulkCommand, TaskQuery};
use crate::store::{End, Write};

const SECOND: Duration = Duration::from_secs(1);

/// Begins a step every second.
fn busy() -> Plan {
    Plan { steps: u32::MAX, work_s: 1, ..Plan::default() }
}

impl Shop {
    /// Whether a busy task begins steps, once its current step has had the time to end.
    async fn is_stepping(&self, name: &str) -> bool {
        sleep(SECOND * 3).await;
        let before = self.begun(name).len();
        sleep(SECOND * 3).await;
        self.begun(name).len() > before
    }

    /// Two linked nodes, each with its connection. The first runs the busy task `t`.
    async fn connected_pair(&self) -> [(Node, Connection); 2] {
        let [of_a, of_b] = [Connection::to(&self.store), Connection::to(&self.store)];
        let a = self.node_with("a", None, of_a.clone()).await;
        a.run::<Planned>("t", busy()).await.unwrap();
        let b = self.node_with("b", Some(&a), of_b.clone()).await;
        a.wait_for(2).await.unwrap();
        sleep(SECOND * 2).await;
        [(a, of_a), (b, of_b)]
    }
}

#[tokio::test(start_paused = true)]
async fn commands_from_a_node_that_shares_only_the_store_reach_a_running_task() {
    let shop = Shop::new();
    let worker = shop.node("worker", None).await;
    worker.run::<Planned>("t", busy()).await.unwrap();
    let web = shop.node("web", None).await;
    web.cordon().await.unwrap();
    web.task("t").pause().await.unwrap();
    assert!(!shop.is_stepping("t").await);
    web.task("t").resume().await.unwrap();
    assert!(shop.is_stepping("t").await);
    let all = TaskQuery::default();
    for (command, steps) in [(BulkCommand::Pause, false), (BulkCommand::Resume, true)] {
        assert_eq!(web.bulk_preview(command, &all).await.unwrap().total, 1, "{command:?}");
        assert_eq!(web.bulk(command, &all).await.unwrap().changed, 1, "{command:?}");
        assert_eq!(shop.is_stepping("t").await, steps, "{command:?}");
    }
    web.task("t").cancel().await.unwrap();
    assert_eq!(web.task("t").resume().await, Err(HandleError::Cancelled));
    assert!(!shop.is_stepping("t").await);
    assert_eq!(shop.status("t").await, Some(Status::Cancelled));
}

/// Starts sleepers that wake 2 ms apart, and returns as the middle one wakes.
async fn until_half_awake(shop: &Shop, node: &Node, paused: bool) -> Vec<String> {
    let names: Vec<_> = (0..20).map(|number| format!("t/{number}")).collect();
    let began = Instant::now();
    for (number, name) in (0..).zip(&names) {
        tokio::time::sleep_until(began + Duration::from_millis(2) * number).await;
        let plan = Plan { steps: 3, ..sleeper(12) };
        node.enqueue::<Planned>(name, plan, Enqueue::default()).await.unwrap();
    }
    for name in &names {
        shop.until_asleep(name).await;
    }
    if paused {
        node.bulk(BulkCommand::Pause, &TaskQuery::default()).await.unwrap();
    }
    let middle = shop.steps.lock().unwrap()[10].2;
    tokio::time::sleep_until(middle + SECOND * 12).await;
    names
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_command_by_filter_counts_and_stops_each_task_that_is_waking() {
    for command in [BulkCommand::Cancel, BulkCommand::Pause] {
        let shop = Shop::new();
        let (a, b) = shop.pair().await;
        let names = until_half_awake(&shop, &a, false).await;
        let done = b.bulk(command, &TaskQuery::default()).await.unwrap();
        assert_eq!((done.changed, done.failed), (names.len(), 0), "{command:?}");
        sleep(SECOND * 15).await;
        assert!(names.iter().all(|name| !shop.begun(name).contains(&2)), "{command:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_resume_is_not_lost_as_a_paused_sleeper_comes_due() {
    let shop = Shop::new();
    let (a, b) = shop.pair().await;
    let names = until_half_awake(&shop, &a, true).await;
    let resumes = names.iter().map(async |name| b.task(name).resume().await.unwrap());
    futures_util::future::join_all(resumes).await;
    sleep(SECOND * 3).await;
    assert!(names.iter().all(|name| shop.begun(name) == [0, 1]));
}

#[tokio::test(start_paused = true)]
async fn a_queued_task_is_paused_and_resumed() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    let task =
        a.enqueue::<Planned>("t", busy(), Enqueue::default().after(SECOND * 2)).await.unwrap();
    task.pause().await.unwrap();
    assert!(!shop.is_stepping("t").await);
    until_reason(&a, "t", "paused").await;
    task.resume().await.unwrap();
    assert!(shop.is_stepping("t").await);
}

#[tokio::test(start_paused = true)]
async fn a_cancel_by_filter_ends_a_paused_task_on_a_node_that_has_long_been_full() {
    let shop = Shop { max_running: 1, ..Shop::new() };
    let a = shop.node("a", None).await;
    let paused = a.run::<Planned>("t", busy()).await.unwrap();
    paused.pause().await.unwrap();
    let long = Plan { work_s: 3600, ..busy() };
    a.enqueue::<Planned>("long", long, Enqueue::default()).await.unwrap();
    sleep(SECOND * 70).await;
    let query = TaskQuery { prefix: "t".into(), ..TaskQuery::default() };
    assert_eq!(a.bulk(BulkCommand::Cancel, &query).await.unwrap().changed, 1);
    sleep(SECOND * 2).await;
    assert_eq!(paused.state(), Some(TaskState::Cancelled));
}

#[tokio::test(start_paused = true)]
async fn a_command_during_an_outage_reaches_a_running_task_and_later_its_row() {
    let shop = Shop::new();
    let [(_a, of_a), (b, of_b)] = shop.connected_pair().await;
    let set_broken = |it| [&of_a, &of_b].map(|connection| connection.set_broken(it));
    set_broken(true);
    b.task("t").pause().await.unwrap();
    assert!(!shop.is_stepping("t").await);
    set_broken(false);
    shop.until("t", |status| *status == Status::Paused).await;
    set_broken(true);
    b.task("t").resume().await.unwrap();
    set_broken(false);
    assert!(shop.is_stepping("t").await);
    assert_eq!(shop.status("t").await, Some(Status::Active));
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_was_paused_during_an_outage_learns_that_its_run_has_failed() {
    let shop = Shop::new();
    let [(_a, of_a), (b, of_b)] = shop.connected_pair().await;
    let set_broken = |it| [&of_a, &of_b].map(|connection| connection.set_broken(it));
    set_broken(true);
    b.task("t").pause().await.unwrap();
    assert!(!shop.is_stepping("t").await);
    // As if an earlier owner had written its failure, and died before gossip reported it.
    shop.store.fail_over(&shop.store.standby());
    let name = Name::new("t").unwrap();
    let run = shop.store.describe(&name).await.unwrap().unwrap().run;
    let change = shared::records::ended(End::Failed("a bug".into()), HOUR);
    shop.store.write("dead", "", &[Write { name, run, change }]).await.unwrap();
    set_broken(false);
    sleep(SECOND * 5).await;
    assert_eq!(b.get::<Planned>("t").state(), Some(TaskState::Failed));
}

#[tokio::test(start_paused = true)]
async fn a_cancel_during_an_outage_outlasts_a_failure() {
    // The step fails at 4 s. The cancel comes before or after that, from the owner or from its peer.
    let cases = [(3, false, true), (5, false, true), (5, true, true), (3, true, false)];
    for case @ (cancel_at_s, is_from_peer, is_owner_cut_off) in cases {
        let shop = Shop { stop_grace: SECOND * 10, ..Shop::new() };
        let [(a, of_a), (b, of_b)] = shop.connected_pair().await;
        b.cordon().await.unwrap();
        let plan = Plan { work_s: 4, fails: Some(Failure::Fatal), ..Plan::default() };
        let task = a.run::<Planned>("failing", plan).await.unwrap();
        sleep(SECOND).await;
        of_a.set_broken(is_owner_cut_off);
        of_b.set_broken(true);
        sleep(SECOND * (cancel_at_s - 1)).await;
        if is_from_peer { &b } else { &a }.task("failing").cancel().await.unwrap();
        sleep(SECOND * (5 - cancel_at_s)).await;
        of_a.set_broken(false);
        sleep(SECOND * 5).await;
        of_b.set_broken(false);
        sleep(SECOND * 5).await;
        assert_eq!(shop.status("failing").await, Some(Status::Cancelled), "{case:?}");
        assert_eq!(task.state(), Some(TaskState::Cancelled), "{case:?}");
        let retried = b.bulk(BulkCommand::Retry, &TaskQuery::default()).await.unwrap();
        assert_eq!(retried.changed, 0, "{case:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_later_command_wins_between_the_row_and_an_outage() {
    for is_row_later in [true, false] {
        let shop = Shop::new();
        let [(_a, of_a), (b, of_b)] = shop.connected_pair().await;
        let web = shop.node("web", None).await;
        web.cordon().await.unwrap();
        let set_broken = |it| [&of_a, &of_b].map(|connection| connection.set_broken(it));
        set_broken(true);
        let (first, second) = if is_row_later { (&b, &web) } else { (&web, &b) };
        first.task("t").pause().await.unwrap();
        sleep(SECOND).await;
        second.task("t").resume().await.unwrap();
        set_broken(false);
        assert!(shop.is_stepping("t").await, "{is_row_later}");
        assert_eq!(shop.status("t").await, Some(Status::Active), "{is_row_later}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_from_a_node_that_has_just_started_wins_over_an_earlier_one_in_an_outage() {
    let shop = Shop::new();
    let [(_a, of_a), (b, of_b)] = shop.connected_pair().await;
    let set_broken = |it| [&of_a, &of_b].map(|connection| connection.set_broken(it));
    set_broken(true);
    b.task("t").pause().await.unwrap();
    let mut slow = Connection::to(&shop.store);
    slow.poll_delay = SECOND * 3;
    let web = builder("web", seeds_of(None), Arc::default()).store(slow).start().await.unwrap();
    web.task("t").resume().await.unwrap();
    set_broken(false);
    assert!(shop.is_stepping("t").await);
}

#[tokio::test(start_paused = true)]
async fn a_command_in_an_outage_wins_over_a_write_to_the_row_just_before_it() {
    let shop = Shop::new();
    let mut slow = Connection::to(&shop.store);
    slow.poll_delay = SECOND / 2;
    let worker = shop.node_with("worker", None, slow.clone()).await;
    worker.run::<Planned>("t", busy()).await.unwrap();
    let web = shop.node("web", None).await;
    web.cordon().await.unwrap();
    slow.set_broken(true);
    sleep(SECOND * 2).await;
    web.task("t").pause().await.unwrap();
    worker.task("t").resume().await.unwrap();
    slow.set_broken(false);
    assert!(shop.is_stepping("t").await);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_command_by_filter_undoes_a_command_that_its_row_still_lacks() {
    for (command, steps) in [(BulkCommand::Resume, true), (BulkCommand::Pause, false)] {
        let shop = Shop::new();
        let [(a, of_a), (b, of_b)] = shop.connected_pair().await;
        let c = shop.node("c", Some(&a)).await;
        c.cordon().await.unwrap();
        if !steps {
            c.task("t").pause().await.unwrap();
        }
        let set_broken = |it| [&of_a, &of_b].map(|connection| connection.set_broken(it));
        sleep(SECOND * 3).await;
        set_broken(true);
        let task = b.task("t");
        if steps { task.pause().await } else { task.resume().await }.unwrap();
        sleep(SECOND * 2).await;
        assert_eq!(c.bulk(command, &TaskQuery::default()).await.unwrap().changed, 1, "{command:?}");
        set_broken(false);
        assert_eq!(shop.is_stepping("t").await, steps, "{command:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_pause_of_a_kind_is_reported_and_not_sent_again() {
    let shop = Shop::new();
    let connection = Connection::to(&shop.store);
    let node = shop.node_with("a", None, connection.clone()).await;
    connection.set_broken(true);
    let mend = async {
        sleep(Duration::from_millis(1)).await;
        connection.set_broken(false);
    };
    let kind = Target::kind(Planned::KIND).unwrap();
    let (paused, ()) = tokio::join!(node.pause_all(kind, ""), mend);
    assert!(matches!(paused, Err(ControlError::Store(_))), "{paused:?}");
}

#[tokio::test(start_paused = true)]
async fn a_failover_that_loses_a_command_is_repaired_from_gossip() {
    let shop = Shop::new();
    let [(_a, _), (b, _)] = shop.connected_pair().await;
    for (pauses, status) in [(true, Status::Paused), (false, Status::Active)] {
        let standby = shop.store.standby();
        if pauses { b.task("t").pause().await } else { b.task("t").resume().await }.unwrap();
        sleep(SECOND * 3).await;
        shop.store.fail_over(&standby);
        assert_eq!(shop.is_stepping("t").await, !pauses);
        assert_eq!(shop.status("t").await, Some(status));
    }
}

#[tokio::test(start_paused = true)]
async fn resume_by_filter_reaches_or_reports_a_waking_task_whose_pause_has_no_version() {
    for (is_keeper_cut_off, changed_and_failed) in [(false, (1, 0)), (true, (0, 1))] {
        let shop = Shop::new();
        let mut connection = Connection::to(&shop.store);
        connection.write_delay = Duration::from_millis(200);
        let worker = shop.node_with("worker", None, connection.clone()).await;
        let web = shop.node("web", Some(&worker)).await;
        web.cordon().await.unwrap();
        sleep(SECOND).await;
        worker.run::<Planned>("t", sleeper(12)).await.unwrap();
        shop.until_asleep("t").await;
        let row = shop.store.describe(&Name::new("t").unwrap()).await.unwrap().unwrap();
        let pause = crate::store::Command::new(row.name, row.run, crate::store::Action::Pause);
        shop.store.apply("other", &[pause]).await.unwrap();
        sleep(SECOND * 10).await;
        until("it wakes", || worker.whereis("t").is_some_and(|it| it.state == TaskState::Running))
            .await;
        connection.set_broken(is_keeper_cut_off);

        let progress = web.bulk(BulkCommand::Resume, &TaskQuery::default()).await.unwrap();
        assert_eq!((progress.changed, progress.failed), changed_and_failed, "{progress:?}");
        connection.set_broken(false);
        if is_keeper_cut_off {
            web.task("t").resume().await.unwrap();
        }
        shop.until("t", |status| *status == Status::Finished).await;
    }
}

#[tokio::test(start_paused = true)]
async fn resume_by_filter_leaves_a_parked_task_with_and_without_a_link() {
    let shop = Shop::new();
    let (worker, unlinked) = (shop.node("worker", None).await, shop.node("web", None).await);
    let too_large = Plan { text: "x".repeat(1024), copies: 1025, ..Plan::default() };
    worker.run::<Planned>("t", too_large).await.unwrap();
    shop.until("t", |status| *status == Status::Paused).await;
    for node in [&worker, &unlinked] {
        let progress = node.bulk(BulkCommand::Resume, &TaskQuery::default()).await.unwrap();
        assert_eq!((progress.changed, progress.failed), (0, 0), "{progress:?}");
        assert_eq!(node.task("t").info().await.unwrap().state, TaskState::Parked);
    }
    assert_eq!(worker.whereis("t").unwrap().state, TaskState::Parked);
}
