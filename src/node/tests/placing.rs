//! Where tasks run, and how that is changed.

use super::*;
use crate::rules::nodes::Nodes;

async fn labelled(id: &str, seed: Option<&Node>, label: &str) -> Node {
    let seeds = seed.map_or(Seeds::None, |node| node.address().into());
    builder(id, seeds, Arc::default()).labels([label]).start().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_task_runs_where_its_labels_are_and_moves_to_the_requested_node() {
    let a = labelled("a", None, "cpu").await;
    let b = labelled("b", Some(&a), "gpu").await;
    let c = labelled("c", Some(&a), "gpu").await;
    for node in [&a, &b, &c] {
        timeout(SOON, node.wait_for(3)).await.unwrap().unwrap();
    }
    let args = CountTo { end: 1_000_000, pause_ms: 5 };
    let gpu = || Nodes::all().labelled(["gpu"]).unwrap();
    let task = a.run_on::<Count>("a", args, gpu()).await.unwrap();
    let runs_on = || a.whereis("a").map(|entry| entry.session.node.to_string());
    let (first, other) = match runs_on().unwrap().as_str() {
        "b" => (&b, &c),
        _ => (&c, &b),
    };
    timeout(SOON, task.move_to(other.session().node.as_str())).await.unwrap().unwrap();
    assert_eq!(runs_on().unwrap(), other.session().node.as_str());
    let refused = task.move_to("a").await;
    let why = "a lacks a label that the task requires";
    assert!(refused.as_ref().unwrap_err().to_string().contains(why), "{refused:?}");
    assert!(task.move_to("nobody").await.is_err());
    assert_eq!(runs_on().unwrap(), other.session().node.as_str());
    timeout(SOON, other.drain()).await.unwrap();
    until("the other one of its label has it", || {
        runs_on().as_deref() == Some(first.session().node.as_str())
    })
    .await;

    let tpu = Nodes::all().labelled(["tpu"]).unwrap();
    let nowhere = a.run_on::<Count>("b", args, tpu).await;
    assert!(matches!(nowhere, Err(RunError::Excluded(_))), "{nowhere:?}");
}

#[tokio::test(start_paused = true)]
async fn the_overview_shows_the_zone_and_host_of_a_peer() {
    let a = start("a", None).await;
    let b = builder("b", a.address().into(), Arc::default()).zone("eu-1").host("rack-7");
    let _b = b.start().await.unwrap();
    timeout(SOON, a.wait_for(2)).await.unwrap().unwrap();
    let nodes = a.overview().await.unwrap().nodes;
    let shown: Vec<_> = nodes.iter().map(|it| (it.zone.as_deref(), it.host.as_deref())).collect();
    assert_eq!(shown, [(None, None), (Some("eu-1"), Some("rack-7"))]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn every_node_of_a_large_cluster_can_use_a_task_as_soon_as_run_has_returned() {
    let mut nodes = Vec::new();
    for number in 0..9 {
        nodes.push(start(&format!("n{number}"), nodes.first()).await);
    }
    sleep(Duration::from_secs(5)).await;
    for name in ["cancel", "progress", "stream", "info", "move", "join", "kind"] {
        let args = CountTo { end: 1_000_000, pause_ms: 50 };
        // The owner has just pushed, so its next push waits.
        let owner = || Nodes::all().only(["n8"]).unwrap();
        sleep(Duration::from_secs(1)).await;
        nodes[0].run_on::<Count>(format!("before {name}"), args, owner()).await.unwrap();
        let started = nodes[0].run_on::<Count>(name, args, owner()).await.unwrap();
        assert!(started.state().is_some());
        let unaware = nodes.iter().find(|node| node.whereis(name).is_none()).expect(name);
        let task = unaware.get::<Count>(name);
        match name {
            "cancel" => task.cancel().await.unwrap(),
            "progress" => assert!(task.progress().await.is_some()),
            "stream" => {
                use futures_util::StreamExt;
                assert_eq!(StreamExt::take(task.progress_stream(), 2).count().await, 2);
            }
            "info" => assert_eq!(Some(unaware.task(name).info().await.unwrap().run), started.run()),
            "move" => task.move_to("n8").await.unwrap(),
            "kind" => {
                let here = Nodes::all().only([unaware.session().node.as_str()]).unwrap();
                let other = unaware.run_on::<Asked>(name, (), here).await;
                assert!(matches!(other, Err(RunError::OtherKind { .. })), "{other:?}");
            }
            _ => {
                let joined = unaware.run::<Count>(name, args).await.unwrap();
                assert_eq!(joined.entry().map(|entry| entry.run), started.run());
            }
        }
    }
    let began = Instant::now();
    assert!(matches!(nodes[0].get::<Count>("none").cancel().await, Err(HandleError::Unknown)));
    assert!(began.elapsed() < Duration::from_millis(20));
}
