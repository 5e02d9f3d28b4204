//! Keeps queued tasks from starting while their limit key is paused, or has reached its rate limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Queue;
use crate::controls::Controls;
use crate::ids::{Kind, Name};
use crate::rates::Pacer;
use crate::time::Time;

/// The rate-limiting state of the keys. It is not saved, so each move of the queue task can allow a key an extra start.
#[derive(Debug, Default)]
pub struct Gates {
    pacer: Pacer,
    /// The keys whose tasks the queue skips, because the key is paused or at its rate limit.
    closed: BTreeSet<Name>,
    /// Until when no task of a kind and key starts, because a node has too many of them waiting for the rate limit.
    deferred: BTreeMap<(Kind, Name), Time>,
}

impl Gates {
    /// The time until a task with this key may start.
    pub fn delay(&self, key: &Name, controls: &Controls, now: Time) -> Duration {
        match controls.pause_of_key(key).is_some() {
            true => Duration::MAX,
            false => self.until_turn(key, controls, now),
        }
    }

    /// The time until the key's rate limit allows a start, even if the key is paused.
    pub fn until_turn(&self, key: &Name, controls: &Controls, now: Time) -> Duration {
        controls.rates.get(key).map_or(Duration::ZERO, |rate| self.pacer.delay(key, *rate, now))
    }

    /// Unblocks the keys whose tasks may start again. Returns the time until the next key may be unblocked.
    pub fn reopen(&mut self, queue: &mut Queue, controls: &Controls, now: Time) -> Duration {
        let mut next = Duration::MAX;
        for key in std::mem::take(&mut self.closed) {
            match self.delay(&key, controls, now) {
                Duration::ZERO => queue.set_key_closed(&key, false),
                delay => {
                    next = next.min(delay);
                    self.closed.insert(key);
                }
            }
        }
        self.deferred.retain(|(kind, key), until| {
            match *until > now {
                true => next = next.min(until.since(now)),
                false => queue.set_deferred(kind, key, false),
            }
            *until > now
        });
        next
    }

    /// Keeps the tasks with this kind and key from starting before `until`.
    pub fn hold_back(&mut self, queue: &mut Queue, kind: &Kind, key: &Name, until: Time) {
        queue.set_deferred(kind, key, true);
        let known = self.deferred.entry((kind.clone(), key.clone())).or_insert(until);
        *known = until.max(*known);
    }

    /// Makes the queue skip a key if it is paused or at its rate limit. Returns whether that is the case.
    pub(super) fn closes(
        &mut self,
        queue: &mut Queue,
        key: &Name,
        controls: &Controls,
        now: Time,
    ) -> bool {
        let must_wait = !self.delay(key, controls, now).is_zero();
        if must_wait {
            queue.set_key_closed(key, true);
            self.closed.insert(key.clone());
        }
        must_wait
    }

    /// Counts a start against the key's rate.
    pub fn started(&mut self, key: &Name, controls: &Controls, now: Time) {
        controls.rates.get(key).into_iter().for_each(|rate| self.pacer.take_turn(key, *rate, now));
    }
}
