//! Repeats a release that a failed write may have undone. Such a write can still reach the store, and
//! then holds the row again, so that the task's next owner stands by for the failure timeout (Rule 30).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::rules::ids::Name;
use crate::store::{Change, Write};

/// A failed write may still reach the store within this time.
pub(super) const LATE_WRITE_WINDOW: Duration = Duration::from_secs(5);

/// The names whose failed writes may still arrive: until when, and the release to repeat then.
#[derive(Default)]
pub(super) struct LateWrites(BTreeMap<Name, (Instant, Option<Write>)>);

impl LateWrites {
    pub(super) fn note_failure(&mut self, write: &Write, now: Instant) {
        if matches!(write.change, Change::Claim(_) | Change::Keep { release: false, .. }) {
            self.0.insert(write.name.clone(), (now + LATE_WRITE_WINDOW, None));
        }
    }

    /// Call it for each write that is sent. A name's writes are sent one at a time, in their order.
    pub(super) fn note_sent(&mut self, write: &Write) {
        let Some((_, repeat)) = self.0.get_mut(&write.name) else { return };
        match write.change {
            Change::Keep { held, release: true, .. } => {
                let change = Change::Keep { held, checkpoint: None, release: true };
                *repeat = Some(Write { name: write.name.clone(), run: write.run, change });
            }
            Change::Claim(_) => *repeat = None,
            _ => {}
        }
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.0.values().filter(|(_, repeat)| repeat.is_some()).map(|(at, _)| *at).min()
    }

    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Write> {
        let mut due = Vec::new();
        self.0.retain(|_, (at, repeat)| {
            due.extend(repeat.take_if(|_| *at <= now));
            *at > now
        });
        due
    }
}
