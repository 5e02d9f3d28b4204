//! The deltas that wait while the checkpoint store reads their bases.

use std::collections::{BTreeMap, VecDeque};

use crate::node::wire::delta::CheckpointDelta;
use crate::rules::ids::{Name, SessionId};

/// The bound on all waiting deltas, in bytes.
const MAX_BYTES: usize = 128 << 20;
/// What a claim and a spec are taken to weigh, so that many small deltas are bounded too.
const OVERHEAD: usize = 8 << 10;

/// A queue for each task, because each delta's result is the base of the next.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    waiting: BTreeMap<Name, VecDeque<(SessionId, CheckpointDelta)>>,
    bytes: usize,
}

impl Incoming {
    /// Returns false if the queue is full.
    pub(super) fn push(&mut self, from: SessionId, delta: CheckpointDelta) -> bool {
        let bytes = self.bytes + weight(&delta);
        if bytes <= MAX_BYTES {
            self.bytes = bytes;
            self.waiting.entry(delta.spec.name.clone()).or_default().push_back((from, delta));
        }
        bytes <= MAX_BYTES
    }

    pub(super) fn first(&self, name: &Name) -> Option<&CheckpointDelta> {
        self.waiting.get(name)?.front().map(|(_, delta)| delta)
    }

    pub(super) fn pop(&mut self, name: &Name) -> Option<(SessionId, CheckpointDelta)> {
        let queue = self.waiting.get_mut(name)?;
        let (from, delta) = queue.pop_front()?;
        if queue.is_empty() {
            self.waiting.remove(name);
        }
        self.bytes -= weight(&delta);
        Some((from, delta))
    }
}

fn weight(delta: &CheckpointDelta) -> usize {
    delta.delta.weight() + OVERHEAD
}
