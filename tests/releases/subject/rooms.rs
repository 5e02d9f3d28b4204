//! The subject's room, and the calls to it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use handover::errors::MailError;
use handover::events::{EventPosition, Update};
use handover::prelude::*;
use tokio::time::{Instant, timeout_at};

#[allow(unused_imports, reason = "a build may have the method")]
use crate::bridge::Answering;
use crate::protocol::Answer;

/// With a store, a room becomes a row after this long without a call.
const IDLE: Duration = Duration::from_millis(300);
/// How long one subscription lasts.
const STAY: Duration = Duration::from_secs(1);
/// The machine may be busy with other tests.
pub const TIMEOUT: Duration = Duration::from_secs(50);

/// The node has drained, and closes. Only that excuses a call that fails.
pub static IS_LEAVING: AtomicBool = AtomicBool::new(false);

/// Appends each line that it gets, and emits it. A message without a line reads them all.
pub struct Room;

impl Task for Room {
    const KIND: &'static str = "room";
    type Args = ();
    type State = Vec<u64>;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), lines: &mut Vec<u64>) -> Result<Step<()>> {
        let Some(request) = cx.receive::<Option<u64>>().await else { return Ok(Step::More) };
        match request.message {
            Some(line) => {
                lines.push(line);
                cx.emit(&line)?;
                request.answer_when_saved(lines.len() as u64);
            }
            None => request.answer_when_saved(lines.clone()),
        }
        Ok(Step::More)
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(IDLE)
    }
}

pub async fn say(node: &Node, room: &str, line: u64) -> Answer {
    let room = node.get::<Room>(room);
    let asking = room.ask(Some(line)).key(line.to_string()).or_start(()).timeout(TIMEOUT);
    asking.await.map_or_else(|error| failure(&error), Answer::Said)
}

pub async fn lines(node: &Node, room: &str) -> Answer {
    let room = node.get::<Room>(room);
    let asking = room.ask(None::<u64>).or_start(()).timeout(TIMEOUT);
    asking.await.map_or_else(|error| failure(&error), Answer::Lines)
}

pub async fn follow(node: &Node, room: &str, after: Option<&str>) -> Answer {
    let Ok(after) = after.map_or(Ok(EventPosition::START), str::parse) else {
        return Answer::Failed(format!("{after:?} is no position"));
    };
    let room = node.get::<Room>(room);
    let mut events = match room.subscribe::<u64>().saved_only().after(after).await {
        Ok(events) => events,
        Err(error) => return failure(&error),
    };
    let (until, mut read) = (Instant::now() + STAY, Vec::new());
    while let Ok(Some(update)) = timeout_at(until, events.next()).await {
        match update {
            Update::Event { position, event } => read.push((position.number(), event)),
            other => return Answer::Failed(format!("{other:?} after {read:?}")),
        }
    }
    Answer::Events(read, events.position().map(|it| it.to_string()))
}

pub fn failure(error: &MailError) -> Answer {
    match IS_LEAVING.load(Ordering::SeqCst) {
        true => Answer::Unknown(error.to_string()),
        false => Answer::Failed(error.to_string()),
    }
}
