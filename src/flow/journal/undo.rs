//! Which entries must be undone, and in which order.

use serde::{Deserialize, Serialize};

use super::{Entry, Journal};
use crate::task::undo::{UndoCause, UndoState};

/// The end of an undo's path. No name contains `~`, because `join` escapes it.
pub(in crate::flow) const UNDO: &str = "~undo";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum UndoMark {
    Due,
    Done,
}

impl Entry {
    pub(super) fn is_undo_due(&self) -> bool {
        self.undo == Some(UndoMark::Due)
    }
}

impl Journal {
    pub(in crate::flow) fn undo_state(&self) -> UndoState {
        let is_due = !self.earlier.is_empty() || self.entries.values().any(Entry::is_undo_due);
        match (self.undoing.clone(), is_due) {
            (None, false) => UndoState::Nothing,
            (None, true) => UndoState::Pending,
            (Some(cause), true) => UndoState::Begun(cause),
            (Some(cause), false) => UndoState::Done(cause),
        }
    }

    pub(in crate::flow) const fn is_undoing(&self) -> bool {
        self.undoing.is_some()
    }

    pub(in crate::flow) fn begin_undo(&mut self, cause: UndoCause) {
        if self.undoing.is_none() {
            self.undoing = Some(cause);
            self.drop_repeated_undos();
            self.turn_to_next_undo();
        }
    }

    /// Notes that an entry has an undo. Returns whether that is new.
    pub(in crate::flow) fn mark_undo(&mut self, path: &str) -> bool {
        let entry = self.entries.get_mut(path).filter(|entry| entry.undo.is_none());
        entry.map(|entry| entry.undo = Some(UndoMark::Due)).is_some()
    }

    /// The entry to undo next: the last one that has begun. `None` unless the flow is undoing.
    pub(in crate::flow) fn next_undo(&self) -> Option<&str> {
        self.undoing.as_ref()?;
        let due = self.entries.iter().filter(|(_, entry)| entry.is_undo_due());
        due.max_by_key(|(_, entry)| entry.number).map(|(path, _)| path.as_str())
    }

    /// Ends an entry's undo, and forgets the steps of that undo.
    pub(in crate::flow) fn end_undo(&mut self, path: &str) {
        if let Some(entry) = self.entries.get_mut(path) {
            entry.undo = Some(UndoMark::Done);
        }
        self.entries.retain(|other, _| !other.ends_with(UNDO));
        self.turn_to_next_undo();
    }
}
