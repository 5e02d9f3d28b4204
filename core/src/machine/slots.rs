//! Decides whether a node has a free slot for a task (`max_running`, Rule 29). A sleeping task takes no slot.

use std::collections::{BTreeMap, BTreeSet};

use super::local::Local;
use super::own_claims::SlotUse;
use super::task::Task;
use super::{Env, Machine};
use crate::branch::{Header, Wait};
use crate::claim::Spec;
use crate::ids::{Kind, RunId};
use crate::lease::Epoch;
use crate::members::Peer;
use crate::record::Load;

impl Task {
    /// Whether a run spends most of its time waiting, according to its claim or to a local checkpoint.
    pub(crate) fn mostly_waits(&self, run: RunId) -> bool {
        let top = self.claims.highest_of(run);
        let is_long = |header: &Header| header.wait.is_some_and(Wait::is_long);
        !top.is_some_and(|top| top.phase.is_terminal())
            && (top.is_some_and(|top| top.mostly_waits) || self.checkpoints(run).any(is_long))
    }

    /// Whether a node needs a free slot to accept the task. A task that mostly waits gets its slot when it wakes.
    pub(crate) fn needs_slot(&self, spec: &Spec) -> bool {
        spec.needs_slot() && !self.mostly_waits(spec.run)
    }

    pub(crate) fn is_full_here(&self, env: &Env, spec: &Spec) -> bool {
        let is_new = self.claims.is_empty() && !env.config.is_in_store(&spec.kind);
        env.health.blocked_by.is_some()
            || (is_new && env.free_names_for(&spec.kind) == 0)
            || (env.free_slots() == 0 || env.free_slots_of(&spec.kind) == 0)
                && self.needs_slot(spec)
    }

    pub(crate) fn is_peer_full(&self, peer: &Peer, spec: &Spec) -> bool {
        let is_blocked = spec.needs_slot() && !peer.blocking.is_empty();
        peer.load.full && (is_blocked || self.needs_slot(spec))
    }

    pub(crate) fn on_mostly_waiting(&mut self, env: &mut Env, epoch: Epoch, waits: bool) {
        let Some(local) = self.local.as_deref_mut().filter(|local| local.is_loop_epoch(epoch))
        else {
            return;
        };
        local.draft.mostly_waits = waits;
        if self.claims.get(&env.config.me).is_some_and(|published| published.mostly_waits != waits)
        {
            self.publish(env);
        }
    }
}

impl Local {
    pub(crate) fn slot_use(&self) -> SlotUse {
        match () {
            () if !self.spec.needs_slot() || self.phase().is_suspended() => SlotUse::Uncounted,
            // Once the task has a loop, the idle counts say whether it holds a slot.
            () if self.draft.mostly_waits && !self.runs() => SlotUse::LoadOnly,
            () => SlotUse::TakesSlot,
        }
    }
}

impl Env {
    pub(crate) fn on_idle_counts(&mut self, idle: BTreeMap<Kind, usize>) {
        let reached = self.limits_reached();
        self.own_claims.held.set_idle_counts(idle);
        if self.limits_reached() < reached {
            self.scheduler.dirty.append(&mut self.scheduler.waiting_for_slot);
        }
    }

    pub(crate) fn on_saturated_kinds(&mut self, kinds: BTreeSet<Kind>) {
        if !self.own_claims.held.saturated.is_subset(&kinds) {
            self.scheduler.dirty.append(&mut self.scheduler.waiting_for_slot);
        }
        self.own_claims.held.saturated = kinds;
    }

    pub(crate) fn load_now(&self) -> Load {
        let running = u32::try_from(self.own_claims.held.running_count()).unwrap_or(u32::MAX);
        let full = self.health.blocked_by.is_some() || self.free_slots() == 0;
        let (import, import_left) = (self.config.import, self.import_left());
        Load { running, full, import, import_left, check: self.boot.check }
    }

    pub(crate) fn free_slots(&self) -> usize {
        (self.config.record.max_running as usize).saturating_sub(self.own_claims.held.busy_count())
    }

    /// The free slots under the kind's own limit, ignoring `max_running`.
    pub(crate) fn free_slots_of(&self, kind: &Kind) -> usize {
        if self.own_claims.held.saturated.contains(kind) {
            return 0;
        }
        let limit = self.config.kind_limits.get(kind);
        limit.map_or(usize::MAX, |limit| limit.saturating_sub(self.own_claims.held.busy_of(kind)))
    }

    /// How many more actors may start, before they would use up the names that other tasks need (Rule 50).
    pub(crate) fn free_names_for_actors(&self) -> usize {
        let names = self.known.name_count - self.exempt_name_count();
        crate::actors::max_names_for_actors(self.config.max_names).saturating_sub(names)
    }

    pub(crate) fn free_names_for(&self, kind: &Kind) -> usize {
        if self.config.actor_kinds.contains(kind) {
            self.free_names_for_actors()
        } else {
            usize::MAX
        }
    }

    fn limits_reached(&self) -> usize {
        let kinds = self.config.kind_limits.keys().filter(|kind| self.free_slots_of(kind) == 0);
        kinds.count() + usize::from(self.free_slots() == 0)
    }
}

impl Machine {
    /// How many limits on running tasks are reached, counting `max_running` and each kind's limit.
    pub fn limits_reached(&self) -> usize {
        self.env.limits_reached()
    }

    pub const fn saturated_kinds(&self) -> &BTreeSet<Kind> {
        &self.env.own_claims.held.saturated
    }

    pub const fn idle_counts(&self) -> &BTreeMap<Kind, usize> {
        self.env.own_claims.held.idle_counts()
    }
}
