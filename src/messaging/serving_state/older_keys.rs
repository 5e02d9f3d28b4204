//! The keys of users behind the latest 1,024, in a form that a commit only has to copy (Rule 42).

use std::collections::VecDeque;

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};

use super::keys::Outcome;

/// A key stays at least this long, unless more keys follow it than fit.
pub(super) const KEY_TTL_MS: u64 = 10 * 60_000;
/// Keys expire, and are evicted, in chunks of this many.
const CHUNK_KEYS: usize = 256;
const MAX_CHUNKS: usize = 128;
/// A longer answer is forgotten.
const MAX_ANSWER: usize = 32;
/// The most bytes that an encoded [`Chunk`] takes beside its keys and answers.
const CHUNK_OVERHEAD: usize = 24;
/// Stand in the place of an answer's length.
const UNANSWERED: u8 = 254;
const FORGOTTEN: u8 = 255;

/// This is a stored format, in the attachment of a checkpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Chunk {
    /// When the newest key expires, in Unix milliseconds.
    #[serde(rename = "u")]
    until_ms: u64,
    /// The low eight bytes of each key.
    #[serde(rename = "k")]
    keys: Bytes,
    /// For each key, one byte of length, and the answer.
    #[serde(rename = "a")]
    answers: Bytes,
}

/// The oldest chunk first.
#[derive(Default)]
pub(super) struct OlderKeys(VecDeque<Chunk>);

impl Chunk {
    const fn count(&self) -> usize {
        self.keys.len() / size_of::<u64>()
    }

    const fn size(&self) -> usize {
        self.keys.len() + self.answers.len() + CHUNK_OVERHEAD
    }

    fn outcome(&self, position: usize) -> Option<Outcome> {
        let len = |marker: u8| if marker < UNANSWERED { usize::from(marker) } else { 0 };
        let mut at = 0;
        for _ in 0..position {
            at += 1 + len(*self.answers.get(at)?);
        }
        Some(match *self.answers.get(at)? {
            UNANSWERED => Outcome::Unanswered,
            FORGOTTEN => Outcome::Forgotten,
            marker => Outcome::Answered(
                self.answers.slice_ref(self.answers.get(at + 1..=at + len(marker))?),
            ),
        })
    }
}

impl OlderKeys {
    pub(super) fn restore(chunks: Vec<Chunk>) -> Self {
        Self(chunks.into())
    }

    pub(super) fn get(&self, key: u128) -> Option<Outcome> {
        let wanted = (key as u64).to_le_bytes();
        self.0.iter().find_map(|chunk| {
            let position = chunk.keys.as_chunks().0.iter().position(|it| *it == wanted)?;
            Some(chunk.outcome(position).unwrap_or(Outcome::Forgotten))
        })
    }

    /// Returns the number of keys that are evicted for it before their time.
    pub(super) fn push(&mut self, key: u128, outcome: &Outcome, wall_ms: u64) -> usize {
        let open = self.0.back().is_some_and(|it| it.count() < CHUNK_KEYS);
        let last = open.then(|| self.0.pop_back()).flatten();
        let (mut keys, mut answers): (Vec<u8>, Vec<u8>) =
            last.map(|it| (it.keys.into(), it.answers.into())).unwrap_or_default();
        keys.put_u64_le(key as u64);
        match outcome {
            Outcome::Answered(answer) if answer.len() <= MAX_ANSWER => {
                answers.put_u8(answer.len() as u8);
                answers.put_slice(answer);
            }
            Outcome::Unanswered => answers.put_u8(UNANSWERED),
            _ => answers.put_u8(FORGOTTEN),
        }
        let until_ms = wall_ms.saturating_add(KEY_TTL_MS);
        self.0.push_back(Chunk { until_ms, keys: keys.into(), answers: answers.into() });
        self.expire(wall_ms);
        let surplus = self.0.len().saturating_sub(MAX_CHUNKS);
        self.0.drain(..surplus).map(|it| it.count()).sum()
    }

    pub(super) fn expire(&mut self, wall_ms: u64) {
        self.0.drain(..self.0.iter().take_while(|it| it.until_ms < wall_ms).count());
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.iter().map(Chunk::size).sum()
    }

    /// The newest chunks that fit into `space`, which is reduced by them.
    pub(super) fn chunks(&self, space: &mut usize) -> Vec<Chunk> {
        let fits =
            |chunk: &&Chunk| space.checked_sub(chunk.size()).map(|rest| *space = rest).is_some();
        let count = self.0.iter().rev().take_while(fits).count();
        self.0.range(self.0.len() - count..).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_key_lasts_ten_minutes_or_over_thirty_thousand_keys() {
        let (mut keys, answer) = (OlderKeys::default(), Outcome::Answered("ok".into()));
        let fitting = (CHUNK_KEYS * MAX_CHUNKS) as u128;
        assert_eq!((0..fitting).map(|key| keys.push(key, &answer, 0)).sum::<usize>(), 0);
        assert_eq!(keys.get(0), Some(answer.clone()));
        assert_eq!(keys.push(fitting, &answer, 1), CHUNK_KEYS);
        assert_eq!((keys.get(0), keys.get(fitting - 1).is_some()), (None, true));
        keys.expire(KEY_TTL_MS + 1);
        assert_eq!((keys.get(fitting - 1), keys.get(fitting).is_some()), (None, true));
    }

    proptest! {
        #[test]
        fn each_key_has_its_own_outcome(answers in prop::collection::vec(prop::option::of(prop::collection::vec(any::<u8>(), 1..40)), 0..300)) {
            let mut keys = OlderKeys::default();
            let outcomes = answers.into_iter().map(|it| it.map_or(Outcome::Unanswered, |it| Outcome::Answered(it.into())));
            let outcomes: Vec<_> = (0..).zip(outcomes).collect();
            outcomes.iter().for_each(|(key, outcome)| _ = keys.push(*key, outcome, 0));
            let keys = OlderKeys::restore(keys.chunks(&mut usize::MAX.clone()));
            for (key, outcome) in outcomes {
                let kept = if outcome.len() > MAX_ANSWER { Outcome::Forgotten } else { outcome };
                prop_assert_eq!(keys.get(key), Some(kept));
            }
        }

        #[test]
        fn damaged_chunks_cause_no_panic(keys: Vec<u8>, answers: Vec<u8>, at: prop::sample::Index) {
            let key = keys.as_chunks().0.get(at.index(keys.len() / 8 + 1)).map(|it| u64::from_le_bytes(*it));
            let older = OlderKeys::restore(vec![Chunk { until_ms: 0, keys: keys.into(), answers: answers.into() }]);
            prop_assert!(key.is_none_or(|key| older.get(key.into()).is_some()));
        }
    }
}
