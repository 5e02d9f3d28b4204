//! The memory limits of an archive. Each pool evicts only its own oldest data.
//!
//! Four pools share the budget, and give way in this order: large outputs, other tombstones, the results of children,
//! and failures that need an operator. The last two leave a part of the budget to the others, because new ends need
//! tombstones too. Closed actors and the step histories (*records*) of flows have limits of their own.

use super::packed::{self, Packed};
use super::{Archive, Tombstone};
use crate::time::Time;
use crate::timeline::FlowRecord;

/// Flow records may use `Archive::budget` divided by this.
const RECORD_BUDGET_DIVISOR: usize = 8;
/// How many tombstones are sampled to estimate which ones are the oldest.
const SAMPLE_SIZE: usize = 1024;
/// Evicting an output of up to this many bytes would free too little, so it stays as long as its tombstone.
const MAX_SMALL_OUTPUT: usize = 256;

/// The data that shares a memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pool {
    Records,
    Actors,
    Failures,
    /// Children whose parents may still ask for their results.
    Children,
    /// The large outputs of `Tasks`. A tombstone that has lost its output still keeps its run from starting again.
    Outputs,
    Tasks,
}

impl Pool {
    /// A pool's limit depends only on the pools before it, and on the archive's size.
    const ALL: [Self; 6] =
        [Self::Records, Self::Actors, Self::Failures, Self::Children, Self::Outputs, Self::Tasks];

    /// The pool of a tombstone without its flow record and its output.
    pub(super) fn of(it: Packed<'_>) -> Self {
        if it.is_open_failure() {
            Self::Failures
        } else if it.is_closed_actor() {
            Self::Actors
        } else if it.is_pinned() {
            Self::Children
        } else {
            Self::Tasks
        }
    }

    fn has(self, it: Packed<'_>) -> bool {
        match self {
            Self::Records => it.record_len() > 0,
            Self::Outputs => it.has_large_output() && Self::of(it) == Self::Tasks,
            _ => self == Self::of(it),
        }
    }

    /// The bytes that a tombstone takes in this pool, with the spare capacity that its bucket may have for it.
    fn len_of(self, it: Packed<'_>) -> usize {
        match self {
            Self::Records => it.record_len(),
            _ if self.has(it) => (it.0.len() - it.record_len()) * 9 / 8,
            _ => 0,
        }
    }
}

/// The progress of a pool's eviction.
#[derive(Clone, Copy, Debug)]
struct Eviction {
    /// The data of runs that ended up to this time is evicted.
    horizon: Option<Time>,
    /// The number of buckets still to sweep until all data up to `horizon` is evicted.
    buckets_left: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Budgets {
    bytes: [usize; Pool::ALL.len()],
    evictions: [Eviction; Pool::ALL.len()],
}

impl Budgets {
    pub(super) const EMPTY: Self = Self {
        bytes: [0; Pool::ALL.len()],
        evictions: [Eviction { horizon: None, buckets_left: 0 }; Pool::ALL.len()],
    };

    pub(super) fn add(&mut self, it: Packed<'_>) {
        Pool::ALL.into_iter().for_each(|pool| self.bytes[pool as usize] += pool.len_of(it));
    }

    pub(super) fn subtract(&mut self, it: Packed<'_>) {
        Pool::ALL.into_iter().for_each(|pool| self.bytes[pool as usize] -= pool.len_of(it));
    }

    pub(super) const fn bytes(&self, pool: Pool) -> usize {
        self.bytes[pool as usize]
    }

    pub(super) const fn horizon(&self, pool: Pool) -> Option<Time> {
        self.evictions[pool as usize].horizon
    }

    pub(super) fn evicts(&self, pool: Pool, it: Packed<'_>) -> bool {
        self.horizon(pool).is_some_and(|horizon| pool.has(it) && it.ended_at() <= horizon)
    }

    pub(super) fn note_sweep(&mut self) {
        self.evictions
            .iter_mut()
            .for_each(|it| it.buckets_left = it.buckets_left.saturating_sub(1));
    }
}

impl Archive {
    /// Evicts the oldest data of each pool until the rest fits.
    pub(super) fn trim(&mut self) {
        for pool in Pool::ALL {
            while self.is_over_budget(pool) {
                if self.budgets.evictions[pool as usize].buckets_left == 0
                    && !self.raise_horizon(pool)
                {
                    break;
                }
                self.sweep_next();
            }
        }
    }

    const fn is_over_budget(&self, pool: Pool) -> bool {
        let (budgets, own) = (&self.budgets, self.budgets.bytes(pool));
        let beside = budgets.bytes(Pool::Actors) + budgets.bytes(Pool::Records);
        let is_full = self.bytes.saturating_sub(beside) > self.budget;
        match pool {
            Pool::Records => own > self.budget / RECORD_BUDGET_DIVISOR,
            Pool::Actors => own > self.budget,
            Pool::Failures => own > self.failure_budget(),
            Pool::Children => own + budgets.bytes(Pool::Failures) > self.budget / 8 * 7,
            // The newest outputs keep a share of the room that is left to them, because their callers may still wait.
            Pool::Outputs => is_full && own > budgets.bytes(Pool::Tasks) / 4,
            Pool::Tasks => is_full,
        }
    }

    const fn failure_budget(&self) -> usize {
        self.budget / 4 * 3
    }

    /// Whether open failures fill most of their share. Unlike a count of evictions, this outlasts a restart.
    pub(crate) const fn is_crowded_by_failures(&self) -> bool {
        self.budgets.bytes(Pool::Failures) > self.failure_budget() / 4 * 3
    }

    /// Whether any tombstone or output has gone before its time.
    pub(crate) const fn has_evicted(&self) -> bool {
        self.evicted_count > 0 || self.budgets.horizon(Pool::Outputs).is_some()
    }

    /// Drops the parts of a tombstone that are evicted on their own.
    pub(super) fn strip(&self, it: Packed<'_>, tombstone: &mut Tombstone) {
        let Some(body) = &mut tombstone.body else { return };
        if self.budgets.evicts(Pool::Records, it) {
            body.record = body.record.as_deref().and_then(FlowRecord::evict);
        }
        if self.budgets.evicts(Pool::Outputs, it) {
            body.output = None;
        }
    }

    /// Marks the oldest data for eviction. Names are hashed, so any buckets are a fair sample. False if there is none.
    fn raise_horizon(&mut self, pool: Pool) -> bool {
        let all = self.buckets.values().flat_map(|bucket| packed::entries(bucket));
        let own = all.filter(|(_, it)| pool.has(*it));
        let mut times: Vec<Time> = own.take(SAMPLE_SIZE).map(|(_, it)| it.ended_at()).collect();
        times.sort_unstable();
        // Evict a quarter of the records at a time, because their search may have to scan all tombstones.
        let share = if pool == Pool::Records { 4 } else { 16 };
        let Some(&oldest) = times.get(times.len() / share) else { return false };
        let horizon = self.budgets.horizon(pool).max(Some(oldest));
        self.budgets.evictions[pool as usize] =
            Eviction { horizon, buckets_left: self.buckets.len() };
        true
    }
}

impl Tombstone {
    /// The bytes that an eviction of the flow record would free.
    pub(super) fn record_len(&self) -> usize {
        let len = self.body.as_ref().and_then(|body| body.record.as_ref()).map(|it| it.len());
        len.filter(|len| *len > FlowRecord::MAX_EVICTED).unwrap_or(0)
    }

    pub(super) fn has_large_output(&self) -> bool {
        let output = self.body.as_ref().and_then(|body| body.output.as_ref());
        !self.in_store && output.is_some_and(|it| it.len() > MAX_SMALL_OUTPUT)
    }
}
