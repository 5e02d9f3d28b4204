//! The task that all scenarios run: it counts, and tells the observer.

use std::panic;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use handover::{Cx, Error, Mode, Result, Step, Task};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::host::Site;
use crate::observer::Life;
use crate::planted::Planted;

/// In the mode `external`, every so many steps write to the store under their token.
const FENCED_EVERY: u64 = 50;

/// Counts its steps up to a number, under the observer's eyes.
pub(crate) struct Count {
    pub(crate) site: Arc<Site>,
    pub(crate) life: Life,
}

/// How far to count, and how.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Errand {
    pub(crate) steps: u64,
    pub(crate) step_ms: u64,
    /// How often a step awaits something meanwhile.
    pub(crate) pieces: u32,
    /// How long the state is, in bytes.
    pub(crate) state_bytes: usize,
    /// How long every tenth step waits first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) quiet_ms: Option<u64>,
    /// How long every fiftieth step takes, if the task has no manners.
    pub(crate) unruly_ms: Option<u64>,
    /// In which step it ends its process, until a person has mended it.
    pub(crate) kills_in: Option<u64>,
}

/// How far it has come.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Counted {
    pub(crate) steps: u64,
    pub(crate) ballast: String,
}

impl Task for Count {
    const KIND: &'static str = "count";
    type Args = Errand;
    type State = Counted;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, errand: &Errand, counted: &mut Counted) -> Result<Step<u64>> {
        let planted = self.site.planted;
        let under_way = self.site.observer.enter(cx.name(), &self.life, cx.fence().epoch.0);
        match (errand.quiet_ms.map(Duration::from_millis), counted.steps % 20) {
            (Some(quiet), 9) => drop(timeout(quiet, cx.receive::<()>()).await),
            (Some(quiet), 19) => sleep(quiet).await,
            _ => {}
        }
        match errand.unruly_ms {
            Some(long_ms) => misbehave(errand, long_ms, counted.steps, cx.attempt()).await,
            None => {
                for _ in 0..errand.pieces {
                    sleep(Duration::from_millis(errand.step_ms) / errand.pieces).await;
                }
            }
        }
        if errand.kills_in == Some(counted.steps) && self.site.end_process(&self.life, cx.name()) {
            std::future::pending::<()>().await;
        }
        if planted == Some(Planted::UnseededOrder) {
            let late = tokio::select! {
                () = std::future::ready(()) => 0,
                () = std::future::ready(()) => 1,
            };
            sleep(Duration::from_millis(late)).await;
        }
        if planted == Some(Planted::LeftOutStep) && counted.steps == 5 {
            counted.steps += 1;
        }
        let writes = self.site.mode == Mode::External && counted.steps.is_multiple_of(FENCED_EVERY);
        if writes && planted == Some(Planted::UnfencedWrites) {
            self.site.database.accept(cx.name(), cx.fence());
        } else if writes && !self.site.database.effect(cx.name(), cx.fence()) {
            return Err(Error::retry("the store has refused the token"));
        }
        under_way.completed(counted.steps);
        if planted == Some(Planted::RepeatedStep) && counted.steps == 5 {
            under_way.completed(counted.steps);
        }
        counted.steps += 1;
        if counted.ballast.len() < errand.state_bytes {
            counted.ballast = "x".repeat(errand.state_bytes);
        }
        cx.progress(counted.steps, errand.steps);
        if counted.steps < errand.steps || planted == Some(Planted::EndlessTask) {
            return Ok(Step::More);
        }
        self.site.observer.done(cx.name(), &self.life);
        let more = u64::from(planted == Some(Planted::WrongResult));
        Ok(Step::Done(counted.steps + more))
    }
}

/// Some steps take longer than anybody waits for, some panic, and all that are dropped do.
async fn misbehave(errand: &Errand, long_ms: u64, step: u64, attempt: u32) {
    let dropped = PanicsWhenDropped;
    sleep(Duration::from_millis(if step % 50 == 49 { long_ms } else { errand.step_ms })).await;
    std::mem::forget(dropped);
    if step % 30 == 29 && attempt == 1 {
        panic::resume_unwind(Box::new("a step of no manners"));
    }
}

struct PanicsWhenDropped;

impl Drop for PanicsWhenDropped {
    fn drop(&mut self) {
        if !thread::panicking() {
            // Without the words that a panic prints.
            panic::resume_unwind(Box::new("a step that will not be stopped"));
        }
    }
}

/// The same task as a later build has it: its state has another form.
pub(crate) struct Newer(pub(crate) Count);

/// How far it has come, counted down from the top.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Left {
    below: u64,
    ballast: String,
}

const TOP: u64 = 1 << 40;

impl From<Counted> for Left {
    fn from(Counted { steps, ballast }: Counted) -> Self {
        Self { below: TOP - steps, ballast }
    }
}

impl Task for Newer {
    const KIND: &'static str = Count::KIND;
    const STATE_VERSION: u32 = 2;
    const OLDEST_STATE_VERSION: u32 = 1;
    type Args = Errand;
    type State = Left;
    type Output = u64;

    fn upgrade(&self, _from: u32, state: &[u8]) -> Result<Left> {
        handover::tasks::decode::<Counted>(state).map(Left::from)
    }

    fn downgrade(&self, _to: u32, left: &Left) -> Result<Option<Vec<u8>>> {
        handover::tasks::encode(&left.counted()).map(Some)
    }

    async fn step(&self, cx: &mut Cx, errand: &Errand, left: &mut Left) -> Result<Step<u64>> {
        let mut counted = left.counted();
        let step = self.0.step(cx, errand, &mut counted).await;
        *left = counted.into();
        step
    }
}

impl Left {
    fn counted(&self) -> Counted {
        // A task that has just begun has the default.
        let steps = if self.below == 0 { 0 } else { TOP - self.below };
        Counted { steps, ballast: self.ballast.clone() }
    }
}
