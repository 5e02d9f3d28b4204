//! Whether a build would silently lose a part of what another one wrote: it reads the value, drops fields of it, and fills
//! others with defaults, as after a rename; or it reads a value that it does not know as something else.
//!
//! The value is read and written again, and the keys of both encodings are compared by where they stand. A field that
//! was merely added, or merely removed, is no loss.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use bytes::Bytes;
use foldhash::fast::FixedState;
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::codec::{Limits, Value, decode, encode};
use super::replaced::replaced;
use crate::codec::{mismatch, try_decode};

/// Bound on the fields that are looked at more closely.
const MOST: usize = 32;

/// Two texts that no number, list, struct or enum reads. Their lengths differ: one differs from the value that it replaces.
pub(super) const FOREIGN: [&[u8]; 2] = [b"\xa9handover?", b"\xaahandover??"];

/// The parts that would be lost.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// By the names of fields.
    Fields { dropped: Vec<String>, filled: Vec<String> },
    /// The paths of the fields whose values would be replaced.
    Values(Vec<String>),
}

impl Loss {
    /// What would be lost, and what to do, for people. A new version of the state takes nothing in of arguments.
    pub(crate) fn told(&self, what: Value) -> String {
        let read = match what {
            Value::State => "(`#[serde(alias)]`, or a new STATE_VERSION with `upgrade`)",
            _ => "(`#[serde(alias)]`)",
        };
        match self {
            Self::Fields { dropped, filled } => {
                let (dropped, filled) = (listed(dropped), listed(filled));
                format!(
                    "this build would drop {dropped} and reset {filled} to the default, as after a rename: run a build that knows {dropped}, or make {filled} read the old data {read}; `resume` continues without that data"
                )
            }
            Self::Values(values) => format!(
                "this build does not know the value of {}, and would read something else, as with `#[serde(other)]`: run a build that knows the value, or make a variant read it {read}; `resume` continues without that value",
                few(values),
            ),
        }
    }
}

/// A text of [`Loss::told`] for a run that fails, and so cannot be resumed.
pub(super) fn without_resume(told: &str) -> &str {
    told.rsplit_once("; `resume` continues").map_or(told, |(rest, _)| rest)
}

/// The first few of many fields.
pub(crate) fn listed(fields: &[String]) -> String {
    few(&fields.iter().map(|field| format!("`{field}`")).collect::<Vec<_>>())
}

fn few(all: &[String]) -> String {
    const SHOWN: usize = 3;
    let more = if all.len() > SHOWN { ", …" } else { "" };
    all[..all.len().min(SHOWN)].join(", ") + more
}

/// What is lost where a value that another build wrote is read as a `V`; none also where it cannot be read at all.
pub(crate) fn loss<V: Serialize + DeserializeOwned>(
    stored: &[u8],
    what: Value,
    limits: &Limits,
) -> Option<Loss> {
    let again = |bytes: &[u8]| encode(&try_decode::<V>(bytes)?, what, limits).ok();
    let read = again(stored)?;
    if *read == *stored {
        return None;
    }
    lost_fields(stored, &read, again).or_else(|| {
        let path = |refused: &[u8]| match mismatch::<V>(refused).path {
            path if path.is_empty() => "the enum".to_owned(),
            path => format!("`{path}`"),
        };
        let values = replaced(stored, &read, |other| Some(again(other)?.len()), path);
        (!values.is_empty()).then_some(Loss::Values(values))
    })
}

/// The fields that are dropped while others are filled with defaults.
fn lost_fields(stored: &[u8], read: &[u8], again: impl Fn(&[u8]) -> Option<Bytes>) -> Option<Loss> {
    let filled = strangers(read, &places(stored));
    let dropped = strangers(stored, &places(read));
    if filled.is_empty() || dropped.is_empty() {
        return None;
    }
    // An alias, or code of the user's, reads some of them under their old names: another value there is refused, or
    // comes out. Whatever reads nothing of a field does not mind what it is.
    let is_read = |field: &Field| {
        let foreign = FOREIGN.iter().find(|foreign| foreign.len() != field.value.len());
        let (before, after) = (stored.get(..field.value.start), stored.get(field.value.end..));
        let changed = [before, foreign.copied(), after].map(Option::unwrap_or_default).concat();
        again(&changed).is_none_or(|other| other.len() != read.len())
    };
    let (known, lost): (Vec<&Field>, Vec<&Field>) =
        dropped.iter().partition(|field| is_read(field));
    let beside = |fields: &[&Field], of: u64| fields.iter().filter(|new| new.of == of).count();
    let filled: Vec<&Field> = filled.iter().collect();
    // Each that is read under its old name stands under a new one now. Any other new field may be a lost one, renamed,
    // moved into another map, or both.
    let spare = filled.len() > known.len();
    let is_near = |old: &Field, new: &Field| {
        old.key == new.key || old.of == new.of && beside(&filled, old.of) > beside(&known, old.of)
    };
    let has_new = |old: &Field| spare || filled.iter().any(|new| is_near(old, new));
    let lost: Vec<&Field> = lost.into_iter().filter(|old| !old.blank && has_new(old)).collect();
    let (near, far): (Vec<&Field>, Vec<&Field>) =
        filled.iter().partition(|new| lost.iter().any(|old| is_near(old, new)));
    let filled = if near.is_empty() { far } else { near };
    let filled = filled.into_iter().map(|new| new.key.clone()).collect();
    let dropped: Vec<String> = lost.iter().map(|old| old.key.clone()).collect();
    (!dropped.is_empty()).then_some(Loss::Fields { dropped, filled })
}

/// The fields that a build writes of a value and does not find again when it reads it, as where serde takes the first
/// variant of an `untagged` enum that fits.
pub(crate) fn forgotten<V: Serialize + DeserializeOwned>(
    written: &[u8],
    what: Value,
    limits: &Limits,
) -> Vec<String> {
    let read = decode::<V>(written, what, limits).map(|value| encode(&value, what, limits));
    let Ok(Ok(again)) = read else { return Vec::new() };
    if *again == *written {
        return Vec::new();
    }
    let lost = strangers(written, &places(&again)).into_iter().filter(|field| !field.blank);
    lost.map(|field| field.key).collect()
}

/// A key of one encoding that the other lacks.
#[derive(Debug)]
struct Field {
    /// The place of the map that it is in.
    of: u64,
    key: String,
    value: Range<usize>,
    /// Its value says nothing: zero, empty, none.
    blank: bool,
}

type Places = HashSet<u64, FixedState>;

/// The places of all keys: a hash of the keys on the way there. The elements of a list stand in one place, since a set
/// has them in any order.
fn places(bytes: &[u8]) -> Places {
    let mut places = Places::default();
    let mut reader = Reader { bytes, at: 0 };
    let _ = reader.gather(0, &mut places);
    places
}

/// The uppermost keys whose places are unknown, those first that say something.
fn strangers(bytes: &[u8], known: &Places) -> Vec<Field> {
    let mut found = BTreeMap::new();
    let mut reader = Reader { bytes, at: 0 };
    let _ = reader.compare(0, known, &mut found);
    found.into_values().collect()
}

/// Reads MessagePack that has been decoded before: whole, and of bounded depth. Nothing is copied, for a state can have
/// 64 MiB.
pub(super) struct Reader<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) at: usize,
}

pub(super) enum Token {
    Map(usize),
    List(usize),
    Scalar,
}

impl Reader<'_> {
    /// Reads a scalar whole, or the head of a container.
    pub(super) fn token(&mut self) -> Option<Token> {
        let marker = *self.bytes.get(self.at)?;
        let count = |width: usize| {
            let digits = self.bytes.get(self.at + 1..self.at + 1 + width)?;
            Some(digits.iter().fold(0, |count, digit| count << 8 | usize::from(*digit)))
        };
        let few = usize::from(marker & 0x0f);
        let (token, len) = match marker {
            0x80..=0x8f => (Token::Map(few), 1),
            0x90..=0x9f => (Token::List(few), 1),
            0xde => (Token::Map(count(2)?), 3),
            0xdf => (Token::Map(count(4)?), 5),
            0xdc => (Token::List(count(2)?), 3),
            0xdd => (Token::List(count(4)?), 5),
            0xa0..=0xbf => (Token::Scalar, 1 + usize::from(marker & 0x1f)),
            0xc4 | 0xd9 => (Token::Scalar, 2 + count(1)?),
            0xc5 | 0xda => (Token::Scalar, 3 + count(2)?),
            0xc6 | 0xdb => (Token::Scalar, 5 + count(4)?),
            0xc7 => (Token::Scalar, 3 + count(1)?),
            0xc8 => (Token::Scalar, 4 + count(2)?),
            0xc9 => (Token::Scalar, 6 + count(4)?),
            0xcc | 0xd0 => (Token::Scalar, 2),
            0xcd | 0xd1 | 0xd4 => (Token::Scalar, 3),
            0xd5 => (Token::Scalar, 4),
            0xca | 0xce | 0xd2 => (Token::Scalar, 5),
            0xd6 => (Token::Scalar, 6),
            0xcb | 0xcf | 0xd3 => (Token::Scalar, 9),
            0xd7 => (Token::Scalar, 10),
            0xd8 => (Token::Scalar, 18),
            _ => (Token::Scalar, 1),
        };
        self.at += len;
        Some(token)
    }

    fn skip(&mut self) -> Option<()> {
        match self.token()? {
            Token::Scalar => {}
            Token::List(len) => (0..len).try_for_each(|_| self.skip())?,
            Token::Map(len) => (0..len * 2).try_for_each(|_| self.skip())?,
        }
        Some(())
    }

    /// Reads a key: where it stands, and its bytes.
    pub(super) fn key(&mut self, of: u64) -> Option<(u64, Range<usize>)> {
        let from = self.at;
        self.skip()?;
        let key = from..self.at;
        Some((xxh3_64_with_seed(self.bytes.get(key.clone())?, of), key))
    }

    fn gather(&mut self, of: u64, places: &mut Places) -> Option<()> {
        match self.token()? {
            Token::Scalar => {}
            Token::List(len) => (0..len).try_for_each(|_| self.gather(of, places))?,
            Token::Map(len) => {
                for _ in 0..len {
                    let (place, _) = self.key(of)?;
                    places.insert(place);
                    self.gather(place, places)?;
                }
            }
        }
        Some(())
    }

    fn compare(&mut self, of: u64, known: &Places, found: &mut BTreeMap<u64, Field>) -> Option<()> {
        match self.token()? {
            Token::Scalar => {}
            Token::List(len) => (0..len).try_for_each(|_| self.compare(of, known, found))?,
            Token::Map(len) => {
                for _ in 0..len {
                    let (place, key) = self.key(of)?;
                    if known.contains(&place) {
                        self.compare(place, known, found)?;
                        continue;
                    }
                    let from = self.at;
                    let blank = self.is_blank()?;
                    let seen = found.get(&place).map(|field| field.blank);
                    if seen.is_none_or(|seen| seen && !blank) && found.len() < MOST {
                        let key = rmp_serde::from_slice::<String>(self.bytes.get(key)?);
                        let key = key.unwrap_or_else(|_| "a key".to_owned());
                        found.insert(place, Field { of, key, value: from..self.at, blank });
                    }
                }
            }
        }
        Some(())
    }

    /// Reads a value; whether it is one that a type begins with.
    fn is_blank(&mut self) -> Option<bool> {
        let from = self.at;
        let mut blank = true;
        match self.token()? {
            Token::List(len) => {
                blank = len == 0;
                (0..len).try_for_each(|_| self.skip())?;
            }
            Token::Map(len) => {
                for _ in 0..len {
                    self.skip()?;
                    blank &= self.is_blank()?;
                }
            }
            Token::Scalar => {
                let (marker, rest) = self.bytes.get(from..self.at)?.split_first()?;
                let says_nothing = matches!(marker, 0x00 | 0xa0 | 0xc0 | 0xc2 | 0xc4 | 0xca | 0xcb);
                blank = says_nothing && rest.iter().all(|byte| *byte == 0);
            }
        }
        Some(blank)
    }
}

#[cfg(test)]
#[path = "tests/dropped.rs"]
mod tests;
