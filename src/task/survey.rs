//! Finds the fields of a state that this build does not know. Those that are reached through structs alone are
//! [carried](super::carried). In a list, a map, an enum or an `Option`, nothing tells which value they belong to after a step.
//!
//! The decoder says which keys it has skipped. It cannot see into serde's buffers (`flatten`, `tag`, `untagged`) or into
//! the user's conversions. There, a key is unknown if it is not written again, and another value changes nothing.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::BuildHasher;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use foldhash::fast::FixedState;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::carried::Carried;
use super::codec::{Limits, Value, encode};
use super::dropped::{
    FOREIGN, Loss, entries, items, key_bytes, name_of, offset_in, renamed, replaced_values,
};
use crate::codec::{Shape, decode_watched, shape_refusing_true, try_decode};

/// Bound on the questions to a type, each of which decodes the whole state. A field that is still in doubt counts as lost.
const MAX_QUESTIONS: usize = 128;
/// The most fields that a loss names.
const MAX_NAMED: usize = 8;

const NIL: &[u8] = b"\xc0";
const TRUE: &[u8] = b"\xc3";
const EMPTY_LIST: &[u8] = b"\x90";

/// What becomes of a value that this build reads, changes and writes again.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub(crate) carried: Carried,
    /// What cannot be carried.
    pub(crate) loss: Option<Loss>,
}

impl Survey {
    /// Finds nothing if a `V` cannot be read at all. Unless the writer `may_be_foreign`, a value without
    /// unknown fields is only decoded.
    pub(crate) fn of<V: Serialize + DeserializeOwned>(stored: &[u8], may_be_foreign: bool) -> Self {
        let Some((value, skipped)) = decode_watched::<V>(stored) else { return Self::default() };
        let may_hide = may_be_foreign || skipped.has_buffers;
        if !may_hide && skipped.keys.is_empty() {
            return Self::default();
        }
        // Defaults may take the state over its limit, which must not hide a loss.
        let limits = Limits { state: usize::MAX, ..Limits::default() };
        let write = |value: V| encode(&value, Value::State, &limits).ok();
        let Some(read) = write(value).filter(|read| **read != *stored) else {
            return Self::default();
        };
        // A decoder may panic at a value that no build writes.
        let again = |bytes: &[u8]| {
            catch_unwind(AssertUnwindSafe(|| write(try_decode::<V>(bytes)?))).ok().flatten()
        };
        let shape =
            |bytes: &[u8]| catch_unwind(|| shape_refusing_true::<V>(bytes)).unwrap_or(Shape::Other);
        let mut search = Search {
            questions: Questions {
                stored,
                read_len: read.len(),
                again: &again,
                shape: &shape,
                left: MAX_QUESTIONS,
            },
            skipped: skipped.keys.into_iter().collect(),
            may_hide,
            path: Vec::new(),
            is_unread: HashMap::default(),
            lost: BTreeSet::new(),
        };
        let mut carried = search.walk(stored, Some(&read));
        let (mut lost, mut loss) = (search.lost, None);
        // To carry the old name of a renamed field would let the task continue from the default.
        if !(carried.is_empty() && lost.is_empty())
            && let Some(rename) = renamed(stored, &read, again)
        {
            let names = Vec::from_iter(rename.dropped.into_iter().map(|field| field.key));
            let values = carried.remove(&names).into_iter().filter(|(_, value)| value != NIL);
            lost.extend(values.map(|(name, _)| name));
            let dropped = Vec::from_iter(lost.iter().filter(|it| names.contains(it)).cloned());
            loss = (!dropped.is_empty()).then_some(Loss::Fields { dropped, filled: rename.filled });
        }
        let loss = loss
            .or_else(|| (!lost.is_empty()).then(|| Loss::Unknown(Vec::from_iter(lost))))
            .or_else(|| may_be_foreign.then(|| replaced_values::<V>(stored, &read, again))?);
        Self { carried, loss }
    }
}

/// Learns about a type by decoding the state with one value replaced.
struct Questions<'a> {
    stored: &'a [u8],
    read_len: usize,
    again: &'a dyn Fn(&[u8]) -> Option<Bytes>,
    shape: &'a dyn Fn(&[u8]) -> Shape,
    left: usize,
}

impl Questions<'_> {
    /// None once no question is left.
    fn with(&mut self, value: &[u8], other: &[u8]) -> Option<Vec<u8>> {
        self.left = self.left.checked_sub(1)?;
        let (before, rest) = self.stored.split_at(offset_in(self.stored, value));
        Some([before, other, &rest[value.len()..]].concat())
    }

    fn shape_of(&mut self, value: &[u8]) -> Shape {
        match self.with(value, TRUE).map_or(Shape::Other, |changed| (self.shape)(&changed)) {
            // A step replaces an `Option` whole, as the best bid, so the field would pass to another value.
            Shape::Struct if self.with(value, NIL).is_none_or(|it| (self.again)(&it).is_some()) => {
                Shape::Other
            }
            shape => shape,
        }
    }

    fn is_unread(&mut self, value: &[u8]) -> Option<bool> {
        for other in [EMPTY_LIST, FOREIGN[usize::from(FOREIGN[0].len() == value.len())]] {
            let changed = self.with(value, other)?;
            if (self.again)(&changed).is_none_or(|read| read.len() != self.read_len) {
                return Some(false);
            }
        }
        Some(true)
    }
}

/// Walks through a state beside what this build writes of it.
struct Search<'a> {
    questions: Questions<'a>,
    /// The addresses of the names that the decoder has skipped.
    skipped: HashSet<usize, FixedState>,
    /// It may not have seen every key.
    may_hide: bool,
    /// The containers around the present value, each with its shape once that is known.
    path: Vec<(&'a [u8], Option<Shape>)>,
    /// By a key and the keys beside it, so that one answer serves all elements of a list.
    is_unread: HashMap<u64, bool, FixedState>,
    lost: BTreeSet<String>,
}

impl<'a> Search<'a> {
    /// `read` is none where the value is not written again under its name, as with an alias.
    fn walk(&mut self, stored: &'a [u8], read: Option<&[u8]>) -> Carried {
        let mut carried = Carried::default();
        if read == Some(stored) {
            return carried;
        }
        if let Some(list) = items(stored) {
            self.path.push((stored, Some(Shape::Other)));
            let mut read = read.and_then(items).into_iter().flatten();
            list.for_each(|item| _ = self.walk(item, read.next()));
            self.path.pop();
        } else if let Some(own) = entries(stored) {
            let read = read.and_then(entries);
            let has_twin = read.is_some();
            let written: HashMap<&[u8], &[u8], FixedState> =
                read.into_iter().flatten().map(|(key, value)| (key_bytes(key), value)).collect();
            let hash = |key: &[u8]| FixedState::default().hash_one(key_bytes(key));
            let keys = own.iter().fold(0, |all: u64, (key, _)| all.wrapping_add(hash(key)));
            self.path.push((stored, (!has_twin).then_some(Shape::Other)));
            for (key, value) in own {
                let (twin, name) = (written.get(key_bytes(key)).copied(), name_of(key));
                let is_unknown = match twin {
                    Some(_) => Some(false),
                    None => self.is_unknown(name, value, keys.rotate_left(1) ^ hash(key), has_twin),
                };
                match (is_unknown, name) {
                    (Some(false), Some(name)) => {
                        let inner = self.walk(value, twin);
                        carried.inner.extend((!inner.is_empty()).then(|| (name.to_owned(), inner)));
                    }
                    // No field has such a key, so this is a map.
                    (Some(false), None) => {
                        self.path.push((stored, Some(Shape::Other)));
                        self.walk(value, twin);
                        self.path.pop();
                    }
                    (Some(true), Some(name)) if self.is_in_structs() => {
                        carried.fields.push((name.to_owned(), Bytes::copy_from_slice(value)));
                    }
                    _ if value == NIL || self.lost.len() >= MAX_NAMED => {}
                    _ => _ = self.lost.insert(name.unwrap_or("a key").to_owned()),
                }
            }
            self.path.pop();
        }
        carried
    }

    /// Judges a key of the innermost map that is not written again. None if that is in doubt.
    fn is_unknown(
        &mut self,
        name: Option<&str>,
        value: &[u8],
        place: u64,
        has_twin: bool,
    ) -> Option<bool> {
        if name.is_some_and(|name| self.skipped.contains(&name.as_ptr().addr())) {
            return Some(true);
        }
        if let Some(is_unread) = self.is_unread.get(&place) {
            return Some(*is_unread);
        }
        // Without a twin, every key is missing, also those of maps. They must not use up the questions.
        if !self.may_hide || (!has_twin && self.questions.left <= MAX_QUESTIONS / 2) {
            return Some(false);
        }
        let (map, shape) = self.path.last_mut()?;
        // A map reads all keys. If it leaves some out, that is what the user's code wants.
        let is_map = *shape.get_or_insert_with(|| self.questions.shape_of(map)) == Shape::Map;
        let is_unread = !is_map && self.questions.is_unread(value)?;
        self.is_unread.insert(place, is_unread);
        Some(is_unread)
    }

    fn is_in_structs(&mut self) -> bool {
        self.path.iter_mut().all(|(value, shape)| {
            *shape.get_or_insert_with(|| self.questions.shape_of(value)) == Shape::Struct
        })
    }
}

#[cfg(test)]
#[path = "tests/survey.rs"]
mod tests;
