//! Messages to a task that nobody runs just now wait until somebody does.

use super::*;

async fn cluster() -> [Node; 3] {
    let a = start("a", None).await;
    let (b, c) = tokio::join!(start("b", Some(&a)), start("c", Some(&a)));
    [a, b, c]
}

/// What [`Asked`] answers to a message: how many it has had.
async fn ask(node: &Node, message: &str) -> Result<u64, MailError> {
    node.get::<Asked>("asked").call(SOON, message.to_owned()).await
}

#[tokio::test(start_paused = true)]
async fn a_call_to_a_task_that_has_just_been_started_is_answered() {
    let [a, b, c] = cluster().await;
    let early = tokio::spawn({
        let b = b.clone();
        async move { ask(&b, "before it is heard of").await }
    });
    let task = a.run::<Asked>("asked", ()).await.unwrap();
    // Its first step has perhaps not begun.
    task.call::<_, u64>(SOON, "at once".to_owned()).await.unwrap();
    early.await.unwrap().unwrap();
    assert!(ask(&c, "from a third node").await.is_ok());
    assert_eq!(ask(&a, "end").await, Ok(4));
    for node in [a, b, c] {
        node.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn calls_to_a_task_that_moves_are_served_where_it_goes_and_each_once() {
    let [a, b, c] = cluster().await;
    let task = a.run::<Asked>("asked", ()).await.unwrap();
    ask(&a, "where are you?").await.unwrap();
    let home = task.entry().unwrap().node;
    let (gone, left) = [a, b, c].into_iter().partition::<Vec<_>, _>(|n| n.session().node == home);
    let moved = Arc::<AtomicBool>::default();
    // A caller on the node that takes the task never waits for the network.
    let _time = crate::test_support::keep_time_running();
    let callers: Vec<_> = (0..8)
        .map(|i| {
            let (node, moved) = (left[i % 2].clone(), moved.clone());
            tokio::spawn(async move {
                let mut served = 0;
                while !moved.load(Ordering::Relaxed) {
                    ask(&node, "how many?").await.expect("it only moves");
                    served += 1;
                }
                served
            })
        })
        .collect();
    sleep(Duration::from_millis(50)).await;
    let report = timeout(SOON, gone[0].drain()).await.unwrap();
    assert_eq!(report.moved, 1, "{report:?}");
    ask(&gone[0], "also from there").await.unwrap();
    moved.store(true, Ordering::Relaxed);
    let mut served = 2;
    for caller in callers {
        served += timeout(SOON, caller).await.unwrap().unwrap();
    }
    assert_eq!(ask(&left[0], "end").await, Ok(served + 1));
    for node in gone.into_iter().chain(left) {
        node.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_to_a_task_whose_node_has_died_waits_for_the_next_one() {
    let [a, b, c] = cluster().await;
    let task = a.run::<Asked>("asked", ()).await.unwrap();
    ask(&a, "where are you?").await.unwrap();
    let home = task.entry().unwrap().node;
    let (dead, left) = [a, b, c].into_iter().partition::<Vec<_>, _>(|n| n.session().node == home);
    dead[0].close().await;
    until("the link has broken", || {
        let linked = |peer: &PeerStatus| peer.session == *dead[0].session() && peer.linked;
        !left[0].peers().iter().any(linked)
    })
    .await;
    ask(&left[0], "who has you now?").await.unwrap();
    for node in left {
        node.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_to_a_task_that_nobody_is_about_to_run_is_refused_at_once() {
    let a = start("a", None).await;
    let task = a.run::<Asked>("asked", ()).await.unwrap();
    ask(&a, "are you there?").await.unwrap();
    let refused = async || {
        let asked = Instant::now();
        let error = ask(&a, "and now?").await.unwrap_err();
        assert!(matches!(error, MailError::NotFound { .. }), "{error}");
        assert!(asked.elapsed() < SOON / 3);
    };
    task.pause().await.unwrap();
    until("it is paused", || task.state() == Some(TaskState::Paused)).await;
    refused().await;
    task.cancel().await.unwrap();
    until("it has ended", || task.state() == Some(TaskState::Cancelled)).await;
    refused().await;
    a.close().await;
}
