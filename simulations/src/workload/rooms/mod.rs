//! Rooms: tasks that serve calls, and emit an event for each.
//!
//! `plan` draws the rooms and their traffic, `client` makes the calls, and `kinds` serves them.
//! `writes` has the rules for calls, and `followers` those for subscribers.
//!
//! Each time that a room handles a write, the model makes an [`Entry`]. The room's state, its answers
//! and its events are the numbers of entries. So the model knows every state that any copy has had,
//! and which of them a caller or a subscriber has seen.

mod client;
mod followers;
mod kinds;
mod plan;
#[cfg(test)]
mod tests;
mod writes;

use std::collections::{BTreeMap, BTreeSet};

use handover::Cx;
use rand::rngs::SmallRng;
use uuid::Uuid;

pub(super) use self::client::Errand;
use self::followers::Follower;
pub(super) use self::kinds::{RunRoom, TaskRoom};
use self::plan::Style;
use self::writes::Write;
use super::model::Model;
use super::{PATIENCE, SECOND};
use crate::fabric::Nanos;
use crate::observer::Life;
use crate::verdict::{Excuse, Invariant};

#[derive(Debug, Default)]
pub(super) struct Rooms {
    /// The rooms that have not been judged yet, by name.
    open: BTreeMap<String, Room>,
    /// For each room, the most calls that were open at once.
    most_calls: BTreeMap<String, usize>,
    /// The number of rooms so far.
    count: usize,
    rng: Option<SmallRng>,
    /// No traffic begins after this time.
    end: Nanos,
    /// The average number of seconds between two bursts of a room.
    every: u32,
    faults: Faults,
    /// The processes that close their nodes, which ends their calls and streams.
    pub(super) leaving: BTreeSet<Life>,
}

#[derive(Debug, Default)]
struct Room {
    style: Style,
    /// When its traffic ends. It is closed once every write has had its outcome.
    until: Nanos,
    /// A write's number is its index.
    writes: Vec<Write>,
    /// An entry's number is its index.
    entries: Vec<Entry>,
    followers: Vec<Follower>,
}

/// One handling of a write, by one copy of a room.
#[derive(Clone, Debug)]
struct Entry {
    write: usize,
    /// The last entry of the state that it was appended to.
    parent: Option<usize>,
    run: Uuid,
    by: Life,
    at: Nanos,
    /// Its step has failed.
    is_undone: bool,
}

/// The times at which faults have weakened a promise.
#[derive(Debug, Default)]
struct Faults {
    /// See [`Model::is_lax`].
    lax: Periods,
    /// The network is partitioned, and there is no store.
    split: Periods,
    failover: Periods,
    /// Any fault other than a drain.
    unclean: Periods,
    /// Any fault.
    disturbed: Periods,
    /// A node has no free slot.
    full: Periods,
}

/// The times at which a condition has held. It is sampled once a second, and when a fault begins.
#[derive(Debug, Default)]
struct Periods(Vec<(Nanos, Nanos)>);

impl Periods {
    fn note(&mut self, now: Nanos, holds: bool) {
        match self.0.last_mut() {
            _ if !holds => {}
            Some((_, until)) if now <= *until => *until = now + SECOND,
            _ => self.0.push((now, now + SECOND)),
        }
    }

    fn overlap(&self, from: Nanos, to: Nanos) -> bool {
        self.0.iter().any(|(began, ended)| *began <= to && from <= *ended)
    }
}

impl Faults {
    /// Whether the library has had its time for what it has owed since then.
    fn is_overdue(&self, since: Nanos, now: Nanos) -> bool {
        since + PATIENCE <= now && self.delay_excuse(now).is_none()
    }

    fn delay_excuse(&self, now: Nanos) -> Option<Excuse> {
        let is_slow = |it: &Periods| it.overlap(now.saturating_sub(PATIENCE), now);
        Excuse::NotCalm
            .when(is_slow(&self.disturbed))
            .or(Excuse::NodeFull.when(is_slow(&self.full)))
    }
}

impl Rooms {
    pub(super) fn are_closed(&self) -> bool {
        self.open.is_empty()
    }
}

impl Room {
    /// A failover in this period may have lost the room's run, if that was still queued.
    fn lost_run_excuse(&self, faults: &Faults, from: Nanos, to: Nanos) -> Option<Excuse> {
        Excuse::RunLostInFailover.when(self.entries.is_empty() && faults.failover.overlap(from, to))
    }

    /// The state whose last entry this is.
    fn state_at(&self, last: usize) -> Vec<usize> {
        let back = std::iter::successors(Some(last), |it| self.entries[*it].parent);
        let mut state: Vec<usize> = back.collect();
        state.reverse();
        state
    }
}

impl Model {
    /// Called once a second, and when a fault begins.
    pub(super) fn note_faults_for_rooms(&mut self) {
        let (now, is_lax, health) = (self.now(), self.is_lax(), self.health);
        let faults = &mut self.rooms.faults;
        faults.lax.note(now, is_lax);
        faults.split.note(now, health.is_split && !self.cluster.has_store);
        faults.failover.note(now, health.store_forgets);
        faults.unclean.note(now, !health.is_clean);
        faults.disturbed.note(now, health.calm_since.is_none());
    }

    /// A room appends a write to its state. Returns the entry, and whether the step is to fail.
    fn room_handles(&mut self, cx: &Cx, by: &Life, state: &[usize], write: usize) -> (usize, bool) {
        self.steps += 1;
        self.note_brief_work(SECOND / 2);
        let (name, at) = (cx.name(), self.now());
        // In a partition, a second copy can outlive the room.
        let Some(room) = self.rooms.open.get_mut(name) else { return (0, false) };
        // Keys are part of the state, so no fault excuses this.
        let is_new = state.iter().all(|it| room.entries[*it].write != write);
        self.findings.check(Invariant::W10, name, is_new, || {
            format!("has the write {write} twice in its state")
        });
        let (parent, run, entry) = (state.last().copied(), cx.run().uuid, room.entries.len());
        room.entries.push(Entry { write, parent, run, by: by.clone(), at, is_undone: false });
        tracing::debug!(target: "simulations::workload", name, write, entry, ?parent, "handles");
        (entry, room.writes[write].handled(at))
    }

    /// A step that has made these entries fails.
    fn room_fails(&mut self, name: &str, entries: &[usize]) {
        tracing::debug!(target: "simulations::workload", name, ?entries, "fails a step");
        if let Some(room) = self.rooms.open.get_mut(name) {
            entries.iter().for_each(|it| room.entries[*it].is_undone = true);
        }
    }

    /// Called once a second. `has_slots` says that no node is full.
    pub(super) fn check_rooms(&mut self, has_slots: bool) {
        let (now, Rooms { open, faults, .. }) = (self.now(), &mut self.rooms);
        faults.full.note(now, !has_slots);
        open.retain(|name, room| {
            room.check_pending_writes(name, faults, &mut self.findings);
            room.check_pending_events(name, faults, &mut self.findings);
            let has_ended = room.followers.iter().all(Follower::has_ended);
            let Some(last) = room.last_entry().filter(|_| has_ended) else { return true };
            let state = room.state_at(last);
            room.check_writes(name, &state, faults, &mut self.findings);
            room.check_events(name, &state, faults, &mut self.findings);
            false
        });
    }

    /// At the end of the run.
    pub(super) fn check_rooms_closed(&mut self) {
        for (name, room) in &self.rooms.open {
            self.findings.check(Invariant::W1, name, false, || {
                let (last, followers) = (room.writes.last(), &room.followers);
                let streams = followers.iter().filter(|it| !it.has_ended()).count();
                format!("has not closed: {streams} streams go on, and its last write is {last:?}")
            });
        }
    }
}
