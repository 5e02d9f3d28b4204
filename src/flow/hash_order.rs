//! Notices work that is numbered beside a `HashSet` or `HashMap`. No I/O and no clock.
//!
//! Such a collection has another order each time it is decoded, so a number may then stand for
//! another member. Whether the function has sorted the members cannot be seen, so this only warns.

use std::collections::{BTreeMap, BTreeSet};

use rmpv::ValueRef;
use rmpv::decode::read_value_ref;
use serde::Serialize;
use serde::de::IgnoredAny;
use xxhash_rust::xxh3::xxh3_64;

use super::engine::encode;
use super::journal::{EntryKind, Journal, Stage};
use crate::codec;

/// Fewer members match a number of calls too often by chance.
const MIN_MEMBERS: usize = 3;
const MAX_COLLECTIONS: usize = 64;

/// The collections that were decoded in another order: for each size, the value that has one.
#[derive(Debug, Default)]
pub(super) struct Reordered(BTreeMap<u64, String>);

impl Reordered {
    /// Compares a decoded value with its stored form. `source` names the value for people.
    pub(super) fn of(
        value: &impl Serialize,
        mut stored: &[u8],
        source: impl Fn() -> String,
    ) -> Self {
        let mut sizes = BTreeSet::new();
        if let Some(again) =
            encode(value).ok().filter(|it| it.len() == stored.len() && it != stored)
            && let (Ok(old), Ok(new)) =
                (read_value_ref(&mut stored), read_value_ref(&mut &again[..]))
        {
            find_reordered(&old, &new, &mut sizes);
        }
        Self(sizes.into_iter().map(|size| (size, source())).collect())
    }

    pub(super) fn add(&mut self, more: Self) {
        self.0.extend(more.0.into_iter().take(MAX_COLLECTIONS.saturating_sub(self.0.len())));
    }

    /// Describes calls, items or rounds that count up to the size of a reordered collection.
    pub(super) fn numbered_work(&self, journal: &Journal) -> Option<String> {
        self.0.first_key_value()?;
        counts(journal).into_iter().find_map(|(name, count)| {
            let source = self.0.get(&count)?;
            Some(format!(
                "the flow numbers \"{name}\" up to {count}, and has resumed with the {count} members of a `HashSet` or `HashMap` in {source} in another order. Unless it sorts them, its steps and undos have met the wrong members: use `BTreeSet` or `BTreeMap`, or name each call after its member"
            ))
        })
    }
}

/// How far each loop, each `all` over numbers, and each series of numbered names has counted.
fn counts(journal: &Journal) -> Vec<(String, u64)> {
    let (mut series, mut counts) = (BTreeMap::<String, Vec<u64>>::new(), Vec::new());
    for (path, kind, value) in journal.results() {
        match (kind, journal.stage(path)) {
            (_, Some(Stage::Round(..))) if journal.get(path).is_some_and(|it| it.is_past) => {}
            // The last round may only have found the end.
            (_, Some(Stage::Round(last, _))) => {
                counts.extend([last.saturating_sub(1), last].map(|it| (path.to_owned(), it)));
            }
            (EntryKind::All, _) => {
                let items = codec::try_decode::<BTreeMap<String, IgnoredAny>>(value);
                let items = items.into_iter().flatten().filter_map(|(id, _)| id.parse().ok());
                series.insert(path.to_owned(), Vec::from_iter(BTreeSet::from_iter(items)));
            }
            (EntryKind::Step, _) if !path.contains('/') => {
                let number = path.trim_matches(|it: char| !it.is_ascii_digit());
                series
                    .entry(path.replacen(number, "N", 1))
                    .or_default()
                    .extend(number.parse::<u64>());
            }
            _ => {}
        }
    }
    series.retain(|_, numbers| is_numbering(numbers));
    counts.extend(series.into_iter().map(|(name, numbers)| (name, numbers.len() as u64)));
    counts
}

fn is_numbering(numbers: &[u64]) -> bool {
    matches!(numbers, [first @ (0 | 1), ..] if numbers.iter().zip(*first..).all(|(a, b)| *a == b))
}

fn find_reordered(old: &ValueRef<'_>, new: &ValueRef<'_>, sizes: &mut BTreeSet<u64>) {
    let (old, new) = (members(old), members(new));
    if old.iter().map(|it| hash(it.0)).eq(new.iter().map(|it| hash(it.0))) {
        old.iter().zip(&new).for_each(|(old, new)| find_reordered(old.1, new.1, sizes));
        return;
    }
    // Calls that are named after the members 1, 2, 3 only look numbered.
    let numbers = BTreeSet::from_iter(old.iter().filter_map(|it| it.0.as_u64()));
    let is_range = numbers.len() == old.len() && is_numbering(&Vec::from_iter(numbers));
    sizes.extend((old.len() >= MIN_MEMBERS && !is_range).then_some(old.len() as u64));
}

/// The keys and values of a map. A list's item is its own key.
fn members<'v, 'a>(value: &'v ValueRef<'a>) -> Vec<(&'v ValueRef<'a>, &'v ValueRef<'a>)> {
    match value {
        ValueRef::Array(items) => items.iter().map(|it| (it, it)).collect(),
        ValueRef::Map(entries) => entries.iter().map(|(key, it)| (key, it)).collect(),
        _ => Vec::new(),
    }
}

/// A hash of an encoded value that ignores the order in each list and map. It also ignores floats,
/// because the order of a sum changes its last digits.
pub(super) fn unordered_hash(mut bytes: &[u8]) -> Option<u64> {
    read_value_ref(&mut bytes).ok().map(|it| hash(&it))
}

fn hash(value: &ValueRef<'_>) -> u64 {
    let mix = |it: u64| xxh3_64(&it.to_le_bytes());
    match value {
        ValueRef::Array(items) => mix(items.iter().map(hash).fold(0, u64::wrapping_add)),
        ValueRef::Map(entries) => entries
            .iter()
            .map(|(key, it)| mix(mix(hash(key)) ^ hash(it)))
            .fold(1, u64::wrapping_add),
        ValueRef::F32(_) | ValueRef::F64(_) => 2,
        scalar => xxh3_64(scalar.to_string().as_bytes()),
    }
}
