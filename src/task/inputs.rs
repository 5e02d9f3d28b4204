//! Matches the inputs of a fan-out with its children, which are named by number. No I/O and no clock.

use std::collections::{BTreeMap, BTreeSet};

use rmpv::ValueRef;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::codec;
use crate::store::MAX_PAYLOAD;

/// Identifies an input in every process and release. Flows store it, so it must never change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u64, u32)", into = "(u64, u32)")]
pub(crate) struct Fingerprint {
    /// The sum of the hashes of all values, each with its keys. It ignores the order of lists,
    /// which may be sets, and empty values, which may be fields that a deploy has added.
    pub(crate) content: u64,
    /// Tells apart inputs with the same content, such as `(1, 2)` and `(2, 1)`.
    layout: u32,
}

impl From<(u64, u32)> for Fingerprint {
    fn from((content, layout): (u64, u32)) -> Self {
        Self { content, layout }
    }
}

impl From<Fingerprint> for (u64, u32) {
    fn from(it: Fingerprint) -> Self {
        (it.content, it.layout)
    }
}

impl Fingerprint {
    /// An input that cannot be encoded counts as empty. The start of its child reports the error.
    pub(crate) fn of(input: &impl Serialize) -> Self {
        let bytes = codec::encode(input, MAX_PAYLOAD).ok();
        bytes.and_then(|it| Self::of_encoded(&it)).unwrap_or_default()
    }

    pub(crate) fn of_encoded(mut bytes: &[u8]) -> Option<Self> {
        Some(Self::of_value(&rmpv::decode::read_value_ref(&mut bytes).ok()?, (0, 0)))
    }

    /// `keys` is a hash of the keys that lead to the value, and `path` also of its positions.
    fn of_value(value: &ValueRef<'_>, (keys, path): (u64, u64)) -> Self {
        let leaf = |bytes: &[u8]| Self {
            content: if bytes.iter().all(|it| *it == 0) {
                0
            } else {
                xxh3_64_with_seed(bytes, keys)
            },
            layout: xxh3_64_with_seed(bytes, path) as u32,
        };
        let mix = |seed, part: u64| xxh3_64_with_seed(&part.to_le_bytes(), seed);
        match value {
            ValueRef::Nil => leaf(&[]),
            ValueRef::Boolean(it) => leaf(&[u8::from(*it)]),
            ValueRef::Integer(it) => {
                let number = it.as_u64().map(i128::from).or(it.as_i64().map(i128::from));
                leaf(&number.unwrap_or(0).to_le_bytes())
            }
            ValueRef::F32(it) => leaf(&f64::from(*it).to_le_bytes()),
            ValueRef::F64(it) => leaf(&it.to_le_bytes()),
            ValueRef::String(it) => leaf(it.as_bytes()),
            ValueRef::Binary(it) | ValueRef::Ext(_, it) => leaf(it),
            ValueRef::Array(items) => (items.iter().zip(0..))
                .map(|(item, at)| Self::of_value(item, (keys, mix(path, at))))
                .fold(leaf(&[]), Self::plus),
            ValueRef::Map(entries) => (entries.iter())
                .map(|(key, value)| {
                    let key = Self::of_value(key, (0, 0));
                    let key = mix(key.content, key.layout.into());
                    Self::of_value(value, (mix(keys, key), mix(path, key)))
                })
                .fold(leaf(&[]), Self::plus),
        }
    }

    const fn plus(self, other: Self) -> Self {
        Self {
            content: self.content.wrapping_add(other.content),
            layout: self.layout.wrapping_add(other.layout),
        }
    }
}

/// A fan-out whose inputs are in the order of their children.
pub(crate) struct FanOut<'a, A> {
    pub(crate) key: &'a str,
    pub(crate) at_once: usize,
    pub(crate) inputs: Vec<A>,
    /// The first child that was not found, if that order was read from the children themselves.
    pub(crate) first_new: Option<usize>,
}

/// The children of a fan-out that cannot be matched with its inputs.
#[derive(Debug, thiserror::Error)]
#[error(
    "the inputs of \"{key}\" have both moved and changed since its children began: pass the same \
     inputs in every attempt, and sort a `HashSet` or `HashMap` before you number or group its \
     members{}",
    if *.may_resume { "; `resume` joins the changed inputs with the remaining children, in order" } else { "" }
)]
pub(crate) struct Unmatched {
    pub(crate) key: String,
    pub(crate) may_resume: bool,
}

/// The child of each input.
#[derive(Debug)]
pub(crate) struct Matching {
    /// By the position of the input. No child occurs twice.
    pub(crate) children: Vec<usize>,
    /// The number of inputs whose child is known to have another input.
    changed: usize,
    /// An input may get the wrong child.
    pub(crate) is_doubtful: bool,
}

impl Matching {
    /// Gives equal inputs their own children, and other inputs the remaining numbers in order.
    /// `earlier` has the input of each child, where it is known.
    pub(crate) fn new(earlier: &[Option<Fingerprint>], inputs: &[Fingerprint]) -> Self {
        let found = find_equal(earlier, inputs);
        let taken = BTreeSet::from_iter(found.iter().flatten().copied());
        let mut free = (0..usize::MAX).filter(|child| !taken.contains(child));
        let children = Vec::from_iter(found.iter().filter_map(|it| it.or_else(|| free.next())));
        let unmatched = children.iter().filter(|child| !taken.contains(child));
        let changed =
            unmatched.filter(|child| matches!(earlier.get(**child), Some(Some(_)))).count();
        let mut matching = Self { children, changed, is_doubtful: false };
        // The same values in other inputs, as in the chunks of a set.
        let sum = |sum: u64, it: &Fingerprint| sum.wrapping_add(it.content);
        let is_regrouped =
            changed > 0 && earlier.iter().flatten().fold(0, sum) == inputs.iter().fold(0, sum);
        matching.is_doubtful =
            is_regrouped || (matching.has_moved() && taken.len() < earlier.len());
        matching
    }

    pub(crate) fn has_moved(&self) -> bool {
        self.children.iter().enumerate().any(|(position, child)| position != *child)
    }

    /// Whether all children are among the first `count`.
    pub(crate) fn is_within(&self, count: usize) -> bool {
        self.children.iter().all(|child| *child < count)
    }

    pub(crate) fn warn_of_changes(&self, key: &str) {
        if self.changed > 0 {
            tracing::warn!(
                target: "handover::task", key, inputs = self.changed,
                "inputs of a fan-out have changed, and join its children by position; a child that has begun keeps its earlier input"
            );
        }
    }

    /// Puts the inputs into the order of their children.
    pub(crate) fn by_child<T>(&self, inputs: Vec<T>) -> Vec<T> {
        let mut inputs = Vec::from_iter(self.children.iter().zip(inputs));
        inputs.sort_unstable_by_key(|(child, _)| **child);
        inputs.into_iter().map(|(_, input)| input).collect()
    }

    /// Puts the children's results into the order of the inputs.
    pub(crate) fn by_input<T>(&self, results: Vec<T>) -> Vec<T> {
        if !self.has_moved() {
            return results;
        }
        let mut results = Vec::from_iter(results.into_iter().map(Some));
        self.children.iter().filter_map(|child| results.get_mut(*child)?.take()).collect()
    }
}

/// For each input, a child that has an equal one. The child in the input's own position comes first.
fn find_equal(earlier: &[Option<Fingerprint>], inputs: &[Fingerprint]) -> Vec<Option<usize>> {
    // The layouts of children and inputs with one content, by their numbers.
    let mut groups = BTreeMap::<u64, [Vec<(usize, u32)>; 2]>::new();
    for (child, it) in earlier.iter().enumerate().filter_map(|(at, it)| Some((at, (*it)?))) {
        groups.entry(it.content).or_default()[0].push((child, it.layout));
    }
    for (position, it) in inputs.iter().enumerate() {
        groups.entry(it.content).and_modify(|group| group[1].push((position, it.layout)));
    }
    let mut found = vec![None; inputs.len()];
    for (content, [children, positions]) in groups {
        if let ([(child, _)], [(position, _)]) = (&children[..], &positions[..]) {
            found[*position] = Some(*child);
            continue;
        }
        let mut left = BTreeSet::from_iter(children.iter().map(|&(child, layout)| (layout, child)));
        for &(position, layout) in &positions {
            found[position] = left.remove(&(layout, position)).then_some(position);
        }
        for &(position, layout) in &positions {
            let equal = left.range((layout, 0)..=(layout, usize::MAX)).next().copied();
            if let Some(equal) = equal.filter(|_| found[position].is_none()) {
                left.remove(&equal);
                found[position] = Some(equal.1);
            }
        }
        // Inputs with sets in them have no steady layout.
        let stays = |child: usize| inputs.get(child).is_some_and(|it| it.content == content);
        if !left.is_empty() && children.iter().all(|(child, _)| stays(*child)) {
            positions.iter().for_each(|(position, _)| found[*position] = None);
            children.iter().for_each(|(child, _)| found[*child] = Some(*child));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};

    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn matching<T: Serialize>(earlier: &[T], inputs: &[T]) -> Matching {
        let earlier = Vec::from_iter(earlier.iter().map(|it| Some(Fingerprint::of(it))));
        Matching::new(&earlier, &Vec::from_iter(inputs.iter().map(Fingerprint::of)))
    }

    #[test]
    fn fingerprint_keeps_its_format() {
        let input = json!({"id": 7, "tags": ["a", -1, 0.5, true, null]});
        assert_eq!(Fingerprint::of(&input), (11_009_512_941_671_220_445, 3_181_937_275).into());
    }

    #[test]
    fn sets_maps_and_added_defaults_leave_an_input_equal() {
        let input = |from: u8| {
            (HashSet::<_>::from_iter(from..20), HashMap::<_, _>::from_iter((0..9).zip(from..20)))
        };
        let it = matching(&[1, 2, 3, 3].map(input), &[2, 1, 3, 3].map(input));
        assert_eq!((it.children, it.is_doubtful), (vec![1, 0, 2, 3], false));
        let new = [2, 1].map(|id| json!({"id": id, "note": null, "tries": 0}));
        assert_eq!(matching(&[json!({"id": 1}), json!({"id": 2})], &new).children, [1, 0]);
    }

    #[test]
    fn unknown_input_is_doubtful_only_beside_one_that_has_moved() {
        let [a, b] = [1, 2].map(|it| Fingerprint::of(&it));
        assert!(!Matching::new(&[None, Some(b)], &[a, b]).is_doubtful);
        assert!(Matching::new(&[None, Some(b)], &[b, a]).is_doubtful);
    }

    fn pairs() -> impl Strategy<Value = Vec<(u8, u8)>> {
        prop::collection::vec((0..3u8, 0..3u8), 0..12)
    }

    proptest! {
        #[test]
        fn shuffled_inputs_find_the_children_that_have_begun(
            (first, inputs) in pairs().prop_flat_map(|it| (Just(it.clone()), Just(it).prop_shuffle())),
            begun in 0..14usize,
        ) {
            let earlier = &first[..begun.min(first.len())];
            let it = matching(earlier, &inputs);
            let sorted = it.by_child(inputs.clone());
            prop_assert!(!it.is_doubtful && sorted.starts_with(earlier));
            prop_assert_eq!(it.by_input(sorted), inputs);
        }

        #[test]
        fn each_input_gets_a_child_of_its_own(earlier in pairs(), inputs in pairs()) {
            let it = matching(&earlier, &inputs);
            prop_assert_eq!(BTreeSet::from_iter(&it.children).len(), inputs.len());
            prop_assert!(it.is_doubtful || it.is_within(inputs.len()));
        }
    }
}
