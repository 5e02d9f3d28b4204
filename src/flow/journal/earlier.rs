//! The undos of steps that a retry has forgotten.
//!
//! The function reaches an undo only with the results that led there, and the steps that run again
//! may return others. So the journal keeps a copy of its entries from before the retry. While the
//! flow undoes its work, the copy with the next undo takes the place of the present entries.

use std::collections::{BTreeMap, BTreeSet};

use super::undo::UndoMark;
use super::{Entry, EntryKind, Journal, Stage};

pub(super) type Entries = BTreeMap<String, Entry>;

/// The number of the last entry that must be undone.
pub(super) fn last_due(entries: &Entries) -> Option<u64> {
    entries.values().filter(|entry| entry.is_undo_due()).map(|entry| entry.number).max()
}

impl Journal {
    /// Call this before the entries are removed.
    pub(super) fn keep_undos_of(&mut self, forgotten: &BTreeSet<String>) {
        self.drop_repeated_undos();
        let mut copy = self.entries.clone();
        for (_, entry) in copy.iter_mut().filter(|(path, _)| !forgotten.contains(*path)) {
            entry.undo = Some(UndoMark::Done);
        }
        self.earlier.extend(last_due(&copy).map(|_| copy));
    }

    /// Leaves the undo of a forgotten step to its repetition, if that knows at least as much.
    pub(super) fn drop_repeated_undos(&mut self) {
        for (path, old) in self.earlier.iter_mut().flatten() {
            let Some(new) = self.entries.get(path).filter(|new| new.is_undo_due()) else {
                continue;
            };
            let is_covered = match (&old.stage, &new.stage) {
                (Stage::Done(old), Stage::Done(new)) => old == new,
                (Stage::Done(_), _) => false,
                (_, Stage::Done(_)) => true,
                // Fewer items may have begun than before.
                _ => !matches!(old.kind, EntryKind::All),
            };
            if is_covered {
                old.undo = Some(UndoMark::Done);
            }
        }
        self.earlier.retain(|copy| last_due(copy).is_some());
    }

    /// Makes the entries with the next undo the present ones.
    pub(super) fn turn_to_next_undo(&mut self) {
        let next = self.earlier.iter_mut().max_by_key(|copy| last_due(copy));
        if let Some(copy) = next.filter(|copy| last_due(copy) > last_due(&self.entries)) {
            std::mem::swap(copy, &mut self.entries);
            self.read_rounds.clear();
        }
        self.earlier.retain(|copy| last_due(copy).is_some());
    }
}
