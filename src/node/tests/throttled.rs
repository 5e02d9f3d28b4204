//! Tasks that wait for a rate leave the slots to other tasks.

use std::sync::atomic::AtomicUsize;

use super::inspecting::until_reason;
use super::joins::{Backlog, Echo};
use super::*;
use crate::controls::Rate;
use crate::error::Result;
use crate::store::Enqueue;

const SLOTS: usize = 4;

/// Makes three calls under the rate of the key in its arguments.
#[derive(Clone, Default)]
struct Caller {
    begun: Arc<AtomicUsize>,
    run_timeout: Option<Duration>,
}

impl Task for Caller {
    const KIND: &'static str = "caller";
    type Args = (String, String);
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (key, rate): &Self::Args, (): &mut ()) -> Result<Step<()>> {
        self.begun.fetch_add(1, Ordering::Relaxed);
        for _ in 0..3 {
            cx.throttle(key, rate.parse::<Rate>().unwrap()).await?;
        }
        Ok(Step::Done(()))
    }

    fn run_timeout(&self) -> Option<Duration> {
        self.run_timeout
    }
}

impl Caller {
    async fn node(&self, backlog: Backlog) -> Node {
        let [node] = backlog.cluster(|it| it.task(self.clone()).max_running(SLOTS as u32)).await;
        node
    }

    fn begun(&self) -> usize {
        self.begun.load(Ordering::Relaxed)
    }
}

fn slow(key: &str) -> (String, String) {
    (key.to_owned(), "1/h".to_owned())
}

fn fast(key: &str) -> (String, String) {
    (key.to_owned(), "100/s".to_owned())
}

async fn assert_finishes<T: crate::task::Job>(node: &Node, name: &str, args: T::Args) {
    let task = node.enqueue::<T>(name, args, Enqueue::default()).await.unwrap();
    timeout(Duration::from_secs(15), task.output()).await.expect(name).unwrap();
}

#[tokio::test(start_paused = true)]
async fn tasks_that_throttle_another_key_than_their_own_leave_their_slots() {
    for backlog in Backlog::QUEUES {
        for how in [Enqueue::default(), Enqueue::default().key("customer").unwrap()] {
            let node = Caller::default().node(backlog).await;
            for number in 0..SLOTS * 3 {
                let name = format!("call/{number}");
                node.enqueue::<Caller>(name, slow("provider"), how.clone()).await.unwrap();
            }
            assert_finishes::<Echo>(&node, "other-kind", 0).await;
            assert_finishes::<Caller>(&node, "same-kind", fast("other")).await;
            node.close().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn tasks_that_have_a_slow_rate_to_themselves_leave_their_slots() {
    for backlog in Backlog::ALL {
        let node = Caller::default().node(backlog).await;
        for name in (0..SLOTS).map(|number| format!("call/{number}")) {
            node.run::<Caller>(&name, (name.clone(), "12/m".into())).await.unwrap();
        }
        // By then each task waits for the second time.
        sleep(Duration::from_secs(8)).await;
        node.run::<Echo>("other", 0).await.unwrap().output().await.unwrap();
        node.close().await;
    }
}

/// Returns how many of the tasks have begun.
async fn begun_of_backlog(caller: Caller, backlog: Backlog, tasks: usize) -> usize {
    let node = caller.node(backlog).await;
    let names = Vec::from_iter((0..tasks).map(|number| format!("call/{number}")));
    let enqueue = |name| node.enqueue::<Caller>(name, slow("provider"), Enqueue::default());
    let (last, others) = names.split_last().unwrap();
    futures_util::future::try_join_all(others.iter().map(enqueue)).await.unwrap();
    enqueue(last).await.unwrap();
    let mut begun = 0;
    while begun == 0 || begun < caller.begun() {
        begun = caller.begun();
        sleep(Duration::from_secs(3)).await;
    }
    assert_finishes::<Echo>(&node, "other-kind", 0).await;
    until_reason(&node, last, "waits_for_rate").await;
    node.set_rate("provider", Some(Rate::per_second(1000))).await.unwrap();
    timeout(SOON * 4, node.get::<Caller>(last).output()).await.unwrap().unwrap();
    node.close().await;
    begun
}

#[tokio::test(start_paused = true)]
async fn throttled_backlog_with_a_run_timeout_stays_queued_and_delays_no_other_kind() {
    for backlog in Backlog::QUEUES {
        let caller = Caller { run_timeout: Some(Duration::from_secs(600)), ..Caller::default() };
        let begun = begun_of_backlog(caller, backlog, 40).await;
        assert!(begun <= SLOTS * 3, "{begun}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn large_throttled_backlog_stays_queued_and_delays_no_other_kind() {
    for backlog in Backlog::QUEUES {
        let begun = begun_of_backlog(Caller::default(), backlog, 1100).await;
        assert!(begun <= 1000 + SLOTS * 2, "{begun}");
    }
}
