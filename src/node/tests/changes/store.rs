//! A cluster gets a store, or loses the setting for its store (Rule 43).

use super::traffic::{Does, NUMBER, Recorder, Traffic};
use super::workload::{Order, Stage, after};
use super::*;
use crate::controls::Target;
use crate::inspect::{BulkCommand, TaskQuery};
use crate::rules::claim::Spec;
use crate::rules::import::ImportStage;
use crate::store::{Change, Enqueue, Filter, MemoryStore, Status, Store, Work, Write};

fn new_store() -> MemoryStore {
    MemoryStore::with_clock(Arc::new(TokioClock))
}

impl Setup {
    pub(super) fn with_store(&self, store: &MemoryStore) -> Self {
        let store = store.clone();
        self.clone().without_queue().with(move |node| node.store(store.clone()))
    }

    pub(super) fn with_recorder(self, recorder: &Recorder) -> Self {
        let recorder = recorder.clone();
        // Most ends then leave gossip for the archive.
        self.with(move |node| node.task(recorder.clone()).max_names(200))
    }
}

impl Cluster {
    async fn until_stage(&self, stage: ImportStage) {
        let began = Instant::now();
        for node in &self.nodes {
            while node.local().read(|it| it.machine().config().import).await.unwrap() < stage {
                if began.elapsed() > 2 * SOON {
                    panic!(
                        "{stage:?}: {:?}",
                        node.overview().await.map(|it| (it.deploy, it.troubles))
                    );
                }
                sleep(SECOND / 100).await;
            }
        }
    }

    /// Replaces all nodes with nodes that know only what the store has.
    async fn assert_store_has_all(mut self, store: &MemoryStore) {
        self.until_stage(ImportStage::Done).await;
        self.restart(&Setup::memory().with_store(store)).await;
        self.assert_all_continue().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_rolling_deploy_gives_every_run_its_row() {
    let (store, mut cluster) = (new_store(), Cluster::with_workload(&Setup::memory()).await);
    cluster.replace(&["d", "e", "f"], &Setup::memory().with_store(&store)).await;
    cluster.assert_store_has_all(&store).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn runs_continue_on_the_nodes_that_have_imported_them() {
    let (store, mut cluster) = (new_store(), Cluster::with_workload(&Setup::disk()).await);
    cluster.roll(&Setup::disk().with_store(&store)).await;
    cluster.until_stage(ImportStage::Done).await;
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn data_directories_are_imported_after_a_stop() {
    let (store, mut cluster) = (new_store(), Cluster::with_workload(&Setup::disk()).await);
    cluster.restart(&Setup::disk().with_store(&store)).await;
    cluster.assert_store_has_all(&store).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_import_waits_for_the_directory_of_the_node_that_stopped_last() {
    let (store, mut cluster) = (new_store(), Cluster::with_workload(&Setup::disk()).await);
    for id in ["a", "b", "c"] {
        cluster.stop(&[id]).await;
        sleep(5 * SECOND).await;
    }
    cluster.start(&["a", "b"], &Setup::disk().with_store(&store)).await;
    sleep(SOON).await;
    cluster.start(&["c"], &Setup::disk().with_store(&store)).await;
    cluster.assert_store_has_all(&store).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_directory_that_returns_after_the_import_changes_nothing() {
    let (store, mut cluster) = (new_store(), Cluster::with_workload(&Setup::disk()).await);
    cluster.stop(&["a", "b", "c"]).await;
    cluster.start(&["a", "b"], &Setup::disk().with_store(&store)).await;
    cluster.until_stage(ImportStage::Done).await;
    sleep(10 * SECOND).await;
    cluster.start(&["c"], &Setup::disk().with_store(&store)).await;
    cluster.until_stage(ImportStage::Done).await;
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_import_continues_if_one_node_or_all_stop_in_any_stage() {
    for stage in [ImportStage::Claiming, ImportStage::Copying, ImportStage::Finishing] {
        for before in [Setup::memory(), Setup::disk()] {
            println!("{stage:?}, with disks: {}", before.has_disk);
            let (store, mut cluster) = (new_store(), Cluster::with_workload(&before).await);
            cluster.replace(&["d", "e", "f"], &before.with_store(&store)).await;
            cluster.until_stage(stage).await;
            match before.has_disk {
                true => cluster.restart(&before.with_store(&store)).await,
                false => cluster.stop(&["d"]).await,
            }
            cluster.assert_store_has_all(&store).await;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_deploy_that_is_rolled_back_has_written_nothing() {
    let (store, mut cluster) = (new_store(), Cluster::with_workload(&Setup::memory()).await);
    cluster.replace(&["d", "e"], &Setup::memory().with_store(&store)).await;
    sleep(5 * SECOND).await;
    let deploy = cluster.nodes[1].overview().await.unwrap().deploy.unwrap();
    assert!(deploy.ends_with("when every node has the store (not yet: c)"), "{deploy}");
    cluster.replace(&["g", "h", "i"], &Setup::memory()).await;
    assert_eq!(
        store.list(&Filter { with_active: true, ..Filter::default() }).await.unwrap().total,
        0
    );
    assert_eq!(cluster.reported("store_missing").await, None);
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn each_call_during_an_import_takes_effect_once() {
    for delay in 0..4 {
        let (store, recorder) = (new_store(), Recorder::default());
        let before = Setup::memory().with_recorder(&recorder);
        let mut cluster = Cluster::new(&["a", "b"], &before).await;
        cluster.start(&["c", "d"], &before.with_store(&store)).await;
        let traffic = Traffic::through(&cluster.nodes[2]).await;
        for id in ["a", "b"] {
            sleep(2 * SECOND + SECOND * delay / 30).await;
            cluster.stop(&[id]).await;
        }
        cluster.until_stage(ImportStage::Done).await;
        sleep(3 * SECOND).await;
        traffic.assert_each_once(&recorder).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_import_keeps_limits_order_follow_ups_dismissals_and_the_archive() {
    let (store, recorder) = (new_store(), Recorder::default());
    let before = Setup::memory().with_recorder(&recorder);
    let mut cluster = Cluster::new(&["a"], &before).await;
    let node = cluster.nodes[0].clone();
    let failed = node.run::<Order>("failed", Stage::Failed).await.unwrap();
    failed.output().await.unwrap_err();
    failed.dismiss().await.unwrap();
    let one = || Enqueue::default().limit("one", 1).unwrap();
    node.enqueue::<Recorder>("blocker", Does::ReadAll, one()).await.unwrap();
    for number in 0..60 {
        let does = Does::Record(number);
        node.run::<Recorder>(format!("ended/{number}"), does)
            .await
            .unwrap()
            .output()
            .await
            .unwrap();
        node.enqueue::<Recorder>(format!("queued/{number}"), does, one()).await.unwrap();
    }
    node.get::<Recorder>("queued/59").cancel().await.unwrap();
    node.enqueue::<Recorder>("queued/urgent", Does::Record(99), one().priority(1)).await.unwrap();
    node.run::<Order>("followed", Stage::Sleeping).await.unwrap();
    node.enqueue::<Order>("followed", Stage::Failed, Enqueue::default().follow_up()).await.unwrap();
    node.pause_all(Target::kind("other").unwrap(), "a reason").await.unwrap();

    cluster.replace(&["b"], &before.with_store(&store)).await;
    cluster.until_stage(ImportStage::Done).await;
    cluster.restart(&before.with_store(&store)).await;
    let node = &cluster.nodes[0];
    let row = async |name| store.describe(&Name::new(name).unwrap()).await.unwrap().unwrap();
    for number in 0..60 {
        let ended = node.run::<Recorder>(format!("ended/{number}"), Does::Record(0)).await.unwrap();
        assert_eq!(ended.output().await, Ok(number));
    }
    assert!(row("failed").await.dismissed);
    assert_eq!(row("queued/59").await.status, Status::Cancelled);
    assert!(node.controls().paused_kinds.values().map(|it| &it.reason).eq(["a reason"]));
    sleep(5 * SECOND).await;
    assert_eq!(recorder.of("queued"), [0; 0], "the running task still has the only slot");
    node.get::<Recorder>("blocker").cancel().await.unwrap();
    sleep(6 * SOON).await;
    assert_eq!(recorder.of("queued"), Vec::from_iter([99].into_iter().chain(0..59)));
    assert_eq!(row("followed").await.status, Status::Failed, "the follow-up has run");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_forgotten_store_is_reported_and_its_rows_continue_when_it_returns() {
    let store = new_store();
    let with_store = Setup::memory().with_store(&store);
    let mut cluster = Cluster::with_workload(&with_store).await;
    cluster.replace(&["d", "e", "f"], &Setup::memory()).await;
    // These nodes never meet a node that has the store.
    cluster.replace(&["g", "h", "i"], &Setup::memory()).await;
    assert!(cluster.reported("store_missing").await.is_some());
    cluster.nodes[0].run::<Order>("new", Stage::Finished).await.unwrap();
    cluster.nodes[0].enqueue::<Order>("Held/0", Stage::Failed, after(SOON * 100)).await.unwrap();

    cluster.replace(&["j", "k", "l"], &with_store).await;
    cluster.until_stage(ImportStage::Done).await;
    assert_eq!(cluster.reported("store_missing").await, None);
    let started = cluster.reported("started_without_store").await.unwrap();
    assert!(started.contains(" new"), "{started}");
    assert!(cluster.reported("displaced_by_store").await.unwrap().contains(" Held/0"));
    // A parent without the store starts its finished child again, and that name is reported.
    let mut faults = cluster.workload.finish(&cluster.nodes).await;
    faults.retain(|it| {
        !it.split_once(':')
            .is_some_and(|(name, _)| name.ends_with("/part/0") && started.contains(name))
    });
    assert_eq!(faults, [""; 0], "{started}");
}

#[tokio::test(start_paused = true)]
async fn a_call_on_a_node_that_returns_with_an_old_directory_reaches_the_row() {
    let store = new_store();
    let with_store = Setup::disk().with_store(&store);
    let mut cluster = Cluster::new(&["a", "b"], &Setup::disk()).await;
    cluster.nodes[0].run::<Order>("order", Stage::Waiting).await.unwrap();
    cluster.stop(&["b"]).await;
    cluster.restart(&with_store).await;
    cluster.until_stage(ImportStage::Done).await;
    sleep(5 * SECOND).await;
    // The call comes before the node has joined.
    let _ = timeout(SECOND / 20, cluster.start(&["b"], &with_store)).await;
    assert!(!cluster.nodes[1].is_ready());
    cluster.nodes[1].get::<Order>("order").cancel().await.unwrap();
    let row = store.describe(&Name::new("order").unwrap()).await.unwrap().unwrap();
    assert!(matches!(row.status, Status::Cancelled | Status::Cancelling), "{row:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn calls_wait_briefly_on_every_node_while_a_backlog_is_worked_off() {
    let (store, mut cluster) = (new_store(), Cluster::new(&["a"], &Setup::memory()).await);
    for number in 0..600 {
        let how = Enqueue::default().limit("backlog", 8).unwrap();
        cluster.nodes[0]
            .enqueue::<Order>(format!("job/{number}"), Stage::Finished, how)
            .await
            .unwrap();
    }
    cluster.start(&["b", "c", "d"], &Setup::memory().with_store(&store)).await;
    cluster.stop(&["a"]).await;
    let switched = timeout(5 * SECOND, cluster.until_stage(ImportStage::Finishing)).await;
    assert!(switched.is_ok(), "{:?}", cluster.nodes[0].overview().await.unwrap().deploy);
    let last = store.describe(&Name::new("job/599").unwrap()).await.unwrap().unwrap();
    assert!(!last.status.is_ended(), "the backlog has outlasted the import");
}

#[tokio::test(start_paused = true)]
async fn an_old_directory_does_not_bring_back_a_pause_that_was_lifted_in_the_store() {
    let (with_store, key) = (Setup::disk().with_store(&new_store()), Target::key("key").unwrap());
    let mut cluster = Cluster::new(&["a", "b"], &Setup::disk()).await;
    cluster.nodes[0].pause_all(key.clone(), "").await.unwrap();
    cluster.stop(&["a", "b"]).await;
    for (id, pauses) in [("a", 1), ("b", 0)] {
        cluster.start(&[id], &with_store).await;
        cluster.until_stage(ImportStage::Done).await;
        assert_eq!(cluster.nodes[0].controls().paused_keys.len(), pauses, "{id}");
        cluster.nodes[0].resume_all(key.clone()).await.unwrap();
        cluster.stop(&[id]).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn nodes_without_disks_finish_their_import_before_they_all_stop() {
    let (store, mut cluster) = (new_store(), Cluster::with_workload(&Setup::memory()).await);
    let with_store = Setup::memory().with_store(&store);
    cluster.replace(&["d", "e", "f"], &with_store).await;
    cluster.restart(&with_store).await;
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
async fn a_signal_that_an_ended_run_has_not_read_can_start_the_next_run_in_the_store() {
    const NOTE: crate::tasks::Signal<u32> = crate::tasks::Signal::new("note");
    let (store, mut cluster) = (new_store(), Cluster::new(&["a"], &Setup::memory()).await);
    let first = cluster.nodes[0].run::<Order>("order", Stage::Finished).await.unwrap();
    first.signal(NOTE, 1).key("unread").await.unwrap();
    first.output().await.unwrap();
    cluster.replace(&["b"], &Setup::memory().with_store(&store)).await;
    cluster.until_stage(ImportStage::Done).await;
    let task = cluster.nodes[0].get::<Order>("order");
    task.signal(NOTE, 1).key("unread").or_follow_up(Stage::Waiting).await.unwrap();
    let row = store.describe(&Name::new("order").unwrap()).await.unwrap().unwrap();
    assert!(!row.status.is_ended(), "{row:?}");
}

#[tokio::test(start_paused = true)]
async fn a_command_reaches_the_row_of_a_run_that_is_still_on_the_disk() {
    let store = new_store();
    let with_store = Setup::disk().with_store(&store);
    let mut cluster = Cluster::new(&["a"], &with_store).await;
    cluster.nodes[0].run::<Order>("order", Stage::Running).await.unwrap();
    cluster.stop(&["a"]).await;
    let _ = timeout(SECOND / 20, cluster.start(&["a"], &with_store)).await;
    let name = Name::new("order").unwrap();
    assert_eq!(cluster.nodes[0].local().registry().get(&name).unwrap().state, TaskState::Stored);
    cluster.nodes[0].get::<Order>("order").pause().await.unwrap();
    assert_eq!(store.describe(&name).await.unwrap().unwrap().status, Status::Paused);
}

#[tokio::test(start_paused = true)]
async fn a_running_task_replaces_a_later_row_that_has_never_started() {
    let (store, mut cluster) = (new_store(), Cluster::new(&["a"], &Setup::memory()).await);
    let with_store = Setup::memory().with_store(&store);
    // A program that reaches only the store enqueues the same names.
    let mut other =
        Cluster::new(&["other"], &Setup { has_kind: false, ..with_store.clone() }).await;
    let mut runs = Vec::new();
    for name in ["queued", "cancelled"].map(|name| Name::new(name).unwrap()) {
        cluster.nodes[0].run::<Order>(name.as_str(), Stage::Running).await.unwrap();
        sleep(SECOND).await;
        other.nodes[0]
            .enqueue::<Order>(name.as_str(), Stage::Finished, Enqueue::default())
            .await
            .unwrap();
        runs.push(cluster.nodes[0].local().registry().get(&name).unwrap());
    }
    other.nodes[0].get::<Order>("cancelled").cancel().await.unwrap();
    other.stop(&["other"]).await;
    cluster.replace(&["b"], &with_store).await;
    cluster.until_stage(ImportStage::Done).await;
    for Entry { name, run, .. } in runs {
        let row = store.describe(&name).await.unwrap().unwrap();
        assert_eq!((row.run, row.status), (run.uuid, Status::Active), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_learns_of_its_store_from_its_disk_and_the_row_wins_its_name_back() {
    let (store, recorder) = (new_store(), Recorder::default());
    let without = Setup::disk().with_recorder(&recorder);
    let mut cluster = Cluster::new(&["a"], &without.with_store(&store)).await;
    let later = after(10 * SECOND);
    cluster.nodes[0].enqueue::<Recorder>("job", Does::Record(1), later).await.unwrap();
    for _ in 0..2 {
        cluster.restart(&without).await;
        assert!(cluster.reported("store_missing").await.is_some());
        let refusal = cluster.nodes[0].task("job").why().await.unwrap_err().to_string();
        assert!(refusal.contains("restore the node's `store` setting"), "{refusal}");
    }
    cluster.nodes[0].run::<Recorder>("job", Does::ReadAll).await.unwrap();
    cluster.restart(&without.clone().with(NodeBuilder::without_store)).await;
    assert_eq!(cluster.reported("store_missing").await, None);
    assert_eq!(cluster.nodes[0].task("other").why().await.unwrap_err(), HandleError::Unknown);

    cluster.restart(&without.with_store(&store)).await;
    until("the row's run continues", || recorder.of("job") == [1]).await;
    assert!(cluster.reported("displaced_by_store").await.unwrap().ends_with(": job"));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_retried_run_waits_for_its_limit_through_an_import() {
    let (recorder, one) = (Recorder::default(), || Enqueue::default().limit("one", 1).unwrap());
    let before = Setup::memory().with_recorder(&recorder);
    let after = before.with_store(&new_store());
    let mut cluster = Cluster::new(&["a"], &before).await;
    let task =
        cluster.nodes[0].enqueue::<Recorder>("job", Does::FailThenRead, one()).await.unwrap();
    task.output().await.unwrap_err();
    cluster.nodes[0].enqueue::<Recorder>("blocker", Does::ReadAll, one()).await.unwrap();
    sleep(SECOND).await;
    task.retry().await.unwrap();
    task.signal(NUMBER, 7).await.unwrap();
    cluster.replace(&["b"], &after).await;
    cluster.until_stage(ImportStage::Done).await;
    cluster.replace(&["c"], &after).await;
    sleep(SOON).await;
    assert_eq!(recorder.of("job"), [0]);
    let node = &cluster.nodes[0];
    node.get::<Recorder>("blocker").cancel().await.unwrap();
    assert_eq!(timeout(SOON, node.get::<Recorder>("job").output()).await, Ok(Ok(7)));
    sleep(SECOND).await;
    cluster.stop(&["c"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_run_that_has_left_the_queue_keeps_its_priority_through_an_import() {
    let (recorder, one) = (Recorder::default(), || Enqueue::default().limit("one", 1).unwrap());
    let before = Setup::memory().with_recorder(&recorder);
    let mut cluster = Cluster::new(&["a"], &before).await;
    let node = &cluster.nodes[0];
    let urgent = node.enqueue::<Recorder>("job/urgent", Does::FailThenRead, one().priority(5));
    urgent.await.unwrap().output().await.unwrap_err();
    cluster.replace(&["b"], &before.with_store(&new_store())).await;
    cluster.until_stage(ImportStage::Done).await;

    let node = &cluster.nodes[0];
    let blocker = node.enqueue::<Recorder>("blocker", Does::ReadAll, one()).await.unwrap();
    sleep(SECOND).await;
    node.enqueue::<Recorder>("job/usual", Does::Record(1), one().priority(1)).await.unwrap();
    let urgent = node.get::<Recorder>("job/urgent");
    urgent.retry().await.unwrap();
    urgent.signal(NUMBER, 5).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(recorder.of("job"), [0; 0]);
    blocker.cancel().await.unwrap();
    until("both have run", || recorder.of("job").len() == 2).await;
    assert_eq!(recorder.of("job"), [5, 1]);
}

#[tokio::test(start_paused = true)]
async fn an_old_directory_does_not_pause_a_task_that_was_resumed_and_sleeps() {
    let setup = Setup::disk().with_store(&new_store());
    let mut cluster = Cluster::new(&["a"], &setup).await;
    let task = cluster.nodes[0].run::<Order>("order", Stage::Sleeping).await.unwrap();
    task.pause().await.unwrap();
    until("the node has paused it", || task.state() == Some(TaskState::Paused)).await;
    cluster.stop(&["a"]).await;
    cluster.start(&["b"], &setup).await;
    cluster.nodes[0].get::<Order>("order").resume().await.unwrap();
    sleep(5 * SECOND).await;
    cluster.stop(&["b"]).await;
    cluster.start(&["a"], &setup).await;
    sleep(10 * SECOND).await;
    assert_eq!(cluster.nodes[0].task("order").why().await.unwrap().reason, "sleeping");
}

/// The gossip of a node that has left still has the pause, and the others forget the resume when the task sleeps.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_pause_that_was_lifted_before_the_import_stops_no_task_on_a_later_node() {
    for crashes_in in [None, Some(ImportStage::Claiming), Some(ImportStage::Finishing)] {
        let with_store = Setup::memory().with_store(&new_store());
        let mut cluster = Cluster::new(&["a", "b"], &Setup::memory()).await;
        cluster.start(&["c"], &with_store).await;
        for node in &cluster.nodes[..2] {
            node.cordon().await.unwrap();
        }
        // For some of these names, `a` never publishes a command.
        let names: Vec<_> = (0..8).map(|number| format!("order-{number}")).collect();
        for name in &names {
            sleep(SECOND).await;
            cluster.nodes[2].run::<Order>(name, Stage::Sleeping).await.unwrap();
            cluster.nodes[1].task(name).pause().await.unwrap();
        }
        cluster.start(&["d"], &with_store).await;
        cluster.stop(&["b"]).await;
        for name in &names {
            cluster.nodes[2].task(name).resume().await.unwrap();
        }
        cluster.stop(&["a"]).await;
        if let Some(stage) = crashes_in {
            cluster.until_stage(stage).await;
            cluster.nodes.remove(0).close().await;
        }
        cluster.until_stage(ImportStage::Done).await;
        sleep(5 * SECOND).await;
        cluster.replace(&["e", "f"], &with_store).await;
        for name in &names {
            let task = cluster.nodes[0].get::<Order>(name);
            timeout(200 * SECOND, task.output()).await.unwrap().unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_queued_run_gets_the_row_of_its_finished_predecessor() {
    let (store, name) = (new_store(), Name::new("job").unwrap());
    let mut cluster = Cluster::new(&["a"], &Setup::memory()).await;
    let node = &cluster.nodes[0];
    node.run::<Order>("job", Stage::Finished).await.unwrap().output().await.unwrap();
    let run = node.local().registry().get(&name).unwrap().run;
    node.enqueue::<Order>("job", Stage::Finished, after(SOON * 100).again()).await.unwrap();
    let mut slow = with_store::connection::Connection::to(&store);
    slow.write_delay = SECOND;
    cluster
        .replace(&["b"], &Setup::memory().without_queue().with(move |it| it.store(slow.clone())))
        .await;
    cluster.until_stage(ImportStage::Copying).await;

    // The queue has found no row. A peer's placeholder for the finished run overtakes its request.
    sleep(SECOND / 2).await;
    let (kind, args) = (Kind::new("order").unwrap(), vec![0xc0].into());
    let spec = Spec { name: name.clone(), run, kind, args, nodes: None, context: None };
    let never = Enqueue { not_before_ms: Some(Enqueue::LATEST_MS), ..Enqueue::default() };
    let change = Change::Enqueue(Work::of(&spec), never);
    store.write("peer", "", &[Write { name: name.clone(), run: run.uuid, change }]).await.unwrap();

    cluster.until_stage(ImportStage::Done).await;
    let row = store.describe(&name).await.unwrap().unwrap();
    assert!(matches!(row.status, Status::Scheduled(at) if at < Enqueue::LATEST_MS), "{row:?}");
}

#[tokio::test(start_paused = true)]
async fn the_last_node_does_not_switch_to_the_store_once_it_has_released_its_tasks() {
    let mut cluster = Cluster::new(&["a"], &Setup::disk()).await;
    cluster.nodes[0].enqueue::<Order>("order", Stage::Finished, after(SOON * 100)).await.unwrap();
    cluster.restart(&Setup::disk().with_store(&new_store())).await;
    cluster.until_stage(ImportStage::Closing).await;
    let node = &cluster.nodes[0];
    assert!(node.drain().await.is_clean());
    sleep(40 * SECOND).await;
    let cancelled = node.bulk(BulkCommand::Cancel, &Default::default()).await;
    assert!(cancelled.is_err(), "the queued task is only on the disk: {cancelled:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_late_directory_does_not_import_a_pause_that_was_lifted_before_the_switch() {
    let with_store = Setup::disk().with_store(&new_store());
    let mut cluster = Cluster::new(&["a", "b"], &Setup::disk()).await;
    let task = cluster.nodes[0].run::<Order>("order", Stage::Waiting).await.unwrap();
    sleep(SECOND).await;
    task.pause().await.unwrap();
    cluster.stop(&["a", "b"]).await;
    cluster.start(&["a"], &with_store).await;
    cluster.nodes[0].get::<Order>("order").resume().await.unwrap();
    cluster.until_stage(ImportStage::Done).await;
    sleep(SOON).await;
    cluster.restart(&with_store).await;
    cluster.start(&["b"], &with_store).await;
    sleep(SOON).await;
    assert_eq!(cluster.nodes[0].task("order").why().await.unwrap().reason, "waits_for_signal");
}

#[tokio::test(start_paused = true)]
async fn a_retry_by_filter_that_began_before_the_switch_reports_no_false_success() {
    let mut cluster = Cluster::new(&["a"], &Setup::memory()).await;
    let task = cluster.nodes[0].run::<Order>("order", Stage::Failed).await.unwrap();
    task.output().await.unwrap_err();
    sleep(SECOND).await;
    let all = TaskQuery::default();
    let preview = cluster.nodes[0].bulk_preview(BulkCommand::Retry, &all).await.unwrap();
    assert_eq!(preview.total, 1);
    cluster.replace(&["b"], &Setup::memory().with_store(&new_store())).await;
    cluster.until_stage(ImportStage::Done).await;
    let node = &cluster.nodes[0];
    let late = node.bulk_batch(BulkCommand::Retry, &all, preview.cursor).await;
    assert!(matches!(late, Err(RunError::Refused(_))), "{late:?}");
    // On the paused clock, the task fails again within the command's millisecond, and may count twice.
    assert_ne!(node.bulk(BulkCommand::Retry, &all).await.unwrap().changed, 0);
}
