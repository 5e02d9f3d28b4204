//! When an actor is deleted because nothing has changed it, or because it is unused (Rule 50).

use std::time::Duration;

use super::stored::ActorMeta;
use crate::clock::ms;
use crate::codec;
use crate::messaging::Message;

/// A new actor waits this long for a message that it can handle.
const FIRST_MESSAGE_TIME_MS: u64 = 5000;
/// An actor that no message has changed stays this long after the last one, because another often follows.
const BLANK_TIME_MS: u64 = 2000;
/// After a message with a key, it stays as long as the key has to.
const BLANK_TIME_WITH_KEY_MS: u64 = 10 * 60_000;
/// The times in the state are set ahead by up to this much, so that a read does not change the state.
const MAX_LEAD_MS: u64 = 60_000;

/// For [`ActorMeta::keep_run_until`]: the actor is no longer blank.
pub(super) const FOR_EVER: u64 = u64::MAX;

/// Until when a user may repeat a message that comes now.
pub(super) const fn repeatable_until(now_ms: u64) -> u64 {
    now_ms.saturating_add(BLANK_TIME_WITH_KEY_MS)
}

impl ActorMeta {
    /// Call it in a run's first step.
    pub(super) const fn begin_blank(&mut self, now_ms: u64, has_keys: bool) {
        let time = if has_keys { BLANK_TIME_WITH_KEY_MS } else { FIRST_MESSAGE_TIME_MS };
        self.blank_until_ms = Some(now_ms.saturating_add(time));
    }

    /// A message has left a blank actor as it was.
    pub(super) fn stay_blank(&mut self, now_ms: u64, has_key: bool) {
        let (time, lead) =
            if has_key { (BLANK_TIME_WITH_KEY_MS, MAX_LEAD_MS) } else { (BLANK_TIME_MS, 0) };
        let until = now_ms.saturating_add(time);
        self.blank_until_ms =
            self.blank_until_ms.filter(|it| *it >= until).or(Some(until.saturating_add(lead)));
    }

    /// Delays the deletion of a blank actor. Returns whether that has changed the agenda.
    pub(super) fn keep_run_until(&mut self, until_ms: u64) -> bool {
        let is_later = self.blank_until_ms.is_some_and(|it| it < until_ms);
        if is_later {
            self.blank_until_ms = Some(until_ms).filter(|it| *it != FOR_EVER);
        }
        is_later
    }

    /// Notes a message or an alarm at `used_ms`, or the time from which `delete_after` counts.
    pub(super) fn note_use(&mut self, used_ms: u64, delete_after: Option<Duration>) {
        self.used_ms = delete_after.map(|after| {
            let ahead = used_ms.saturating_add((ms(after) / 100).min(MAX_LEAD_MS));
            self.used_ms.filter(|it| *it >= used_ms).unwrap_or(ahead)
        });
    }

    /// None while the actor has something to do, or to keep for an operator.
    pub(super) fn deletion_ms(&self, delete_after: Option<Duration>) -> Option<u64> {
        let is_idle = self.alarm_unix_ms.is_none() && self.outbox.is_empty() && !self.is_closed;
        let unused =
            self.used_ms.zip(delete_after).map(|(used, after)| used.saturating_add(ms(after)));
        self.blank_until_ms.into_iter().chain(unused).min().filter(|_| is_idle)
    }
}

/// False also if two default states differ, as with a random id.
pub(super) fn is_default<S: Default + Message>(state: &S) -> bool {
    let default = codec::encode(&S::default(), usize::MAX);
    default.is_ok_and(|default| codec::encode(state, default.len()).is_ok_and(|it| it == default))
}
