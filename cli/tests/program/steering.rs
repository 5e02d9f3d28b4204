//! The commands that change something.

use std::time::Duration;

use handover::nodes::NodeState;
use handover::tasks::TaskState;
use handover::{Cx, Enqueue, Step, Task};

use super::cluster::Cluster;
use super::running::{Ran, until};
use super::work::{Does, Work, becomes};

#[tokio::test(flavor = "multi_thread")]
async fn orders_are_obeyed_and_go_on_after_a_name_that_fails() {
    let cluster = Cluster::of(2).await;
    let (_, other) = cluster.start("one", Does::Three).await;
    cluster.start("two", Does::Three).await;
    cluster
        .call(&["move", "one", "--to", other.id])
        .exits(0)
        .await
        .says(&format!("one is on {}", other.id));
    until(async || other.node.whereis("one").unwrap().node.as_str() == other.id).await;

    cluster
        .call(&["pause", "one", "tow", "two"])
        .exits(4)
        .await
        .warns("pause tow: no task")
        .warns("similar names: two");
    for name in ["one", "two"] {
        cluster.becomes(name, TaskState::Paused).await;
    }
    cluster.call(&["resume", "one"]).exits(0).await;
    cluster.becomes("one", TaskState::Running).await;
    let lines = cluster.call(&["cancel", "--json", "none", "two"]).exits(4).await.json_lines();
    assert_eq!([&lines[0]["error"], &lines[1]["task"]["name"]], ["unknown_task", "two"]);
    cluster.becomes("two", TaskState::Cancelled).await;
    cluster.call(&["resume", "two"]).exits(1).await.warns("resume two:");

    cluster.pin("three", Does::Fail, "b").await;
    cluster.becomes("three", TaskState::Failed).await;
    cluster.call(&["status", "--check"]).exits(3).await;
    cluster.call(&["dismiss", "--all", "--dry-run"]).exits(0).await.says("1 task to dismiss");
    cluster.call(&["dismiss", "one"]).exits(1).await.warns("only a failed task");
    cluster.call(&["dismiss", "three"]).exits(0).await.says("three is dismissed");
    cluster.call(&["status", "--check"]).exits(0).await;
    cluster.work.open_gate();
    cluster.call(&["retry", "three"]).exits(0).await;
    cluster.becomes("three", TaskState::Running).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_parked_means_no_paused_task() {
    let cluster = Cluster::of(2).await;
    cluster.call(&["resume", "--all-parked"]).exits(0).await.warns("No task is parked");
    for (name, on) in [("parked", "b"), ("paused", "a")] {
        cluster.pin(name, Does::Three, on).await;
        cluster.becomes(name, TaskState::Running).await;
    }
    cluster.call(&["pause", "paused"]).exits(0).await;
    cluster.members[1].node.drain().await;
    cluster.members[1].node.leave().await.unwrap();
    becomes(&cluster.members[0].node, "parked", TaskState::Parked).await;
    cluster
        .call(&["resume", "--all-parked"])
        .exits(0)
        .await
        .says("parked was asked to resume")
        .hides("paused");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_yes_is_reserved_and_a_peek_is_not() {
    let cluster = Cluster::of(3).await;
    let (owner, other) = cluster.start("t", Does::Three).await;
    cluster
        .call(&["can-stop", other.id, "--peek", "--wait", "60s"])
        .exits(0)
        .await
        .hides("The next stop is reserved");
    let yes = cluster.call(&["can-stop", owner.id, "-v", "--wait", "50s"]).exits(0).await;
    yes.says("The node holds 1 task").says("The next stop is reserved").says("TASK WOULD GO TO t");
    cluster.soon_says(&["can-stop", other.id], "has reserved the next stop").await;
    let waited = cluster.call(&["can-stop", other.id, "--wait", "300ms", "--json"]).exits(75).await;
    assert_eq!(waited.json()["verdict"], "wait");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_tasks_nobody_would_take_is_drained_only_when_that_has_changed() {
    let cluster = Cluster::of(2).await;
    let (owner, other) = cluster.start("t", Does::Three).await;
    cluster.call(&["cordon", other.id]).exits(0).await.says("is cordoned");
    until(async || other.node.state() == NodeState::Cordoned).await;
    cluster.soon_says(&["can-stop", owner.id, "--peek"], "would stall").await;
    cluster.call(&["drain", owner.id]).exits(75).await.says("would stall").says("--force");
    assert_eq!(
        cluster.call(&["drain", owner.id, "--json"]).exits(75).await.json()["error"],
        "not_now"
    );
    assert_eq!(owner.node.state(), NodeState::Up);

    let mut waiting = cluster.call(&["can-stop", owner.id, "--wait", "80s"]).spawn();
    assert!(waiting.error_line().await.unwrap().contains("asking again"));
    cluster.call(&["uncordon", other.id]).exits(0).await;
    assert_eq!(Ran::from(waiting.end().await.unwrap()).code, 0);
    cluster.call(&["drain", owner.id]).exits(0).await.says("is draining");
    // It follows a drain that has begun, or is over.
    cluster.call(&["drain", owner.id, "--watch"]).exits(0).await.says("drained in").says("1 moved");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_is_followed_past_the_end_of_the_node_that_answers() {
    let cluster = Cluster::of(2).await;
    let (owner, other) = cluster.start("slow", Does::Hang).await;
    let drain =
        |urls: &str| cluster.call(&["drain", owner.id, "--watch", "--force"]).at(urls).spawn();
    let mut both = drain(&format!("{},{}", owner.url, other.url));
    both.line_with("0 of 1 handed over").await.unwrap();
    both.line_with("waits for slow").await.unwrap();
    let mut alone = drain(&owner.url);
    alone.line_with("0 of 1 handed over").await.unwrap();
    owner.server.abort();
    until(async || owner.server.is_finished()).await;
    cluster.work.open_gate();
    both.line_with("drained in").await.unwrap();
    assert_eq!(Ran::from(both.end().await.unwrap()).code, 0);
    let blind = Ran::from(alone.end().await.unwrap())
        .warns("was not seen (0 of 1")
        .warns("ask another node");
    assert_eq!(blind.code, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_that_loses_a_task_or_its_node_is_not_clean() {
    let last = Cluster::with(1, |node| node.drain_budget(Duration::from_millis(200))).await;
    last.start("t", Does::Three).await;
    last.call(&["drain", "a", "--watch"]).exits(75).await.says("would be lost");
    let lines =
        last.call(&["drain", "a", "--watch", "--force", "--json"]).exits(3).await.json_lines();
    assert_eq!(lines.last().unwrap()["clean"], false);

    let cluster = Cluster::of(3).await;
    let (owner, other) = cluster.start("slow", Does::Hang).await;
    let mut drain = cluster.call(&["drain", owner.id, "--watch", "--force"]).at(&other.url).spawn();
    drain.line_with("waits for slow").await.unwrap();
    owner.node.close().await;
    drain.line_with("with 1 task").await.unwrap();
    assert_eq!(Ran::from(drain.end().await.unwrap()).code, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_drain_names_the_task_that_it_has_parked() {
    let cluster = Cluster::of(2).await;
    cluster.pin("pinned", Does::Three, "b").await;
    cluster.becomes("pinned", TaskState::Running).await;
    cluster.call(&["drain", "b", "--watch", "--force"]).exits(3).await.says("1 parked pinned");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_move_and_a_mistyped_filter_name_their_cause() {
    let cluster = Cluster::of(3).await;
    cluster.pin("t", Does::Three, "a").await;
    cluster.becomes("t", TaskState::Running).await;
    cluster.call(&["move", "t", "--to", "z"]).exits(4).await.warns("the nodes are a, b, c");
    cluster.call(&["move", "t", "--to", "b"]).exits(1).await.warns("b lacks a label");
    cluster.call(&["cordon", "c"]).exits(0).await;
    let node = &cluster.members[0].node;
    until(async || node.peers().iter().any(|peer| peer.state == NodeState::Cordoned)).await;
    cluster.call(&["move", "t", "--to", "c"]).exits(1).await.warns("c is cordoned: uncordon");

    for command in ["tasks", "history"] {
        cluster.call(&[command, "--node", "z"]).exits(4).await.warns("the nodes are a, b, c");
    }
    cluster.call(&["tasks", "--node", "b"]).exits(0).await.warns("No task matches");
    cluster.call(&["tasks", "--kind", "wrok"]).exits(0).await.warns("No task has the kind wrok");
    cluster.call(&["history", "--task", "T"]).exits(4).await.warns("similar names: t");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_that_is_taken_back_is_told_as_such() {
    let cluster = Cluster::of(1).await;
    cluster.start("slow", Does::Hang).await;
    cluster.call(&["pause", "slow"]).exits(0).await;
    cluster.call(&["resume", "slow"]).exits(0).await.hides("pauses");
    cluster.call(&["why", "slow"]).run().await.hides("pauses");
}

struct Protected(Work);

impl Task for Protected {
    const KIND: &'static str = "protected";
    type Args = Does;
    type State = u64;
    type Output = ();

    async fn step(&self, cx: &mut Cx, does: &Does, done: &mut u64) -> handover::Result<Step<()>> {
        self.0.step(cx, does, done).await
    }

    fn uninterrupted_for(&self) -> Option<Duration> {
        Some(Duration::from_secs(3600))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_and_a_drain_say_that_they_wait_for_a_protected_step() {
    let (work, second) = (Work::default(), Duration::from_secs(1));
    let cluster = Cluster::with(2, |node| {
        node.task(Protected(work.clone())).drain_budget(second).call_timeout(second * 3)
    })
    .await;
    let node = &cluster.members[0].node;
    node.run::<Protected>("t", Does::Hang).await.unwrap();
    cluster.soon_says(&["why", "t"], "the step is protected").await;
    let (owner, other) = match node.whereis("t").unwrap().node.as_str() {
        "a" => ("a", "b"),
        _ => ("b", "a"),
    };
    let refused = cluster.call(&["move", "t", "--to", other]).run().await;
    assert_ne!(refused.warns("has not moved yet").warns("protected for another").code, 0);

    let mut drain = cluster.call(&["drain", owner, "--watch"]).spawn();
    drain.line_with("0 of 1 handed over").await.unwrap();
    work.open_gate();
    drain.line_with("drained in").await.unwrap();
    assert_eq!(Ran::from(drain.end().await.unwrap()).code, 0);
}

struct Later;

impl Task for Later {
    const KIND: &'static str = "later";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), (): &mut ()) -> handover::Result<Step<()>> {
        Ok(Step::Done(()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_that_is_not_due_is_listed_as_sleeping() {
    let cluster = Cluster::with(2, |node| node.queue().task(Later)).await;
    let later = Enqueue::default().after(Duration::from_secs(3600));
    cluster.members[1].node.enqueue::<Later>("queued", (), later).await.unwrap();
    cluster.soon_says(&["tasks", "--state", "sleeping"], "queued").await;
    cluster.call(&["tasks", "--state", "waiting"]).exits(0).await.hides("queued");
    let listed = cluster.call(&["tasks", "queued", "--json"]).exits(0).await.json();
    assert_eq!(listed["tasks"][0]["state"], "waiting");
}
