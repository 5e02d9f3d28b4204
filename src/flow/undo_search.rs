//! Decides how often the function is called to reach one undo.
//!
//! While a flow undoes its work, the function cannot pass a call that has no result. If its calls
//! follow a `HashSet`, each call of the function has another order, and some orders reach the undo.

use std::collections::BTreeSet;

use super::journal::Misfit;
use crate::error::Error;

/// With n calls in the way, one of n + 1 orders reaches the undo. So many tries for each of them
/// miss it once in four billion times.
const TRIES_PER_CALL: usize = 32;
/// Ends the search in a function that makes up new names.
const MAX_TRIES: usize = 200_000;

#[derive(Default)]
pub(super) struct UndoSearch {
    tries: usize,
    in_the_way: BTreeSet<String>,
}

impl UndoSearch {
    /// Whether to call the function again after this error.
    pub(super) fn continues_after(&mut self, error: &Error) -> bool {
        let Some(Misfit::UndoMissing { instead, .. }) = error.downcast_ref() else { return false };
        self.in_the_way.insert(instead.clone());
        self.tries += 1;
        self.tries < MAX_TRIES.min(TRIES_PER_CALL * self.in_the_way.len())
    }
}
