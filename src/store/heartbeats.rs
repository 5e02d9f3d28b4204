//! Tells a killed process from one behind a rejecting firewall: only the second still beats in the store (Rule 30).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use super::timings::QUICK_LIVENESS_TIMEOUT;
use crate::rules::time::Time;

/// A session lives if its counter changes this often. A dead process may have left one beat that
/// this node had not read, and one in flight.
const SIGNS_OF_LIFE: u32 = 3;

/// The sessions' heartbeat counters, as of this node's last beat.
#[derive(Debug, Default)]
pub(crate) struct Heartbeats {
    counters: watch::Sender<BTreeMap<String, Counter>>,
    /// A task starts on this node, which must therefore beat quickly.
    pub(crate) task_starts: Notify,
}

#[derive(Clone, Copy, Debug)]
struct Counter {
    value: u64,
    first_read: Time,
    /// How long it has certainly had this value. None if only one poll has read the value.
    unchanged_for: Option<Duration>,
}

impl Heartbeats {
    /// Records the answer to a beat.
    pub(crate) fn record(&self, beats: &[(String, u64)], sent: Time, answered: Time) {
        self.counters.send_modify(|counters| {
            let read = |(session, value): &(String, u64)| {
                let counter = match counters.get(session).filter(|old| old.value == *value) {
                    Some(old) => {
                        Counter { unchanged_for: Some(sent.since(old.first_read)), ..*old }
                    }
                    None => Counter { value: *value, first_read: answered, unchanged_for: None },
                };
                (session.clone(), counter)
            };
            *counters = beats.iter().map(read).collect();
        });
    }

    /// Whether the last beat has listed a session that is not among these.
    pub(crate) fn has_others_than(&self, sessions: &BTreeSet<String>) -> bool {
        self.counters.borrow().keys().any(|session| !sessions.contains(session))
    }

    /// The sessions of the last beat, each with its counter.
    pub(crate) fn counts(&self) -> Vec<(String, u64)> {
        self.counters.borrow().iter().map(|(session, it)| (session.clone(), it.value)).collect()
    }

    /// Watches a session's counter until it is clear whether the session has stopped. Cancel-safe.
    pub(crate) async fn has_stopped(&self, session: &str) -> bool {
        let (mut counters, mut changes) = (self.counters.subscribe(), 0);
        while changes < SIGNS_OF_LIFE && counters.changed().await.is_ok() {
            // A session without a counter has been evicted.
            let Some(counter) = counters.borrow().get(session).copied() else { return true };
            if counter.unchanged_for >= Some(QUICK_LIVENESS_TIMEOUT) {
                return true;
            }
            changes += u32::from(counter.unchanged_for.is_none());
        }
        false
    }
}
