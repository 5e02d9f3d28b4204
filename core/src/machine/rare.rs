//! The facts about a task that are absent most of the time. Every node has a record of every
//! task, so these take memory only while one of them is set.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use litemap::LiteMap;

use super::conflict::PendingBranch;
use super::end::retire::RetireStage;
use super::run::deliver::ForwardedCheckpoint;
use super::run::keep::CheckpointId;
use crate::branch::{Header, Progress};
use crate::claim::{DesiredState, Spec};
use crate::ids::{RunId, SessionId};
use crate::time::Time;

/// Dereferences to [`RareFacts`], which are allocated on the first write.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Rare(Option<Box<RareFacts>>);

#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct RareFacts {
    /// The specs of older runs. One of them may still be the current run, if the newest run withdraws.
    pub other_specs: BTreeMap<RunId, Spec>,
    /// The last commands that peers have sent here, so that a repetition is recognised.
    pub answered_commands: Vec<DesiredState>,
    /// This node's gossip has a command for the name.
    pub publishes_command: bool,
    /// The checkpoints that are being written, each with the older ones that it replaces in the checkpoint store. A
    /// checkpoint counts as a copy only once it is stored (invariant C5).
    pub pending_writes: LiteMap<CheckpointId, Vec<Header>>,
    /// Peers that wait for a checkpoint to be read from the checkpoint store.
    pub pending_reads: BTreeSet<(CheckpointId, SessionId)>,
    /// Set while this node replaces the end record that it publishes by a tombstone (Rule 32).
    pub retiring: Option<RetireStage>,
    /// The last progress of a run whose end this node publishes, for the run's tombstone.
    pub last_progress: Option<Box<(RunId, Progress)>>,
    /// The runs stored here that another run has replaced, and when that happened (Rule 8).
    pub replaced_runs: LiteMap<RunId, Time>,
    /// The branch that this node must deliver to the winner of a conflict (Rule 21).
    pub pending_branch: Option<Box<PendingBranch>>,
    /// The checkpoint that this node passes on to peers while it drains (Rule 18).
    pub drain_copy: Option<Box<ForwardedCheckpoint>>,
    /// When to check whether the running task has other branches to reconcile (Rule 22).
    pub reconcile_at: Option<Time>,
    /// The writers of the branches that were reconciled here. They are notified once a replica has the result.
    pub reconciled_writers: Option<BTreeSet<SessionId>>,
    /// Since when the record has been unused. An unused record is eventually dropped.
    pub unused_since: Option<Time>,
    /// The sessions that have asked to claim the name. Each stays until its claim arrives or it is gone (Rule 13).
    pub askers: BTreeSet<SessionId>,
    /// A run that this build could not read, with the version of the run's command at that time.
    pub unreadable_run: Option<Box<(RunId, u64)>>,
    /// Set after this node's claim lost to another node: the earliest time for another attempt at a takeover.
    pub claim_again_at: Option<Time>,
    /// When this node first saw that the task was released, if no node has claimed it since.
    pub free_since: Option<Time>,
}

impl RareFacts {
    const fn new() -> Self {
        Self {
            other_specs: BTreeMap::new(),
            answered_commands: Vec::new(),
            publishes_command: false,
            pending_writes: LiteMap::new(),
            pending_reads: BTreeSet::new(),
            retiring: None,
            last_progress: None,
            replaced_runs: LiteMap::new(),
            pending_branch: None,
            drain_copy: None,
            reconcile_at: None,
            reconciled_writers: None,
            unused_since: None,
            askers: BTreeSet::new(),
            unreadable_run: None,
            claim_again_at: None,
            free_since: None,
        }
    }

    fn is_empty(&self) -> bool {
        let Self {
            other_specs,
            answered_commands,
            publishes_command,
            pending_writes: writing,
            pending_reads,
            retiring,
            last_progress,
            replaced_runs: outdated,
            pending_branch,
            drain_copy,
            reconcile_at,
            reconciled_writers,
            unused_since,
            askers,
            unreadable_run,
            claim_again_at,
            free_since,
        } = self;
        other_specs.is_empty()
            && answered_commands.is_empty()
            && !publishes_command
            && writing.is_empty()
            && pending_reads.is_empty()
            && retiring.is_none()
            && last_progress.is_none()
            && outdated.is_empty()
            && pending_branch.is_none()
            && drain_copy.is_none()
            && reconcile_at.is_none()
            && reconciled_writers.is_none()
            && unused_since.is_none()
            && askers.is_empty()
            && unreadable_run.is_none()
            && claim_again_at.is_none()
            && free_since.is_none()
    }
}

impl Rare {
    pub(crate) fn shrink(&mut self) {
        self.0.take_if(|facts| facts.is_empty());
    }
}

impl Deref for Rare {
    type Target = RareFacts;

    fn deref(&self) -> &RareFacts {
        static NONE: RareFacts = RareFacts::new();
        self.0.as_deref().unwrap_or(&NONE)
    }
}

impl DerefMut for Rare {
    fn deref_mut(&mut self) -> &mut RareFacts {
        self.0.get_or_insert_with(|| Box::new(RareFacts::new()))
    }
}
