//! Child tasks: their results are kept while their parent lives, and the parent's cancel reaches them (Rule 29).

use std::collections::{BTreeMap, BTreeSet};

use crate::aside;
use crate::claim::{Phase, Want};
use crate::family::{self, Parent};
use crate::ids::Name;
use crate::machine::Env;
use crate::machine::task::Task;
use crate::time::Time;

/// The known children, by parent. The parent's record writes its state here, and the children's records read it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Families(BTreeMap<Parent, Family>);

#[derive(Clone, Debug)]
struct Family {
    fate: Fate,
    /// The parent was cancelled. It may still be running, to undo its work.
    is_cancelled: bool,
    /// The parent's children, and the further descendants that its cancel reaches.
    descendants: BTreeSet<Name>,
    /// The parent has failed, and is recorded under a second name (Rule 33).
    is_set_aside: bool,
}

/// The state of a parent's run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// The parent has been unknown here since this time. Gossip or a disk may still bring it.
    Unknown(Time),
    Lives,
    /// The parent has failed, and can be retried or undone.
    Failed,
    Over,
}

impl Families {
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

/// A task's parent, and its further ancestors whose cancel reaches it.
fn families_of(name: &Name) -> impl Iterator<Item = Parent> {
    let parent = family::parent_of(name).map(|(parent, _)| parent);
    let further = parent.is_some().then(|| family::attached_ancestors(name).skip(1));
    parent.into_iter().chain(further.into_iter().flatten())
}

impl Env {
    /// Adds a newly known task to its ancestors' families, if it is a child.
    pub(crate) fn add_child(&mut self, name: &Name) {
        for parent in families_of(name) {
            let family = self.families.0.entry(parent.clone()).or_insert_with(|| {
                self.agenda.dirty.extend([aside::name(&parent.name, parent.run), parent.name]);
                let fate = Fate::Unknown(self.now.at);
                Family {
                    fate,
                    is_cancelled: false,
                    descendants: BTreeSet::new(),
                    is_set_aside: false,
                }
            });
            family.descendants.insert(name.clone());
        }
    }

    /// Removes a task from its ancestors' families.
    pub(crate) fn remove_child(&mut self, name: &Name) {
        for parent in families_of(name) {
            let Some(family) = self.families.0.get_mut(&parent) else { continue };
            family.descendants.remove(name);
            if family.descendants.is_empty() {
                self.families.0.remove(&parent);
            }
        }
    }

    /// The children of a run that are known here.
    pub(crate) fn children_of(&self, spec: &crate::claim::Spec) -> impl Iterator<Item = &Name> {
        let parent = Parent::of(&spec.name, family::tag(spec.run));
        let all = self.families.0.get(&parent).into_iter().flat_map(|family| &family.descendants);
        all.filter(|name| family::key_of(name, &spec.name, spec.run).is_some())
    }

    /// Whether any run of a name has descendants that are known here.
    pub(crate) fn has_children(&self, name: &Name) -> bool {
        let of = |run| Parent { name: name.clone(), run };
        self.families.0.range(of(0)..=of(u32::MAX)).next().is_some()
            || aside::as_parent(name).is_some_and(|it| self.families.0.contains_key(&it))
    }

    /// Whether a task is the child of a run that may still ask for its result.
    pub(crate) fn has_living_parent(&self, name: &Name) -> bool {
        family::parent_of(name).is_some_and(|(parent, _)| {
            self.families.0.get(&parent).is_none_or(|family| family.fate != Fate::Over)
        })
    }
}

impl Task {
    /// Updates the families of this task's runs, and has the descendants evaluated if their parent's state has changed.
    pub(crate) fn look_children(&mut self, env: &mut Env) {
        if env.families.0.is_empty() {
            return;
        }
        let of = |run| Parent { name: self.name.clone(), run };
        let families = env.families.0.range(of(0)..=of(u32::MAX));
        let parents =
            families.map(|(parent, _)| parent.clone()).chain(aside::as_parent(&self.name));
        for parent in Vec::from_iter(parents) {
            let Some(before) = self.answer_for_family(env, &parent) else { continue };
            let (fate, is_cancelled) = self.fate(env, parent.run, before);
            if let Some(family) = env.families.0.get_mut(&parent)
                && (fate != before || (is_cancelled && !family.is_cancelled))
            {
                family.fate = fate;
                family.is_cancelled |= is_cancelled;
                env.agenda.later.extend(family.descendants.iter().cloned());
            }
        }
    }

    /// Returns the parent's recorded state, or `None` if the parent's other name (Rule 33) decides the next state.
    fn answer_for_family(&self, env: &mut Env, parent: &Parent) -> Option<Fate> {
        let run = self.claims.owner().map(|claim| claim.run);
        let run = run.or_else(|| Some(env.tombstone(&self.name)?.run));
        let has_run = run.is_some_and(|run| family::tag(run) == parent.run);
        let (family, is_second) = (env.families.0.get_mut(parent)?, parent.name != self.name);
        family.is_set_aside |= is_second && has_run;
        (has_run || family.is_set_aside == is_second).then_some(family.fate)
    }

    /// Returns the present state of the parent's run, and whether that run is cancelled.
    fn fate(&self, env: &mut Env, run: u32, before: Fate) -> (Fate, bool) {
        let retired = self.last_tombstone(env);
        if let Some(it) =
            retired.as_ref().filter(|it| it.phase == Phase::Failed && !it.is_expired())
        {
            let left = it.retention.saturating_sub(it.age);
            env.alarm_in(&self.name, left.max(env.config.timing.silence_floor));
        }
        let retired = retired.map(|tombstone| tombstone.claim());
        let claim = retired.as_ref().or(self.claims.owner());
        let claim = claim.filter(|claim| family::tag(claim.run) == run);
        let is_expired = retired.as_ref().map_or(!self.is_retained(env), |end| end.expired);
        let is_cancelled = self
            .desired
            .as_deref()
            .is_some_and(|order| family::tag(order.run) == run && order.want.is_cancel());
        let fate = match (claim.map(|claim| &claim.phase), before) {
            (Some(Phase::Cancelled), _) => return (Fate::Over, true),
            (Some(Phase::Finished), _) => return (Fate::Over, false),
            (Some(Phase::Failed), _) if is_expired => return (Fate::Over, false),
            (Some(Phase::Failed), _) => Fate::Failed,
            (Some(_), _) => Fate::Lives,
            (None, _) if self.found_run().is_some_and(|found| family::tag(found) == run) => {
                Fate::Lives
            }
            (None, Fate::Over) => Fate::Over,
            (None, Fate::Lives | Fate::Failed | Fate::Unknown(_)) => {
                let since = if let Fate::Unknown(since) = before { since } else { env.now.at };
                let until = since + env.config.timing.dead_node_grace;
                if env.now.at >= until {
                    return (Fate::Over, is_cancelled);
                }
                env.alarm(&self.name, until);
                Fate::Unknown(since)
            }
        };
        (fate, is_cancelled)
    }

    /// Cancels this child task once its parent is cancelled. If the parent has ended, the next ancestor counts.
    pub(crate) fn look_parent(&mut self, env: &mut Env) {
        let own = self.mine().map(|local| local.draft.run);
        let Some(run) = own.or_else(|| self.own_failure_with_undos(env)) else { return };
        let follows = family::attached_ancestors(&self.name)
            .filter_map(|ancestor| env.families.0.get(&ancestor))
            .find(|it| it.is_cancelled || !matches!(it.fate, Fate::Failed | Fate::Over))
            .is_some_and(|it| it.is_cancelled);
        if follows && !self.wanted().is_cancel() {
            self.write_command(env, run, Want::Cancel);
        }
    }
}
