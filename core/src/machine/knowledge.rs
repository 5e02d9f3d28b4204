//! Records the claims and specs that this node learns from its peers, within the limit on names (Rule 26).

use super::task::Task;
use super::{Env, MAX_OTHER_SPECS};
use crate::claim::{Claim, Phase, Spec};
use crate::ids::{RunId, SessionId};
use crate::interface::Notice;
use crate::published::ClaimIndex;

#[derive(Clone, Debug, Default)]
pub(crate) struct KnownNames {
    /// Which session claims which names.
    pub claims: ClaimIndex,
    /// How many names have a claim, a checkpoint or an end record here. See [`super::MachineConfig::max_names`].
    pub name_count: usize,
    pub ended_count: usize,
    /// How many of this node's runs are withheld from gossip.
    pub quiet_count: usize,
    /// The number of all task records, including those that hold only an epoch, a spec or a command.
    pub record_count: usize,
    /// A warning was logged that a name was refused because of `max_names`.
    pub warned_of_limit: bool,
    /// A warning was logged that no node takes vacant tasks, because all are cordoned.
    pub warned_of_cordons: bool,
}

impl Task {
    /// Records another session's claim, whether it came by gossip or in a message.
    pub(crate) fn learn_claim(&mut self, env: &mut Env, claim: Claim) {
        if claim.session == env.config.me {
            return;
        }
        self.rare.askers.remove(&claim.session);
        self.merge_claim(env, claim);
    }

    /// Adds a claim to the record, within the limits. The silence of an unknown session counts from now (Rule 4).
    pub(crate) fn merge_claim(&mut self, env: &mut Env, claim: Claim) {
        let name = claim.name.clone();
        if self.absorb_late_gossip(env, &claim) || !self.admit_name(env) {
            return;
        }
        if !env.is_forgotten(&claim.session)
            && env.members.entry(&claim.session, env.now.at).is_none()
        {
            return;
        }
        self.observe_peer_step(env, &claim);
        if env.known.claims.merge(&mut self.claims, claim) {
            env.scheduler.dirty.insert(name);
        }
    }

    /// Whether the name is already known, or fits within `max_names`. Call this before storing anything about the name.
    /// The first refusal logs a warning.
    pub(crate) fn admit_name(&mut self, env: &mut Env) -> bool {
        let limit = env.config.max_names;
        let known = !self.claims.is_empty() || self.local.is_some();
        if known || env.has_name_capacity(env.known.name_count) {
            return true;
        }
        if !std::mem::replace(&mut env.known.warned_of_limit, true) {
            let or = match env.known.ended_count > env.exempt_name_count() {
                true => ", or shorten `retention` and `tombstone_retention`",
                false => "",
            };
            env.notify(Notice::Warning(format!(
                "this node knows {limit} task names, which is `max_names`, and refuses new \
                 names: raise the limit on every node{or}"
            )));
        }
        false
    }

    /// Removes a session's claim and the data that depends on it, such as the spec of a run that has withdrawn.
    pub(crate) fn drop_claim(&mut self, env: &mut Env, session: &SessionId) {
        let Some(dropped) = env.known.claims.remove(&mut self.claims, session) else { return };
        env.scheduler.dirty.insert(self.name.clone());
        self.expect_tombstone(env, &dropped);
        // Only an end record's publisher knows its true age, so drop the copy here when the expired claim is removed.
        let is_expired = dropped.output_expired && self.claims.is_empty();
        // Likewise drop an end that is in the store, in case its tombstone was lost. Otherwise this node would refuse
        // every takeover of a released claim, and its peers would ask forever.
        let is_retired = dropped.phase.is_terminal()
            && self.is_in_store(env)
            && self.active_local().is_none()
            && !self.claims.iter().any(|claim| claim.phase.is_terminal());
        if (is_expired || is_retired)
            && !env.is_void(&dropped)
            && self.end.as_deref().is_some_and(|end| end.claim.run == dropped.run)
        {
            self.drop_end(env);
            self.discard_run(env, dropped.run);
        }
        // Drop leftover checkpoints: a replica that missed the run's tombstone sees only that the claim is retracted.
        if self.claims.is_empty()
            && self.is_in_store(env)
            && self.found_on_disk.is_none()
            && self.end.is_none()
            && self.branches.remove(&dropped.run).is_some()
        {
            self.discard_run(env, dropped.run);
        }
        // Once the last claim of an ended run is removed, forget the run, as the nodes with its end record do.
        if dropped.phase.is_terminal() && !self.is_in_use() {
            return self.forget(env);
        }
        let run = dropped.run;
        let known = self.branches.contains_key(&run)
            || self.current_run() == Some(run)
            || self.claims.iter().any(|claim| claim.run == run);
        if dropped.phase != Phase::Superseded || known {
            return;
        }
        let others = &mut self.rare.other_specs;
        others.remove(&run);
        if self.spec.as_ref().is_some_and(|spec| spec.run == run) {
            self.spec = None;
            if let Some((_, spec)) = others.pop_last() {
                self.spec = Some(spec);
            }
        }
    }

    pub(crate) fn learn_spec(&mut self, env: &mut Env, spec: Spec) {
        let newer = match self.spec.as_ref() {
            Some(known) => spec.run > known.run,
            None => self.counts_as_name() || env.has_name_capacity(env.known.record_count),
        };
        if newer {
            env.scheduler.dirty.insert(spec.name.clone());
            self.set_spec(spec);
        } else if self.spec.as_ref().is_some_and(|known| known.run != spec.run) {
            self.keep_other_spec(spec);
        }
    }

    pub(crate) fn set_spec(&mut self, spec: Spec) {
        let run = spec.run;
        if let Some(old) = self.spec.replace(spec)
            && old.run != run
        {
            self.keep_other_spec(old);
        }
    }

    fn keep_other_spec(&mut self, spec: Spec) {
        let current = self.current_run();
        let others = &mut self.rare.other_specs;
        others.insert(spec.run, spec);
        if others.len() > MAX_OTHER_SPECS
            && let Some(least) = others.keys().copied().find(|run| Some(*run) != current)
        {
            others.remove(&least);
        }
    }

    /// The name's current run: the one claimed here, or else the highest with a settled claim, or else the owner's, or
    /// else one found on disk.
    pub(crate) fn current_run(&self) -> Option<RunId> {
        let mine = self.active_local();
        mine.map(|local| local.draft.run)
            .or_else(|| self.claims.established().map(|claim| claim.run))
            .or_else(|| self.claims.owner().map(|claim| claim.run))
            .or_else(|| self.found_run())
    }

    pub(crate) fn spec_of(&self, run: RunId) -> Option<&Spec> {
        let newest = self.spec.as_ref().filter(|spec| spec.run == run);
        newest.or_else(|| self.rare.other_specs.get(&run))
    }
}
