//! What is looked at when a state is kept: what would stop the task later is told at once.

use super::dropped::listed;
use super::erased::Unreadable;
use crate::error::Result;
use crate::rules::claim::Spec;

/// So many of the first states are read again if they are short; it costs as little as writing them did.
const FIRST: u64 = 16;
const SHORT: usize = 4 << 10;

/// Of one task, for as long as it runs here.
#[derive(Debug, Default)]
pub(super) struct StateChecks {
    /// States looked at.
    seen: u64,
    /// More than half of what it may have, and somebody was told.
    is_long: bool,
    told_unreadable: bool,
    /// Every state up to this step is kept: the one after it could not be.
    closely_until: u64,
    /// The state after this step is kept for its length alone: by then it may be near half of its limit, or all of it.
    next: Option<u64>,
}

/// How long the state after a step was.
#[derive(Clone, Copy, Debug)]
pub(super) struct Length {
    pub(super) seq: u64,
    pub(super) bytes: usize,
}

/// Something that a person should know before it stops the task.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    /// The state has reached half of its limit, with so many bytes.
    Long(usize),
    /// It was written and cannot be read again.
    Unreadable(String),
    /// These fields of it are not found again.
    Forgotten(Vec<String>),
}

impl Trouble {
    pub(super) fn text(&self, spec: &Spec, state_type: &str, limit: usize) -> String {
        let Spec { name, kind, .. } = spec;
        match self {
            Self::Long(len) => format!(
                "the state of {name} (kind {kind}) has {len} bytes, more than half of the limit of {limit}: above the limit, the task is parked; keep bulk data in a file or a store, and its address in the state"
            ),
            Self::Unreadable(why) => format!(
                "the state of {name} (kind {kind}) was written and cannot be read again ({why}): the task continues on this node, but stops when it moves or a step fails; fix how {state_type} is serialised; for example, `skip_serializing_if` needs a default"
            ),
            Self::Forgotten(fields) => format!(
                "the state of {name} (kind {kind}) is read again without {}: the task continues on this node, but is parked when it moves, and loses that data when a step fails; fix how {state_type} is serialised: with `untagged`, serde takes the first variant that fits",
                listed(fields),
            ),
        }
    }
}

impl StateChecks {
    /// Begins with the state kept after step `seq`. If the task has moved here, nobody knows yet how fast its state grows:
    /// the next step shows it.
    pub(super) fn after(seq: u64) -> Self {
        Self { next: (seq > 0).then_some(seq + 1), ..Self::default() }
    }

    /// Looks at a state that is about to be kept. It is read again at first, and then ever more seldom: what a state holds
    /// later may be what cannot be read.
    pub(super) fn look(
        &mut self,
        before: Length,
        now: Length,
        limit: usize,
        read: impl FnOnce() -> Result<Vec<String>, Unreadable>,
    ) -> Vec<Trouble> {
        let (mut troubles, len) = (Vec::new(), now.bytes);
        let was_long = self.is_long || before.bytes > limit / 2;
        self.is_long = was_long || len > limit / 2;
        if self.is_long && !was_long {
            troubles.push(Trouble::Long(len));
        }
        self.next = next(before, now, if self.is_long { limit } else { limit / 2 });
        self.seen += 1;
        let early = self.seen <= FIRST && len <= SHORT;
        if (early || self.seen.is_power_of_two()) && !self.told_unreadable {
            let trouble = match read() {
                Ok(forgotten) if forgotten.is_empty() => None,
                Ok(forgotten) => Some(Trouble::Forgotten(forgotten)),
                Err(Unreadable(why)) => Some(Trouble::Unreadable(why)),
            };
            self.told_unreadable = trouble.is_some();
            troubles.extend(trouble);
        }
        troubles
    }

    /// Whether the state after this step is kept although no commit is due.
    pub(super) fn keeps(&self, seq: u64) -> bool {
        seq <= self.closely_until || self.next.is_some_and(|next| seq >= next)
    }

    /// What the task made at this step could not be kept. False if every state before it has been kept already.
    pub(super) fn closes_in(&mut self, seq: u64) -> bool {
        let is_new = seq > self.closely_until;
        self.closely_until = self.closely_until.max(seq);
        is_new
    }
}

/// Half of the steps that a state needs to reach `mark`, if it keeps growing at the same rate. So a few states are
/// checked on the way, however fast the state grows, and every one close to the mark.
fn next(before: Length, now: Length, mark: usize) -> Option<u64> {
    let grown = now.bytes.checked_sub(before.bytes).filter(|grown| *grown > 0)? as u64;
    let steps = now.seq.saturating_sub(before.seq).max(1);
    let left = mark.saturating_sub(now.bytes) as u64;
    Some(now.seq + (left.saturating_mul(steps) / grown / 2).max(1))
}
