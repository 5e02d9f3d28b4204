//! Applies the pauses and rates of keys to the queue's starts.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::rules::controls::Controls;
use crate::rules::ids::Name;
use crate::rules::queue::Queue;
use crate::rules::rates::Pacer;
use crate::rules::time::Time;

/// Not stored, so a key can get one extra start each time that the queue's task moves.
#[derive(Default)]
pub(super) struct Gates {
    pacer: Pacer,
    /// The keys that are closed in the queue.
    closed: BTreeSet<Name>,
}

impl Gates {
    /// The time until a task with this key may start.
    fn delay(&self, key: &Name, controls: &Controls, now: Time) -> Duration {
        match controls.rates.get(key) {
            _ if controls.paused_keys.contains_key(key) => Duration::MAX,
            Some(rate) => self.pacer.delay(key, *rate, now),
            None => Duration::ZERO,
        }
    }

    /// Opens the keys whose time has come. Returns the time until the next key may open.
    pub(super) fn reopen(&mut self, queue: &mut Queue, controls: &Controls, now: Time) -> Duration {
        let mut next = Duration::MAX;
        for key in std::mem::take(&mut self.closed) {
            match self.delay(&key, controls, now) {
                Duration::ZERO => queue.set_closed(&key, false),
                delay => {
                    next = next.min(delay);
                    self.closed.insert(key);
                }
            }
        }
        next
    }

    /// Closes a key if none of its tasks may start now. Returns whether the key is closed.
    pub(super) fn closes(
        &mut self,
        queue: &mut Queue,
        key: &Name,
        controls: &Controls,
        now: Time,
    ) -> bool {
        let must_wait = !self.delay(key, controls, now).is_zero();
        if must_wait {
            queue.set_closed(key, true);
            self.closed.insert(key.clone());
        }
        must_wait
    }

    pub(super) fn started(&mut self, key: &Name, controls: &Controls, now: Time) {
        controls.rates.get(key).into_iter().for_each(|rate| self.pacer.take(key, *rate, now));
    }
}
