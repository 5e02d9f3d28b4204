//! A retry gives a run its whole `run_timeout` again.

use super::inspecting::until_reason;
use super::joins::Backlog;
use super::*;
use crate::error::Result;
use crate::store::Enqueue;

const LIMIT: Duration = Duration::from_secs(20);
const SECOND: Duration = Duration::from_secs(1);

/// Never ends. It sleeps for its argument's seconds between steps, or else hangs in a step.
struct Endless;

impl Task for Endless {
    const KIND: &'static str = "endless";
    type Args = Option<u64>;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, sleep: &Option<u64>, (): &mut ()) -> Result<Step<()>> {
        match sleep {
            Some(seconds) => Ok(Step::Wait(Duration::from_secs(*seconds))),
            None => {
                cx.leaving().await;
                Ok(Step::More)
            }
        }
    }

    fn run_timeout(&self) -> Option<Duration> {
        Some(LIMIT)
    }
}

async fn assert_times_out_after(node: &Node, begun: Instant, expected: Duration) {
    tokio::time::sleep_until(begun + expected - SECOND * 2).await;
    let info = node.task("job").info().await.unwrap();
    assert_ne!(info.state, TaskState::Failed, "{info:?}");
    sleep(SECOND * 5).await;
    let info = node.task("job").info().await.unwrap();
    assert_eq!(info.why.reason, "run_timed_out", "{info:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn each_retry_restarts_the_run_timeout_and_a_move_does_not() {
    for backlog in Backlog::ALL {
        // A sleep of 12 s goes to the store.
        for sleeps in [None, Some(12)] {
            let [a, b] = backlog.cluster(|node| node.task(Endless)).await;
            a.run::<Endless>("job", sleeps).await.unwrap();
            until_reason(&a, "job", "run_timed_out").await;
            a.task("job").retry().await.unwrap();
            assert_times_out_after(&a, Instant::now(), LIMIT).await;

            b.task("job").retry().await.unwrap();
            let begun = Instant::now();
            sleep(SECOND * 8).await;
            let is_on_a = a.whereis("job").is_some_and(|it| it.node.as_str() == "a");
            let (home, other) = if is_on_a { (a, b) } else { (b, a) };
            home.close().await;
            assert_times_out_after(&other, begun, LIMIT).await;
            other.close().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retried_run_counts_neither_its_earlier_pauses_nor_the_wait_for_its_limit() {
    for backlog in Backlog::QUEUES {
        let [node] = backlog.cluster(|node| node.task(Endless)).await;
        let limited = || Enqueue::default().limit("customer", 1).unwrap();
        node.enqueue::<Endless>("job", Some(1), limited()).await.unwrap();
        sleep(SECOND * 2).await;
        node.task("job").pause().await.unwrap();
        sleep(SECOND * 10).await;
        node.task("job").resume().await.unwrap();
        until_reason(&node, "job", "run_timed_out").await;
        node.enqueue::<Asked>("other", (), limited()).await.unwrap();
        sleep(SECOND).await;
        node.task("job").retry().await.unwrap();
        sleep(SECOND * 10).await;
        node.task("other").cancel().await.unwrap();
        assert_times_out_after(&node, Instant::now(), LIMIT).await;
        node.close().await;
    }
}
