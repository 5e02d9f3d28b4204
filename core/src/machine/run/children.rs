//! Child tasks: their results are kept while their parent lives, and the parent's cancel reaches them (Rule 29).

use std::collections::{BTreeMap, BTreeSet};

use crate::aside;
use crate::claim::{Phase, RunCommand};
use crate::family::{self, Parent};
use crate::ids::Name;
use crate::machine::Env;
use crate::machine::task::Task;
use crate::time::Time;

/// The known children, by parent. The parent's `Task` writes its state here, and the children's `Task`s read it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Families(BTreeMap<Parent, Family>);

#[derive(Clone, Debug)]
struct Family {
    parent_state: ParentState,
    /// The parent was cancelled. It may still be running, to undo its work.
    is_cancelled: bool,
    /// The parent's children, and the further descendants that its cancel reaches.
    descendants: BTreeSet<Name>,
    /// The parent has failed, and was moved to a second name to free its own for the next run (Rule 33).
    is_parent_set_aside: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ParentState {
    /// The parent has been unknown here since this time. Gossip or a disk may still bring it.
    Unknown(Time),
    Alive,
    /// The parent has failed, and can be retried or undone.
    Failed,
    Ended,
}

impl Families {
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

/// A task's parent, and its further ancestors whose cancel reaches it.
fn ancestors_of(name: &Name) -> impl Iterator<Item = Parent> {
    let parent = family::parent_of(name).map(|(parent, _)| parent);
    let further = parent.is_some().then(|| family::attached_ancestors(name).skip(1));
    parent.into_iter().chain(further.into_iter().flatten())
}

impl Env {
    pub(crate) fn add_child(&mut self, name: &Name) {
        for parent in ancestors_of(name) {
            let family = self.families.0.entry(parent.clone()).or_insert_with(|| {
                self.scheduler
                    .dirty
                    .extend([aside::new_name(&parent.name, parent.run_tag), parent.name]);
                let state = ParentState::Unknown(self.now.at);
                Family {
                    parent_state: state,
                    is_cancelled: false,
                    descendants: BTreeSet::new(),
                    is_parent_set_aside: false,
                }
            });
            family.descendants.insert(name.clone());
        }
    }

    pub(crate) fn remove_child(&mut self, name: &Name) {
        for parent in ancestors_of(name) {
            let Some(family) = self.families.0.get_mut(&parent) else { continue };
            family.descendants.remove(name);
            if family.descendants.is_empty() {
                self.families.0.remove(&parent);
            }
        }
    }

    pub(crate) fn children_of(&self, spec: &crate::claim::Spec) -> impl Iterator<Item = &Name> {
        let parent = Parent::of(&spec.name, family::tag(spec.run));
        let all = self.families.0.get(&parent).into_iter().flat_map(|family| &family.descendants);
        all.filter(|name| family::key_of(name, &spec.name, spec.run).is_some())
    }

    /// Whether any run of a name has descendants that are known here.
    pub(crate) fn has_children(&self, name: &Name) -> bool {
        let of = |run| Parent { name: name.clone(), run_tag: run };
        self.families.0.range(of(0)..=of(u32::MAX)).next().is_some()
            || aside::as_parent(name).is_some_and(|it| self.families.0.contains_key(&it))
    }

    /// Whether a task is the child of a run that may still ask for its result.
    pub(crate) fn has_living_parent(&self, name: &Name) -> bool {
        family::parent_of(name).is_some_and(|(parent, _)| {
            self.families
                .0
                .get(&parent)
                .is_none_or(|family| family.parent_state != ParentState::Ended)
        })
    }
}

impl Task {
    /// Records this task's state as a parent, and schedules an evaluation of its descendants if that state has changed.
    pub(crate) fn update_families(&mut self, env: &mut Env) {
        if env.families.0.is_empty() {
            return;
        }
        let of = |run| Parent { name: self.name.clone(), run_tag: run };
        let families = env.families.0.range(of(0)..=of(u32::MAX));
        let parents =
            families.map(|(parent, _)| parent.clone()).chain(aside::as_parent(&self.name));
        for parent in Vec::from_iter(parents) {
            let Some(before) = self.recorded_parent_state(env, &parent) else { continue };
            let (state, is_cancelled) = self.state_as_parent(env, parent.run_tag, before);
            if let Some(family) = env.families.0.get_mut(&parent)
                && (state != before || (is_cancelled && !family.is_cancelled))
            {
                family.parent_state = state;
                family.is_cancelled |= is_cancelled;
                env.scheduler.deferred.extend(family.descendants.iter().cloned());
            }
        }
    }

    /// The parent's recorded state. `None` if the run is tracked under its other name: a failed run has two (Rule 33).
    fn recorded_parent_state(&self, env: &mut Env, parent: &Parent) -> Option<ParentState> {
        let run = self.claims.owner().map(|claim| claim.run);
        let run = run.or_else(|| Some(env.tombstone(&self.name)?.run));
        let has_run = run.is_some_and(|run| family::tag(run) == parent.run_tag);
        let (family, is_second) = (env.families.0.get_mut(parent)?, parent.name != self.name);
        family.is_parent_set_aside |= is_second && has_run;
        (has_run || family.is_parent_set_aside == is_second).then_some(family.parent_state)
    }

    /// Returns the present state of the parent's run, and whether that run is cancelled.
    fn state_as_parent(&self, env: &mut Env, run: u32, before: ParentState) -> (ParentState, bool) {
        let retired = self.last_tombstone(env);
        if let Some(it) =
            retired.as_ref().filter(|it| it.phase == Phase::Failed && !it.is_expired())
        {
            let left = it.retention.saturating_sub(it.age);
            env.set_alarm_in(&self.name, left.max(env.config.timing.silence_floor));
        }
        let retired = retired.map(|tombstone| tombstone.claim());
        let claim = retired.as_ref().or(self.claims.owner());
        let claim = claim.filter(|claim| family::tag(claim.run) == run);
        let is_expired = retired.as_ref().map_or(!self.is_retained(env), |end| end.output_expired);
        let is_cancelled = self
            .command
            .as_deref()
            .is_some_and(|command| family::tag(command.run) == run && command.command.is_cancel());
        let state = match (claim.map(|claim| &claim.phase), before) {
            (Some(Phase::Cancelled), _) => return (ParentState::Ended, true),
            (Some(Phase::Finished), _) => return (ParentState::Ended, false),
            (Some(Phase::Failed), _) if is_expired => return (ParentState::Ended, false),
            (Some(Phase::Failed), _) => ParentState::Failed,
            (Some(_), _) => ParentState::Alive,
            (None, _) if self.found_run().is_some_and(|found| family::tag(found) == run) => {
                ParentState::Alive
            }
            (None, ParentState::Ended) => ParentState::Ended,
            (None, ParentState::Alive | ParentState::Failed | ParentState::Unknown(_)) => {
                let since =
                    if let ParentState::Unknown(since) = before { since } else { env.now.at };
                let until = since + env.config.timing.dead_node_grace;
                if env.now.at >= until {
                    return (ParentState::Ended, is_cancelled);
                }
                env.set_alarm(&self.name, until);
                ParentState::Unknown(since)
            }
        };
        (state, is_cancelled)
    }

    /// Cancels this child task if its parent is cancelled. If the parent has failed or ended, checks the next ancestor.
    pub(crate) fn follow_parent_cancel(&mut self, env: &mut Env) {
        let own = self.active_local().map(|local| local.draft.run);
        let Some(run) = own.or_else(|| self.own_failure_with_undos(env)) else { return };
        let follows = family::attached_ancestors(&self.name)
            .filter_map(|ancestor| env.families.0.get(&ancestor))
            .find(|it| {
                it.is_cancelled
                    || !matches!(it.parent_state, ParentState::Failed | ParentState::Ended)
            })
            .is_some_and(|it| it.is_cancelled);
        if follows && !self.current_command().is_cancel() {
            self.write_command(env, run, RunCommand::Cancel);
        }
    }
}
