//! Imports a running cluster into the store: finds the runs that still need a row there, and advances
//! the import's stage (Rule 43).

use std::time::Duration;

use bytes::Bytes;

use super::Machine;
use super::activity::{Activity, StopReason};
use super::env::Env;
use super::local::Local;
use super::task::Task;
use crate::archive::{BUCKETS, Tombstone};
use crate::branch::Header;
use crate::claim::{Claim, DesiredState, Phase, RunCommand, Spec};
use crate::ids::{Kind, Name, NodeId};
use crate::import::ImportStage;
use crate::interface::{Action, Stop};
use crate::members::Peer;
use crate::mode::Mode;
use crate::record::NodeState;
use crate::time::Time;

const BUCKETS_PER_SEARCH: u32 = 512;

/// This node's progress within the import's current stage, [`MachineConfig::import`](super::MachineConfig::import).
#[derive(Clone, Debug, Default)]
pub(crate) struct Import {
    /// The amount of work that remains in this stage. `None` before the first report.
    work_left: Option<u32>,
    stage_began_at: Time,
    /// A peer had switched to the store before this stage began, so the cluster does not wait for this node.
    is_catching_up: bool,
    /// This node has had no work left at some moment in this stage.
    was_done: bool,
    /// Since when all nodes have been done with this stage.
    complete_since: Option<Time>,
    /// One of this node's claims may lack a row. While false, the stage `Done` skips its scan of all tasks.
    may_lack_rows: bool,
}

/// A run that is not running, and that the import must write to the store.
#[derive(Clone, Debug)]
pub struct ImportedRun {
    /// This node's claim, or for a retired run the claim rebuilt from its tombstone.
    pub claim: Claim,
    pub spec: Spec,
    /// The newest checkpoint of a run that has not ended.
    pub latest: Option<Header>,
    /// The output or the last state, if a tombstone has it.
    pub output: Option<Bytes>,
    /// The time since the run ended. For a run that has not ended, the total length of its pauses.
    pub elapsed: Duration,
}

impl From<Tombstone> for ImportedRun {
    fn from(tombstone: Tombstone) -> Self {
        let (claim, spec) = (tombstone.claim(), tombstone.spec());
        let output = tombstone.body.and_then(|body| body.output);
        Self { claim, spec, latest: None, output, elapsed: tombstone.age }
    }
}

/// The work that remains for this node in its stage of an import.
#[derive(Clone, Debug, Default)]
pub struct ImportWork {
    pub runs: Vec<ImportedRun>,
    /// The number of tasks that the stage still waits for, including `runs`.
    pub tasks_left: usize,
    /// For how many of the tasks in `ImportWork::tasks_left` this node must write a row.
    pub rows_to_write: usize,
    pub example_task: Option<Name>,
}

impl Env {
    /// Whether this node writes rows for the runs of a kind. For a kind that it does not register, it cannot
    /// know the mode, and assumes its default mode only during an import.
    fn imports_kind(&self, kind: &Kind) -> bool {
        let config = &self.config;
        config.import >= ImportStage::Claiming
            && config.mode_of(kind) == Mode::External
            && (config.import.is_importing() || config.record.kinds.contains_key(kind))
    }

    /// The peers without a store that share tasks with this node. A silent peer counts until it is forgotten,
    /// because it may only be partitioned.
    fn peers_without_store(&self) -> impl Iterator<Item = &NodeId> {
        let config = &self.config;
        let is_external = |kind| config.configured_mode_of(kind) == Mode::External;
        let is_shared = move |kind| match config.record.kinds.is_empty() {
            true => is_external(kind),
            false => config.record.kinds.contains_key(kind) && is_external(kind),
        };
        let shares = move |kind| {
            is_shared(kind)
                || (Kind::as_str(kind) == crate::queue::KIND && config.mode == Mode::External)
        };
        let peers = self.members.iter().filter(move |&(_, peer)| {
            peer.load.import == ImportStage::NoStore
                && (is_member(peer) || (peer.was_met() && !peer.is_surely_gone()))
                && peer.record.iter().flat_map(|record| record.kinds.keys()).any(shares)
        });
        peers.map(|(session, _)| &session.node)
    }

    fn stage_has_time_left(&self) -> bool {
        self.now.at.since(self.import.stage_began_at) < self.config.timing.silence_floor * 2
    }

    fn has_peer_past_stage(&self, stage: ImportStage) -> bool {
        self.members.iter().any(|(_, peer)| is_member(peer) && peer.load.import > stage)
    }

    /// The amount of remaining work that this node publishes. It is never 0 before the stage's first report.
    pub(crate) fn import_left(&self) -> u32 {
        if self.config.import.is_importing() { self.import.work_left.unwrap_or(1) } else { 0 }
    }
}

fn is_member(peer: &Peer) -> bool {
    peer.gone.is_none() && peer.state != NodeState::Leaving
}

impl Task {
    /// Sets a stopped task's claim to the mode `available` if its run has no row, because `external` tells
    /// peers that the row exists. Call this before the claim is published.
    pub(crate) fn mark_if_without_row(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref_mut().filter(|it| env.imports_kind(&it.spec.kind))
        else {
            return;
        };
        let came_without_row = || {
            let others = self.claims.iter().filter(|it| it.session != env.config.me);
            let last = others.filter(|it| it.run == local.draft.run).max_by_key(|it| it.epoch);
            local.loop_state.start_epoch.is_none()
                && last.is_some_and(|it| it.terms.mode != Mode::External)
        };
        let has_written_end = local.loop_state.start_epoch.is_some()
            && matches!(local.phase(), Phase::Finished | Phase::Failed);
        if (local.phase().is_suspended() || local.phase().is_terminal())
            && !local.is_imported
            && !has_written_end
            && (env.config.import.is_before_switch() || came_without_row())
        {
            local.draft.terms.mode = Mode::Available;
        }
        env.import.may_lack_rows |= local.draft.terms.mode != Mode::External;
    }

    fn local_without_row(&self, env: &Env) -> Option<&Local> {
        self.local.as_deref().filter(|local| {
            local.draft.terms.mode != Mode::External
                && env.imports_kind(&local.spec.kind)
                && (local.phase().holds_name()
                    || local.phase().is_terminal() && !local.draft.output_expired)
        })
    }

    /// Whether the import's stage must wait for this task, because no owner is ready to write its row yet.
    fn delays_import_stage(&self, env: &Env) -> bool {
        let stage = env.config.import;
        // If the stage times out, the run gets its row later, once it has an owner.
        let has_time = env.stage_has_time_left();
        let is_awaited = match stage {
            _ if env.import.is_catching_up && stage.is_before_switch() => {
                has_time && self.found_on_disk.is_some()
            }
            ImportStage::Claiming => true,
            // Users' calls are blocked during this stage, so the wait is limited.
            ImportStage::Copying => has_time,
            // Only the inboxes and forwarders are left, which have no rows themselves.
            ImportStage::Finishing => self.spec.as_ref().is_some_and(|it| it.kind.is_internal()),
            _ => false,
        };
        let is_published = |it: &Claim| it.phase.is_terminal() && !env.is_void(it);
        let is_stopping =
            |it: &DesiredState| it.command != RunCommand::Run && !it.command.is_undo();
        is_awaited
            && match self.claims.owner() {
                None => {
                    self.found_on_disk.is_some()
                        || (has_time
                            && self.end.as_deref().is_some_and(|it| !it.claim.output_expired))
                }
                Some(owner) => match &owner.phase {
                    Phase::Superseded => false,
                    phase if phase.is_terminal() => {
                        has_time && !owner.output_expired && !self.claims.iter().any(is_published)
                    }
                    _ if env.is_void(owner) || owner.state_lost => true,
                    // Until a later stage blocks users' calls, some task is always starting or stopping.
                    _ if stage == ImportStage::Claiming => false,
                    // Wait for a paused or cancelled task to stop, because only then does its row show that command.
                    Phase::Running => self.command_of(owner.run).is_some_and(is_stopping),
                    phase => !phase.is_suspended(),
                },
            }
    }

    fn run_to_import(&self, env: &Env, local: &Local) -> Option<ImportedRun> {
        let elapsed = match self.published_end_at() {
            Some(at) => env.now.at.since(at),
            None if local.is_kept_unoffered() && local.phase().is_suspended() => {
                let pauses = self.command_of(local.draft.run).map(|it| it.pauses);
                let pauses =
                    pauses.unwrap_or_default().after_command(RunCommand::Run, env.now.wall_ms);
                Duration::from_millis(pauses.ended_total_ms)
            }
            None => return None,
        };
        let latest = local.latest.as_deref().filter(|_| !local.is_closed()).cloned();
        let (claim, spec) = (local.claim(), local.spec.clone());
        Some(ImportedRun { claim, spec, latest, output: None, elapsed })
    }

    pub(crate) fn on_imported(&mut self, env: &mut Env, claim: &Claim) {
        let is_same =
            |it: Claim| (it.run, it.epoch, &it.phase) == (claim.run, claim.epoch, &claim.phase);
        if let Some(local) = self.local.as_deref_mut().filter(|local| is_same(local.claim())) {
            (local.is_imported, local.draft.terms.mode) = (true, Mode::External);
            self.rare.retiring = None;
            self.publish(env);
        }
        let archived = env.tombstone(&self.name).filter(|it| !it.in_store && is_same(it.claim()));
        if let Some(mut tombstone) = archived {
            (tombstone.in_store, tombstone.pinned) = (true, false);
            if let Some(body) = &mut tombstone.body {
                (body.output, body.record, body.args) = (None, None, Bytes::new());
            }
            env.archive(&tombstone);
            env.announce_retired(tombstone);
        }
    }
}

/// The first stage in which a run in this phase gets its row. Cancelled runs come last, because the store passes their
/// cancel on to their children.
const fn import_stage_of(phase: &Phase) -> ImportStage {
    match phase {
        Phase::Paused | Phase::Parked { .. } | Phase::Quarantined => ImportStage::Copying,
        Phase::Failed | Phase::Finished => ImportStage::Copying,
        Phase::Cancelled => ImportStage::Finishing,
        _ => ImportStage::Claiming,
    }
}

impl Machine {
    pub fn peers_without_store(&self) -> Vec<NodeId> {
        self.env.peers_without_store().cloned().collect()
    }

    /// Finds up to `limit` of this node's runs whose rows are due.
    pub fn import_work(&self, limit: usize) -> ImportWork {
        let (env, mut work) = (&self.env, ImportWork::default());
        let stage = env.config.import;
        match stage {
            ImportStage::Claiming | ImportStage::Copying | ImportStage::Finishing => {}
            ImportStage::Done if env.import.may_lack_rows => {}
            _ => return work,
        }
        for task in self.tasks.iter() {
            let due = task
                .local_without_row(env)
                .filter(|it| import_stage_of(it.phase()) <= stage && !it.draft.state_lost);
            work.rows_to_write += usize::from(due.is_some());
            if due.is_some() || task.delays_import_stage(env) {
                work.tasks_left += 1;
                work.example_task.get_or_insert_with(|| task.name.clone());
            }
            let due = due.filter(|_| work.runs.len() < limit);
            work.runs.extend(due.and_then(|local| task.run_to_import(env, local)));
        }
        work
    }

    /// Adds archived runs to `work`, until it has about `limit` runs. The search continues at `bucket`.
    pub fn add_archived_work(&self, work: &mut ImportWork, bucket: &mut u32, limit: usize) {
        let (env, archives) = (&self.env, self.archives().read());
        let phases = match env.config.import {
            // Import failed runs while calls are blocked, or a late write could overwrite a retry.
            ImportStage::Copying => &[Phase::Failed][..],
            // A peer without a store would forget the runs.
            ImportStage::Done if env.peers_without_store().next().is_some() => return,
            ImportStage::Finishing | ImportStage::Done => {
                &[Phase::Failed, Phase::Finished, Phase::Cancelled]
            }
            _ => return,
        };
        let is_left_to_peers = |kind: &Kind| {
            let peers = env.members.iter().filter(|(_, peer)| is_member(peer));
            !env.config.record.kinds.contains_key(kind)
                && peers.flat_map(|(_, peer)| &peer.record).any(|it| it.kinds.contains_key(kind))
        };
        let mut due = Vec::from_iter(archives.replicated.counts());
        due.retain(|(kind, phase, _)| {
            phases.contains(phase) && env.imports_kind(kind) && !is_left_to_peers(kind)
        });
        let count = due.iter().map(|(.., count)| count).sum::<usize>();
        (work.tasks_left, work.rows_to_write) =
            (work.tasks_left + count, work.rows_to_write + count);
        if due.iter().any(|(_, phase, _)| *phase != Phase::Cancelled) {
            due.retain(|(_, phase, _)| *phase != Phase::Cancelled);
        }
        let is_due = |it: &Tombstone| {
            !it.is_expired()
                && due.iter().any(|(kind, phase, _)| (*kind, phase) == (&it.kind, &it.phase))
        };
        for _ in 0..BUCKETS_PER_SEARCH {
            if due.is_empty() || work.runs.len() >= limit {
                return;
            }
            let next = archives.replicated.next_bucket(*bucket);
            if next == BUCKETS {
                return *bucket = 0;
            }
            *bucket = next + 1;
            work.runs.extend(
                archives.replicated.read_buckets(next..next + 1).filter(is_due).map(Into::into),
            );
        }
    }

    pub fn archived_to_import(&self, name: &Name) -> Option<ImportedRun> {
        let is_due =
            |it: &Tombstone| !it.in_store && !it.is_expired() && self.env.imports_kind(&it.kind);
        self.env.tombstone(name).filter(is_due).map(Into::into)
    }

    /// The children of a run that could still have work to undo.
    pub fn open_children(&self, of: &Spec) -> Vec<Spec> {
        let children = self.env.children_of(of).filter_map(|name| self.tasks.get(name));
        let open = children.filter(|it| {
            match it.claims.owner().or(it.end.as_deref().map(|it| &it.claim)) {
                Some(claim) => {
                    !claim.output_expired
                        && !matches!(claim.phase, Phase::Finished | Phase::Cancelled)
                }
                None => it.found_on_disk.is_some(),
            }
        });
        open.filter_map(|it| it.spec.clone()).filter(|it| self.env.imports_kind(&it.kind)).collect()
    }

    /// Chooses the import stage of this node, which has just joined, from the stages of its peers.
    pub(crate) fn join_import(&mut self) {
        let peers = self.env.members.iter().filter(|(_, peer)| is_member(peer));
        let peers = Vec::from_iter(peers.map(|(_, peer)| peer.load.import));
        let must_wait = self.env.peers_without_store().next().is_some();
        if self.env.config.import > ImportStage::NoStore {
            self.enter_stage(self.env.config.import.after_joining(&peers, must_wait));
        }
    }

    /// Handles the node's report of its remaining work, and enters the next stage once all nodes are done.
    pub(crate) fn on_import_progress(&mut self, left: usize) {
        let (stage, now) = (self.env.config.import, self.env.now.at);
        if self.env.status.state == NodeState::Joining {
            return;
        }
        self.env.import.may_lack_rows = left > 0;
        if left > 0 {
            self.restart_without_rows();
        }
        let env = &mut self.env;
        let awaited = match stage {
            ImportStage::Waiting => env.peers_without_store().count(),
            // The disks of absent nodes may have runs that no other node knows (Rule 14).
            _ if stage.is_before_switch() => env.awaited_nodes().len(),
            _ => 0,
        };
        env.import.work_left = Some(u32::try_from(left + awaited).unwrap_or(u32::MAX));
        env.import.was_done |= left + awaited == 0;
        let is_behind = |peer: &Peer| {
            is_member(peer) && stage.waits_for(peer.load.import, peer.load.import_left)
        };
        let is_complete =
            left + awaited == 0 && !env.members.iter().any(|(_, peer)| is_behind(peer));
        env.import.complete_since = is_complete.then(|| env.import.complete_since.unwrap_or(now));
        // Wait one gossip interval, because a task may have moved to a peer since that peer's report.
        let has_lasted = env
            .import
            .complete_since
            .is_some_and(|since| now.since(since) >= env.config.timing.gossip_interval);
        let advances = match stage {
            ImportStage::Waiting | ImportStage::Finishing => has_lasted,
            _ if !stage.is_importing() => false,
            _ if env.import.is_catching_up => is_complete,
            // A draining node waits, or the tasks that it has released would get no rows before the switch to the
            // store.
            _ if env.drain.is_some() && !env.has_peer_past_stage(stage) => false,
            // Follow a peer that has seen this stage complete, or new work could block users' calls here forever.
            _ => has_lasted || (env.import.was_done && env.has_peer_past_stage(stage)),
        };
        if advances {
            self.enter_stage(stage.next());
        }
    }

    /// Restarts each loop that began without a row. It does so by a handover without a target, which interrupts no step
    /// and serves the open calls first.
    fn restart_without_rows(&mut self) {
        let is_due = |task: &&Task| {
            task.local_without_row(&self.env)
                .is_some_and(|it| matches!(it.activity, Activity::Running) && it.handover.is_none())
        };
        let tasks = self.tasks.iter().filter(is_due).filter(|_| self.env.drain.is_none());
        for name in Vec::from_iter(tasks.map(|task| task.name.clone())) {
            self.update(&name, |task, _| {
                task.edit_local(|it| it.activity = Activity::Stopping(StopReason::Transfer));
            });
            self.env.push(Action::Stop { name, how: Stop::WhenSlotFree });
        }
    }

    fn enter_stage(&mut self, stage: ImportStage) {
        let env = &mut self.env;
        env.config.import = stage;
        let is_late = env.has_peer_past_stage(stage.max(ImportStage::Copying));
        env.import = Import {
            is_catching_up: is_late,
            stage_began_at: env.now.at,
            may_lack_rows: true,
            ..Import::default()
        };
        env.push(Action::ImportStage(stage));
        if stage == ImportStage::Finishing {
            // The imported ends can retire now.
            env.scheduler.deferred.extend(env.known.claims.names_of(&env.config.me));
        }
    }
}
