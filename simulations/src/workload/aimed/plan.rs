//! Which command each probe gets, and when.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};

use super::promises::Facts;
use super::{Naps, Shot, Verb};
use crate::fabric::Nanos;
use crate::observer::Life;
use crate::workload::SECOND;

const MS: Nanos = SECOND / 1000;
/// The time between two probes, apart from those that are aimed at a fault.
const EVERY: Nanos = 8 * SECOND;
/// The time from a probe's `enqueue` to its start.
const LEAD: Nanos = 2 * SECOND;
/// Probes for a fault are made this long before it.
const WARNING: Nanos = 10 * SECOND;
/// A nap that a store keeps, and in which a lost signal shows.
const LONG_NAP: u64 = 20;
/// The aimed command is sent this long after the probe's start at the latest.
const LATEST: Nanos = 90 * SECOND;

/// The transition at which a command is aimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Aim {
    Admission,
    FallingAsleep,
    Waking,
    LastStep,
    /// A move that the client asks for.
    Move,
    /// The beginning of a drain, a crash or any other fault.
    Fault(Nanos),
    /// The command goes through a node that has just become ready.
    NodeStart,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Handle,
    Filter,
}

/// A call that is still to be answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Order {
    pub(super) verb: Verb,
    pub(super) route: Route,
    when: When,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum When {
    /// This long after the answer to the call before.
    After(Nanos),
    Aimed,
}

#[derive(Debug)]
pub(super) struct Probe {
    pub(super) naps: Naps,
    pub(super) start: Nanos,
    pub(super) orders: VecDeque<Order>,
    /// The process that makes the first of the `orders`.
    pub(super) caller: Option<Life>,
    /// When the last call was answered.
    pub(super) answered: Nanos,
    /// The first of the `orders` is not repeated before this time.
    pub(super) repeat_at: Nanos,
    pub(super) facts: Facts,
    aim: Aim,
    /// The distance of the aimed command from its transition.
    offset: i64,
    /// The time of the aimed command, once that of its transition is known.
    aimed_at: Option<Nanos>,
}

/// The probes, by name.
#[derive(Debug, Default)]
pub(in crate::workload) struct Probes {
    pub(super) all: BTreeMap<String, Probe>,
    /// `None` until the workload is planned.
    rng: Option<SmallRng>,
    end: Nanos,
    next: Nanos,
    /// The last fault for which probes were made.
    fault: Nanos,
    ready: BTreeSet<Life>,
}

impl Probes {
    /// Probes are made until `end`.
    pub(in crate::workload) fn draw(rng: &mut SmallRng, end: Nanos) -> Self {
        Self { rng: Some(SmallRng::from_rng(rng)), end, next: EVERY, ..Self::default() }
    }

    /// Whether a probe waits for the tick in which a node becomes ready.
    pub(in crate::workload) fn awaits_node(&self) -> bool {
        let waits = |probe: &Probe| probe.aim == Aim::NodeStart && probe.aimed_at.is_none();
        self.all.values().any(|probe| waits(probe) && !probe.orders.is_empty())
    }

    /// Called once a second. `fault` is the time of the next fault.
    pub(in crate::workload) fn add_due(&mut self, now: Nanos, fault: Option<Nanos>) {
        let Some(rng) = self.rng.as_mut().filter(|_| now < self.end) else { return };
        let mut aims = Vec::new();
        if now >= self.next {
            self.next = now + EVERY;
            let all = [Aim::Admission, Aim::FallingAsleep, Aim::Waking, Aim::LastStep, Aim::Move];
            aims.extend(all.choose(rng));
        }
        if let Some(at) = fault.filter(|at| *at > self.fault && *at <= now + WARNING) {
            self.fault = at;
            aims.extend([Aim::Fault(at), Aim::Fault(at), Aim::NodeStart]);
        }
        for aim in aims {
            self.all.insert(format!("probe-{:04}", self.all.len()), Probe::draw(rng, aim, now));
        }
    }

    /// Called in each tick. Returns the calls that are due, each with the process that makes it.
    pub(in crate::workload) fn shots(
        &mut self,
        now: Nanos,
        ready: &BTreeSet<Life>,
        is_lax: bool,
    ) -> Vec<(Life, String, Shot)> {
        let Some(rng) = self.rng.as_mut() else { return Vec::new() };
        let started = ready.difference(&self.ready).next().cloned();
        if *ready != self.ready {
            self.ready.clone_from(ready);
        }
        let mut shots = Vec::new();
        for (name, probe) in self.all.iter_mut().filter(|(_, it)| it.caller.is_none()) {
            let Some(Order { verb, route, when }) = probe.orders.front().copied() else { continue };
            let is_aimed = when == When::Aimed;
            let started = started.as_ref().filter(|_| is_aimed && probe.aim == Aim::NodeStart);
            let due = match when {
                When::After(delay) => probe.answered + delay,
                When::Aimed if started.is_some() => now,
                When::Aimed => probe.aimed_at.unwrap_or(probe.start + LATEST),
            };
            // Where the docs allow a second run, a command could reach the one that is dropped.
            if now < due.max(probe.repeat_at) || (verb == Verb::Enqueue && is_lax) {
                continue;
            }
            let Some(life) = started.or_else(|| ready.iter().choose(rng)).cloned() else { break };
            if is_aimed {
                probe.aimed_at = Some(now);
            }
            let target = ready.iter().choose(rng).filter(|_| is_aimed && probe.aim == Aim::Move);
            let longest_ms = if target.is_some() { 120 } else { 20 };
            let shot = Shot {
                verb,
                route,
                naps: probe.naps,
                start: probe.start,
                delay: Duration::from_millis(rng.random_range(0..longest_ms)),
                move_to: target.map(|life| life.host.clone()),
            };
            probe.caller = Some(life.clone());
            probe.facts.sent(verb, now, is_lax);
            shots.push((life, name.clone(), shot));
        }
        shots
    }
}

impl Probe {
    fn draw(rng: &mut SmallRng, aim: Aim, now: Nanos) -> Self {
        let mut order = |verb, when| {
            let route = if rng.random_ratio(1, 3) { Route::Filter } else { Route::Handle };
            Order { verb, route, when }
        };
        let choices = [
            vec![order(Verb::Cancel, When::Aimed), order(Verb::Look, When::After(3 * SECOND))],
            vec![order(Verb::Pause, When::Aimed), order(Verb::Resume, When::After(25 * SECOND))],
            vec![order(Verb::Pause, When::Aimed), order(Verb::Resume, When::After(0))],
            vec![order(Verb::Signal, When::Aimed)],
            vec![order(Verb::Pause, When::After(2 * LEAD)), order(Verb::Resume, When::Aimed)],
        ];
        let enqueue = order(Verb::Enqueue, When::After(0));
        // A paused task is not admitted, does not fall asleep and does not move.
        let can_resume = matches!(aim, Aim::Waking | Aim::Fault(_) | Aim::NodeStart);
        let choices = &choices[..if can_resume { 5 } else { 4 }];
        let orders = choices.choose(rng).into_iter().flatten().copied();
        let orders: VecDeque<_> = [enqueue].into_iter().chain(orders).collect();
        let stays_on_node = match aim {
            Aim::Move => true,
            Aim::FallingAsleep | Aim::Waking => false,
            _ => rng.random(),
        };
        let (count, seconds) = if stays_on_node { (8, 4) } else { (2, LONG_NAP) };
        let reads_signals = orders.iter().any(|order| order.verb == Verb::Signal);
        // With a store, a transition comes with a poll, up to a second after its time.
        let offset_ms = if rng.random() { -60..60 } else { -200..1000 };
        let mut probe = Self {
            naps: Naps { count, seconds, reads_signals },
            start: now + LEAD,
            orders,
            caller: None,
            answered: now,
            repeat_at: 0,
            facts: Facts::default(),
            aim,
            offset: rng.random_range(offset_ms) * MS as i64,
            aimed_at: None,
        };
        match aim {
            Aim::Admission => probe.aim_at(probe.start),
            // Half of these calls are answered just before the fault.
            Aim::Fault(at) => probe.aim_at(at.saturating_sub(100 * MS)),
            _ => {}
        }
        probe
    }

    /// A step shows when the next transitions are due.
    pub(super) fn take_aim(&mut self, position: u32, now: Nanos) {
        let wakes = now + self.naps.seconds * SECOND;
        match self.aim {
            Aim::FallingAsleep => {
                self.offset = self.offset.abs() / 10;
                self.aim_at(now);
            }
            Aim::Waking | Aim::Move => self.aim_at(wakes),
            Aim::LastStep if position + 1 == self.naps.count => self.aim_at(wakes),
            _ => {}
        }
    }

    fn aim_at(&mut self, transition: Nanos) {
        self.aimed_at.get_or_insert(transition.saturating_add_signed(self.offset));
    }

    /// Plans one more resume.
    pub(super) fn resume_again(&mut self) {
        let resume = Order { verb: Verb::Resume, route: Route::Handle, when: When::After(0) };
        self.orders.push_back(resume);
    }
}
