//! The providers' record of a saga, and the rules that a single step or undo can break.

use std::collections::{BTreeMap, BTreeSet};

use handover::flow::StepCx;
use uuid::Uuid;

use super::flows::{BAD_SEAT, SEAT_ATTEMPTS};
use super::plan::{Obstacle, Saga};
use crate::fabric::Nanos;
use crate::verdict::{Excuse, Invariant};
use crate::workload::SECOND;
use crate::workload::facts::parent_of;
use crate::workload::model::{Doubt, Model};

/// A saga may keep its slot for this long after a step or an undo has begun.
const HOLDS_SLOT: Nanos = 2 * SECOND;

/// The steps that have an undo, in the order of their calls. The child has the last two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Item {
    Flight,
    Hotel,
    Seat(u32),
    Transfer,
    Visa,
    Charge,
    Car,
    Driver,
}

impl Item {
    fn is_of_child(self) -> bool {
        self >= Self::Car
    }

    /// Whether the same flow calls this step after the other. All seats are one call.
    fn is_called_after(self, other: Self) -> bool {
        let are_seats = matches!((self, other), (Self::Seat(_), Self::Seat(_)));
        self > other && !are_seats && self.is_of_child() == other.is_of_child()
    }

    /// Whether this step begins only once the other has finished.
    fn follows(self, other: Self) -> bool {
        self.is_called_after(other) && self != Self::Hotel
    }
}

#[derive(Debug, Default)]
pub(super) struct Bookings {
    /// By key, each with whether a copy that the docs allow to be discarded may have made it.
    booked: BTreeMap<String, (Item, bool)>,
    /// A provider refuses these keys, so the late booking of a stalled copy has no effect.
    released: BTreeSet<String>,
    /// The run and the step of each key, and whether it is the key of the undo.
    keys: BTreeMap<String, (Uuid, Item, bool)>,
    /// The steps that have begun since the last fault that may have made a second copy.
    pub(super) reached: BTreeSet<Item>,
    /// The undos that have begun, unless the docs allow their copy to be discarded.
    pub(super) undone: BTreeSet<Item>,
    /// The number of attempts at the bad seat, and the time of the first.
    bad_seat: Option<(u32, Nanos)>,
}

impl Bookings {
    /// The bookings that the saga must know of, and has not released.
    pub(super) fn standing(&self) -> impl Iterator<Item = Item> {
        let is_standing = |key, is_lax: bool| !is_lax && !self.released.contains(key);
        self.booked.iter().filter(move |(key, it)| is_standing(*key, it.1)).map(|(_, it)| it.0)
    }

    /// Whether every booking is released, also those of a copy that may have been discarded.
    pub(super) fn are_released(&self) -> bool {
        self.booked.keys().all(|key| self.released.contains(key))
    }

    pub(super) fn has(&self, item: Item) -> bool {
        self.booked.values().any(|it| it.0 == item)
    }

    /// Notes a key. Returns whether it belongs to one effect, which has no other key.
    fn is_own_key(&mut self, key: String, effect: (Uuid, Item, bool)) -> bool {
        *self.keys.entry(key).or_insert(effect) == effect
            && self.keys.values().filter(|other| **other == effect).count() == 1
    }

    pub(super) fn has_begun_undo(&self) -> bool {
        self.undone.iter().any(|item| !item.is_of_child())
    }
}

/// The saga that a task is, or is the child of.
fn saga_of(task: &str) -> &str {
    parent_of(task).map_or(task, |(parent, _)| parent)
}

impl Model {
    /// A step begins. Returns the saga's obstacle, unless the operator has removed it.
    pub(super) fn saga_books(&mut self, s: &StepCx, item: Item) -> Option<Obstacle> {
        tracing::debug!(target: "simulations::workload", name = s.name(), ?item, attempt = s.attempt(), "a saga books");
        self.note_brief_work(HOLDS_SLOT);
        let (name, now, doubt, health) = (saga_of(s.name()), self.now(), self.doubt(), self.health);
        let cancelled = self.sagas.0.get(name)?.facts.cancelled.filter(|_| !item.is_of_child());
        let is_late = cancelled.is_some_and(|(at, _)| self.must_have_stopped(at));
        // A cancel by filter may reach the owner only through the store.
        let awaits_store =
            cancelled.is_some_and(|(at, is_by_filter)| is_by_filter && !health.is_calm_since(at));
        let excuse = self.copy_excuse().or(Excuse::CommandAwaitsStore.when(awaits_store));
        let Saga { plan, facts, bookings } = self.sagas.0.get_mut(name)?;
        let obstacle = plan.args.obstacle.filter(|it| *it != Obstacle::Outage || !facts.is_fixed);
        if facts.is_exempt {
            self.findings.skip(Excuse::StartedInFault);
            return obstacle;
        }
        facts.first_step.get_or_insert(now);
        facts.owed = None;
        let findings = &mut self.findings;
        findings.check_unless(excuse, Invariant::W8, name, !is_late, || {
            format!("books {item:?} after its cancel")
        });
        let has_key = bookings.is_own_key(s.key(), (s.run().uuid, item, false));
        findings
            .check(Invariant::W4, name, has_key, || format!("has no key of its own for {item:?}"));
        if let Some(excuse) = doubt.excuse() {
            findings.skip(excuse);
        } else {
            let is_undone = bookings.has_begun_undo() || bookings.released.contains(&s.key());
            findings.check(Invariant::W9, name, !is_undone && facts.end.is_none(), || {
                format!("books {item:?} after the undos {:?}, or its end", bookings.undone)
            });
            let later = bookings.reached.iter().find(|other| other.follows(item));
            findings.check(Invariant::W1, name, later.is_none(), || {
                format!("repeats the finished step {item:?} after {later:?} has begun")
            });
            bookings.reached.insert(item);
        }
        if item == BAD_SEAT {
            let (count, first) = bookings.bad_seat.get_or_insert((0, now));
            *count += 1;
            // A fault can lose the count of the last attempts.
            let attempt = if health.is_calm_since(*first) { *count } else { s.attempt() };
            let excuse = Excuse::NotCalm.when(attempt <= SEAT_ATTEMPTS && *count > SEAT_ATTEMPTS);
            findings.check_unless(
                excuse,
                Invariant::W7,
                name,
                attempt.max(*count) <= SEAT_ATTEMPTS,
                || format!("makes attempt {attempt} at an item that has {SEAT_ATTEMPTS}"),
            );
        }
        // The child may be that of a discarded copy.
        let has_lax_start =
            item.is_of_child() && bookings.booked.values().any(|it| *it == (Item::Visa, true));
        bookings.booked.entry(s.key()).or_insert((item, doubt == Doubt::Lax || has_lax_start));
        obstacle
    }

    /// An undo begins. Each step's result is its key.
    pub(super) fn saga_undoes(&mut self, s: &StepCx, item: Item, result: Option<String>) {
        tracing::debug!(target: "simulations::workload", name = s.name(), ?item, attempt = s.attempt(), has_result = result.is_some(), "a saga undoes");
        self.note_brief_work(HOLDS_SLOT);
        let (name, doubt, run) = (saga_of(s.name()), self.doubt(), s.run().uuid);
        let Some(Saga { facts, bookings, .. }) = self.sagas.0.get_mut(name) else { return };
        if facts.is_exempt {
            return self.findings.skip(Excuse::StartedInFault);
        }
        facts.owed = None;
        let findings = &mut self.findings;
        let has_keys = bookings.is_own_key(s.key(), (run, item, true))
            && bookings.is_own_key(s.step_key(), (run, item, false))
            && result.is_none_or(|key| key == s.step_key());
        findings.check(Invariant::W4, name, has_keys, || {
            format!("undoes {item:?} with a wrong key, or a wrong result")
        });
        if let Some(excuse) = doubt.excuse() {
            findings.skip(excuse);
        } else {
            let later = bookings.standing().find(|other| other.is_called_after(item));
            findings.check(Invariant::W9, name, later.is_none(), || {
                format!("undoes {item:?} before the later step {later:?}")
            });
            let is_late = item.is_of_child() && bookings.has_begun_undo();
            findings.check(Invariant::W9, name, !is_late, || {
                format!("has a child that undoes {item:?} after the undos {:?}", bookings.undone)
            });
        }
        if doubt < Doubt::Lax {
            bookings.undone.insert(item);
        }
    }

    /// An undo has its effect.
    pub(super) fn saga_releases(&mut self, task: &str, keys: impl IntoIterator<Item = String>) {
        if let Some(saga) = self.sagas.0.get_mut(saga_of(task)) {
            saga.bookings.released.extend(keys);
        }
    }
}
