//! A node wins a conflict and raises a task's epoch, while a step that has read under the old token is under way.

use super::*;
use crate::error::Error;
use crate::flow::{Flow, FlowCx, StepCx};

const READ_TO_WRITE: Duration = Duration::from_secs(10);
const RAISED: u64 = 3;

/// Reads, works, and writes to a row that a successor has meanwhile written under epoch 2.
#[derive(Clone)]
struct Adder {
    /// The epochs of each attempt's read and write.
    attempts: Log<(u64, u64)>,
    is_concurrent: bool,
}

impl Adder {
    fn write(&self, read_under: Epoch, cx: &Cx) -> Result<()> {
        let epoch = cx.fence().epoch.0;
        self.attempts.push((read_under.0, epoch));
        if epoch < RAISED { Err(Error::retry("the token was refused")) } else { Ok(()) }
    }

    async fn add(&self, mut s: StepCx, item: u64) -> Result<()> {
        let read_under = s.fence().epoch;
        tokio::time::sleep(READ_TO_WRITE + ms(item)).await;
        s.checkpoint(&read_under).await;
        tokio::time::sleep(READ_TO_WRITE).await;
        self.write(read_under, &s)
    }
}

impl Flow for Adder {
    const KIND: &'static str = "adder";
    type Args = String;
    type Output = ();

    fn retry(&self) -> Retry {
        Retry::default().attempts(1)
    }

    async fn run(&self, f: &mut FlowCx, _: &String) -> Result<()> {
        match self.is_concurrent {
            true => f.all("add", 2, [1, 2], |s, item| self.add(s, item)).await.map(drop),
            false => f.step("add", |s| self.add(s, 0)).await,
        }
    }
}

/// Raises the epoch during the first step, and acknowledges all commits until the task has finished.
async fn finish_after_a_raise(mut world: World, kind: &str) {
    world.runner.start(fresh(spec(kind, "a")));
    let mut raise_at = Some(Instant::now() + READ_TO_WRITE / 2);
    loop {
        match timeout(ms(100), world.events.recv()).await.ok().flatten() {
            Some(Event::Committed { header, .. }) => {
                world.runner.replicated(&name("a"), header.position, 1, 1, true);
            }
            Some(Event::Ended { outcome, .. }) => {
                return assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
            }
            _ => assert!(world.clock.0.elapsed() < READ_TO_WRITE * 20, "it does not finish"),
        }
        if raise_at.take_if(|at| Instant::now() >= *at).is_some() {
            world.runner.reepoch(&name("a"), lease(RAISED));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_keeps_its_token_and_its_next_attempt_has_the_new_one() {
    let attempts = Log::new();
    let adder = Adder { attempts: attempts.clone(), is_concurrent: false };
    let script = Script::new(move |cx, _, _| {
        let (adder, read_under) = (adder.clone(), cx.fence().epoch);
        Box::pin(async move {
            tokio::time::sleep(READ_TO_WRITE).await;
            adder.write(read_under, cx).map(|()| Step::Done(0))
        })
    });
    finish_after_a_raise(World::new(script), Script::KIND).await;
    assert_eq!(attempts.all(), [(1, 1), (RAISED, RAISED)]);
}

#[tokio::test(start_paused = true)]
async fn a_flows_step_keeps_its_token_across_a_checkpoint_and_the_refusal_costs_no_attempt() {
    for (is_concurrent, steps) in [(false, 1), (true, 2)] {
        let attempts = Log::new();
        let flow = Adder { attempts: attempts.clone(), is_concurrent };
        finish_after_a_raise(World::new(flow), <Adder as Flow>::KIND).await;
        assert_eq!(
            attempts.all(),
            [[(1, 1)].repeat(steps), [(RAISED, RAISED)].repeat(steps)].concat()
        );
    }
}
