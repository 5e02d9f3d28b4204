//! What is known of names: other sessions' claims, and specs, within bounds (Rule 26).

use super::task::Task;
use super::{Env, MAX_OTHER_SPECS};
use crate::claim::{Claim, Phase, Spec};
use crate::ids::{RunId, SessionId};
use crate::io::Notice;
use crate::published::Published;

/// See the module.
#[derive(Clone, Debug, Default)]
pub(crate) struct Known {
    /// Which session claims which names.
    pub claims: Published,
    /// How many names count as known, against [`super::MachineConfig::max_names`].
    pub names: usize,
    /// How many of those have ended.
    pub ended: usize,
    /// Also those of which only the past is known.
    pub remembered: usize,
    /// One was refused for want of room, and a person was told.
    pub crowded: bool,
    /// Nobody takes what is free, and a person was told.
    pub unclaimed: bool,
}

impl Task {
    /// Takes another session's claim in, however it came.
    pub(crate) fn learn_claim(&mut self, env: &mut Env, claim: Claim) {
        if claim.session == env.config.me {
            return;
        }
        self.rare.askers.remove(&claim.session);
        self.merge(env, claim);
    }

    /// Adds a claim to the view, within bounds. A session first heard of this way is silent from
    /// now on (Rule 4).
    pub(crate) fn merge(&mut self, env: &mut Env, claim: Claim) {
        let name = claim.name.clone();
        if self.is_echo(env, &claim) || !self.admits(env) {
            return;
        }
        if !env.is_buried(&claim.session) && env.members.entry(&claim.session, env.now.at).is_none()
        {
            return;
        }
        self.note_claim(env, &claim);
        if env.known.claims.merge(&mut self.claims, claim) {
            env.agenda.dirty.insert(name);
        }
    }

    /// Whether a name is known, or one more can be: checked before anything of it is kept. When there
    /// is no room a person is told, once.
    pub(crate) fn admits(&mut self, env: &mut Env) -> bool {
        let limit = env.config.max_names;
        let known = !self.claims.is_empty() || self.local.is_some();
        if known || env.has_room_beside(env.known.names) {
            return true;
        }
        if !std::mem::replace(&mut env.known.crowded, true) {
            let or = match env.known.ended > env.uncounted_names() {
                true => ", or shorten `retention` and `tombstone_retention`",
                false => "",
            };
            env.tell(Notice::Warning(format!(
                "this node knows {limit} task names, which is `max_names`, and refuses new \
                 names: raise the limit on every node{or}"
            )));
        }
        false
    }

    /// Drops a session's claim. What stepped back was nobody's, and once nobody speaks of it a call must not join it.
    pub(crate) fn drop_claim(&mut self, env: &mut Env, session: &SessionId) {
        let Some(dropped) = env.known.claims.remove(&mut self.claims, session) else { return };
        env.agenda.dirty.insert(self.name.clone());
        self.expect_tombstone(env, &dropped);
        // Whoever publishes an end knows how old it is: who heard of it late forgets it with that one.
        let is_expired = dropped.expired && self.claims.is_empty();
        // The same holds for an end of the ledger whose tombstone was lost on its way. With that end,
        // this node would refuse every takeover of a released claim, and its peers would ask for ever.
        let is_retired = dropped.phase.is_terminal()
            && self.is_in_ledger(env)
            && self.mine().is_none()
            && !self.claims.iter().any(|claim| claim.phase.is_terminal());
        if (is_expired || is_retired)
            && !env.is_void(&dropped)
            && self.end.as_deref().is_some_and(|end| end.claim.run == dropped.run)
        {
            self.drop_end(env);
            self.discard(env, dropped.run);
        }
        // A replica that a partition has kept from the tombstone sees only the retraction.
        if self.claims.is_empty()
            && self.is_in_ledger(env)
            && self.found.is_none()
            && self.end.is_none()
            && self.held.remove(&dropped.run).is_some()
        {
            self.discard(env, dropped.run);
        }
        // With the last record of an end goes all that is known of its run, as where the end was kept.
        if dropped.phase.is_terminal() && !self.is_in_use() {
            return self.forget(env);
        }
        let run = dropped.run;
        let known = self.held.contains_key(&run)
            || self.standing_run() == Some(run)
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

    pub(crate) fn learn(&mut self, env: &mut Env, spec: Spec) {
        let newer = match self.spec.as_ref() {
            Some(known) => spec.run > known.run,
            None => self.is_known() || env.has_room_beside(env.known.remembered),
        };
        if newer {
            env.agenda.dirty.insert(spec.name.clone());
            self.set_spec(spec);
        } else if self.spec.as_ref().is_some_and(|known| known.run != spec.run) {
            self.set_aside(spec);
        }
    }

    /// Makes a spec the name's, and keeps the one of another run that it replaces.
    pub(crate) fn set_spec(&mut self, spec: Spec) {
        let run = spec.run;
        if let Some(old) = self.spec.replace(spec)
            && old.run != run
        {
            self.set_aside(old);
        }
    }

    fn set_aside(&mut self, spec: Spec) {
        let stands = self.standing_run();
        let others = &mut self.rare.other_specs;
        others.insert(spec.run, spec);
        if others.len() > MAX_OTHER_SPECS
            && let Some(least) = others.keys().copied().find(|run| Some(*run) != stands)
        {
            others.remove(&least);
        }
    }

    /// The run of a name that matters here, whatever others are spoken of: the one this node has in
    /// hand, or whose claim stands, or that its disk offers.
    pub(crate) fn standing_run(&self) -> Option<RunId> {
        let mine = self.mine();
        mine.map(|local| local.draft.run)
            .or_else(|| self.claims.standing().map(|claim| claim.run))
            .or_else(|| self.claims.owner().map(|claim| claim.run))
            .or_else(|| self.found_run())
    }

    /// The spec of one run of a name, whichever others are known.
    pub(crate) fn spec_of(&self, run: RunId) -> Option<&Spec> {
        let newest = self.spec.as_ref().filter(|spec| spec.run == run);
        newest.or_else(|| self.rare.other_specs.get(&run))
    }
}
