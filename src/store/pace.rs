//! Bounds the writes that one run sends to the store in a second (Rule 30).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

use super::{Change, Write};
use crate::rules::ids::Name;

/// The writes of a run in one [`RATE_WINDOW`], not counting checkpoints of new steps. A task that fails
/// as fast as it can makes half as many.
pub(super) const MAX_WRITES: u32 = 100;
const RATE_WINDOW: Duration = Duration::from_secs(1);

/// Counts the writes of the present window. It forgets all names when the window ends.
#[derive(Default)]
pub(super) struct Pace {
    ends: Option<Instant>,
    runs: BTreeMap<Name, Count>,
}

struct Count {
    run: Uuid,
    writes: u32,
    /// The newest checkpoint that was written.
    seq: Option<u64>,
    /// The lease of the first write that had one.
    lease: Option<u64>,
    /// The task has stopped and started again, which a user can order at any rate.
    has_restarted: bool,
}

impl Pace {
    /// Counts a write that is about to be sent.
    ///
    /// # Errors
    /// The run has used up its writes: the time at which it may write again.
    ///
    /// # Panics
    /// In debug builds instead, if the writes were all under one lease: some code retries without backoff.
    pub(super) fn admit(&mut self, write: &Write, now: Instant) -> Result<(), Instant> {
        if self.ends.take_if(|ends| now >= *ends).is_some() {
            self.runs.clear();
        }
        let ends = *self.ends.get_or_insert(now + RATE_WINDOW);
        let new =
            || Count { run: write.run, writes: 0, seq: None, lease: None, has_restarted: false };
        let count = self.runs.entry(write.name.clone()).or_insert_with(new);
        if count.run != write.run {
            *count = new();
        }
        let (lease, seq) = match &write.change {
            Change::Keep { held, checkpoint, .. } => {
                (Some(held.lease), checkpoint.as_ref().map(|checkpoint| checkpoint.seq))
            }
            Change::Claim(claim) => (Some(claim.lease), None),
            Change::End { held, .. } => (held.map(|held| held.lease), None),
            Change::Enqueue(..) | Change::Start(_) | Change::Pause => (None, None),
        };
        count.has_restarted |= lease.is_some_and(|it| *count.lease.get_or_insert(it) != it);
        if seq > count.seq {
            count.seq = seq;
        } else if count.writes < MAX_WRITES {
            count.writes += 1;
        } else {
            let name = &write.name;
            debug_assert!(
                count.has_restarted,
                "{name} sends the store over {MAX_WRITES} writes a second without progress"
            );
            tracing::warn!(
                target: "handover::store", ?name,
                "the task has sent the store {MAX_WRITES} writes in a second without progress: its next write is delayed"
            );
            return Err(ends);
        }
        Ok(())
    }
}
