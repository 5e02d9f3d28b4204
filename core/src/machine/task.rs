//! The record of one task. The rules about a task read only this record and [`Env`].
//!
//! The votes that this node has granted are kept in `Voter` instead, because their names may have no record here.

use litemap::LiteMap;

use super::Env;
use super::begin::found::FoundRun;
use super::begin::start::WaitingCalls;
use super::end::outputs::End;
use super::end::retire::EndAccounting;
use super::local::Local;
use super::publish::ClaimKey;
use super::quarantine::Blame;
use super::rare::Rare;
use crate::branch::{Branches, Header, Position};
use crate::claim::{Claim, DesiredState, Spec};
use crate::claims::Claims;
use crate::ids::{Name, RunId};
use crate::planted::{Bug, planted};

/// Everything that this node knows about one task name, whichever node runs the task.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Task {
    pub name: Name,
    /// All sessions' claims, this node's included.
    pub claims: Claims,
    /// This node's own claim and state, if it has claimed the task. It remains for a while after the claim is closed.
    pub local: Option<Box<Local>>,
    /// The spec of the newest run.
    pub spec: Option<Spec>,
    /// The latest command from a user, such as a pause.
    pub command: Option<Box<DesiredState>>,
    /// The checkpoints that this node stores for each run, as its owner or as a replica.
    pub branches: LiteMap<RunId, Branches>,
    /// A run that was found on a disk after a restart, and that no node has claimed yet (Rule 14).
    pub found_on_disk: Option<Box<FoundRun>>,
    pub calls: Option<Box<WaitingCalls>>,
    pub blame: Blame,
    /// This node's copy of the end record, if a run has ended.
    pub end: Option<Box<End>>,
    /// The run was retired while a stale copy was active here. Its data is deleted once that copy has stopped.
    pub purge_when_stopped: bool,
    pub end_accounting: EndAccounting,
    /// The task needs a takeover, but this build does not support its last owner's mode. A warning was logged.
    pub has_unsupported_mode: bool,
    /// The owner's claim that was last reported to the registry, which answers lookups.
    pub reported_owner: Option<ClaimKey>,
    pub rare: Rare,
}

impl Task {
    pub(crate) fn new(name: Name) -> Self {
        Self {
            name,
            claims: Claims::default(),
            local: None,
            spec: None,
            command: None,
            branches: LiteMap::new(),
            found_on_disk: None,
            calls: None,
            blame: Blame::default(),
            end: None,
            purge_when_stopped: false,
            end_accounting: EndAccounting::default(),
            has_unsupported_mode: false,
            reported_owner: None,
            rare: Rare::default(),
        }
    }

    /// This node's own claim and state, unless that claim is closed.
    pub(crate) fn active_local(&self) -> Option<&Local> {
        self.local.as_deref().filter(|local| !local.is_closed())
    }

    pub(crate) fn edit_local(&mut self, change: impl FnOnce(&mut Local)) {
        if let Some(local) = &mut self.local {
            change(local);
        }
    }

    pub(crate) fn best_position(&self, run: RunId) -> Option<Position> {
        self.branches.get(&run)?.best().map(|header| header.position)
    }

    pub(crate) fn checkpoints(&self, run: RunId) -> impl Iterator<Item = &Header> {
        self.branches.get(&run).into_iter().flat_map(Branches::iter)
    }

    pub(crate) fn has_checkpoint(&self, header: &Header) -> bool {
        self.checkpoints(header.run).any(|held| held == header)
    }

    pub(crate) fn best_state_version(&self, run: RunId) -> Option<u32> {
        Some(self.branches.get(&run)?.best()?.state_version)
    }

    /// Whether the name counts against [`super::MachineConfig::max_names`].
    pub(crate) fn counts_as_name(&self) -> bool {
        !self.claims.is_empty() || self.has_copies()
    }

    /// Whether the task has a claim, or data on this node. An unused record has at most an epoch, a spec and a command.
    pub(crate) fn is_in_use(&self) -> bool {
        self.counts_as_name() || self.local.is_some() || self.found_on_disk.is_some()
    }

    /// Whether this node has a checkpoint or an end record of the task, on which peers may rely.
    pub(crate) fn has_copies(&self) -> bool {
        !self.branches.is_empty() || self.end.is_some()
    }

    pub(crate) fn check_invariants(&self, env: &Env) -> Result<(), &'static str> {
        let (local, published) = (self.local.as_deref(), self.claims.get(&env.config.me));
        let key_of_claim =
            |claim: &Claim| (claim.number, claim.version, claim.epoch, claim.phase.clone());
        let key_of_local = |local: &Local| {
            (local.draft.number, local.draft.version, local.draft.epoch, local.phase().clone())
        };
        let is_seen = |epoch| self.claims.highest_epoch() >= Some(epoch);
        let is_consistent = |run: &RunId, header: &Header| {
            header.name == self.name && header.run == *run && is_seen(header.position.epoch)
        };
        let invariants = [
            (
                self.claims.iter().all(|claim| claim.name == self.name && is_seen(claim.epoch)),
                "a claim is of another name, or above the highest epoch",
            ),
            (
                self.branches
                    .iter()
                    .all(|(run, held)| held.iter().all(|header| is_consistent(run, header))),
                "a checkpoint is of another run, or above the highest epoch",
            ),
            (
                // The planted bug must get past this check, so that the simulations can detect it.
                local.map(key_of_local) == published.map(key_of_claim)
                    || planted(Bug::TransferredIgnored),
                "this node's claim is not the one that it has published",
            ),
            (self.end.iter().all(|end| end.claim.phase.is_terminal()), "its end is none"),
            (!self.is_ending() || self.end.is_some(), "it ends without an end"),
            (
                self.found_on_disk.is_some() == env.scheduler.found_on_disk.contains(&self.name),
                "a run that was found is not scheduled",
            ),
        ];
        match invariants.into_iter().find(|(holds, _)| !holds) {
            Some((_, broken)) => Err(broken),
            None => local.map_or(Ok(()), Local::check_invariants),
        }
    }

    /// Frees empty collections. They would keep their capacity, and every node has a record of every task.
    pub(crate) fn shrink(&mut self) {
        self.calls.take_if(|calls| calls.is_empty());
        self.rare.shrink();
    }

    pub(crate) fn is_blank(&self) -> bool {
        !self.is_in_use()
            && self.claims.highest_epoch().is_none()
            && self.spec.is_none()
            && self.rare.other_specs.is_empty()
            && self.command.is_none()
            && self.rare.pending_writes.is_empty()
            && self.rare.pending_reads.is_empty()
            && self.calls.is_none()
            && self.rare.pending_branch.is_none()
            && self.rare.askers.is_empty()
            && self.rare.unreadable_run.is_none()
            && self.reported_owner.is_none()
    }
}
