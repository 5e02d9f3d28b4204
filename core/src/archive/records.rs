//! The step histories (*records*) of flows in an archive. They have their own memory limit, and evict no tombstone.

use super::packed::{self, Packed};
use super::{Archive, SAMPLE_SIZE, Tombstone};
use crate::time::Time;
use crate::timeline::FlowRecord;

/// Flow records may use `Archive::budget` divided by this, in addition to the memory for tombstones.
const BUDGET_DIVISOR: usize = 8;

/// The memory use of the flow records in an archive, and the state of their eviction.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordUsage {
    pub(super) bytes: usize,
    /// The records of runs that ended up to this time are evicted.
    evict_horizon: Option<Time>,
    /// The number of buckets still to sweep until all flow records up to `evict_horizon` are evicted.
    buckets_left: usize,
}

impl RecordUsage {
    pub(super) const NONE: Self = Self { bytes: 0, evict_horizon: None, buckets_left: 0 };

    pub(super) fn evicts(&self, it: Packed<'_>) -> bool {
        it.record_len() > 0 && self.evict_horizon.is_some_and(|horizon| it.ended_at() <= horizon)
    }
}

impl Archive {
    /// Evicts the oldest flow records until the others fit into their memory limit.
    pub(super) fn trim_records(&mut self) {
        while self.records.bytes > self.budget / BUDGET_DIVISOR {
            if self.records.buckets_left == 0 {
                // Evict a quarter at a time, because the search may have to scan all tombstones.
                let all = self.buckets.values().flat_map(|bucket| packed::entries(bucket));
                let recorded = all.filter(|(_, it)| it.record_len() > 0);
                let mut times: Vec<Time> =
                    recorded.take(SAMPLE_SIZE).map(|(_, it)| it.ended_at()).collect();
                times.sort_unstable();
                let Some(&oldest) = times.get(times.len() / 4) else { return };
                self.records.evict_horizon = self.records.evict_horizon.max(Some(oldest));
                self.records.buckets_left = self.buckets.len();
            }
            self.records.buckets_left -= 1;
            self.sweep_next();
        }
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
