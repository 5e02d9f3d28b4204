//! Tasks that serve calls, their events, and their trials.

use std::error::Error as StdError;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::str::FromStr;
use std::time::Duration;

use futures_util::StreamExt;
use handover::errors::{InvalidPosition, MailError};
use handover::events::{EventPosition, Subscribing, Subscription, Update};
use handover::names::Names;
use handover::prelude::*;
use handover::tasks::{Asking, Run};
use handover::testing::{TestRun, Trial};
use handover::{Name, NodeId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{SOON, alone, ready, soon};

type Line = Update<u64>;

implement! {
    EventPosition: Copy, Debug, Default, Display, Eq, Hash, FromStr<Err = InvalidPosition>;
    EventPosition: Serialize, DeserializeOwned;
    InvalidPosition: Clone, Eq, StdError;
    Line: Clone, Debug, Eq;
}

enums_with! {
    Line {
        Event { position: EventPosition, event: u64 }, RolledBack { to: EventPosition },
        Lagged { missed: Option<u64> }, Unreadable { position: EventPosition, why: String }
    }
}

variants_with! {
    MailError::NoLink { name: Name, by: NodeId }
    MailError::AnswerForgotten { name: Name }
    MailError::NotStarted { name: Name, why: String }
    MailError::OlderNode { node: NodeId }
}

const _: fn(&Names, &str, &str) -> usize = Names::try_publish;

/// Adds up its messages.
struct Room;

impl Task for Room {
    const KIND: &'static str = "room";
    type Args = ();
    type State = u64;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), sum: &mut u64) -> Result<Step<()>> {
        let Some(request) = cx.receive::<u64>().await else { return Ok(Step::More) };
        *sum += request.message;
        assert_eq!(cx.emit(&request.message)?, cx.event_position());
        request.answer_when_saved(*sum);
        Ok(Step::More)
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(SOON)
    }

    fn lazy_encoding(&self) -> bool {
        false
    }
}

#[tokio::test]
async fn repeated_key_gets_its_first_answer_and_emits_no_event() {
    let node = ready(alone().task(Room)).await;
    let room = node.get::<Room>("room");
    for (key, number, sum) in [("a", 3_u64, 3), ("a", 3, 3), ("b", 4, 7)] {
        let asking: Asking<Room, u64> = room.ask(number).key(key).or_start(()).timeout(SOON);
        assert_eq!(asking.await, Ok(sum));
    }
    let subscribing: Subscribing<u64> = room.subscribe().saved_only().after(EventPosition::START);
    let mut events: Subscription<u64> = subscribing.await.unwrap();
    for due in [(1, 3), (2, 4)] {
        let Some(Update::Event { position, event }) = soon(events.next()).await else {
            panic!("no event");
        };
        assert_eq!((position.number(), event), due);
        assert_eq!(events.position(), position.to_string().parse().ok());
    }
    node.close().await;
}

#[test]
fn trial_reports_answers_and_events() {
    let trial = Trial::new(|_| Room, ()).ask_after(Duration::ZERO, 3).until_answered();
    let outcome = trial.assert_survives().undisturbed;
    assert_eq!([outcome.answers, outcome.events], [["3"], ["3"]]);
}

fn _step_by_step(mut run: TestRun<Room>) -> Result<Vec<Line>, MailError> {
    let [mut events, _] = [run.subscribe(), run.subscribe_saved()];
    let _: [u64; 2] = [run.ask(1_u64)?, run.ask_with_key("key", 1_u64)?];
    run.cast(1_u64)?;
    Ok(run.updates(&mut events))
}

fn _idle_after(run: &impl Run) -> Option<Duration> {
    run.idle_after()
}
