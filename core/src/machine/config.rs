//! The inputs of a new machine: the node's identity, its settings and limits, and the contents of its disk.

use std::collections::{BTreeMap, BTreeSet};

use crate::archive::Archive;
use crate::ids::{Kind, Name, SessionId};
use crate::import::ImportStage;
use crate::mode::{Mode, TakeoverTerms, Voters};
use crate::placement::{Rebalancing, Strategy};
use crate::record::NodeRecord;
use crate::restart::StopRecord;
use crate::stored::StoredRun;
use crate::timing::Timing;

/// The policy for a takeover that cannot find the newest acknowledged checkpoint, or a later one. See Rule 20 in
/// `docs/internals/protocol.md`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnLostState {
    /// Parks the task until a node with such a checkpoint returns, or until `resume` is called.
    #[default]
    Park,
    /// Restarts the task from its initial state.
    Restart,
    /// Resumes the task from the best checkpoint that is available.
    UseOlder,
}

/// The safeguards that keep a bad rollout from losing tasks. All are off by default.
#[derive(Clone, Copy, Debug, Default)]
pub struct RolloutRules {
    /// The node is not up until it has met its cluster (Rule 44).
    pub waits_for_cluster: bool,
    /// The service has a readiness check of its own (Rule 45).
    pub has_ready_check: bool,
    /// A drain that would lose tasks waits for another node (Rule 46).
    pub waits_for_successor: bool,
}

/// The settings and the stored data from which a machine is created.
#[derive(Clone, Debug)]
pub struct MachineConfig {
    pub me: SessionId,
    /// The record that this node publishes about itself.
    pub record: NodeRecord,
    /// All timeouts and intervals. The caller has validated them.
    pub timing: Timing,
    /// The node's default mode.
    pub mode: Mode,
    /// The modes of the kinds that override the default.
    pub kind_modes: BTreeMap<Kind, Mode>,
    /// The nodes that vote in the mode `quorum`.
    pub voters: Voters,
    /// How many other nodes get each checkpoint.
    pub replicas: usize,
    pub has_seeds: bool,
    pub rollout: RolloutRules,
    /// The sessions that the data directory lists as members.
    pub members: Vec<SessionId>,
    /// The data directory's record of the last stop.
    pub last_stop: StopRecord,
    pub stored_runs: Vec<StoredRun>,
    /// The tombstones of retired runs that the data directory holds, and the limit on their memory.
    pub archive: Archive,
    /// The last time that the previous process recorded on disk that it was alive, in Unix milliseconds.
    pub last_alive_ms: Option<u64>,
    /// The lowest epoch for a name without a known claim (Rule 10). `None` stands for the wall clock in seconds.
    pub epoch_floor: Option<crate::lease::Epoch>,
    /// Whether checkpoints survive this process.
    pub durable: bool,
    /// Whether the node has a store, which also records the tasks that have ended or are asleep.
    pub has_store: bool,
    /// The stage of this node's import into the store (Rule 43). The machine advances it.
    pub import: ImportStage,
    /// Whether a peer counts as dead when its port refuses a reconnection (Rule 5).
    pub trusts_refusals: bool,
    /// Whether this node confirms nothing without a majority of the members (Rule 51).
    pub requires_majority: bool,
    /// The most tasks of each kind that this node runs. A kind without an entry has no limit.
    pub kind_limits: BTreeMap<Kind, usize>,
    /// The kinds whose tasks a draining node finishes itself if it can.
    pub finish_on_drain: BTreeSet<Kind>,
    /// The kinds that this node runs as actors (Rule 50).
    pub actor_kinds: BTreeSet<Kind>,
    /// The tasks that this build declares, with their kinds (Rule 49).
    pub declared: BTreeMap<Name, Kind>,
    /// The most task names that this node tracks.
    pub max_names: usize,
    pub on_lost_state: OnLostState,
    /// How the node for a task is chosen among the eligible nodes.
    pub strategy: Strategy,
    /// Whether and how tasks move to less loaded nodes.
    pub rebalancing: Option<Rebalancing>,
}

impl MachineConfig {
    pub fn declares(&self, name: &Name, kind: &Kind) -> bool {
        self.declared.get(name) == Some(kind)
    }

    /// The mode in which this node runs tasks of a kind.
    pub fn mode_of(&self, kind: &Kind) -> Mode {
        match self.configured_mode_of(kind) {
            Mode::External if self.import == ImportStage::Waiting => Mode::Available,
            mode => mode,
        }
    }

    /// Whether the node has a store, and any import has already switched the cluster over to it.
    pub const fn uses_store(&self) -> bool {
        self.has_store && !self.import.is_before_switch()
    }

    /// Whether the store records the runs of a kind, so that no node must keep them in memory or on disk.
    pub(crate) fn is_in_store(&self, kind: &Kind) -> bool {
        self.mode_of(kind) == Mode::External && !self.import.is_before_switch()
    }

    /// The mode that [`Self::mode_of`] returns once every node has the store.
    pub(crate) fn configured_mode_of(&self, kind: &Kind) -> Mode {
        self.kind_modes.get(kind).copied().unwrap_or(self.mode)
    }

    /// The modes of all kinds that this node can run, or only the default mode if it runs none.
    pub fn modes(&self) -> BTreeSet<Mode> {
        // A node with a store has the internal kinds (the queue and the inboxes) only for an import, so skip them.
        let is_for_import = |kind: &Kind| {
            self.has_store && kind.is_internal() && self.kind_modes.contains_key(kind)
        };
        let kinds = self.record.kinds.keys().filter(|kind| !is_for_import(kind));
        let modes: BTreeSet<Mode> = kinds.map(|kind| self.mode_of(kind)).collect();
        if modes.is_empty() { BTreeSet::from([self.mode]) } else { modes }
    }

    /// The mode and timeouts that this node's claims publish for tasks of a kind (Rule 11).
    pub fn takeover_terms(&self, kind: &Kind) -> TakeoverTerms {
        let (mode, timing) = (self.mode_of(kind), &self.timing);
        match mode.fences() {
            false => TakeoverTerms { mode, ..TakeoverTerms::available(timing.silence_floor) },
            true => TakeoverTerms {
                mode,
                silence_floor: timing.silence_floor,
                fence_after: timing.fence_after,
                stop_grace: timing.stop_grace,
            },
        }
    }
}
