//! The stages in which a cluster imports its tasks into a store, which has a row for each run (Rule 43).
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

use serde::{Deserialize, Serialize};

/// How far a node is with importing its tasks into a store. A node with one goes through the stages from
/// `Undecided` to `Done` in order, or straight to `Done` if there is nothing to import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
pub enum ImportStage {
    /// The node has published no stage that this build knows.
    #[default]
    Unknown = 0,
    /// The node has no store.
    NoStore = 1,
    /// The node is joining, and its disk has nothing to import.
    Undecided = 2,
    /// A peer has no store, so this node works as if it had none either.
    Waiting = 3,
    /// Running tasks claim their rows in the store. Calls of the API are still handled by the nodes alone.
    Claiming = 4,
    /// New calls of the API wait, while the calls in flight complete.
    Closing = 5,
    /// Calls of the API still wait. Stopped, failed and queued runs, pauses and rates are copied to the store.
    Copying = 6,
    /// Calls go to the store. Signals and the remaining ended runs are copied there.
    Finishing = 7,
    /// The import is complete, or there was nothing to import.
    Done = 8,
}

use ImportStage::{
    Claiming, Closing, Copying, Done, Finishing, NoStore, Undecided, Unknown, Waiting,
};

impl From<u8> for ImportStage {
    fn from(code: u8) -> Self {
        let all = [NoStore, Undecided, Waiting, Claiming, Closing, Copying, Finishing, Done];
        all.into_iter().find(|stage| *stage as u8 == code).unwrap_or(Unknown)
    }
}

impl From<ImportStage> for u8 {
    fn from(stage: ImportStage) -> Self {
        stage as Self
    }
}

impl ImportStage {
    /// The first stage of a node with a store, given the stage that its disk has recorded.
    pub const fn at_start(recorded: Self) -> Self {
        match recorded {
            NoStore | Waiting | Claiming => Claiming,
            // Calls may have gone to the store already.
            Closing | Copying | Finishing => Closing,
            Unknown | Undecided | Done => Undecided,
        }
    }

    /// The stage of a node that has joined. `must_wait` says that a peer lacks the store.
    #[must_use]
    pub fn after_joining(self, peers: &[Self], must_wait: bool) -> Self {
        let latest = peers.iter().copied().chain([self]).filter(|it| it.is_importing()).max();
        match self {
            Unknown | NoStore | Done => self,
            _ if peers.contains(&Waiting) => Waiting,
            Undecided if peers.contains(&Done) => Done,
            _ if peers.contains(&Done) => Closing,
            _ if must_wait && peers.iter().all(|peer| *peer < Closing) => Waiting,
            _ => latest.map_or(Done, |latest| latest.min(Closing)),
        }
    }

    #[must_use]
    pub fn next(self) -> Self {
        if self.is_importing() { Self::from(self as u8 + 1) } else { self }
    }

    /// Whether this stage must wait for a peer that is in the stage `peer`, where it still has `left` items to handle.
    pub fn waits_for(self, peer: Self, left: u32) -> bool {
        (Undecided..self).contains(&peer) || (peer == self && left > 0)
    }

    pub const fn is_importing(self) -> bool {
        self.is_before_switch() || matches!(self, Finishing)
    }

    /// Whether the node has a store, but its calls do not go to that store yet.
    pub const fn is_before_switch(self) -> bool {
        matches!(self, Waiting | Claiming | Closing | Copying)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_joins_the_import_of_its_peers_or_of_its_disk() {
        for (recorded, peers, must_wait, expected) in [
            (Unknown, &[][..], false, Done),
            (Unknown, &[Unknown, Undecided], false, Done),
            (Unknown, &[NoStore], true, Waiting),
            (NoStore, &[NoStore], true, Waiting),
            // A node that has lost its store setting does not return its peers to an earlier stage.
            (Done, &[NoStore, Done], true, Done),
            (Unknown, &[Waiting], false, Waiting),
            (Unknown, &[Claiming], false, Claiming),
            (Unknown, &[Finishing], false, Closing),
            (NoStore, &[], false, Claiming),
            (NoStore, &[Done], false, Closing),
            (Copying, &[], false, Closing),
        ] {
            let stage = ImportStage::at_start(recorded).after_joining(peers, must_wait);
            assert_eq!(stage, expected, "{recorded:?}, {peers:?}");
        }
    }

    #[test]
    fn a_stage_waits_only_for_peers_with_a_store_that_are_behind() {
        assert!(Copying.waits_for(Undecided, 0) && Copying.waits_for(Closing, 0));
        assert!(Copying.waits_for(Copying, 1) && !Copying.waits_for(Copying, 0));
        assert!(!Copying.waits_for(Finishing, 1) && !Copying.waits_for(Unknown, 0));
    }

    #[test]
    fn the_stage_of_a_later_release_is_unknown() {
        assert_eq!([8, 9].map(ImportStage::from), [Done, Unknown]);
    }
}
