//! Nodes with more work than time.

use futures_util::future::join_all;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::time::advance;

use super::logging::log_of_this_thread;
use super::*;

async fn troubles(node: &Node) -> Vec<String> {
    let troubles = node.overview().await.unwrap().troubles;
    troubles.iter().map(|trouble| trouble.why.reason.to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn starved_node_reports_its_own_overload_and_still_completes_its_tasks() {
    let (log, _listening) = log_of_this_thread();
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let reports = |metric: &str, line: &str| {
        let (metrics, log) = (recorder.handle().render(), std::fs::read_to_string(&log).unwrap());
        assert!(metrics.lines().any(|it| it == metric), "{metrics}");
        assert_eq!(log.matches(line).count(), 1, "{log}");
    };
    let node = start("a", None).await;
    let hog = tokio::spawn(async {
        loop {
            advance(Duration::from_millis(150)).await;
        }
    });
    sleep(Duration::from_secs(6)).await;
    assert_eq!(troubles(&node).await, ["overloaded"]);
    reports("handover_overloaded 1", "this node is overloaded");
    let task = node.run::<Count>("count", CountTo { end: 10, pause_ms: 0 }).await.unwrap();
    assert_eq!(timeout(SOON, task.output()).await.unwrap().unwrap().at, 10);
    hog.abort();
    sleep(Duration::from_secs(8)).await;
    assert_eq!(troubles(&node).await, [""; 0]);
    reports("handover_overloaded 0", "has recovered from its overload");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn idle_tasks_move_without_waiting_for_gossip_and_answer_calls_meanwhile() {
    const TASKS: usize = 1_000;
    let a = start("a", None).await;
    let names: Vec<String> = (0..TASKS).map(|number| format!("room/{number}")).collect();
    for run in join_all(names.iter().map(|name| a.run::<Asked>(name, ()))).await {
        run.unwrap();
    }
    let b = start("b", Some(&a)).await;
    let ask = async |name: &String| -> u64 {
        b.get::<Asked>(name).call(SOON, String::new()).await.unwrap()
    };
    assert_eq!(join_all(names.iter().map(ask)).await, [1; TASKS]);
    sleep(Duration::from_secs(2)).await;

    let (report, answers) = tokio::join!(a.drain(), join_all(names.iter().step_by(10).map(ask)));
    assert_eq!((report.moved, answers), (TASKS, vec![2; TASKS / 10]));
    // Work takes no virtual time, so this counts the pushes that the drain has waited for.
    assert!(report.elapsed <= Duration::from_millis(300), "{report:?}");
    let total: u64 = join_all(names.iter().map(ask)).await.into_iter().sum();
    assert_eq!(total as usize, TASKS * 2 + TASKS / 10);
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn output_on_a_slow_disk_is_not_reported_as_gone() {
    let directory = tempfile::tempdir().unwrap();
    let node = builder("a", Seeds::None, Arc::new(AtomicBool::new(true)));
    let slow = Executor::Simulated(|| Duration::from_millis(1_500));
    let node = ready(node.data_dir(directory.path()).executor(slow)).await;
    let task = node.run::<Count>("count", CountTo { end: 1, pause_ms: 0 }).await.unwrap();
    assert_eq!(task.output().await.unwrap().at, 1);
}
