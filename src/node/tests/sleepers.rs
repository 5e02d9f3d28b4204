//! Tasks that wait take no slot, move to full nodes, and keep their time.

use std::sync::Mutex;

use super::*;
use crate::error::{Error, Result};
use crate::store::MemoryStore;
use crate::{Enqueue, Retry};

const SECOND: Duration = Duration::from_secs(1);
const SLEEP: Duration = Duration::from_secs(120);

/// Does what its args say. Logs the beginning of each step.
#[derive(Clone, Default)]
struct Idler(Arc<Mutex<Vec<(String, Instant)>>>);

impl Task for Idler {
    const KIND: &'static str = "idler";
    type Args = String;
    type State = u64;
    type Output = ();

    async fn step(&self, cx: &mut Cx, how: &String, steps: &mut u64) -> Result<Step<()>> {
        self.0.lock().unwrap().push((cx.name().to_owned(), Instant::now()));
        *steps += 1;
        match how.as_str() {
            "sleeps" if *steps == 1 => return Ok(Step::Wait(SLEEP)),
            "polls" => return Ok(Step::Wait(SECOND * 3)),
            "fails" => return Err(Error::retry("away")),
            "receives" => {
                cx.receive::<()>().await.into_iter().for_each(|request| request.answer_unsaved(()));
                return Ok(Step::More);
            }
            "computes" => {
                sleep(SECOND / 10).await;
                return Ok(Step::More);
            }
            "hangs" => cx.leaving().await,
            "calls" => {
                for _ in 0..20 {
                    cx.node()?.get::<Self>("actor").call::<_, ()>(SECOND, ()).await?;
                }
            }
            _ => {}
        }
        Ok(Step::Done(()))
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(100).delays(SECOND * 5, SECOND * 5)
    }
}

impl Idler {
    fn builder(&self, id: &str, seed: Option<&Node>, slots: u32) -> NodeBuilder {
        builder(id, seeds_of(seed), Arc::default()).task(self.clone()).max_running(slots)
    }

    fn steps(&self, task: &str) -> Vec<Instant> {
        let steps = self.0.lock().unwrap();
        steps.iter().filter(|(name, _)| name == task).map(|(_, at)| *at).collect()
    }

    fn assert_slept_once(&self, task: &str) {
        let steps = self.steps(task);
        assert_eq!(steps.len(), 2, "{task}");
        assert!((SLEEP..SLEEP + SECOND * 5).contains(&(steps[1] - steps[0])), "{task}: {steps:?}");
    }
}

async fn run(node: &Node, name: &str, how: &str) -> Handle<Idler> {
    let task = node.run::<Idler>(name, how.to_owned()).await.unwrap();
    sleep(Duration::from_millis(5)).await;
    task
}

async fn why(node: &Node, task: &str) -> (String, String) {
    let why = node.task(task).info().await.unwrap().why;
    (why.reason, why.text)
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn waiting_tasks_move_to_a_full_node_in_a_drain_and_after_a_crash() {
    for crashes in [false, true] {
        let idler = Idler::default();
        let a = ready(idler.builder("a", None, 2)).await;
        let hows = ["sleeps", "polls", "fails", "receives"];
        let names: Vec<_> = (0..100).map(|n| format!("{}-{n}", hows[n % 4])).collect();
        for (name, how) in names.iter().zip(hows.iter().cycle()) {
            run(&a, name, how).await;
        }
        let b = ready(idler.builder("b", Some(&a), 1)).await;
        let on_b = Nodes::all().only(["b"]).unwrap();
        b.run_on::<Idler>("busy", "computes".to_owned(), on_b).await.unwrap();
        sleep(SECOND * 10).await;

        let began = Instant::now();
        if crashes {
            a.close().await;
        } else {
            assert_eq!(a.drain().await.moved, names.len());
            a.leave().await.unwrap();
        }
        let runs_on_b = |name: &String| {
            b.whereis(name)
                .is_some_and(|it| it.state == TaskState::Running && it.node.as_str() == "b")
        };
        until("all tasks run on b", || names.iter().all(runs_on_b)).await;
        assert!(began.elapsed() < SECOND * 2, "{:?}", began.elapsed());
        sleep(SECOND).await;
        let (reason, text) = why(&b, "sleeps-0").await;
        assert!(reason == "sleeping" && text.contains("step 2 begins in 10"), "{text}");
        b.get::<Idler>("receives-3").call::<_, ()>(SECOND, ()).await.unwrap();
        sleep(SLEEP).await;
        names.iter().step_by(4).for_each(|name| idler.assert_slept_once(name));
        b.close().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn sleeper_keeps_its_time_through_crashes_of_four_nodes() {
    let idler = Idler::default();
    let mut node = ready(idler.builder("a", None, 2)).await;
    run(&node, "x", "sleeps").await;
    for id in ["b", "c", "d", "e"] {
        let next = ready(idler.builder(id, Some(&node), 2)).await;
        sleep(SECOND * 10).await;
        std::mem::replace(&mut node, next).close().await;
        sleep(SECOND * 10).await;
        assert_eq!(why(&node, "x").await.0, "sleeping");
    }
    node.get::<Idler>("x").output().await.unwrap();
    idler.assert_slept_once("x");
    node.close().await;
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "redb")]
async fn sleeper_keeps_its_time_through_a_pause_and_a_restart_from_disk() {
    let (idler, directory) = (Idler::default(), tempfile::tempdir().unwrap());
    let start = || ready(idler.builder("a", None, 1).data_dir(directory.path()));
    let node = start().await;
    for name in ["x", "y", "z"] {
        run(&node, name, "sleeps").await;
    }
    node.task("x").pause().await.unwrap();
    sleep(SECOND * 10).await;
    node.task("x").resume().await.unwrap();
    sleep(SECOND * 10).await;
    node.leave().await.unwrap();
    let node = start().await;
    sleep(SLEEP).await;
    ["x", "y", "z"].into_iter().for_each(|name| idler.assert_slept_once(name));
    node.close().await;
}

#[tokio::test(start_paused = true)]
async fn enqueued_tasks_start_as_soon_as_earlier_ones_wait() {
    for has_store in [false, true] {
        let idler = Idler::default();
        let node = idler.builder("a", None, 2);
        let node = ready(if has_store { node.store(MemoryStore::default()) } else { node.queue() });
        let (node, began) = (node.await, Instant::now());
        let hows = ["polls", "fails", "receives"].into_iter().cycle();
        for (n, how) in hows.take(60).enumerate() {
            node.enqueue::<Idler>(format!("t-{n}"), how.into(), Enqueue::default()).await.unwrap();
        }
        until("all tasks have begun", || {
            (0..60).all(|n| !idler.steps(&format!("t-{n}")).is_empty())
        })
        .await;
        assert!(began.elapsed() < SECOND * 2, "{has_store}: {:?}", began.elapsed());
        node.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn callers_that_fill_the_node_leave_a_slot_to_the_task_that_they_call() {
    let node = ready(Idler::default().builder("a", None, 1)).await;
    run(&node, "actor", "receives").await;
    let caller = run(&node, "caller", "calls").await;
    timeout(SECOND, caller.output()).await.unwrap().unwrap();
    node.close().await;
}

#[tokio::test(start_paused = true)]
async fn why_names_the_limit_for_which_a_woken_task_waits() {
    let node = ready(Idler::default().builder("a", None, 1)).await;
    run(&node, "poller", "polls").await;
    run(&node, "busy", "hangs").await;
    assert!(matches!(node.run::<Idler>("new", String::new()).await, Err(RunError::Full)));
    sleep(SECOND * 4).await;
    let text = "waits for a slot: its node has reached its `max_running` of 1";
    assert_eq!(why(&node, "poller").await, ("waits_for_slot".to_owned(), text.to_owned()));
    node.close().await;
}
