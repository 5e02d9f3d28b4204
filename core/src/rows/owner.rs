//! Finds the owner of a run for a subscriber to its events. Gossip and the row may each be out of date.

use uuid::Uuid;

use super::{GossipedRun, GossipedState, Row};

/// The owner of a run, according to gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The task runs on the node of the winning claim.
    RunningOnNode,
    /// The task stays on the node of the winning claim until an operator acts.
    HaltedOnNode,
    /// The task is on its way to a node.
    NextNode,
    /// The task sleeps in the store.
    AsleepInStore,
    /// The run has ended on the node of the winning claim. If `may_be_outdated` is set, check [`row_overrules_end`].
    LastNode { may_be_outdated: bool },
    /// Another run has taken the name.
    Replaced,
    /// It is not yet decided which run gets the name.
    Contested,
    /// Gossip has no answer: use [`Observer::match_row`].
    Unknown,
}

/// Which run the name's row belongs to, relative to the observed run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowMatch {
    /// The row belongs to an earlier run, so the observed run has not begun.
    EarlierRun,
    OtherRun,
    ThisRun,
}

/// Remembers where a subscriber has seen its run. In all methods, a `run` of `None` accepts any run of the name.
#[derive(Clone, Copy, Debug, Default)]
pub struct Observer {
    seen_in: SeenIn,
}

/// Where the run was seen before its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum SeenIn {
    #[default]
    Nowhere,
    InRow,
    InGossip,
}

impl Owner {
    /// Whether gossip shows the run, and the run has not ended.
    pub const fn has_open_run(self) -> bool {
        matches!(
            self,
            Self::RunningOnNode | Self::HaltedOnNode | Self::NextNode | Self::AsleepInStore
        )
    }
}

impl Observer {
    pub fn owner_by_gossip(&mut self, run: Option<Uuid>, gossiped: GossipedRun) -> Owner {
        let was_in_gossip = self.seen_in == SeenIn::InGossip;
        let owner = match (run, gossiped.state) {
            // The observed run has not reached this node's gossip yet.
            (Some(run), _) if run > gossiped.run && !was_in_gossip => Owner::Unknown,
            (Some(run), _) if run != gossiped.run => Owner::Replaced,
            (None, _) if gossiped.is_expired => Owner::Unknown,
            (None, state) if state.may_lose_its_name() => Owner::Contested,
            // One node's claim has lost, but the run itself has not ended, and may sleep in the store.
            (_, GossipedState::Superseded) => Owner::Unknown,
            (_, GossipedState::Finished | GossipedState::Failed | GossipedState::Cancelled) => {
                Owner::LastNode { may_be_outdated: !was_in_gossip }
            }
            (_, GossipedState::Running) => Owner::RunningOnNode,
            (_, GossipedState::Halted) => Owner::HaltedOnNode,
            (_, GossipedState::Asleep) => Owner::AsleepInStore,
            (_, GossipedState::Starting | GossipedState::InTransit | GossipedState::Released) => {
                Owner::NextNode
            }
        };
        if owner.has_open_run() {
            self.seen_in = SeenIn::InGossip;
        }
        owner
    }

    pub fn match_row(&self, run: Option<Uuid>, row: &Row) -> RowMatch {
        match run {
            Some(run) if row.run < run && !self.has_seen_open() => RowMatch::EarlierRun,
            Some(run) if row.run != run => RowMatch::OtherRun,
            _ => RowMatch::ThisRun,
        }
    }

    pub fn record_open_row(&mut self) {
        self.seen_in = self.seen_in.max(SeenIn::InRow);
    }

    /// Whether gossip or the row has shown the run before its end.
    pub fn has_seen_open(&self) -> bool {
        self.seen_in != SeenIn::Nowhere
    }
}

/// Whether a retry or a later run is open in the store or the queue, although gossip still shows an end.
pub fn row_overrules_end(run: Option<Uuid>, end: GossipedRun, row: &Row) -> bool {
    // The cluster's own queue learns of an end later than gossip, so its open row of the same run proves nothing.
    let is_later = end.has_row || row.run != end.run;
    !row.is_ended && run.is_none_or(|run| run == row.run) && is_later
}
