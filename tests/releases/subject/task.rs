//! The subject's plain kind of task. It reports each effect before it goes on, so that a killed
//! process has hidden none.

use std::time::Duration;

use handover::tasks::Signal;
use handover::{Cx, Error, Result, Step, Task};
use observer::meter::now;
use observer::stdio::say;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::protocol::{Effect, Event, FINISH, Plan, SLEEP, WORK};

pub const NOTE: Signal<u64> = Signal::new("note");
const TICK: Duration = Duration::from_secs(3);
const DAY: Duration = Duration::from_secs(24 * 3600);

pub struct Planned;

#[derive(Default, Serialize, Deserialize)]
pub struct State {
    steps: u64,
    signals: Vec<u64>,
}

impl Task for Planned {
    const KIND: &'static str = "planned";
    type Args = Plan;
    type State = State;
    type Output = Vec<u64>;

    async fn step(&self, cx: &mut Cx, plan: &Plan, state: &mut State) -> Result<Step<Vec<u64>>> {
        let number = state.steps;
        state.steps += 1;
        report(cx, Effect::Step(number));
        match (plan, number) {
            (Plan::Sleeps, 0) => {
                sleep(WORK).await;
                report(cx, Effect::Sleeps);
                Ok(Step::Wait(SLEEP))
            }
            (Plan::Finishes | Plan::Fails, 0) => {
                sleep(WORK).await;
                Ok(Step::Wait(WORK * 10))
            }
            (Plan::Fails, _) => {
                sleep(WORK).await;
                Err(Error::fatal("as planned"))
            }
            (Plan::Finishes | Plan::Brief, _) => {
                sleep(WORK).await;
                finish(cx, state).await
            }
            _ => {
                while let Some(value) = cx.try_signal(NOTE).await? {
                    if value == FINISH {
                        return finish(cx, state).await;
                    }
                    report(cx, Effect::Read(value));
                    state.signals.push(value);
                }
                if *plan != Plan::Listens {
                    return Ok(Step::Wait(TICK));
                }
                report(cx, Effect::Sleeps);
                Ok(Step::Wait(DAY))
            }
        }
    }
}

/// A deadline that has passed makes the task ask its inbox, instead of its node's copy.
async fn finish(cx: &Cx, state: &mut State) -> Result<Step<Vec<u64>>> {
    report(cx, Effect::LastLook);
    while let Some(value) = cx.signal(NOTE, cx.now()).await? {
        if value != FINISH {
            report(cx, Effect::Read(value));
            state.signals.push(value);
        }
    }
    Ok(Step::Done(state.signals.clone()))
}

pub fn report(cx: &Cx, effect: Effect) {
    say(&Event::Effect { at: now(), task: cx.name().to_owned(), effect });
}
