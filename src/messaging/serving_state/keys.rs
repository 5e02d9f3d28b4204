//! The calls that a task has handled and whose callers may repeat them, with their first answers (Rule 42).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::older_keys::OlderKeys;
use crate::messaging::mailbox::Reply;
use crate::messaging::wire_message::{CallId, Undelivered};
use crate::rules::forward_compat::grows;

/// The keys of users that a task remembers at any age: so many, with so many bytes of answers.
const REMEMBERED: (usize, usize) = (1024, 256 << 10);
/// Further keys wait for their save before they join the [`OlderKeys`], up to this number of all.
const MAX_UNSAVED: usize = 8192;
/// By this node's clock, a caller's node may repeat a call this much longer than its call id states.
const MAX_SKEW_MS: u64 = 60_000;
/// The most bytes that an encoded [`Record`] takes beside its answer.
pub(super) const OVERHEAD: usize = 64;

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(super) enum Outcome {
    /// The task has not answered, and perhaps never will.
    #[serde(rename = "u")]
    Unanswered,
    #[serde(rename = "a")]
    Answered(Bytes),
    #[serde(rename = "f")]
    Forgotten,
}

grows!(Outcome, "u");

/// A node that may still repeat a call: its id, its number for the call, and until when in Unix milliseconds.
type Repeater = (u64, u64, u64);

/// A call in a checkpoint: its key, whether a user has chosen that, its repeater and its outcome.
pub(super) type Record = (u128, bool, Option<Repeater>, Outcome);

pub(super) struct Call {
    /// Tells the call from an earlier one with the same key, which was rolled back.
    pub(super) id: u64,
    /// The step that has received the call.
    pub(super) received: u64,
    /// The step that has answered it.
    pub(super) answered: u64,
    pub(super) outcome: Outcome,
    /// The answer leaves only when its step is saved.
    pub(super) needs_save: bool,
    /// The callers that wait while the task has the request.
    pub(super) waiters: Vec<Reply>,
    /// A user has chosen the key.
    pub(super) is_remembered: bool,
    repeater: Option<Repeater>,
    /// The key is that of a [lasting](CallId::lasting) call id, so nobody repeats it after its release.
    was_lasting: bool,
    /// See [`CallId::rereads`].
    rereads: bool,
}

#[derive(Default)]
pub(super) struct Keys {
    calls: BTreeMap<u128, Box<Call>>,
    /// The calls with a repeater, by its id and number.
    unconfirmed: BTreeMap<(u64, u64), u128>,
    /// The keys of users, the oldest first.
    remembered: VecDeque<u128>,
    /// Of all answers.
    bytes: usize,
    /// The id of the newest call.
    last_id: u64,
    pub(super) older: OlderKeys,
    /// The keys that were forgotten before their time, and are not reported yet.
    pub(super) evicted: usize,
}

impl Outcome {
    /// Returns the answer for a repeated call.
    pub(super) fn answer(&self) -> Result<Bytes, Undelivered> {
        match self {
            Self::Answered(answer) => Ok(answer.clone()),
            Self::Forgotten => Err(Undelivered::Forgotten),
            Self::Unanswered => Err(Undelivered::Ended),
        }
    }

    pub(super) const fn len(&self) -> usize {
        if let Self::Answered(answer) = self { answer.len() } else { 0 }
    }
}

impl Keys {
    /// The number of calls, and the bytes of their answers.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.calls.len(), self.bytes)
    }

    pub(super) fn get(&mut self, key: u128) -> Option<&mut Call> {
        self.calls.get_mut(&key).map(Box::as_mut)
    }

    /// Whether a step after this one has received or answered a call.
    pub(super) fn has_changed_since(&self, step: u64) -> bool {
        self.calls.values().any(|call| call.received.max(call.answered) > step)
    }

    /// Notes a new call, which `step` receives. Returns its id.
    pub(super) fn add(&mut self, call_id: &CallId, reply: Reply, step: u64, wall_ms: u64) -> u64 {
        let until = wall_ms.saturating_add(call_id.patience_ms.into()).saturating_add(MAX_SKEW_MS);
        let repeater = Some((call_id.caller, call_id.number, until));
        self.insert((call_id.key, call_id.is_named, repeater, Outcome::Unanswered), step);
        if let Some(call) = self.get(call_id.key) {
            call.waiters.push(reply);
            call.rereads = call_id.rereads;
        }
        self.last_id
    }

    pub(super) fn insert(&mut self, (key, is_remembered, repeater, outcome): Record, step: u64) {
        self.remove(key);
        self.bytes += outcome.len();
        self.unconfirmed.extend(repeater.map(|(id, number, _)| ((id, number), key)));
        self.remembered.extend(is_remembered.then_some(key));
        self.last_id += 1;
        let call = Call {
            id: self.last_id,
            received: step,
            answered: step,
            outcome,
            needs_save: true,
            waiters: Vec::new(),
            is_remembered,
            repeater,
            was_lasting: repeater.is_some_and(|(id, number, _)| (id, number) == (key as u64, 0)),
            rereads: false,
        };
        self.calls.insert(key, Box::new(call));
        if self.remembered.len() > MAX_UNSAVED {
            self.evicted += usize::from(self.drop_oldest().is_some());
        }
    }

    /// Moves the keys beyond the latest to the older keys, which are never rolled back.
    pub(super) fn age(&mut self, saved: u64, wall_ms: u64) {
        let is_saved = |keys: &Self| {
            let oldest = keys.remembered.front().and_then(|key| keys.calls.get(key));
            oldest.is_none_or(|call| call.received.max(call.answered) <= saved)
        };
        while self.remembered.len() > REMEMBERED.0 && is_saved(self) {
            if let Some((key, outcome)) = self.drop_oldest() {
                self.evicted += self.older.push(key, &outcome, wall_ms);
            }
        }
    }

    /// Stops remembering the oldest key. Returns it if a user may repeat it.
    fn drop_oldest(&mut self) -> Option<(u128, Outcome)> {
        let key = self.remembered.pop_front()?;
        let call = self.get(key)?;
        call.is_remembered = false;
        let dropped = (!call.was_lasting).then(|| (key, call.outcome.clone()));
        self.remove_if_spent(key);
        dropped
    }

    /// Forgets the newest call if it [rereads](CallId::rereads), and `step` has both received and answered it.
    pub(super) fn forget_read(&mut self, step: u64) {
        let is_read = |key: &&u128| {
            self.calls
                .get(key)
                .is_some_and(|it| it.rereads && it.received == step && it.waiters.is_empty())
        };
        if let Some(&key) = self.remembered.back().filter(is_read) {
            self.remove(key);
        }
    }

    pub(super) fn is_remembered(&self, key: u128) -> bool {
        self.calls.get(&key).is_some_and(|call| call.is_remembered)
    }

    /// Notes the outcome of a call. Returns its waiters.
    pub(super) fn settle(&mut self, key: u128, outcome: Outcome, step: u64) -> Vec<Reply> {
        let Some(call) = self.calls.get_mut(&key) else { return Vec::new() };
        self.bytes = self.bytes - call.outcome.len() + outcome.len();
        (call.outcome, call.answered) = (outcome, step);
        let waiters = std::mem::take(&mut call.waiters);
        self.remove_if_spent(key);
        waiters
    }

    /// A caller's node has the answers to its calls with these numbers, or has stopped waiting for them.
    pub(super) fn confirm(&mut self, caller: u64, numbers: std::ops::Range<u64>) {
        let range = (caller, numbers.start)..(caller, numbers.end.max(numbers.start));
        let keys: Vec<u128> = self.unconfirmed.range(range).map(|(_, key)| *key).collect();
        self.release(keys);
    }

    /// Gives up on callers whose time is over.
    pub(super) fn expire(&mut self, wall_ms: u64) {
        self.older.expire(wall_ms);
        let is_over = |key: &&u128| {
            self.calls.get(key).and_then(|call| call.repeater).is_some_and(|it| it.2 < wall_ms)
        };
        self.release(self.unconfirmed.values().filter(is_over).copied().collect());
    }

    fn release(&mut self, keys: Vec<u128>) {
        for key in &keys {
            if let Some((id, number, _)) = self.get(*key).and_then(|call| call.repeater.take()) {
                self.unconfirmed.remove(&(id, number));
            }
            self.remove_if_spent(*key);
        }
        if !keys.is_empty() && self.bytes > REMEMBERED.1 {
            self.forget_old_answers();
        }
    }

    fn forget_old_answers(&mut self) {
        let mut left = REMEMBERED.1;
        for key in self.remembered.iter().rev() {
            let Some(call) = self.calls.get_mut(key).filter(|it| it.repeater.is_none()) else {
                continue;
            };
            match left.checked_sub(call.outcome.len()) {
                Some(rest) => left = rest,
                None => {
                    self.bytes -= std::mem::replace(&mut call.outcome, Outcome::Forgotten).len();
                }
            }
        }
    }

    fn remove_if_spent(&mut self, key: u128) {
        if self.get(key).is_some_and(|call| {
            !call.is_remembered && call.repeater.is_none() && call.waiters.is_empty()
        }) {
            self.remove(key);
        }
    }

    /// Forgets a call. Returns its waiters.
    pub(super) fn remove(&mut self, key: u128) -> Vec<Reply> {
        let Some(call) = self.calls.remove(&key) else { return Vec::new() };
        self.bytes -= call.outcome.len();
        if let Some((id, number, _)) = call.repeater {
            self.unconfirmed.remove(&(id, number));
        }
        if call.is_remembered {
            self.remembered.retain(|other| *other != key);
        }
        call.waiters
    }

    /// Forgets all answers, and the keys that a later call can have too. The other keys stay, or a call that has lost
    /// its answer would create a deleted actor again.
    pub(super) fn erase(&mut self) {
        let calls = std::mem::take(self).calls.into_iter();
        for (key, call) in calls.filter(|(_, call)| !call.is_remembered && !call.was_lasting) {
            self.insert((key, false, call.repeater, Outcome::Forgotten), call.received);
        }
    }

    /// Undoes what the steps after `kept` have done. Returns the waiters of the calls that those steps have received.
    pub(super) fn roll_back(&mut self, kept: u64) -> Vec<Reply> {
        let later = self.calls.iter().filter(|(_, call)| call.received.max(call.answered) > kept);
        let later: Vec<_> =
            later.map(|(key, call)| (*key, call.received, call.needs_save)).collect();
        let mut waiters = Vec::new();
        for (key, received, needs_save) in later {
            if received > kept {
                waiters.append(&mut self.remove(key));
            } else if needs_save {
                waiters.append(&mut self.settle(key, Outcome::Unanswered, kept));
            } else if let Some(call) = self.get(key) {
                // The answer has left, so it stays the first answer.
                call.answered = kept;
            }
        }
        waiters
    }

    /// Returns all waiters.
    pub(super) fn take_waiters(&mut self) -> Vec<Reply> {
        self.calls.values_mut().flat_map(|call| std::mem::take(&mut call.waiters)).collect()
    }

    /// The calls that the state of `step` has received, the oldest first. The newest ones take `space` first.
    /// `current` is the id of a call that the task was about to answer.
    pub(super) fn records(
        &self,
        step: u64,
        current: Option<u64>,
        space: &mut usize,
    ) -> Vec<Record> {
        let others = self.calls.iter().filter(|(_, call)| !call.is_remembered);
        let remembered = self.remembered.iter().filter_map(|key| self.calls.get_key_value(key));
        let mut records = Vec::new();
        for (key, call) in remembered.chain(others).rev().filter(|(_, it)| it.received <= step) {
            let Some(rest) = space.checked_sub(OVERHEAD) else { break };
            let outcome = match &call.outcome {
                _ if current == Some(call.id) => Outcome::Forgotten,
                // An answer that has left stays the first answer, whatever becomes of its step.
                _ if call.answered > step && call.needs_save => Outcome::Unanswered,
                outcome if outcome.len() > rest => Outcome::Forgotten,
                outcome => outcome.clone(),
            };
            *space = rest - outcome.len();
            records.push((*key, call.is_remembered, call.repeater, outcome));
        }
        records.reverse();
        records
    }

    pub(super) fn newest_first(&self) -> Vec<Record> {
        let mut calls = Vec::from_iter(&self.calls);
        calls.sort_unstable_by_key(|(_, call)| std::cmp::Reverse(call.id));
        calls
            .into_iter()
            .map(|(key, it)| (*key, it.is_remembered, it.repeater, it.outcome.clone()))
            .collect()
    }

    /// Whether a call came with a [lasting](CallId::lasting) call id that is not confirmed yet.
    pub(super) fn is_lasting(&self, key: u128) -> bool {
        self.unconfirmed.get(&(key as u64, 0)) == Some(&key)
    }

    /// Lets the keys of lasting call ids age as those of users do.
    pub(super) fn release_lasting(&mut self) {
        self.release(
            self.unconfirmed.values().copied().filter(|key| self.is_lasting(*key)).collect(),
        );
    }

    /// Continues from the records in the checkpoint of `step`.
    pub(super) fn restore(records: Vec<Record>, older: OlderKeys, step: u64) -> Self {
        let mut keys = Self { older, ..Self::default() };
        records.into_iter().for_each(|record| keys.insert(record, step));
        keys
    }
}
