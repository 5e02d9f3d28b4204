//! Deploys that change, remove, add and adopt declared tasks.

use super::*;

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_task_gets_the_arguments_of_its_build_and_keeps_its_state() {
    for keeps in [Keeps::Memory, Keeps::Store] {
        let mut cluster = Cluster::new(keeps, &declaring("r1", 1), 2).await;
        assert_eq!(cluster.continues("feed/0").await, "r1");
        for revision in ["r2", "r1"] {
            cluster.deploy(&declaring(revision, 1)).await;
            assert_eq!(cluster.continues("feed/0").await, revision);
            let shown = cluster.node().task("feed/0").data().await.unwrap().args;
            assert_eq!(shown, Some(revision.into()));
        }
        cluster.assert_each_offset_once();
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_removed_task_stops_with_the_last_node_that_declares_it() {
    for keeps in [Keeps::Memory, Keeps::Store] {
        let mut cluster = Cluster::new(keeps, &declaring("r1", 2), 2).await;
        for removing in [declaring("r2", 1), plain("r3")] {
            cluster.add(&removing).await;
            cluster.stop_oldest().await;
            assert_eq!(cluster.continues("feed/1").await, "r1");
            cluster.add(&removing).await;
            cluster.stop_oldest().await;
            cluster.assert_stopped("feed/1", Duration::from_secs(10)).await;
            assert_eq!(cluster.reasons_for_operator().await, [""; 0]);
            assert_eq!(cluster.node().task("feed/1").why().await.unwrap().reason, "undeclared");
            cluster.deploy(&declaring("r1", 2)).await;
            cluster.continues("feed/1").await;
        }
        cluster.assert_each_offset_once();
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_crashing_canary_stops_nothing_and_its_new_task_waits() {
    for keeps in [Keeps::Memory, Keeps::Store] {
        let mut cluster = Cluster::new(keeps, &declaring("r1", 1), 2).await;
        let canary = Build { revision: "r2", names: Some(vec![feed(1)]) };
        for _ in 0..2 {
            cluster.add(&canary).await;
            cluster.continues("feed/1").await;
            cluster.nodes.pop().unwrap().close().await;
            cluster.assert_stopped("feed/1", Duration::from_secs(15)).await;
            assert_eq!(cluster.continues("feed/0").await, "r1");
        }
        let reads = cluster.reads("feed/0");
        assert!(reads.iter().all(|read| read.2 == reads[0].2), "it has moved: {reads:?}");
        assert!(cluster.reads("feed/1").iter().all(|read| read.1 == "r2"));
    }
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn a_full_restart_remembers_that_a_task_was_declared() {
    for keeps in [Keeps::Disk, Keeps::Store] {
        let mut cluster = Cluster::new(keeps, &declaring("r1", 2), 1).await;
        cluster.continues("feed/1").await;
        cluster.restart(&declaring("r2", 1)).await;
        assert_eq!(cluster.continues("feed/0").await, "r2");
        cluster.assert_stopped("feed/1", Duration::from_secs(10)).await;
        cluster.restart(&declaring("r1", 2)).await;
        cluster.continues("feed/1").await;

        let node = cluster.restart(&plain("r3")).await;
        node.run::<Feed>("feed/0", "r1".into()).await.unwrap();
        cluster.continues("feed/0").await;
        cluster.assert_stopped("feed/1", Duration::from_secs(10)).await;
        // The task is an ordinary one from now on.
        cluster.restart(&plain("r3")).await;
        cluster.continues("feed/0").await;
        cluster.assert_each_offset_once();
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_continues_under_a_build_that_calls_run_unless_it_is_paused() {
    for keeps in [Keeps::Memory, Keeps::Store] {
        let mut cluster = Cluster::new(keeps, &declaring("r1", 2), 2).await;
        cluster.continues("feed/1").await;
        cluster.node().task("feed/1").pause().await.unwrap();
        for _ in 0..2 {
            let node = cluster.add(&plain("r2")).await;
            for name in ["feed/0", "feed/1"] {
                node.run::<Feed>(name, "r1".into()).await.unwrap();
            }
            sleep(Duration::from_secs(3)).await;
            cluster.stop_oldest().await;
        }
        cluster.continues("feed/0").await;
        cluster.assert_stopped("feed/1", Duration::from_secs(10)).await;
        cluster.node().task("feed/1").resume().await.unwrap();
        cluster.continues("feed/1").await;
        cluster.assert_each_offset_once();
    }
}

#[tokio::test(start_paused = true)]
async fn tasks_of_run_are_adopted_with_their_states_even_if_they_have_failed() {
    for keeps in [Keeps::Memory, Keeps::Store] {
        let mut cluster = Cluster::new(keeps, &plain("r1"), 1).await;
        let failed = cluster.node().run::<Feed>("feed/0", "r1".into()).await.unwrap();
        cluster.continues("feed/0").await;
        cluster.world().is_away = true;
        failed.output().await.unwrap_err();
        cluster.world().is_away = false;
        for name in ["feed/1", "other"] {
            cluster.node().run::<Feed>(name, "r1".into()).await.unwrap();
            cluster.continues(name).await;
        }
        cluster.deploy(&declaring("r2", 2)).await;
        for (name, args) in [("feed/0", "r2"), ("feed/1", "r2"), ("other", "r1")] {
            assert_eq!(cluster.continues(name).await, args, "{name}");
        }
        cluster.assert_each_offset_once();
    }
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_pause_holds_through_deploys() {
    for keeps in [Keeps::Memory, Keeps::Disk, Keeps::Store] {
        let mut cluster = Cluster::new(keeps, &declaring("r1", 1), 1).await;
        cluster.continues("feed/0").await;
        cluster.node().task("feed/0").pause().await.unwrap();
        cluster.assert_stopped("feed/0", Duration::ZERO).await;
        let before = cluster.reads("feed/0").len();
        for build in [declaring("r2", 1), declaring("r3", 0), declaring("r4", 1)] {
            match keeps {
                Keeps::Memory => drop(cluster.deploy(&build).await),
                _ => drop(cluster.restart(&build).await),
            }
            sleep(Duration::from_secs(8)).await;
        }
        assert_eq!(cluster.reads("feed/0").len(), before);
        cluster.node().task("feed/0").resume().await.unwrap();
        assert_eq!(cluster.continues("feed/0").await, "r4");
        cluster.assert_each_offset_once();
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_task_starts_on_its_own_build_although_only_another_is_ready() {
    let cluster = Cluster::new(Keeps::Memory, &plain("r1"), 1).await;
    let world = Arc::clone(&cluster.world);
    let check = move |_| {
        let has_read = !world.lock().unwrap().reads.is_empty();
        async move { if has_read { Ok(()) } else { Err(Error::retry("no input yet")) } }
    };
    let node = builder("new", seeds_of(cluster.nodes.first()), Arc::default()).revision("r2");
    let node = node.declare(Feed(Arc::clone(&cluster.world)), [("feed/0", "r2".into())]);
    let _node = ready(node.ready_check(check)).await;
    cluster.continues("feed/0").await;
    assert_eq!(cluster.reads("feed/0")[0].2, "new");
}
