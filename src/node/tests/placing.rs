//! Where tasks run, and how that is changed.

use super::*;
use crate::rules::nodes::Nodes;

async fn labelled(id: &str, seed: Option<&Node>, label: &str) -> Node {
    let seeds = seed.map_or(Seeds::None, |node| node.address().into());
    builder(id, seeds, Arc::default()).labels([label]).start().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_task_runs_where_its_labels_are_and_moves_to_where_it_is_wanted() {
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
