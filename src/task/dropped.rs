//! Whether a build would misread what another one wrote: it drops fields and fills others with defaults, as after a
//! rename; or it reads a value that it does not know as something else.
//!
//! The value is read and written again, and the keys of both encodings are compared by where they stand. That is all for
//! args and a flow's results, which stay as they are stored. A state is overwritten, and so gets a [survey](super::survey).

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

/// Begins the key of a carried field. It is MessagePack's longest form of a text, which every release reads, and
/// which no encoder chooses for a name. This is a stored format.
pub(super) const CARRIED_KEY: u8 = 0xdb;

/// The parts that would be lost.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// By the names of fields.
    Fields { dropped: Vec<String>, filled: Vec<String> },
    /// The names of unknown fields that cannot be carried.
    Unknown(Vec<String>),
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
            Self::Unknown(fields) => {
                let fields = listed(fields);
                let remove = match what {
                    Value::State => ", or raise STATE_VERSION to remove it",
                    _ => "",
                };
                format!(
                    "this build would drop {fields}, because it cannot keep an unknown field inside a list, a map, an enum or an `Option`: run a build that knows {fields}{remove}; `resume` continues without that data"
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
    let lost = renamed(stored, &read, again).and_then(|Rename { dropped, filled }| {
        let dropped = Vec::from_iter(dropped.into_iter().filter(|it| !it.blank).map(|it| it.key));
        (!dropped.is_empty()).then_some(Loss::Fields { dropped, filled })
    });
    lost.or_else(|| replaced_values::<V>(stored, &read, again))
}

/// The values that a `V` takes for others. `again` reads and writes a value, and has made `read` of the stored one.
pub(super) fn replaced_values<V: DeserializeOwned>(
    stored: &[u8],
    read: &[u8],
    again: impl Fn(&[u8]) -> Option<Bytes>,
) -> Option<Loss> {
    let path = |refused: &[u8]| match mismatch::<V>(refused).path {
        path if path.is_empty() => "the enum".to_owned(),
        path => format!("`{path}`"),
    };
    let values = replaced(stored, read, |other| Some(again(other)?.len()), path);
    (!values.is_empty()).then_some(Loss::Values(values))
}

/// Fields that are dropped while others are filled with defaults.
pub(super) struct Rename {
    pub(super) dropped: Vec<Field>,
    pub(super) filled: Vec<String>,
}

pub(super) fn renamed(
    stored: &[u8],
    read: &[u8],
    again: impl Fn(&[u8]) -> Option<Bytes>,
) -> Option<Rename> {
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
    // The last writer has not used a field that it carried, so no progress depends on it.
    let lost: Vec<&Field> = lost.into_iter().filter(|old| !old.carried && has_new(old)).collect();
    let (near, far): (Vec<&Field>, Vec<&Field>) =
        filled.iter().partition(|new| lost.iter().any(|old| is_near(old, new)));
    let filled = if near.is_empty() { far } else { near };
    let filled = filled.into_iter().map(|new| new.key.clone()).collect();
    (!lost.is_empty()).then(|| Rename { dropped: lost.into_iter().cloned().collect(), filled })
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
#[derive(Clone, Debug)]
pub(super) struct Field {
    /// The place of the map that it is in.
    of: u64,
    pub(super) key: String,
    value: Range<usize>,
    /// Its value says nothing: zero, empty, none.
    blank: bool,
    /// Its writer did not know it either.
    carried: bool,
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

/// The keys and values of an encoded map.
pub(super) fn entries(bytes: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let mut reader = Reader { bytes, at: 0 };
    let Token::Map(len) = reader.token()? else { return None };
    (0..len).map(|_| Some((reader.value()?, reader.value()?))).collect()
}

/// The elements of an encoded list.
pub(super) fn items(bytes: &[u8]) -> Option<impl Iterator<Item = &[u8]>> {
    let mut reader = Reader { bytes, at: 0 };
    let Token::List(len) = reader.token()? else { return None };
    Some((0..len).map_while(move |_| reader.value()))
}

/// The text of an encoded key.
pub(super) fn name_of(key: &[u8]) -> Option<&str> {
    rmp::decode::read_str_from_slice(key).ok().map(|(name, _)| name)
}

/// The bytes by which keys are compared, whether they are carried or not.
pub(super) fn key_bytes(key: &[u8]) -> &[u8] {
    name_of(key).map_or(key, str::as_bytes)
}

/// Where a slice of `whole` begins.
pub(super) fn offset_in(whole: &[u8], part: &[u8]) -> usize {
    part.as_ptr().addr() - whole.as_ptr().addr()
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

impl<'a> Reader<'a> {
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

    fn value(&mut self) -> Option<&'a [u8]> {
        let from = self.at;
        self.skip()?;
        self.bytes.get(from..self.at)
    }

    /// Reads a key: where it stands, and its bytes.
    pub(super) fn key(&mut self, of: u64) -> Option<(u64, Range<usize>)> {
        let from = self.at;
        self.skip()?;
        let key = from..self.at;
        Some((xxh3_64_with_seed(key_bytes(self.bytes.get(key.clone())?), of), key))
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
                        let (key, value) = (self.bytes.get(key)?, from..self.at);
                        let carried = key.first() == Some(&CARRIED_KEY);
                        let key = name_of(key).unwrap_or("a key").to_owned();
                        found.insert(place, Field { of, key, value, blank, carried });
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
