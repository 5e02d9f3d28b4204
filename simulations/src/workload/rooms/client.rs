//! The rooms' callers and subscribers. Each tells the model what it gets.

use std::time::Duration;

use futures_util::StreamExt;
use handover::events::{EventPosition, Update};
use handover::tasks::{Job, Running};
use handover::{Handle, Node};
use tokio::time::{Instant, sleep, timeout_at};

use super::kinds::{Event, Message, RunRoom, TaskRoom};
use super::plan::Style;
use super::writes::Sort;
use crate::fabric::Nanos;
use crate::observer::Life;
use crate::planted::Planted;
use crate::workload::Workload;

/// Longer than any fault, so that no fault excuses a call that times out.
const TIMEOUT: Duration = Duration::from_secs(300);

/// The work of one process for a room.
#[derive(Clone, Debug)]
pub(in crate::workload) struct Errand {
    pub(super) room: String,
    pub(super) style: Style,
    pub(super) by: Life,
    pub(super) at: Nanos,
    pub(super) verb: Verb,
}

#[derive(Clone, Debug)]
pub(super) enum Verb {
    /// The write with this number.
    Ask(usize),
    /// The follower with this number stays subscribed for this long.
    Follow(usize, Duration),
    /// To the node with this id.
    Move(String),
}

impl Errand {
    pub(in crate::workload) async fn make(&self, workload: &Workload, node: &Node) {
        let left = self.at.saturating_sub(workload.model().now());
        sleep(Duration::from_nanos(left)).await;
        match self.style {
            Style::Run => self.on(workload, node.get::<Running<RunRoom>>(&self.room)).await,
            _ => self.on(workload, node.get::<TaskRoom>(&self.room)).await,
        }
    }

    async fn on<T: Job<Args = bool>>(&self, workload: &Workload, room: Handle<T>) {
        match &self.verb {
            Verb::Ask(write) => self.ask(workload, &room, *write).await,
            Verb::Follow(follower, stay) => self.follow(workload, &room, *follower, *stay).await,
            Verb::Move(to) => {
                let answer = room.move_to(to.clone()).await;
                tracing::debug!(target: "simulations::workload", name = self.room, to, ?answer, "moved");
            }
        }
    }

    async fn ask<T: Job<Args = bool>>(&self, workload: &Workload, room: &Handle<T>, write: usize) {
        let Some(sort) = workload.model().write_sent(&self.room, write) else { return };
        if workload.plants(Planted::CallsDropped) {
            return;
        }
        let message = Message { write, closes: sort == Sort::Close };
        let mut asking = room.ask(message).or_start(self.style == Style::Naps).timeout(TIMEOUT);
        if sort != Sort::Call && !workload.plants(Planted::CallKeysDropped) {
            asking = asking.key(write.to_string());
        }
        let answer = asking.await;
        tracing::debug!(target: "simulations::workload", name = self.room, write, ?answer, "asked");
        workload.model().call_answered(&self.room, write, &self.by, &answer);
    }

    async fn follow<T: Job>(
        &self,
        workload: &Workload,
        room: &Handle<T>,
        follower: usize,
        stay: Duration,
    ) {
        let name = self.room.as_str();
        let Some((is_saved_only, last)) = workload.model().follower_connects(name, follower) else {
            return;
        };
        // The position travels as text, as in `Last-Event-ID`.
        let after = last.and_then(|it| it.parse::<EventPosition>().ok());
        let after = after.filter(|_| !workload.plants(Planted::PositionsDropped));
        let mut subscribing = room.subscribe::<Event>().after(after);
        if is_saved_only && !workload.plants(Planted::UnsavedEventsRead) {
            subscribing = subscribing.saved_only();
        }
        let subscribed = subscribing.await;
        let answer = subscribed.as_ref().map(|events| events.position());
        tracing::debug!(target: "simulations::workload", name, follower, ?after, ?answer, "subscribed");
        workload.model().follower_subscribed(name, follower, &self.by, answer);
        let (until, mut has_ended) = (Instant::now() + stay, false);
        if let Ok(mut events) = subscribed {
            while let Ok(update) = timeout_at(until, events.next()).await {
                has_ended = update.is_none();
                let Some(update) = update else { break };
                let is_rollback = matches!(update, Update::RolledBack { .. });
                let is_ignored = workload.plants(Planted::EventsDropped)
                    || (is_rollback && workload.plants(Planted::RollbacksIgnored));
                if !is_ignored {
                    workload.model().follower_got(name, follower, &update, events.position());
                }
            }
        }
        tracing::debug!(target: "simulations::workload", name, follower, has_ended, "unsubscribed");
        workload.model().follower_left(name, follower, &self.by, has_ended);
    }
}
