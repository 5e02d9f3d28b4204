//! A worker's undos, timelines and rooms. These came with 91730a90.

use std::time::Duration;

use anyhow::{Context, bail};
use futures_util::StreamExt;
use handover::Error;
use handover::events::{EventPosition, Update};
use handover::flow::StepCx;
use handover::prelude::*;

use crate::Worker;
#[allow(unused_imports, reason = "a build may have the method")]
use crate::bridge::Answering;
use crate::orders::{FourthWork, Script, Trip};
use crate::tasks::{CENTURY, PAUSE, Scripted, Shared};

const NOTE: Signal<String> = Signal::new("note");
const GO: Signal<String> = Signal::new("go");
const ROOM: &str = "room";

/// Makes three steps with undos. Each returns the revision that ran it, and its idempotency key.
pub struct Booking {
    pub shared: Shared,
    pub revision: String,
}

type Ticket = (String, String);

impl Flow for Booking {
    const KIND: &'static str = "booking";
    type Args = Trip;
    type Output = String;

    async fn run(&self, f: &mut FlowCx, trip: &Trip) -> Result<String> {
        let undo = |step| move |s, ticket| self.undo(s, step, ticket, *trip);
        f.join(|f| {
            let flight = f.step("flight", |s| self.book(s)).undo(undo("flight"));
            (flight, f.step("hotel", |s| self.book(s)).undo(undo("hotel")))
        })
        .await?;
        f.step("charge", |s| self.book(s)).undo(undo("charge")).await?;
        match trip {
            Trip::Finishes => Ok(String::new()),
            Trip::Fails => Err(Error::fatal("outage")),
            Trip::FailsForGood => Err(Error::fatal("declined")),
            Trip::Waits | Trip::FailsInUndo => f.signal("go", GO).await,
            Trip::ReadsNote => f.signal("note", NOTE).await,
        }
    }

    fn is_final(&self, error: &Error) -> bool {
        error.to_string().contains("declined")
    }

    fn retention(&self) -> Option<Duration> {
        Some(CENTURY)
    }
}

impl Booking {
    async fn book(&self, s: StepCx) -> Result<Ticket> {
        Ok((self.revision.clone(), s.key()))
    }

    /// The hotel's undo logs its idempotency key, and needs the open gate. Once the gate is open,
    /// each undo logs its step's revision under `undone/TASK`.
    async fn undo(
        &self,
        mut s: StepCx,
        step: &str,
        ticket: Option<Ticket>,
        trip: Trip,
    ) -> Result<()> {
        let Some((revision, _)) = ticket.filter(|(_, key)| *key == s.step_key()) else {
            return Err(Error::fatal("the step's result is lost, or its key has changed"));
        };
        if step == "hotel" && !self.shared.is_open() {
            if matches!(trip, Trip::FailsInUndo) {
                return Err(Error::fatal("closed gate"));
            }
            self.shared.log(s.name(), s.key())?;
            while !self.shared.is_open() {
                tokio::time::sleep(PAUSE).await;
                s.checkpoint(&()).await;
            }
        }
        if self.shared.is_open() {
            self.shared.log(&format!("undone/{}", s.name()), format!("{step} of {revision}"))?;
        }
        Ok(())
    }
}

/// Appends each line that it gets, emits it, and answers with all lines.
pub struct Room;

impl Task for Room {
    const KIND: &'static str = "room";
    type Args = ();
    /// The numbers make the state large enough to travel as deltas.
    type State = (Vec<u32>, String);
    type Output = ();

    async fn step(
        &self,
        cx: &mut Cx,
        (): &(),
        (numbers, lines): &mut Self::State,
    ) -> Result<Step<()>> {
        let Some(request) = cx.receive::<String>().await else { return Ok(Step::More) };
        *numbers = (0..3000).collect();
        lines.push_str(&request.message);
        cx.emit(&request.message)?;
        request.answer_when_saved(lines.clone());
        Ok(Step::More)
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(Duration::from_secs(1))
    }
}

impl Worker {
    pub async fn obey_fourth(&self, work: FourthWork) -> anyhow::Result<String> {
        let node = &self.node;
        match work {
            FourthWork::Book(name, trip) => drop(node.run::<Booking>(name, trip).await?),
            FourthWork::Output(name) => return Ok(node.get::<Booking>(&name).output().await?),
            FourthWork::CancelWithoutUndo(name) => node.task(name).cancel_without_undo().await?,
            FourthWork::Dismiss(name) => node.task(name).dismiss().await?,
            FourthWork::Forward(name) => {
                let task = node.get::<Booking>(&name);
                task.signal(NOTE, "forwarded".to_owned()).or_follow_up(Trip::ReadsNote).await?;
            }
            FourthWork::Replace(name) => {
                let task = node.get::<Scripted>(&name);
                task.signal(NOTE, String::new()).or_follow_up(Script::Retrying).await?;
            }
            FourthWork::Reason(name) => return Ok(node.task(name).info().await?.why.reason),
            FourthWork::Timeline(name) => {
                let timeline = node.task(name).info().await?.timeline.context("no timeline")?;
                let entries =
                    timeline.entries.iter().map(|it| format!("{:?} {}", it.kind, it.name));
                return Ok(Vec::from_iter(entries).join(", "));
            }
            FourthWork::Say(line) => {
                return Ok(node.get::<Room>(ROOM).ask(line.clone()).key(line).or_start(()).await?);
            }
            FourthWork::Events(count) => {
                let events = node.get::<Room>(ROOM).subscribe::<String>().saved_only();
                let updates: Vec<_> =
                    events.after(EventPosition::START).await?.take(count).collect().await;
                let line = |update| match update {
                    Update::Event { event, .. } => Ok(event),
                    other => bail!("{other:?}"),
                };
                return updates.into_iter().map(line).collect();
            }
        }
        Ok(String::new())
    }
}
