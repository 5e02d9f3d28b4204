//! Declared tasks, which always run (Rule 49): how a node announces their names, and how they are shared among nodes.

use std::cmp::Reverse;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::ids::{Kind, Name};
use crate::limits;
use crate::planted::{Bug, planted};

/// The note in the claim of a declared task that is parked on a build which does not declare it.
pub const UNDECLARED: &str =
    "this build does not declare the task; its state is kept for a build that does";

const HASH_LEN: usize = size_of::<u64>();

/// The tasks that a node declares, as sorted hashes of their kinds and names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DeclaredNames(
    #[serde(deserialize_with = "limits::bytes::<_, _, { DeclaredNames::MAX * HASH_LEN }>")] Bytes,
);

impl DeclaredNames {
    /// The most tasks that a node declares. Their hashes take two thirds of the largest node record.
    pub const MAX: usize = 2048;

    pub fn of<'a>(tasks: impl IntoIterator<Item = (&'a Name, &'a Kind)>) -> Self {
        let mut hashes: Vec<_> = tasks.into_iter().map(|(name, kind)| hash(name, kind)).collect();
        hashes.sort_unstable();
        Self(hashes.concat().into())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, name: &Name, kind: &Kind) -> bool {
        !self.is_empty() && self.0.as_chunks().0.binary_search(&hash(name, kind)).is_ok()
    }
}

/// Stable across builds and machines.
fn hash(name: &Name, kind: &Kind) -> [u8; HASH_LEN] {
    xxh3_64_with_seed(name.as_str().as_bytes(), xxh3_64(kind.as_str().as_bytes())).to_be_bytes()
}

/// Marks a checkpoint that a build wrote which declares the task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredMark {
    /// Postgres keeps the checkpoint of a cancelled run only if its header contains this key (`handover.remains`).
    #[serde(default)]
    trail: (),
}

/// Returns how many tasks each node should have. Both tables have a row for each kind, and a column for each node.
///
/// The numbers in a row differ by at most one. A kind's remainder stays where it is, unless that node has more than its
/// share of all remainders, so kinds with a single task are spread too.
pub(crate) fn even_shares(counts: &[Vec<u32>]) -> Vec<Vec<u32>> {
    let Some(nodes) = counts.first().map(Vec::len).filter(|nodes| *nodes > 0) else {
        return counts.to_vec();
    };
    let total = |row: &[u32]| row.iter().map(|count| *count as usize).sum::<usize>();
    let base = |row: &[u32]| (total(row) / nodes) as u32;
    let most_extras = counts.iter().map(|row| total(row) % nodes).sum::<usize>().div_ceil(nodes);
    let mut shares: Vec<Vec<u32>> = counts.iter().map(|row| vec![base(row); nodes]).collect();
    let mut extras = vec![0; nodes];
    for only_in_place in [true, false] {
        for (row, share) in counts.iter().zip(&mut shares) {
            let (base, missing) = (base(row), total(row) - total(share));
            let mut takers: Vec<usize> = (0..nodes).filter(|node| share[*node] == base).collect();
            takers
                .retain(|&node| !only_in_place || (row[node] > base && extras[node] < most_extras));
            takers.sort_by_key(|&node| (extras[node], Reverse(row[node])));
            for node in takers.into_iter().take(missing) {
                share[node] += 1;
                extras[node] += 1;
            }
        }
    }
    if planted(Bug::SpreadNeverRests) {
        shares.iter_mut().for_each(|share| share.rotate_left(1));
    }
    shares
}

/// The receiver of each task that the node `from` has beyond its share. All nodes pair donors and receivers in the same
/// order, so no two fill the same gap.
pub(crate) fn receivers(counts: &[u32], shares: &[u32], from: usize) -> Vec<usize> {
    let repeated = |more: &[u32], less: &[u32]| -> Vec<usize> {
        let gaps = more.iter().zip(less).map(|(more, less)| more.saturating_sub(*less) as usize);
        gaps.enumerate().flat_map(|(node, gap)| std::iter::repeat_n(node, gap)).collect()
    };
    let moves = repeated(counts, shares).into_iter().zip(repeated(shares, counts));
    moves.filter(|(donor, _)| *donor == from).map(|(_, receiver)| receiver).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use proptest::prelude::*;

    use super::*;

    /// Carries out the moves of all nodes, and returns their number.
    fn spread(counts: &mut [Vec<u32>]) -> usize {
        let (before, mut moves) = (counts.to_vec(), 0);
        for ((row, before), shares) in counts.iter_mut().zip(&before).zip(even_shares(&before)) {
            for from in 0..before.len() {
                for to in receivers(before, &shares, from) {
                    (row[from], row[to], moves) = (row[from] - 1, row[to] + 1, moves + 1);
                }
            }
        }
        moves
    }

    #[test]
    fn a_name_is_declared_only_with_its_kind() {
        let name = |i| Name::new(format!("feed/{i}")).unwrap();
        let (names, kind) = (Vec::from_iter((0..100).map(name)), Kind::new("feed").unwrap());
        let declared = DeclaredNames::of(names.iter().map(|name| (name, &kind)));
        assert!(names.iter().all(|name| declared.contains(name, &kind)));
        assert!(!declared.contains(&name(100), &kind));
        assert!(!declared.contains(&name(1), &Kind::new("other").unwrap()));
    }

    #[test]
    fn new_nodes_get_their_share_with_the_fewest_moves() {
        let mut counts = [vec![7, 5, 0]];
        assert_eq!((spread(&mut counts), &counts), (4, &[vec![4, 4, 4]]));
        let mut counts = [vec![0, 4, 5, 4]];
        assert_eq!((spread(&mut counts), &counts), (3, &[vec![3, 3, 4, 3]]));
    }

    #[test]
    fn kinds_with_one_task_do_not_stay_on_one_node() {
        let mut counts = vec![vec![1, 0, 0]; 6];
        assert_eq!(spread(&mut counts), 4);
        let of_node = |node: usize| counts.iter().map(|row| row[node]).sum::<u32>();
        assert_eq!([0, 1, 2].map(of_node), [2, 2, 2]);
    }

    proptest! {
        #[test]
        fn one_round_evens_each_kind_and_the_moves_end(
            mut counts in (1..7_usize).prop_flat_map(|nodes| {
                prop::collection::vec(prop::collection::vec(0..6_u32, nodes), 1..8)
            })
        ) {
            let totals = |counts: &[Vec<u32>]| Vec::from_iter(counts.iter().map(|row| row.iter().sum::<u32>()));
            let before = totals(&counts);
            spread(&mut counts);
            prop_assert_eq!(totals(&counts), before);
            for row in &counts {
                prop_assert!(row.iter().max().unwrap() - row.iter().min().unwrap() <= 1);
            }
            prop_assert!((0..4).any(|_| spread(&mut counts) == 0));
        }
    }
}
