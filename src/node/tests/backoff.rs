//! Failed attempts and their delays continue wherever the task continues.

use std::sync::Mutex;

use super::*;
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx};
use crate::store::MemoryStore;
use crate::task::Retry;

const ATTEMPTS: u32 = 3;

/// The number and the time of each attempt.
#[derive(Clone, Default)]
struct Attempts(Arc<Mutex<Vec<(u32, Instant)>>>);

impl Attempts {
    fn note(&self, cx: &Cx) {
        self.0.lock().unwrap().push((cx.attempt(), Instant::now()));
    }

    fn all(&self) -> Vec<(u32, Instant)> {
        self.0.lock().unwrap().clone()
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Shape {
    FirstStep,
    LaterStep,
    RetryAfter,
    FlowStep,
}

/// Jitter shortens a delay by up to half.
fn at_least(delay: Duration) -> Retry {
    Retry::default().attempts(ATTEMPTS).delays(delay * 2, delay * 2)
}

struct Refused(Attempts, Duration);

impl Task for Refused {
    const KIND: &'static str = "refused";
    type Args = Shape;
    type State = bool;
    type Output = ();

    fn retry(&self) -> Retry {
        at_least(self.1)
    }

    async fn step(&self, cx: &mut Cx, shape: &Shape, has_stepped: &mut bool) -> Result<Step<()>> {
        if matches!(shape, Shape::LaterStep) && !std::mem::replace(has_stepped, true) {
            return Ok(Step::More);
        }
        self.0.note(cx);
        Err(match shape {
            Shape::RetryAfter => Error::retry_after(self.1),
            _ => Error::retry("the supplier is down"),
        })
    }
}

struct RefusedFlow(Attempts, Duration);

impl Flow for RefusedFlow {
    const KIND: &'static str = "refused-flow";
    type Args = ();
    type Output = ();

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<()> {
        let step = f.step("order", async |cx| {
            self.0.note(&cx);
            Err::<(), _>(Error::retry("the supplier is down"))
        });
        step.retry(at_least(self.1)).await
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Interruption {
    Move,
    Pause,
    Crash,
    /// The only node leaves, and another one starts.
    Restart,
}

/// Interrupts the delay after the first attempt, and checks the attempts that follow.
async fn interrupt(how: Interruption, shape: Shape, has_store: bool, delay: Duration) {
    let case = format!("{how:?}, {shape:?}, store: {has_store}, {delay:?}");
    let (attempts, store) = (Attempts::default(), MemoryStore::with_clock(Arc::new(TokioClock)));
    let node = async |id, seed: Option<&Node>| {
        let node = builder(id, seeds_of(seed), Arc::default())
            .task(Refused(attempts.clone(), delay))
            .task(RefusedFlow(attempts.clone(), delay));
        ready(if has_store { node.store(store.clone()) } else { node }).await
    };
    let a = node("a", None).await;
    let b = node("b", Some(&a)).await;
    a.wait_for(2).await.unwrap();
    b.cordon().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    match shape {
        Shape::FlowStep => drop(a.run::<RefusedFlow>("t", ()).await.unwrap()),
        _ => drop(a.run::<Refused>("t", shape).await.unwrap()),
    }
    until("it has failed", || !attempts.all().is_empty()).await;
    if how != Interruption::Restart {
        b.uncordon().await.unwrap();
    }
    sleep(Duration::from_millis(300)).await;
    let mut others = Vec::new();
    match how {
        Interruption::Move => a.leave().await.unwrap(),
        Interruption::Crash => a.close().await,
        Interruption::Pause => {
            a.task("t").pause().await.unwrap();
            sleep(Duration::from_millis(100)).await;
            a.task("t").resume().await.unwrap();
        }
        Interruption::Restart => {
            b.close().await;
            a.leave().await.unwrap();
            others.push(node("c", None).await);
        }
    }
    let end = Instant::now() + SOON + delay * 4;
    while attempts.all().len() < 3 && Instant::now() < end {
        sleep(Duration::from_millis(100)).await;
    }
    let all = attempts.all();
    let numbers: Vec<u32> = all.iter().take(3).map(|(number, _)| *number).collect();
    let expected = if matches!(shape, Shape::RetryAfter) { [1, 1, 1] } else { [1, 2, 3] };
    assert_eq!(numbers, expected, "{case}");
    assert!(all[1].1 - all[0].1 >= delay, "{case}: waited {:?}", all[1].1 - all[0].1);
    for node in others.iter().chain([&a, &b]) {
        node.close().await;
    }
}

async fn interrupt_each_shape(how: Interruption, has_store: bool, delays_ms: &[u64]) {
    for shape in [Shape::FirstStep, Shape::LaterStep, Shape::RetryAfter, Shape::FlowStep] {
        for &delay in delays_ms {
            Box::pin(interrupt(how, shape, has_store, Duration::from_millis(delay))).await;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn attempts_and_backoff_survive_a_move() {
    interrupt_each_shape(Interruption::Move, false, &[450, 3000]).await;
    interrupt_each_shape(Interruption::Move, true, &[450, 3000]).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn attempts_and_backoff_survive_a_pause() {
    interrupt_each_shape(Interruption::Pause, false, &[450, 3000]).await;
    interrupt_each_shape(Interruption::Pause, true, &[3000, 12_000]).await;
}

#[tokio::test(start_paused = true)]
async fn attempts_and_long_backoff_survive_a_crash() {
    interrupt_each_shape(Interruption::Crash, false, &[12_000]).await;
}

#[tokio::test(start_paused = true)]
async fn attempts_and_backoff_survive_a_restart_of_all_nodes_with_a_store() {
    interrupt_each_shape(Interruption::Restart, true, &[4000]).await;
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_failed_run_has_all_attempts_again() {
    let attempts = Attempts::default();
    let task = || Refused(attempts.clone(), Duration::from_secs(1));
    let a = ready(builder("a", Seeds::None, Arc::default()).task(task())).await;
    let _b = ready(builder("b", seeds_of(Some(&a)), Arc::default()).task(task())).await;
    let handle = a.run::<Refused>("t", Shape::LaterStep).await.unwrap();
    handle.output().await.unwrap_err();
    handle.retry().await.unwrap();
    until("it fails again", || attempts.all().len() == 6).await;
    let numbers: Vec<u32> = attempts.all().iter().map(|(number, _)| *number).collect();
    assert_eq!(numbers, [1, 2, 3, 1, 2, 3]);
}
