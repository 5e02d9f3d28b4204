//! The row of a patch, as 62782459 wrote it: see [`crate::released`]. The data directory of that
//! release in `tests/releases` has a whole table of patches.

#![allow(clippy::unwrap_used)]

use super::{FORMAT, Patch};
use crate::fuzz::all_survive;
use crate::msgpack;
use crate::released::recorded;
use crate::rules::delta::Signature;

#[test]
fn patch_of_the_fifth_release_gives_its_row() {
    let row = |count: u64| Vec::from_iter((0..count).flat_map(|it| it.pow(5).to_be_bytes()));
    let frame = |patch: &Patch| FORMAT.encode(&[], &msgpack::encode(patch).unwrap()).unwrap();
    let write = || {
        let patch = Patch {
            base: "base".into(),
            fallback: "fallback".into(),
            spare: Some("spare".into()),
            digest: 1 << 100,
            delta: Signature::new(&row(1000), 0).diff(&row(1001)).0.unwrap(),
        };
        vec![("appended".to_owned(), frame(&patch))]
    };
    let [(_, bytes)] = recorded("62782459/rows_patches", write).try_into().unwrap();
    let patch = Patch::open(&bytes).unwrap();
    assert_eq!(Vec::from_iter(patch.rows()), ["base", "fallback", "spare"]);
    assert_eq!(patch.digest, 1 << 100);
    assert_eq!(patch.delta.apply(&row(1000)).unwrap(), row(1001));
    assert_eq!(frame(&patch), bytes);
    // A checksum guards the rest.
    let body = FORMAT.open(&bytes).unwrap().1.to_vec();
    all_survive("62782459/rows_patches", &[body], |body| drop(msgpack::decode::<Patch>(body)));
}
