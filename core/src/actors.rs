//! What the core knows of actors: a deleted one leaves no result, and actors leave room for other tasks (Rule 50).

use crate::claim::{Claim, Phase};

/// The output of an actor that was deleted: MessagePack's nil. A closed actor's output is a map.
pub const DELETED_OUTPUT: &[u8] = b"\xc0";

/// The note of such an actor's last claim.
pub(crate) const DELETED_NOTE: &str = "deleted";

/// New actors start only while a node knows fewer names than this.
pub const fn max_names_for_actors(max_names: usize) -> usize {
    max_names - max_names / 10
}

impl Claim {
    /// Whether this is the end of a deleted actor. It has expired at once, so that the name is free.
    pub(crate) fn is_deletion(&self) -> bool {
        self.phase == Phase::Finished && self.output_expired && self.note == DELETED_NOTE
    }
}
