#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use proptest::sample::Index;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// Random bytes, of which only so many values occur.
fn noise(seed: u64, len: usize, values: u8) -> Vec<u8> {
    let mut rng = SmallRng::seed_from_u64(seed);
    (0..len).map(|_| rng.random_range(0..values)).collect()
}

#[test]
fn each_kind_of_edit_costs_its_own_bytes_and_a_few_chunks() {
    let text = b"the same line again\n".repeat(10_000);
    for base in [noise(1, 200_000, 255), noise(1, 200_000, 4), vec![0; 200_000], text] {
        let (signature, new) = (Signature::new(&base, 7), noise(2, 1000, 255));
        assert!(signature.size() < base.len() / 7, "{}", signature.size());
        let (front, back) = base.split_at(70_001);
        for (edit, edited) in [
            ("append", [&base[..], &new].concat()),
            ("prepend", [&new[..], &base].concat()),
            ("insert", [front, &new, back].concat()),
            ("overwrite", [front, &new, &back[1000..]].concat()),
            ("remove", [front, &back[30_003..]].concat()),
            ("swap", [back, front].concat()),
            ("repeat", [front, back, front].concat()),
        ] {
            let delta = signature.diff(&edited).0.unwrap();
            assert_eq!(delta.apply(&base).unwrap(), edited, "{edit}");
            assert!(delta.weight() < 5000, "{edit}: {}", delta.weight());
        }
    }
}

#[test]
fn bytes_that_change_throughout_are_seldom_scanned_and_deltas_return_when_they_settle() {
    let (mut signature, mut remembered) = (Signature::new(&[], 7), 0);
    for seed in 0..100 {
        let (delta, next) = signature.diff(&noise(seed, 10_000, 255));
        assert_eq!(delta, None);
        remembered += usize::from(next.size() > 0);
        signature = next;
    }
    assert!(remembered <= 10, "{remembered}");
    let (settled, mut deltas) = (noise(0, 10_000, 255), Vec::new());
    for _ in 0..40 {
        let (delta, next) = signature.diff(&settled);
        deltas.push(delta);
        signature = next;
    }
    assert!(deltas[17..].iter().all(Option::is_some));
}

#[test]
fn a_short_delta_cannot_ask_for_a_result_without_bound() {
    let base = vec![0; 1 << 20];
    let pieces = vec![Piece { from: Some(0), len: 1 << 20 }; MAX_PIECES];
    let delta = Delta { pieces, literals: Bytes::new() };
    assert_eq!(delta.apply(&base), Err(InvalidDelta::TooLong));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_series_of_deltas_gives_each_version(
        seed: u64,
        values in 1_u8..,
        len in 0_usize..30_000,
        edits in prop::collection::vec((any::<Index>(), 0_usize..2000, 0_usize..2000), 1..10),
    ) {
        let mut base = noise(seed, len, values);
        let mut signature = Signature::new(&base, seed);
        for (at, removed, added) in edits {
            let (mut bytes, at) = (base.clone(), at.index(base.len() + 1));
            bytes.splice(at..base.len().min(at + removed), noise(seed ^ at as u64, added, values));
            let (delta, next) = signature.diff(&bytes);
            if let Some(delta) = delta {
                prop_assert_eq!(&delta.apply(&base).unwrap(), &bytes);
                // So a signature does not degrade with its history.
                prop_assert_eq!(next.size(), Signature::new(&bytes, seed).size());
            }
            (base, signature) = (bytes, next);
        }
    }

    #[test]
    fn any_delta_is_applied_or_refused(
        pieces in prop::collection::vec((prop::option::of(0_u32..60), 0_u32..30), 0..5),
        huge in prop::option::of((any::<Option<u32>>(), 1000_u32..)),
    ) {
        let literal: u32 = pieces.iter().filter(|(from, _)| from.is_none()).map(|it| it.1).sum();
        let fits = pieces.iter().all(|(from, len)| from.is_none_or(|from| from + len <= 50));
        let len: u32 = pieces.iter().map(|it| it.1).sum();
        let pieces = pieces.into_iter().chain(huge).map(|(from, len)| Piece { from, len });
        let delta = Delta { pieces: pieces.collect(), literals: vec![1; 40].into() };
        let expected = match fits && literal <= 40 && huge.is_none() {
            true => Ok(len as usize),
            false => Err(InvalidDelta::OutOfRange),
        };
        prop_assert_eq!(delta.apply(&[0; 50]).map(|bytes| bytes.len()), expected);
    }
}
