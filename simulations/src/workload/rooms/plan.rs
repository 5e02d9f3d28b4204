//! Draws the rooms and their traffic. Writes come in bursts: at random times, with a move, and just
//! as each fault begins.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::client::{Errand, Verb};
use super::followers::Follower;
use super::writes::{Sort, Write};
use super::{Room, Rooms};
use crate::fabric::Nanos;
use crate::observer::Life;
use crate::workload::SECOND;
use crate::workload::model::Model;

const PREFIX: &str = "room-";
/// The time for which a room gets traffic.
const LIFE: Range<Nanos> = 40 * SECOND..160 * SECOND;
/// The seconds between two bursts: without jobs, and beside them, where rooms should cost little.
const EVERY: [u32; 2] = [15, 30];
/// The number of calls in a burst.
const BURST: usize = 4;
/// A burst's calls are spread over this time.
const SPREAD: Nanos = SECOND / 4;
/// The seconds for which a subscriber stays on one node.
const STAY: Range<u64> = 2..60;

/// How a room is written. One room of each style gets traffic at any time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Style {
    #[default]
    Receives,
    Naps,
    Run,
}

impl Rooms {
    /// The requests to the store that a task's messages may add in one second. Each message may start
    /// or wake its room, read the room's row, and have a commit of its own. After a fault, the calls
    /// of several bursts are open at once, and another burst may follow within the second.
    pub(in crate::workload) fn requests_for_messages(&self, task: &str) -> u32 {
        let calls = self.most_calls.get(task).map_or(BURST, |most| BURST.max(*most));
        if task.starts_with(PREFIX) { 3 * (calls + BURST) as u32 } else { 0 }
    }

    pub(in crate::workload) fn draw(rng: &mut SmallRng, end: Nanos, has_jobs: bool) -> Self {
        let every = EVERY[usize::from(has_jobs)];
        Self { rng: Some(SmallRng::from_rng(rng)), end, every, ..Self::default() }
    }

    fn open_due(&mut self, now: Nanos) {
        let Some(rng) = self.rng.as_mut().filter(|_| now < self.end) else { return };
        for style in [Style::Receives, Style::Naps, Style::Run] {
            if !self.open.values().any(|room| room.style == style && now < room.until) {
                let until = self.end.min(now + rng.random_range(LIFE));
                let followers = Follower::of_each_sort();
                let room = Room { style, until, followers, ..Room::default() };
                self.open.insert(format!("{PREFIX}{:03}", self.count), room);
                self.count += 1;
            }
        }
    }
}

impl Model {
    /// Called once a second. Returns the errands that are due, each with the process that is to make it.
    pub(in crate::workload) fn room_errands(
        &mut self,
        alive: &[Life],
        next_fault: Option<Nanos>,
    ) -> Vec<(Life, Errand)> {
        let (now, is_calm) = (self.now(), self.is_calm_for(0));
        self.rooms.open_due(now);
        let Rooms { open, rng: Some(rng), every, .. } = &mut self.rooms else {
            return Vec::new();
        };
        let fault =
            next_fault.filter(|at| (now..now + SECOND).contains(&at.saturating_sub(SPREAD)));
        let mut errands = Vec::new();
        for (name, room) in open {
            let mut verbs = Vec::new();
            room.writes.iter_mut().for_each(|it| it.forget_dead_caller(alive, now));
            if now >= room.until {
                let closes = is_calm && room.may_close();
                room.writes.extend(closes.then(|| Write::new(Sort::Close, now)));
            } else if let Some(at) = fault {
                room.add_burst(at.saturating_sub(rng.random_range(0..SPREAD)), rng);
            } else if rng.random_ratio(1, *every) {
                let at = now + rng.random_range(0..SECOND);
                room.add_burst(at, rng);
                let to = self.ready.iter().choose(rng).filter(|_| rng.random_ratio(1, 3));
                verbs.extend(to.map(|to| (at + SPREAD / 3, Verb::Move(to.host.clone()))));
            }
            room.add_due(now, alive, rng, &mut verbs);
            for (at, verb) in verbs {
                if let Some(life) = room.assign(&verb, &self.ready, rng) {
                    let (room, style, by) = (name.clone(), room.style, life.clone());
                    errands.push((life, Errand { room, style, by, at, verb }));
                }
            }
        }
        errands
    }
}

impl Room {
    fn add_burst(&mut self, at: Nanos, rng: &mut SmallRng) {
        for _ in 0..BURST {
            let sort = if rng.random_ratio(1, 4) { Sort::Call } else { Sort::KeyedCall };
            let mut write = Write::new(sort, at + rng.random_range(0..SPREAD));
            write.fails = rng.random_ratio(1, 25);
            write.repeats = sort == Sort::KeyedCall && rng.random_ratio(1, 6);
            self.writes.push(write);
        }
    }

    /// The calls and subscriptions that no process is making.
    fn add_due(
        &self,
        now: Nanos,
        alive: &[Life],
        rng: &mut SmallRng,
        verbs: &mut Vec<(Nanos, Verb)>,
    ) {
        let calls = self.writes.iter().enumerate();
        verbs.extend(calls.filter_map(|(number, it)| Some((it.due?, Verb::Ask(number)))));
        for (number, _) in self.followers.iter().enumerate().filter(|(_, it)| it.is_due(alive)) {
            verbs.push((now, Verb::Follow(number, Duration::from_secs(rng.random_range(STAY)))));
        }
    }

    fn assign(&mut self, verb: &Verb, ready: &BTreeSet<Life>, rng: &mut SmallRng) -> Option<Life> {
        let life = ready.iter().choose(rng)?;
        match verb {
            Verb::Ask(number) => self.writes[*number].assign(life),
            Verb::Follow(number, _) => self.followers[*number].assign(life),
            Verb::Move(_) => {}
        }
        Some(life.clone())
    }
}
