//! The rules for subscribers: each ends with exactly the events of the room's final state.

use std::collections::BTreeMap;

use handover::errors::MailError;
use handover::events::{EventPosition, Update};

use super::kinds::Event;
use super::{Faults, Periods, Room};
use crate::fabric::Nanos;
use crate::observer::Life;
use crate::verdict::{Excuse, Invariant, seconds};
use crate::workload::findings::Findings;
use crate::workload::model::Model;

/// A subscriber that outlives its connections, as a browser does.
#[derive(Debug, Default)]
pub(super) struct Follower {
    is_saved_only: bool,
    /// The process through which it is subscribed.
    on: Option<Life>,
    /// When it last subscribed.
    connected: Nanos,
    /// Where it resumes. Without a position it begins at the present.
    position: Option<EventPosition>,
    /// When it got its last update, or else when it first subscribed.
    heard: Nanos,
    /// It may have missed the events up to this time: it began at the present, or was told so.
    complete_from: Option<Nanos>,
    /// The entries that it has, by the numbers of their events.
    seen: BTreeMap<u64, usize>,
    has_ended: bool,
}

impl Follower {
    /// Saved events or all, from the start or from the present.
    pub(super) fn of_each_sort() -> Vec<Self> {
        let of = |is_saved_only| {
            [Some(EventPosition::START), None].map(|position| Self {
                is_saved_only,
                position,
                ..Self::default()
            })
        };
        [true, false].into_iter().flat_map(of).collect()
    }

    pub(super) const fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub(super) fn is_due(&self, alive: &[Life]) -> bool {
        !self.has_ended && self.on.as_ref().is_none_or(|life| !alive.contains(life))
    }

    pub(super) fn assign(&mut self, life: &Life) {
        self.on = Some(life.clone());
    }

    fn number(&self) -> Option<u64> {
        self.position.map(|it| it.number())
    }
}

impl Room {
    /// Called once a second: subscribers have the last acknowledged event, and learn of the end.
    pub(super) fn check_pending_events(&self, name: &str, faults: &Faults, found: &mut Findings) {
        let now = found.now;
        let Some((entry, at)) = self.answers().max_by_key(|(_, at)| *at) else { return };
        if !faults.is_overdue(at, now) {
            return;
        }
        let excuse = Excuse::DiscardedState.when(faults.lax.overlap(self.entries[entry].at, at));
        let (count, has_closed) = (self.state_at(entry).len() as u64, self.last_entry().is_some());
        for (number, follower) in self.followers.iter().enumerate() {
            let is_current = follower.number().is_none_or(|it| it >= count) && !has_closed;
            found.check_unless(excuse, Invariant::W2, name, is_current || follower.has_ended, || {
                let (position, at) = (follower.position, seconds(at));
                format!("has left the follower {number} at {position:?}, behind the event {count} of {at}")
            });
        }
    }

    /// Judges the subscribers by the room's final state.
    pub(super) fn check_events(
        &self,
        name: &str,
        state: &[usize],
        faults: &Faults,
        found: &mut Findings,
    ) {
        // Each side of a partition may have ended the room, with a state of its own.
        let is_lax = self.closing_since().is_some_and(|since| faults.lax.overlap(since, found.now));
        let excuse = Excuse::DiscardedState.when(is_lax);
        for (number, follower) in self.followers.iter().enumerate() {
            let kept = |event: u64| state.get(usize::try_from(event).ok()?.checked_sub(1)?);
            let wrong = follower.seen.iter().find(|(event, entry)| kept(**event) != Some(entry));
            found.check_unless(excuse, Invariant::W11, name, wrong.is_none(), || {
                format!("has left the follower {number} with the rolled back event {wrong:?}")
            });
            let is_owed = |entry: usize| follower.complete_from < Some(self.entries[entry].at);
            let is_missed = |(event, entry): &(u64, &usize)| {
                is_owed(**entry) && !follower.seen.contains_key(event)
            };
            let missed = (1..).zip(state).find(is_missed);
            found.check_unless(excuse, Invariant::W11, name, missed.is_none(), || {
                format!("has ended, and the follower {number} has missed the event {missed:?}")
            });
        }
    }
}

impl Model {
    /// Returns whether the follower wants only saved events, and its last position.
    pub(super) fn follower_connects(
        &mut self,
        name: &str,
        number: usize,
    ) -> Option<(bool, Option<String>)> {
        let (now, room) = (self.now(), self.rooms.open.get_mut(name)?);
        let follower = &mut room.followers[number];
        follower.connected = now;
        Some((follower.is_saved_only, follower.position.map(|it| it.to_string())))
    }

    pub(super) fn follower_subscribed(
        &mut self,
        name: &str,
        number: usize,
        by: &Life,
        answer: Result<Option<EventPosition>, &MailError>,
    ) {
        let now = self.now();
        let Some(room) = self.rooms.open.get_mut(name) else { return };
        let follower = &mut room.followers[number];
        if let (None, Ok(position)) = (follower.position, answer) {
            (follower.position, follower.complete_from, follower.heard) =
                (position, Some(now), now);
        }
        let is_unclean = self.rooms.faults.unclean.overlap(follower.connected, now);
        let excuse = Excuse::NodeCloses
            .when(self.rooms.leaving.contains(by))
            .or(Excuse::NotCalm.when(is_unclean));
        self.findings.check_unless(excuse, Invariant::W11, name, answer.is_ok(), || {
            format!("refuses the follower {number} on {by} with {answer:?}")
        });
    }

    /// `position` is that of the subscription after the update.
    pub(super) fn follower_got(
        &mut self,
        name: &str,
        number: usize,
        update: &Update<Event>,
        position: Option<EventPosition>,
    ) {
        let (now, faults) = (self.now(), &self.rooms.faults);
        let Some(room) = self.rooms.open.get_mut(name) else { return };
        let closing = room.closing_since();
        let follower = &mut room.followers[number];
        let since_heard = |fault: &Periods| fault.overlap(follower.heard, now);
        let is_lax = since_heard(&faults.lax);
        // Only the loss of a saved state takes back a saved event.
        let may_lose_saved = since_heard(&faults.split) || since_heard(&faults.failover);
        let (is_right, excuse, what) = match update {
            Update::Event { position, event: (entry, _) } => {
                let is_next = follower.number().is_none_or(|last| position.number() == last + 1);
                let is_new = follower.seen.insert(position.number(), *entry).is_none();
                (is_new && is_next, None, format!("the entry {entry} at {position}"))
            }
            Update::RolledBack { to } => {
                follower.seen.retain(|event, _| *event <= to.number());
                let may_be_stale = self.health.is_split && self.health.is_store_away;
                let excuse = Excuse::DiscardedState
                    .when(may_lose_saved)
                    .or(Excuse::StaleOwner.when(may_be_stale))
                    .filter(|_| follower.is_saved_only);
                (!follower.is_saved_only, excuse, format!("a rollback to {to}"))
            }
            // No room outgrows the backlog. But a second run has a backlog of its own, and after the
            // end only the last owner has it.
            Update::Lagged { missed } => {
                follower.seen.clear();
                follower.complete_from = Some(now);
                let is_gone = closing.is_some_and(|since| faults.disturbed.overlap(since, now));
                let excuse =
                    Excuse::DiscardedState.when(is_lax).or(Excuse::RoomHasEnded.when(is_gone));
                (false, excuse, format!("a lag of {missed:?}"))
            }
            other => (false, None, format!("{other:?}")),
        };
        tracing::debug!(target: "simulations::workload", name, follower = number, what, "follows");
        let last = std::mem::replace(&mut follower.position, position);
        let sort = if follower.is_saved_only { "saved events" } else { "all events" };
        follower.heard = now;
        self.findings.check_unless(excuse, Invariant::W11, name, is_right, || {
            format!("gives the follower {number} of {sort} {what} after {last:?}")
        });
    }

    /// A stream ends only with its run, or with its node.
    pub(super) fn follower_left(&mut self, name: &str, number: usize, by: &Life, has_ended: bool) {
        let now = self.now();
        let Some(room) = self.rooms.open.get_mut(name) else { return };
        let is_closing = room.closing_since().is_some();
        let excuse =
            room.lost_run_excuse(&self.rooms.faults, room.followers[number].connected, now);
        let follower = &mut room.followers[number];
        follower.on = None;
        if has_ended && !self.rooms.leaving.contains(by) {
            follower.has_ended = is_closing;
            self.findings.check_unless(excuse, Invariant::W11, name, is_closing, || {
                format!("goes on, and the stream of the follower {number} on {by} has ended")
            });
        }
    }
}
