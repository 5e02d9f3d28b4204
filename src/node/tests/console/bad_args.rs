//! Arguments that the nodes cannot decode.

use super::*;

const SECRET: &str = "made-up-key";

/// The kind `import` of a build whose arguments are a text. Each task takes an hour.
struct OtherImport;

impl Task for OtherImport {
    const KIND: &'static str = "import";
    type Args = String;
    type State = ();
    type Output = ();

    fn max_running(&self) -> Option<usize> {
        Some(1)
    }

    async fn step(&self, _: &mut Cx, _: &String, (): &mut ()) -> Result<Step<()>> {
        sleep(SECOND * 3600).await;
        Ok(Step::Done(()))
    }
}

impl Cluster {
    /// Enqueues a task that only the other build can read, and then a sound one with the same limit.
    async fn enqueue_bad_and_sound(&self) {
        let how = Enqueue::default().limit("customer", 1).unwrap();
        self.nodes[0].enqueue::<OtherImport>("bad", SECRET.into(), how.clone()).await.unwrap();
        self.enqueue("sound", 1, Order::default(), how).await;
    }

    async fn other_build(&self) -> Node {
        let node = builder("other", seeds_of(self.nodes.last()), Arc::default());
        let mut timing = timing();
        timing.gossip_interval *= 3;
        let node = node.task(OtherImport).revision("r2").timing(timing);
        let node = match &self.store {
            Some(store) => ready(node.store(store.clone())).await,
            None => ready(node.queue()).await,
        };
        sleep(SECOND * 2).await;
        node
    }
}

#[tokio::test(start_paused = true)]
async fn args_that_no_build_reads_fail_the_run_and_free_its_slot() {
    with_both(async |it| {
        it.enqueue_bad_and_sound().await;
        until_reason(it.node(), "sound/0", "finished").await;
        let why = until_reason(it.node(), "bad", "failed").await.why.text;
        assert!(why.contains("a string, expected struct Order") && !why.contains(SECRET), "{why}");

        it.node().task("bad").retry().await.unwrap();
        sleep(SECOND * 3).await;
        until_reason(it.node(), "bad", "failed").await;

        let other = it.other_build().await;
        it.node().task("bad").retry().await.unwrap();
        let runs = |it: Entry| it.state == TaskState::Running && it.node.as_str() == "other";
        until("the other build runs it", || other.whereis("bad").is_some_and(runs)).await;
        other.close().await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn args_wait_for_another_build_only_while_it_is_there() {
    with_both(async |it| {
        let other = it.other_build().await;
        let only_other = Nodes::all().only(["other"]).unwrap();
        other.run_on::<OtherImport>("busy", String::new(), only_other).await.unwrap();
        sleep(SECOND * 2).await;
        it.enqueue_bad_and_sound().await;
        sleep(SECOND * 10).await;
        assert_eq!(it.node().whereis("bad").unwrap().state, TaskState::Parked);
        other.close().await;
        until_reason(it.node(), "bad", "failed").await;
        until_reason(it.node(), "sound/0", "finished").await;
    })
    .await;
}
