//! The three memory limits of an archive. Each evicts only its own oldest data, so a flood of ended jobs displaces no
//! closed actor, and the step histories (*records*) of flows displace no tombstone.

use super::packed::{self, Packed};
use super::{Archive, Tombstone};
use crate::time::Time;
use crate::timeline::FlowRecord;

/// Flow records may use `Archive::budget` divided by this.
const RECORD_BUDGET_DIVISOR: usize = 8;
/// How many tombstones are sampled to estimate which ones are the oldest.
const SAMPLE_SIZE: usize = 1024;

/// The data that shares a memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pool {
    Tasks,
    Actors,
    Records,
}

impl Pool {
    /// The pool of a tombstone without its flow record.
    pub(super) fn of(it: Packed<'_>) -> Self {
        if it.is_closed_actor() { Self::Actors } else { Self::Tasks }
    }

    fn has(self, it: Packed<'_>) -> bool {
        if self == Self::Records { it.record_len() > 0 } else { self == Self::of(it) }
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
    actor_bytes: usize,
    pub(super) record_bytes: usize,
    evictions: [Eviction; 3],
}

impl Budgets {
    pub(super) const EMPTY: Self = Self {
        actor_bytes: 0,
        record_bytes: 0,
        evictions: [Eviction { horizon: None, buckets_left: 0 }; 3],
    };

    pub(super) fn add(&mut self, it: Packed<'_>) {
        self.record_bytes += it.record_len();
        self.actor_bytes += actor_len(it);
    }

    pub(super) fn subtract(&mut self, it: Packed<'_>) {
        self.record_bytes -= it.record_len();
        self.actor_bytes -= actor_len(it);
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

/// With the spare capacity that its bucket may have for it.
fn actor_len(it: Packed<'_>) -> usize {
    if it.is_closed_actor() { (it.0.len() - it.record_len()) * 9 / 8 } else { 0 }
}

impl Archive {
    /// Evicts the oldest data of each pool until the rest fits.
    pub(super) fn trim(&mut self) {
        for pool in [Pool::Records, Pool::Actors, Pool::Tasks] {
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
        let Budgets { actor_bytes, record_bytes, .. } = self.budgets;
        match pool {
            Pool::Records => record_bytes > self.budget / RECORD_BUDGET_DIVISOR,
            Pool::Actors => actor_bytes > self.budget,
            Pool::Tasks => self.bytes.saturating_sub(actor_bytes + record_bytes) > self.budget,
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

    pub(super) fn evict_record(&mut self) {
        if let Some(body) = &mut self.body {
            body.record = body.record.as_deref().and_then(FlowRecord::evict);
        }
    }
}
