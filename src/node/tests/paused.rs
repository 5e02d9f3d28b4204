//! A pause of a task, a kind or a key stops new work and harms nothing.

use std::sync::Mutex;

use super::inspecting::until_reason;
use super::*;
use crate::controls::{Rate, Target};
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx};
use crate::store::{Enqueue, MemoryStore};
use crate::tasks::Signal;
use crate::{Retry, Timing};

const SECOND: Duration = Duration::from_secs(1);
/// The `run_timeout` of both kinds.
const LIMIT: Duration = Duration::from_secs(30);
const GO: Signal<()> = Signal::new("go");

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Does {
    /// Sleeps in the store, if there is one, until the run times out.
    Sleeps,
    BacksOff,
    /// Waits inside its step until the run times out.
    Waits,
    FansOut,
    StartsChildren,
    AwaitsChild,
    Throttles,
    Receives,
    AwaitsSignals,
}

/// The kind `worker`, and the number of effects that it and its children have had.
#[derive(Clone, Default)]
struct Worker(Arc<Mutex<u32>>);

impl Worker {
    fn effect(&self) {
        *self.0.lock().unwrap() += 1;
    }

    fn effects(&self) -> u32 {
        *self.0.lock().unwrap()
    }
}

impl Task for Worker {
    const KIND: &'static str = "worker";
    type Args = Does;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, does: &Does, (): &mut ()) -> Result<Step<()>> {
        match does {
            Does::Sleeps => {
                self.effect();
                return Ok(Step::Wait(LIMIT * 100));
            }
            Does::BacksOff => {
                self.effect();
                return Err(Error::retry_after(LIMIT * 100));
            }
            Does::Waits => {
                cx.leaving().await;
                return Ok(Step::More);
            }
            Does::FansOut => _ = cx.fan_out::<Mail>("mail", 2, [1; 20]).await?,
            Does::StartsChildren => {
                for key in 0..10 {
                    cx.child::<Mail>(key.to_string(), 0).await?;
                    sleep(SECOND).await;
                }
            }
            Does::AwaitsChild => {
                cx.wait(&cx.child::<Mail>("slow", 10).await?).await?;
                self.effect();
            }
            Does::Throttles => {
                for _ in 0..10 {
                    cx.throttle("provider", Rate::per_second(1)).await?;
                    self.effect();
                }
            }
            Does::Receives => {
                cx.receive::<()>().await.ok_or_else(Error::moved)?;
                self.effect();
            }
            Does::AwaitsSignals => {
                cx.signal(GO, cx.now() + SECOND * 10).await?.ok_or(Error::fatal("missed"))?;
                self.effect();
            }
        }
        Ok(Step::Done(()))
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(1)
    }

    fn run_timeout(&self) -> Option<Duration> {
        Some(LIMIT)
    }
}

/// Has an effect, and lasts for this many seconds.
struct Mail(Worker);

impl Task for Mail {
    const KIND: &'static str = "mail";
    type Args = u32;
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, seconds: &u32, (): &mut ()) -> Result<Step<()>> {
        self.0.effect();
        sleep(SECOND * *seconds).await;
        Ok(Step::Done(()))
    }
}

/// Mails from a step with a timeout, mails from `children`, and then a signal with a deadline.
struct Campaign;

impl Flow for Campaign {
    const KIND: &'static str = "campaign";
    type Args = ();
    type Output = ();

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<()> {
        let first = f.step("first", |s| async move { s.fan_out::<Mail>("first", 1, [1; 5]).await });
        first.timeout(SECOND * 15).retry(Retry::default().attempts(1)).await?;
        f.children::<Mail>("rest", 1, [1; 8]).await?;
        f.signal("go", GO).within(SECOND * 10).await
    }

    fn run_timeout(&self) -> Option<Duration> {
        Some(LIMIT * 2)
    }
}

/// Has five effects in a step that runs at most once, and then another step.
struct Transfer(Worker);

impl Flow for Transfer {
    const KIND: &'static str = "transfer";
    type Args = ();
    type Output = ();

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<()> {
        let wire = f.step("wire", |s| async move {
            for _ in 0..5 {
                s.throttle("bank", Rate::per_second(1)).await?;
                self.0.effect();
            }
            Ok(())
        });
        wire.at_most_once().await?;
        f.step("mail", |_| async { Ok(()) }).await
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Copies {
    /// Saves this many partial results, one each second.
    Parts(u32),
    PartsOnce,
    Message,
}

/// One step, with one attempt of ten seconds.
struct Export(Worker);

impl Flow for Export {
    const KIND: &'static str = "export";
    type Args = Copies;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, copies: &Copies) -> Result<()> {
        let step = f.step("copy", |mut s| async move {
            let parts = match copies {
                Copies::Parts(parts) => *parts,
                Copies::PartsOnce => 6,
                Copies::Message => {
                    return s.receive::<()>().await.map(drop).ok_or_else(Error::moved);
                }
            };
            for part in s.resumed().await.unwrap_or(0)..parts {
                sleep(SECOND).await;
                self.0.effect();
                s.checkpoint(&(part + 1)).await;
            }
            Ok(())
        });
        let step = step.timeout(SECOND * 10).retry(Retry::default().attempts(1));
        if *copies == Copies::PartsOnce { step.at_most_once() } else { step }.await
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum By {
    Task,
    Kind,
    Key,
}

/// A cluster with the task `t`, and the way in which that is paused.
struct Case {
    node: Node,
    store: Option<MemoryStore>,
    worker: Worker,
    by: By,
}

async fn each_case(pauses: &[By], test: impl AsyncFn(&mut Case)) {
    for (has_store, by) in pauses.iter().flat_map(|by| [(true, *by), (false, *by)]) {
        println!("paused by {by:?}, with a store: {has_store}");
        let store = has_store.then(|| MemoryStore::with_clock(Arc::new(TokioClock)));
        let worker = Worker::default();
        let node = Case::node("a", &worker, store.as_ref(), None).await;
        let mut case = Case { node, store, worker, by };
        Box::pin(test(&mut case)).await;
        case.node.close().await;
    }
}

impl Case {
    async fn node(
        id: &str,
        worker: &Worker,
        store: Option<&MemoryStore>,
        seed: Option<&Node>,
    ) -> Node {
        // Gossip takes most of these tests' processor time.
        let mut timing: Timing = timing();
        timing.gossip_interval *= 5;
        let node = builder(id, seeds_of(seed), Arc::default()).timing(timing);
        let node = node.task(worker.clone()).task(Mail(worker.clone())).task(Campaign);
        let node = node.task(Transfer(worker.clone())).task(Export(worker.clone()));
        let node = match store {
            Some(store) => node.store(store.clone()),
            None => node.queue(),
        };
        ready(node).await
    }

    async fn start<T: crate::tasks::Job>(&self, args: T::Args) -> Handle<T> {
        self.node.enqueue("t", args, Enqueue::default().key("customer").unwrap()).await.unwrap()
    }

    /// Replaces the node. With a store, the new node never meets the old one.
    async fn deploy(&mut self) {
        if self.store.is_some() {
            self.node.clone().leave().await.unwrap();
        }
        let seed = self.store.is_none().then_some(&self.node);
        let new = Self::node("b", &self.worker, self.store.as_ref(), seed).await;
        let old = std::mem::replace(&mut self.node, new);
        if self.store.is_none() {
            sleep(SECOND).await;
            old.leave().await.unwrap();
        }
    }

    async fn set_paused(&self, kind: &str, is_paused: bool) {
        let target = if self.by == By::Key { Target::key("customer") } else { Target::kind(kind) };
        match (self.by, is_paused) {
            (By::Task, true) => self.node.task("t").pause().await.unwrap(),
            (By::Task, false) => self.node.task("t").resume().await.unwrap(),
            (_, true) => self.node.pause_all(target.unwrap(), "").await.unwrap(),
            (_, false) => self.node.resume_all(target.unwrap()).await.unwrap(),
        }
    }

    /// Pauses the task for longer than any of its limits, and checks that it has no effect meanwhile.
    async fn stands_still(&self, kind: &str, meanwhile: impl Future<Output = ()>) {
        self.set_paused(kind, true).await;
        sleep(SECOND * 2).await;
        let before = self.worker.effects();
        meanwhile.await;
        sleep(LIMIT * 2).await;
        assert_eq!(self.worker.effects(), before, "effects during the pause");
        until_reason(&self.node, "t", if self.by == By::Task { "paused" } else { "all_paused" })
            .await;
        self.set_paused(kind, false).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn run_timeout_leaves_out_each_pause_through_a_deploy() {
    for does in [Does::Sleeps, Does::BacksOff, Does::Waits] {
        each_case(&[By::Task, By::Kind, By::Key], async |it| {
            it.start::<Worker>(does).await;
            let (began, mut paused) = (Instant::now(), Duration::ZERO);
            for (length, deploys) in [(SECOND * 5, false), (LIMIT, true)] {
                sleep(SECOND * 5).await;
                let since = Instant::now();
                it.set_paused(Worker::KIND, true).await;
                sleep(length).await;
                if deploys {
                    it.deploy().await;
                }
                it.set_paused(Worker::KIND, false).await;
                paused += since.elapsed();
            }
            let output = timeout(LIMIT * 2, it.node.get::<Worker>("t").output()).await.unwrap();
            assert!(output.unwrap_err().to_string().contains("the run timed out"));
            let counted = began.elapsed() - paused;
            assert!(counted.abs_diff(LIMIT) < SECOND * 2, "{does:?}: {counted:?}");
            assert!(it.worker.effects() <= 1, "{does:?}: the delay has ended early");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn calls_in_a_step_bring_no_new_work_during_a_pause() {
    for (does, effects) in [
        (Does::FansOut, 20),
        (Does::StartsChildren, 10),
        (Does::AwaitsChild, 2),
        (Does::Throttles, 10),
        (Does::Receives, 1),
        (Does::AwaitsSignals, 1),
    ] {
        println!("{does:?}");
        each_case(&[By::Kind, By::Key], async |it| {
            let task = it.start::<Worker>(does).await;
            sleep(SECOND * 2).await;
            let sends = async {
                match does {
                    Does::Receives => {
                        let task = task.clone();
                        tokio::spawn(async move { task.call::<_, ()>(LIMIT * 4, ()).await });
                    }
                    Does::AwaitsSignals => task.signal(GO, ()).await.unwrap(),
                    _ => {}
                }
            };
            it.stands_still(Worker::KIND, sends).await;
            timeout(LIMIT, task.output()).await.unwrap().unwrap();
            assert_eq!(it.worker.effects(), effects);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_fan_out_that_is_held_moves_in_a_deploy() {
    each_case(&[By::Kind], async |it| {
        it.start::<Worker>(Does::FansOut).await;
        sleep(SECOND * 2).await;
        it.set_paused(Worker::KIND, true).await;
        sleep(SECOND * 2).await;
        let (before, began) = (it.worker.effects(), Instant::now());
        it.deploy().await;
        assert!(began.elapsed() < SECOND * 10, "the drain has waited for the step");
        sleep(SECOND * 5).await;
        assert_eq!(it.worker.effects(), before);
        it.set_paused(Worker::KIND, false).await;
        timeout(LIMIT, it.node.get::<Worker>("t").output()).await.unwrap().unwrap();
        assert_eq!(it.worker.effects(), 20);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_deploy_in_a_pause_does_not_fail_a_step_that_runs_at_most_once() {
    each_case(&[By::Kind, By::Key], async |it| {
        it.start::<Transfer>(()).await;
        until("the step begins", || it.worker.effects() >= 1).await;
        it.set_paused(<Transfer as Flow>::KIND, true).await;
        sleep(SECOND * 10).await;
        it.deploy().await;
        it.set_paused(<Transfer as Flow>::KIND, false).await;
        timeout(LIMIT, it.node.get::<Transfer>("t").output()).await.unwrap().unwrap();
        assert_eq!(it.worker.effects(), 5);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn pauses_cost_a_flow_no_timeout_no_attempt_and_no_signal() {
    each_case(&[By::Task, By::Kind, By::Key], async |it| {
        let flow = it.start::<Campaign>(()).await;
        for effects in [2, 7] {
            until("mails are sent", || it.worker.effects() >= effects).await;
            it.stands_still("campaign", async {}).await;
        }
        until_reason(&it.node, "t", "waits_for_signal").await;
        it.stands_still("campaign", async { flow.signal(GO, ()).await.unwrap() }).await;
        timeout(LIMIT, flow.output()).await.unwrap().unwrap();
        assert_eq!(it.worker.effects(), 13);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_parent_outlasts_the_pause_of_its_children() {
    each_case(&[By::Kind], async |it| {
        let parent = it.start::<Worker>(Does::FansOut).await;
        sleep(SECOND * 2).await;
        it.set_paused(Mail::KIND, true).await;
        sleep(SECOND * 10).await;
        assert!(it.worker.effects() < 10);
        it.set_paused(Mail::KIND, false).await;
        timeout(LIMIT, parent.output()).await.unwrap().unwrap();
        assert_eq!(it.worker.effects(), 20);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn timeout_of_a_step_with_partial_results_leaves_out_exactly_the_pause() {
    for parts in [8, 12] {
        each_case(&[By::Kind, By::Key], async |it| {
            let export = it.start::<Export>(Copies::Parts(parts)).await;
            until("the step works", || it.worker.effects() == 4).await;
            it.stands_still("export", async {}).await;
            let output = export.output().await;
            assert_eq!(output.is_ok(), parts == 8, "{output:?}");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn step_that_waits_in_a_call_keeps_its_time_through_a_pause() {
    each_case(&[By::Kind], async |it| {
        let export = it.start::<Export>(Copies::Message).await;
        sleep(SECOND * 4).await;
        it.set_paused("export", true).await;
        sleep(SECOND * 12).await;
        it.set_paused("export", false).await;
        let resumed = Instant::now();
        export.output().await.unwrap_err();
        assert!(resumed.elapsed().abs_diff(SECOND * 6) < SECOND * 2, "{:?}", resumed.elapsed());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn pause_does_not_hold_a_step_that_runs_at_most_once_at_its_partial_results() {
    each_case(&[By::Kind], async |it| {
        it.start::<Export>(Copies::PartsOnce).await;
        until("the step works", || it.worker.effects() == 1).await;
        it.set_paused("export", true).await;
        until("the step ends", || it.worker.effects() == 6).await;
    })
    .await;
}
