//! The room that is measured, and the checkpoint that it is compared with.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use handover::actor::{Actor, ActorCx, Handler};
use handover::{Cx, Handle, Result, Step, Task};
use serde::{Deserialize, Serialize};

use crate::meter;

/// The bytes that [`Message::Fill`] adds to a room's state.
pub const TEXT: usize = 200;
/// The timeout of a `call`, which equals the default of `ask`.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How a message is sent and answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Style {
    /// `call`, and `answer_unsaved`.
    PlainCall,
    /// `call`, and `answer`.
    SavedCall,
    /// `ask`, and `answer`.
    SavedAsk,
    /// The same, and the room emits an event.
    SavedAskWithEvent,
    /// The same work in [`RoomActor`].
    Actor,
}

/// To a room. Each message changes the room's state.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Message {
    /// Leaves the size of the state as it is. Its event is the time.
    Count,
    /// Adds [`TEXT`] bytes. Its event is the time.
    Fill,
    /// Adds an id to the list of writes. Its event is the id.
    Append(u64),
    /// The answer is the list of writes.
    Read,
}

/// A room's state.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Contents {
    messages: u64,
    writes: Vec<u64>,
    text: String,
}

impl Contents {
    /// Returns the answer and the event.
    fn apply(&mut self, message: Message) -> (Vec<u64>, u64) {
        let (mut answer, mut event) = (Vec::new(), meter::now());
        self.messages += 1;
        match message {
            Message::Count => {}
            Message::Fill => self.text.push_str(&"x".repeat(TEXT)),
            Message::Append(id) => {
                self.writes.push(id);
                event = id;
            }
            Message::Read => answer.clone_from(&self.writes),
        }
        (answer, event)
    }
}

/// Answers calls, and emits events.
#[derive(Debug)]
pub struct Room;

impl Task for Room {
    const KIND: &'static str = "room";
    type Args = ();
    type State = Contents;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), room: &mut Contents) -> Result<Step<()>> {
        let Some(request) = cx.receive::<(Style, Message)>().await else { return Ok(Step::More) };
        let (style, message) = request.message;
        let (answer, event) = room.apply(message);
        if style == Style::SavedAskWithEvent {
            cx.emit(&event)?;
        }
        match style {
            Style::PlainCall => request.answer_unsaved(answer),
            _ => request.answer(answer),
        }
        Ok(Step::More)
    }
}

/// The room as an actor. It emits an event for each message.
#[derive(Debug)]
pub struct RoomActor;

impl Actor for RoomActor {
    const KIND: &'static str = "actor";
    type State = Contents;
    type Event = u64;
    type Messages = (Message,);
}

impl Handler<Message> for RoomActor {
    const NAME: &'static str = "message";
    type Answer = Vec<u64>;

    async fn handle(
        &self,
        cx: &mut ActorCx<Self>,
        room: &mut Contents,
        message: Message,
    ) -> Result<Vec<u64>> {
        let (answer, event) = room.apply(message);
        cx.emit(&event)?;
        Ok(answer)
    }
}

/// Sends a message once: the benchmark has no retry loop.
pub async fn send(room: &Handle<Room>, style: Style, message: Message) -> anyhow::Result<Vec<u64>> {
    Ok(match style {
        Style::PlainCall | Style::SavedCall => room.call(TIMEOUT, (style, message)).await?,
        _ => room.ask((style, message)).await?,
    })
}

/// Forces as many checkpoints as its argument says, and returns their durations in nanoseconds.
/// Only one may run at a time.
#[derive(Debug, Default)]
pub struct Checkpoints {
    /// When each step began. Not in the state, which must stay as small as a room's.
    steps: Mutex<Vec<u64>>,
}

impl Task for Checkpoints {
    const KIND: &'static str = "checkpoints";
    type Args = u64;
    type State = Contents;
    type Output = Vec<u64>;

    async fn step(&self, cx: &mut Cx, count: &u64, state: &mut Contents) -> Result<Step<Vec<u64>>> {
        let mut steps = self.steps.lock().unwrap_or_else(PoisonError::into_inner);
        steps.push(meter::now());
        if state.messages == *count {
            let steps = std::mem::take(&mut *steps);
            return Ok(Step::Done(steps.windows(2).map(|pair| pair[1] - pair[0]).collect()));
        }
        state.messages += 1;
        cx.checkpoint_now();
        Ok(Step::More)
    }
}
