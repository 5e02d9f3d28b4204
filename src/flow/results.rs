//! The results that a flow keeps after its end.

use bytes::Bytes;

use super::engine::encode;
use super::journal::{EntryKind, Journal, Stage, UNDO};
use crate::rules::timeline::FlowRecord;

/// The most bytes of an entry beside its path and its value.
const ENTRY_BYTES: usize = 40;
/// The bytes for the journal's own fields, and for the note on missing results.
const RESERVED: usize = 200;
/// Longer results are kept only if the others leave space.
const SHORT: usize = 2 << 10;

/// Encodes a journal with as many results as fit, from the beginning and the end of the run.
pub(super) fn bounded(journal: &Journal) -> Option<Bytes> {
    let results = journal.results().into_iter();
    let results =
        results.filter(|(path, kind, _)| *kind != EntryKind::Sleep && !path.ends_with(UNDO));
    let mut results = Vec::from_iter(results.enumerate());
    let count = results.len();
    results.sort_by_key(|(at, (.., value))| (value.len() > SHORT, (count - 1 - at).min(*at)));

    let (mut kept, mut space, mut missing) =
        (Journal::default(), FlowRecord::MAX_RESULTS - RESERVED, 0);
    for (_, (path, kind, value)) in results {
        match space.checked_sub(path.len() + value.len() + ENTRY_BYTES) {
            Some(left) => {
                space = left;
                kept.create(path, kind, Stage::Done(value.clone()), false);
            }
            None => missing += 1,
        }
    }
    if missing > 0 {
        // No step has this path, because a name's `~` is escaped.
        let note = encode(&format!("results that were not kept: {missing}")).ok()?;
        kept.create("~omitted", EntryKind::Step, Stage::Done(note), false);
    }
    encode(&kept).ok()
}
