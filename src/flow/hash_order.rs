//! Notices work that depends on the order of a `HashSet` or `HashMap`. No I/O and no clock.
//!
//! Such a collection has another order each time it is decoded, so a position may then stand for
//! another member.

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

/// The collections that were decoded in another order, each with the value that contains it.
#[derive(Debug, Default)]
pub(super) struct Reordered(BTreeMap<Collection, String>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Collection {
    size: u64,
    /// Its members are consecutive numbers, from 0 or 1.
    is_range: bool,
}

impl Reordered {
    /// Compares a decoded value with its stored form. `source` names the value for people.
    pub(super) fn of(
        value: &impl Serialize,
        mut stored: &[u8],
        source: impl Fn() -> String,
    ) -> Self {
        let mut found = BTreeSet::new();
        if let Some(again) =
            encode(value).ok().filter(|it| it.len() == stored.len() && it != stored)
            && let (Ok(old), Ok(new)) =
                (read_value_ref(&mut stored), read_value_ref(&mut &again[..]))
        {
            find_reordered(&old, &new, &mut found);
        }
        Self(found.into_iter().map(|it| (it, source())).collect())
    }

    pub(super) fn add(&mut self, more: Self) {
        self.0.extend(more.0.into_iter().take(MAX_COLLECTIONS.saturating_sub(self.0.len())));
    }

    /// Describes calls, items or rounds that count up to the size of a reordered collection. Whether
    /// the function has sorted the members cannot be seen, so this is only a warning.
    pub(super) fn numbered_work(&self, journal: &Journal) -> Option<String> {
        self.0.first_key_value()?;
        counts(journal).into_iter().find_map(|(name, kind, count)| {
            let (Collection { size, .. }, source) = self.0.iter().find(|(it, _)| match kind {
                // Items that are the members 1, 2, 3 only look numbered.
                EntryKind::All => count == it.size && !it.is_range,
                // A cancel may have stopped the count.
                _ => count == it.size || (journal.is_undoing() && count < it.size),
            })?;
            Some(format!(
                "the flow numbers its work \"{name}\", and has resumed with the {size} members of a `HashSet` or `HashMap` in {source} in another order. If the numbers are positions in that order, steps and undos have met the wrong members: use `BTreeSet` or `BTreeMap`, or name each call after its member"
            ))
        })
    }
}

/// How far each loop with an index, each `all` over numbers, and each series of names has counted.
fn counts(journal: &Journal) -> Vec<(String, EntryKind, u64)> {
    let (mut series, mut counts) = (BTreeMap::<String, Vec<u64>>::new(), Vec::new());
    for (path, kind, mut value) in journal.results().into_iter().map(|it| (it.0, it.1, &it.2[..])) {
        match (kind, journal.stage(path)) {
            (_, Some(Stage::Round(..))) if journal.get(path).is_some_and(|it| it.is_past) => {}
            (_, Some(Stage::Round(round, _))) => {
                let index = round.saturating_sub(1);
                let is_index = |it: &ValueRef<'_>| it.as_u64() == Some(index);
                let has_index = |it| is_index(&it) || members(&it).iter().any(|it| is_index(it.1));
                if read_value_ref(&mut value).is_ok_and(has_index) {
                    // The last round may only have found the end.
                    counts.extend([index, round].map(|it| (path.to_owned(), kind, it)));
                }
            }
            (EntryKind::All, _) => {
                let items = codec::try_decode::<BTreeMap<String, IgnoredAny>>(value);
                let items = items.into_iter().flatten().filter_map(|(id, _)| id.parse().ok());
                let items = Vec::from_iter(BTreeSet::from_iter(items));
                counts.extend(
                    is_numbering(&items).then(|| (path.to_owned(), kind, items.len() as u64)),
                );
            }
            (EntryKind::Step, _) if !path.contains('/') => {
                let number = path.trim_matches(|it: char| !it.is_ascii_digit());
                let numbers = series.entry(path.replacen(number, "N", 1)).or_default();
                numbers.extend(number.parse::<u64>());
            }
            _ => {}
        }
    }
    series.retain(|_, numbers| numbers.len() > 1 && is_numbering(numbers));
    counts.extend(series.into_iter().map(|(name, it)| (name, EntryKind::Step, it.len() as u64)));
    counts
}

fn is_numbering(numbers: &[u64]) -> bool {
    matches!(numbers, [first @ (0 | 1), ..] if numbers.iter().zip(*first..).all(|(a, b)| *a == b))
}

fn find_reordered(old: &ValueRef<'_>, new: &ValueRef<'_>, found: &mut BTreeSet<Collection>) {
    let parts = members(old);
    if !is_reordered(old, new) {
        parts.iter().zip(members(new)).for_each(|(old, new)| find_reordered(old.1, new.1, found));
    } else if parts.len() >= MIN_MEMBERS {
        let numbers = BTreeSet::from_iter(parts.iter().filter_map(|it| it.0.as_u64()));
        let is_range = numbers.len() == parts.len() && is_numbering(&Vec::from_iter(numbers));
        found.insert(Collection { size: parts.len() as u64, is_range });
    }
}

/// Whether a round has changed other members of a collection, because that had another order.
/// Takes the loop's value in two orders, and the next value that the round has made of each.
/// Other differences, as in a text or in the winner of a tie, do not count.
pub(super) fn changes_other_members(before: [&[u8]; 2], after: [&[u8]; 2]) -> bool {
    fn differs(before: [&ValueRef<'_>; 2], after: [&ValueRef<'_>; 2]) -> bool {
        if is_reordered(before[0], before[1]) {
            return hash(after[0]) != hash(after[1]);
        }
        let ([a, b], [c, d]) = (before.map(members), after.map(members));
        let is_list = matches!(after[0], ValueRef::Array(_));
        let mut parts = a.iter().zip(b).zip(c.iter().zip(d));
        parts.any(|((a, b), (c, d))| (is_list || c.0 == d.0) && differs([a.1, b.1], [c.1, d.1]))
    }
    let trees = [before, after].map(|pair| pair.map(|mut it| read_value_ref(&mut it)));
    matches!(&trees, [[Ok(a), Ok(b)], [Ok(c), Ok(d)]] if differs([a, b], [c, d]))
}

fn is_reordered(old: &ValueRef<'_>, new: &ValueRef<'_>) -> bool {
    members(old).iter().map(|it| hash(it.0)).ne(members(new).iter().map(|it| hash(it.0)))
}

/// The keys and values of a map. A list's item is its own key.
fn members<'v, 'a>(value: &'v ValueRef<'a>) -> Vec<(&'v ValueRef<'a>, &'v ValueRef<'a>)> {
    match value {
        ValueRef::Array(items) => items.iter().map(|it| (it, it)).collect(),
        ValueRef::Map(entries) => entries.iter().map(|(key, it)| (key, it)).collect(),
        _ => Vec::new(),
    }
}

/// Ignores the order in each list and map. Also ignores floats, whose sum depends on that order.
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
