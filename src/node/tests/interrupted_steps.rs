//! A deploy that does not wait for the end of a step.

use super::*;

#[tokio::test(start_paused = true)]
async fn the_report_of_a_drain_lists_the_steps_that_it_interrupted_and_how_often_in_a_row() {
    log();
    let hasty = async |id: &str, seeds: Seeds| {
        let node = builder(id, seeds, Arc::default()).drain_budget(Duration::from_millis(300));
        let node = node.start().await.unwrap();
        timeout(SOON, node.wait_ready()).await.unwrap().unwrap();
        node
    };
    let mut nodes = vec![hasty("n0", Seeds::None).await];
    let slow = CountTo { end: 1, pause_ms: 600_000 };
    nodes[0].run::<Count>("slow", slow).await.unwrap();
    for times in 1..=3 {
        nodes.push(hasty(&format!("n{times}"), nodes[0].address().into()).await);
        let old = nodes.remove(0);
        let here = |e: Entry| e.state == TaskState::Running && e.node == old.session().node;
        until("it runs there", || old.whereis("slow").is_some_and(here)).await;
        sleep(Duration::from_millis(200)).await;
        let report = timeout(SOON, old.drain()).await.unwrap();
        assert_eq!(report.code(), 0, "{report:?}");
        let [cut] = &report.cut[..] else { panic!("one step was cut off: {report:?}") };
        assert_eq!((cut.name.as_str(), cut.step, cut.times), ("slow", 1, times));
        assert!(cut.lost >= Duration::from_millis(300), "{cut:?}");
        timeout(SOON, old.leave()).await.unwrap().unwrap();
    }
    nodes[0].close().await;
}
