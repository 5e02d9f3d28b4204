//! How a machine is made: who it is, what its disk holds, what it may take.

use std::collections::{BTreeMap, BTreeSet};

use crate::archive::Archive;
use crate::ids::{Kind, SessionId};
use crate::import::ImportStage;
use crate::mode::{Mode, Terms, Voters};
use crate::placement::{Rebalancing, Strategy};
use crate::record::NodeRecord;
use crate::restart::StopRecord;
use crate::stored::StoredRun;
use crate::timing::Timing;

/// The policy for a takeover that cannot find the newest acknowledged checkpoint,
/// or a later one.
/// See Rule 20 in `docs/internals/protocol.md`.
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

/// The rules that keep a bad rollout from losing tasks. All are off for a program that sets none.
#[derive(Clone, Copy, Debug, Default)]
pub struct RolloutRules {
    /// The node is not up until it has met its cluster (Rule 44).
    pub waits_for_cluster: bool,
    /// The service has a readiness check of its own (Rule 45).
    pub has_check: bool,
    /// A drain that would lose tasks waits for another node (Rule 46).
    pub waits_for_successor: bool,
}

/// What the machine must know before it starts.
#[derive(Clone, Debug)]
pub struct MachineConfig {
    /// My session.
    pub me: SessionId,
    /// My static record.
    pub record: NodeRecord,
    /// All durations; already checked.
    pub timing: Timing,
    /// My mode.
    pub mode: Mode,
    /// Of kinds that have one of their own.
    pub kind_modes: BTreeMap<Kind, Mode>,
    /// Who decides in `quorum`.
    pub voters: Voters,
    /// How many other nodes get each checkpoint.
    pub replicas: usize,
    /// Whether any seed is configured.
    pub seeds: bool,
    /// How strictly the node starts and stops.
    pub rollout: RolloutRules,
    /// The sessions the data directory remembers.
    pub members: Vec<SessionId>,
    /// The data directory's record of the last stop.
    pub last_stop: StopRecord,
    /// What the data directory holds.
    pub boot: Vec<StoredRun>,
    /// The tombstones that the data directory holds, and their budget.
    pub archive: Archive,
    /// When the process before this one last showed on the disk that it lived, in unix milliseconds.
    pub alive_ms: Option<u64>,
    /// Whether checkpoints survive this process.
    pub durable: bool,
    /// Whether the store of the mode `external` answers for tasks that have ended or sleep.
    pub has_ledger: bool,
    /// The stage of this node's import into the ledger (Rule 43). The machine advances it.
    pub import: ImportStage,
    /// Whether a refused reconnect proves death (Rule 5).
    pub known_dead: bool,
    /// How many tasks of a kind this node takes at most; none where there is no limit.
    pub kind_limits: BTreeMap<Kind, usize>,
    /// Kinds whose tasks a draining node finishes itself if it can.
    pub finish_here: BTreeSet<Kind>,
    /// Bound on names known.
    pub max_names: usize,
    /// The fate of a task whose state cannot be found.
    pub on_lost_state: OnLostState,
    /// Where tasks go.
    pub strategy: Strategy,
    /// Whether, and how, tasks move to where there is less to do.
    pub rebalancing: Option<Rebalancing>,
}

impl MachineConfig {
    /// In which mode tasks of a kind run here.
    pub fn mode_of(&self, kind: &Kind) -> Mode {
        match self.configured_mode_of(kind) {
            Mode::External if self.import == ImportStage::Waiting => Mode::Available,
            mode => mode,
        }
    }

    /// Whether the ledger answers for the tasks in the mode `external`.
    pub const fn uses_ledger(&self) -> bool {
        self.has_ledger && !self.import.is_before_switch()
    }

    /// Whether a store has the runs of a kind, so that they need no node's memory or disk.
    pub(crate) fn is_in_store(&self, kind: &Kind) -> bool {
        self.mode_of(kind) == Mode::External && !self.import.is_before_switch()
    }

    /// The same as [`Self::mode_of`], once every node has the store.
    pub(crate) fn configured_mode_of(&self, kind: &Kind) -> Mode {
        self.kind_modes.get(kind).copied().unwrap_or(self.mode)
    }

    /// In which modes tasks can run here.
    pub fn modes(&self) -> BTreeSet<Mode> {
        // A node with a ledger has the queue and the inboxes only for an import.
        let is_for_import = |kind: &Kind| {
            self.has_ledger && kind.is_internal() && self.kind_modes.contains_key(kind)
        };
        let kinds = self.record.kinds.keys().filter(|kind| !is_for_import(kind));
        let modes: BTreeSet<Mode> = kinds.map(|kind| self.mode_of(kind)).collect();
        if modes.is_empty() { BTreeSet::from([self.mode]) } else { modes }
    }

    /// What a claim of a task of a kind promises.
    pub fn terms_of(&self, kind: &Kind) -> Terms {
        let (mode, timing) = (self.mode_of(kind), &self.timing);
        match mode.fences() {
            false => Terms { mode, ..Terms::available(timing.silence_floor) },
            true => Terms {
                mode,
                silence_floor: timing.silence_floor,
                fence_after: timing.fence_after,
                stop_grace: timing.stop_grace,
            },
        }
    }
}
