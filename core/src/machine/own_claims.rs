//! Tracks this node's own claims: their numbers, and the slots that each kind uses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::ids::Kind;

/// This node numbers its claims in ascending order. Datagram headers announce the stopped claims by number (Rule 2).
#[derive(Clone, Debug)]
pub(crate) struct OwnClaims {
    pub next_number: u64,
    pub held: HeldClaims,
    pub released: VecDeque<u64>,
}

impl Default for OwnClaims {
    fn default() -> Self {
        Self { next_number: 1, held: HeldClaims::default(), released: VecDeque::new() }
    }
}

/// How a claim counts against `max_running`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotUse {
    /// The task is paused, parked or quarantined, or is internal to the library.
    Uncounted,
    /// The task is not running here, and mostly waits. It adds to the node's load, but takes no slot.
    LoadOnly,
    /// The task takes a slot, unless its loop is idle.
    TakesSlot,
}

/// The claims that currently hold their names, by number.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeldClaims {
    by_number: BTreeMap<u64, (Kind, SlotUse)>,
    running_count: usize,
    slots_by_kind: BTreeMap<Kind, usize>,
    /// For each kind, the number of loops that neither hold nor need a slot.
    idle_counts: BTreeMap<Kind, usize>,
    /// The kinds that get no further slots, although their loops are idle.
    pub(crate) saturated: BTreeSet<Kind>,
    /// Claims that are transferred or ended, but not confirmed by a peer. Datagram headers must not release them yet.
    unconfirmed: BTreeSet<u64>,
}

impl HeldClaims {
    pub(crate) fn insert(&mut self, number: u64, kind: &Kind, used: SlotUse) {
        if let Some((_, before)) = self.by_number.insert(number, (kind.clone(), used)) {
            self.uncount(kind, before);
        }
        self.running_count += usize::from(used != SlotUse::Uncounted);
        if used == SlotUse::TakesSlot {
            *self.slots_by_kind.entry(kind.clone()).or_default() += 1;
        }
    }

    fn uncount(&mut self, kind: &Kind, used: SlotUse) {
        self.running_count -= usize::from(used != SlotUse::Uncounted);
        if let Some(count) = self.slots_by_kind.get_mut(kind).filter(|_| used == SlotUse::TakesSlot)
        {
            *count -= 1;
        }
    }

    /// Marks a claim as transferred. It does not count as released until the target knows, because a release in a
    /// datagram header could overtake the transfer.
    pub(crate) fn mark_transferred(&mut self, number: u64) {
        self.remove(number);
        self.unconfirmed.insert(number);
    }

    /// Marks a claim as ended. It is not released until a peer has the end record, or the run would be repeated.
    pub(crate) fn mark_ended(&mut self, number: u64) {
        if self.remove(number) {
            self.unconfirmed.insert(number);
        }
    }

    /// Removes a claim. Returns whether it was held or unconfirmed.
    pub(crate) fn remove(&mut self, number: u64) -> bool {
        let was_unconfirmed = self.unconfirmed.remove(&number);
        let Some((kind, used)) = self.by_number.remove(&number) else { return was_unconfirmed };
        self.uncount(&kind, used);
        true
    }

    /// The lowest number of a claim that is held or unconfirmed. Datagram headers release all claims below it.
    pub(crate) fn lowest_unreleased(&self) -> Option<u64> {
        let held = self.by_number.keys().next();
        held.into_iter().chain(self.unconfirmed.first()).min().copied()
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.by_number.len()
    }

    /// The number of tasks that run, or are about to.
    pub(crate) const fn running_count(&self) -> usize {
        self.running_count
    }

    /// The number of tasks that hold a slot, wait for one, or are about to need one.
    pub(crate) fn busy_count(&self) -> usize {
        self.slots_by_kind.keys().map(|kind| self.busy_of(kind)).sum()
    }

    pub(crate) fn busy_of(&self, kind: &Kind) -> usize {
        let count = |counts: &BTreeMap<Kind, usize>| counts.get(kind).copied().unwrap_or_default();
        count(&self.slots_by_kind).saturating_sub(count(&self.idle_counts))
    }

    pub(crate) const fn idle_counts(&self) -> &BTreeMap<Kind, usize> {
        &self.idle_counts
    }

    pub(crate) fn set_idle_counts(&mut self, idle: BTreeMap<Kind, usize>) {
        self.idle_counts = idle;
    }

    /// Counts a loop that starts idle, until the task runner's next report of idle counts includes it.
    pub(crate) fn add_idle(&mut self, kind: &Kind) {
        *self.idle_counts.entry(kind.clone()).or_default() += 1;
    }
}
