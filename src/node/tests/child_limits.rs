//! A parent gives its children a limit key.

use std::sync::Mutex;

use super::inspecting::until_reason;
use super::joins::Backlog;
use super::*;
use crate::controls::Target;
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx};
use crate::store::Enqueue;
use crate::task::{Run, RunCx, Running};

const SECOND: Duration = Duration::from_secs(1);
const KEY: &str = "customer/7";

#[derive(Default)]
struct Seen {
    steps: usize,
    working: usize,
    most_working: usize,
    is_broken: bool,
}

/// Takes two steps of a second each.
#[derive(Clone, Default)]
struct Transcode(Arc<Mutex<Seen>>);

impl Task for Transcode {
    const KIND: &'static str = "transcode";
    type Args = u32;
    type State = u32;
    type Output = ();

    async fn step(&self, _: &mut Cx, _: &u32, steps: &mut u32) -> Result<Step<()>> {
        {
            let seen = &mut *self.0.lock().unwrap();
            if seen.is_broken {
                return Err(Error::fatal("broken"));
            }
            (seen.steps, seen.working) = (seen.steps + 1, seen.working + 1);
            seen.most_working = seen.most_working.max(seen.working);
        }
        sleep(SECOND).await;
        self.0.lock().unwrap().working -= 1;
        *steps += 1;
        Ok(if *steps == 2 { Step::Done(()) } else { Step::More })
    }
}

impl Transcode {
    async fn cluster<const N: usize>(&self, backlog: Backlog) -> [Node; N] {
        let kinds = |node: NodeBuilder| node.task(ByTask).task(Running(ByRun)).task(ByFlow);
        backlog.cluster(|node| kinds(node).task(self.clone())).await
    }

    /// The steps that have begun, and the most that ran at once.
    fn seen(&self) -> (usize, usize) {
        let seen = self.0.lock().unwrap();
        (seen.steps, seen.most_working)
    }
}

/// Each parent has three transcodes.
struct ByTask;

impl Task for ByTask {
    const KIND: &'static str = "by-task";
    type Args = String;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, key: &String, (): &mut ()) -> Result<Step<()>> {
        cx.limited(key, 2).fan_out::<Transcode>("size", 3, 0..3).await.map(|_| Step::Done(()))
    }
}

struct ByRun;

impl Run for ByRun {
    const KIND: &'static str = "by-run";
    type Args = ();
    type State = ();
    type Output = ();

    async fn run(&self, cx: &mut RunCx<()>, (): &()) -> Result<()> {
        let limited = cx.limited(KEY, 2);
        let children = [
            limited.child::<Transcode>("a", 0).await?,
            limited.child::<Transcode>("b", 1).await?,
            limited.detached_child::<Transcode>("c", 2).await?,
        ];
        for child in &children {
            cx.wait(child).await?;
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Call {
    Children,
    Results,
    Join,
    Grandchildren,
}

struct ByFlow;

impl Flow for ByFlow {
    const KIND: &'static str = "by-flow";
    type Args = Call;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, call: &Call) -> Result<()> {
        match call {
            Call::Children => {
                f.children::<Transcode>("size", 3, 0..3).limit(KEY, 2).await.map(drop)
            }
            Call::Results => {
                f.children_results::<Transcode>("size", 2, 0..3).limit(KEY, 2).await.map(drop)
            }
            Call::Join => {
                f.child::<Transcode>("first", 0).limit(KEY, 2).await?;
                let both = f.join(|f| {
                    let (a, b) = (f.child::<Transcode>("a", 1), f.child::<Transcode>("b", 2));
                    (a.limit(KEY, 2), b.limit(KEY, 2))
                });
                both.await.map(drop)
            }
            Call::Grandchildren => f.child::<Self>("video", Call::Children).limit(KEY, 2).await,
        }
    }
}

fn limited() -> Enqueue {
    Enqueue::default().limit(KEY, 2).unwrap()
}

async fn all_finish(node: &Node, names: &[&str]) {
    for name in names {
        until_reason(node, name, "finished").await;
    }
}

#[tokio::test(start_paused = true)]
async fn children_of_all_parents_share_the_limit_of_their_parents_own_key() {
    for backlog in Backlog::QUEUES {
        let work = Transcode::default();
        let [a, b] = work.cluster(backlog).await;
        a.enqueue::<ByTask>("task", KEY.into(), limited()).await.unwrap();
        b.enqueue::<Running<ByRun>>("run", (), limited()).await.unwrap();
        a.enqueue::<ByFlow>("children", Call::Children, limited()).await.unwrap();
        // These two start at once, and have no key of their own.
        a.run::<ByFlow>("results", Call::Results).await.unwrap();
        b.run::<ByFlow>("join", Call::Join).await.unwrap();
        all_finish(&a, &["task", "run", "children", "results", "join"]).await;
        assert_eq!(work.seen(), (30, 2));
        tokio::join!(a.close(), b.close());
    }
}

#[tokio::test(start_paused = true)]
async fn pause_of_the_key_stops_started_and_queued_grandchildren_through_a_move() {
    for backlog in Backlog::QUEUES {
        let work = Transcode::default();
        let [a, b] = work.cluster(backlog).await;
        for name in ["one", "two"] {
            a.enqueue::<ByFlow>(name, Call::Grandchildren, limited()).await.unwrap();
        }
        until("two transcodes run", || work.seen().0 == 2).await;
        // The pause would also stop the parents, so let them queue the other transcodes first.
        let key = Some(Name::new("customer/7~children-2").unwrap());
        let query = crate::inspect::TaskQuery { key, ..Default::default() };
        sleep(SECOND / 2).await;
        assert_eq!(b.tasks(&query).await.unwrap().tasks.len(), 6);
        a.pause_all(Target::key(KEY).unwrap(), "unpaid").await.unwrap();
        sleep(SECOND * 5).await;
        a.leave().await.unwrap();
        sleep(SECOND * 5).await;
        assert_eq!(work.seen(), (2, 2));
        let transcodes = b.tasks(&query).await.unwrap().tasks;
        assert_eq!(transcodes.len(), 6);
        for task in transcodes {
            assert_eq!(task.why.command.as_deref(), Some("handover resume-key customer/7"));
        }
        b.resume_all(Target::key(KEY).unwrap()).await.unwrap();
        all_finish(&b, &["one", "two"]).await;
        assert_eq!(work.seen(), (12, 2));
        b.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn retried_children_wait_for_the_limit_and_cancelled_ones_leave_the_queue() {
    for backlog in Backlog::QUEUES {
        let work = Transcode::default();
        let [node] = work.cluster(backlog).await;
        work.0.lock().unwrap().is_broken = true;
        for name in ["one", "two", "three"] {
            let upload = node.enqueue::<ByFlow>(name, Call::Children, limited()).await.unwrap();
            upload.output().await.unwrap_err();
        }
        sleep(SECOND * 2).await;
        work.0.lock().unwrap().is_broken = false;
        for name in ["one", "two", "three"] {
            node.task(name).retry().await.unwrap();
        }
        node.run::<ByTask>("cancelled", KEY.into()).await.unwrap();
        sleep(SECOND / 2).await;
        node.task("cancelled").cancel().await.unwrap();
        all_finish(&node, &["one", "two", "three"]).await;
        sleep(SECOND * 3).await;
        assert_eq!(work.seen(), (18, 2));
        node.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn limit_that_cannot_hold_fails_the_parent_and_starts_no_child() {
    let work = Transcode::default();
    let [node] = work.cluster(Backlog::Neither).await;
    let error = async |name, key: &str| {
        let parent = node.run::<ByTask>(name, key.into()).await.unwrap();
        timeout(SOON, parent.output()).await.unwrap().unwrap_err().to_string()
    };
    assert!(error("no-queue", KEY).await.contains("build the nodes with `queue()`"));
    assert!(error("empty", "").await.contains("valid limit key"));
    assert!(error("long", &"k".repeat(250)).await.contains("valid limit key"));
    assert_eq!(work.seen(), (0, 0));
    node.close().await;
}
