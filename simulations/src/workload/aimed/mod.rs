//! Commands and signals that are aimed at transitions, where a command at a random time seldom lands.
//!
//! A probe is a task that only sleeps between its steps. `plan` decides which command a probe gets at
//! which transition, this file makes the calls, and `promises` holds each answer to its promise. A
//! probe's steps take no time, so the model need not count their slots.

mod plan;
mod promises;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use handover::errors::HandleError;
use handover::inspect::{BulkCommand, TaskQuery};
use handover::prelude::*;
use handover::{Enqueue, Node};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

pub(super) use self::plan::Probes;
use self::plan::Route;
use super::Workload;
use crate::clock;
use crate::fabric::Nanos;
use crate::planted::Planted;

const POKE: Signal<()> = Signal::new("poke");

/// The args of a probe.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Naps {
    count: u32,
    seconds: u64,
    reads_signals: bool,
}

/// The kind. Its state is the number of naps so far.
pub(super) struct Prober(pub(super) Arc<Workload>);

impl Task for Prober {
    const KIND: &'static str = "probe";
    type Args = Naps;
    type State = u32;
    type Output = ();

    async fn step(&self, cx: &mut Cx, naps: &Naps, position: &mut u32) -> Result<Step<()>> {
        tracing::debug!(target: "simulations::workload", name = cx.name(), position, "probe steps");
        self.0.model().probe_steps(cx.name(), *position);
        let has_read = naps.reads_signals && cx.try_signal(POKE).await?.is_some();
        self.0.model().probe_has_stepped(cx.name(), *position, has_read);
        *position += 1;
        Ok(match *position > naps.count {
            true => Step::Done(()),
            false => Step::Wait(Duration::from_secs(naps.seconds)),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verb {
    Enqueue,
    Pause,
    Resume,
    Cancel,
    Signal,
    /// Asks whether a cancelled probe has ended.
    Look,
}

/// One call for a probe.
#[derive(Clone, Debug)]
pub(super) struct Shot {
    verb: Verb,
    route: Route,
    naps: Naps,
    start: Nanos,
    /// Spreads the calls over the world's tick.
    delay: Duration,
    /// The node to which the probe is moved at the same time.
    move_to: Option<String>,
}

/// The library's answer.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Answer {
    Accepted,
    /// A command by filter has succeeded, and changed this many tasks.
    Changed(usize),
    Ended,
    Refused(String),
    /// The call timed out, or its process ended.
    Unknown,
}

impl From<Result<(), HandleError>> for Answer {
    fn from(result: Result<(), HandleError>) -> Self {
        match result {
            Ok(()) => Self::Accepted,
            Err(HandleError::Ended | HandleError::Cancelled) => Self::Ended,
            Err(HandleError::TimedOut | HandleError::Closed(_)) => Self::Unknown,
            Err(error) => Self::Refused(error.to_string()),
        }
    }
}

impl Shot {
    /// Makes the call, and tells the model the answer.
    pub(super) async fn fire(&self, workload: &Workload, node: &Node, name: &str) {
        if let Some(to) = self.move_to.clone() {
            let probe = node.get::<Prober>(name);
            tokio::spawn(async move { probe.move_to(to).await });
        }
        sleep(self.delay).await;
        let answer = match self.verb {
            Verb::Enqueue | Verb::Look => self.call(node, name).await,
            _ if workload.plants(Planted::CommandsDropped) => Answer::Accepted,
            _ => self.call(node, name).await,
        };
        tracing::debug!(target: "simulations::workload", name, verb = ?self.verb, route = ?self.route, ?answer, "aimed");
        workload.model().probe_answered(name, &answer);
    }

    async fn call(&self, node: &Node, name: &str) -> Answer {
        let probe = node.get::<Prober>(name);
        match (self.verb, self.route) {
            (Verb::Enqueue, _) => {
                let start = UNIX_EPOCH + Duration::from_millis(clock::wall_ms(self.start, 0));
                let how = Enqueue::default().priority(2).at(start);
                let answer = node.enqueue::<Prober>(name, self.naps, how).await;
                answer.map_or(Answer::Unknown, |_| Answer::Accepted)
            }
            (Verb::Look, _) => match node.task(name).info().await {
                Ok(info) if info.state.is_ended() => Answer::Ended,
                _ => Answer::Unknown,
            },
            (Verb::Signal, _) => match probe.signal(POKE, ()).key("once").await {
                Ok(_) => Answer::Accepted,
                Err(_) => Answer::Unknown,
            },
            (Verb::Pause, Route::Handle) => probe.pause().await.into(),
            (Verb::Resume, Route::Handle) => probe.resume().await.into(),
            (Verb::Cancel, Route::Handle) => probe.cancel().await.into(),
            (Verb::Pause, Route::Filter) => by_filter(node, name, BulkCommand::Pause).await,
            (Verb::Resume, Route::Filter) => by_filter(node, name, BulkCommand::Resume).await,
            (Verb::Cancel, Route::Filter) => by_filter(node, name, BulkCommand::Cancel).await,
        }
    }
}

async fn by_filter(node: &Node, name: &str, command: BulkCommand) -> Answer {
    let mut query = TaskQuery::default();
    query.prefix = name.to_owned();
    match node.bulk(command, &query).await {
        Ok(progress) if progress.failed == 0 => Answer::Changed(progress.changed),
        _ => Answer::Unknown,
    }
}
