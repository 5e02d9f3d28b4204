//! The records of all tasks that this node knows, by name.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::Env;
use super::local::Local;
use super::task::Task;
use crate::ids::Name;

/// All changes to a record go through this type, which keeps the counts in `Env` up to date.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Tasks {
    /// The records are boxed, because a B-tree moves its values.
    by_name: BTreeMap<Name, Box<Task>>,
}

impl Tasks {
    /// Runs `change` on the task's record, which is created if needed, and dropped if it ends up empty.
    pub(crate) fn update<R>(
        &mut self,
        env: &mut Env,
        name: &Name,
        change: impl FnOnce(&mut Task, &mut Env) -> R,
    ) -> R {
        let mut new = None;
        let task = match self.by_name.get_mut(name) {
            Some(task) => task,
            None => new.insert(Box::new(Task::new(name.clone()))),
        };
        let result = apply_change(task, env, change);
        let is_blank = task.is_blank();
        match new {
            Some(task) if !is_blank => {
                self.by_name.insert(name.clone(), task);
                env.add_child(name);
            }
            None if is_blank => {
                self.by_name.remove(name);
                env.remove_child(name);
            }
            _ => return result,
        }
        env.known.record_count = self.by_name.len();
        result
    }

    pub(crate) fn update_all(&mut self, env: &mut Env, change: impl FnMut(&mut Task, &mut Env)) {
        self.update_matching(env, |_| true, change);
    }

    /// Runs `change` on the records that pass `test`. Skipping a record is far cheaper than an empty `change`.
    pub(crate) fn update_matching(
        &mut self,
        env: &mut Env,
        test: impl Fn(&Task) -> bool,
        mut change: impl FnMut(&mut Task, &mut Env),
    ) {
        self.by_name.retain(|name, task| {
            if !test(task) {
                return true;
            }
            apply_change(task, env, &mut change);
            if task.is_blank() {
                env.remove_child(name);
            }
            !task.is_blank()
        });
        env.known.record_count = self.by_name.len();
    }

    pub(crate) fn get(&self, name: &Name) -> Option<&Task> {
        self.by_name.get(name).map(|task| &**task)
    }

    pub(crate) fn range(&self, range: (Bound<&Name>, Bound<&Name>)) -> impl Iterator<Item = &Task> {
        self.by_name.range::<Name, _>(range).map(|(_, task)| &**task)
    }

    /// Returns the first task that passes `test`, starting at `from` and wrapping around, so that repeated searches
    /// visit each task about once.
    pub(crate) fn find_from(
        &self,
        from: Option<&Name>,
        test: impl Fn(&Task) -> bool,
    ) -> Option<Name> {
        let rest = self.range((from.map_or(Bound::Unbounded, Bound::Included), Bound::Unbounded));
        let before = self.iter().take_while(|task| Some(&task.name) < from);
        rest.chain(before).find(|task| test(task)).map(|task| task.name.clone())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Task> {
        self.by_name.values().map(|task| &**task)
    }

    pub(crate) fn local(&self, name: &Name) -> Option<&Local> {
        self.get(name)?.local.as_deref()
    }

    pub(crate) fn locals(&self) -> impl Iterator<Item = &Local> {
        self.iter().filter_map(|task| task.local.as_deref())
    }

    pub(crate) fn local_names(&self, test: impl Fn(&Local) -> bool) -> Vec<Name> {
        self.locals().filter(|local| test(local)).map(|local| local.draft.name.clone()).collect()
    }

    pub(crate) fn claimed_names(&self) -> impl Iterator<Item = &Name> {
        self.iter().filter(|task| !task.claims.is_empty()).map(|task| &task.name)
    }
}

fn apply_change<R>(
    task: &mut Task,
    env: &mut Env,
    change: impl FnOnce(&mut Task, &mut Env) -> R,
) -> R {
    let (was_known, was_quiet) = (task.counts_as_name(), task.is_quiet());
    let result = change(task, env);
    task.reveal_if_due(env);
    task.shrink();
    task.update_end_counts(env);
    task.track_offer_in_flight(env);
    task.track_protection(env);
    task.count_open_claim(env);
    debug_assert_eq!(task.check_invariants(env), Ok(()), "{task:#?}");
    env.known.name_count =
        env.known.name_count + usize::from(task.counts_as_name()) - usize::from(was_known);
    env.known.quiet_count =
        env.known.quiet_count + usize::from(task.is_quiet()) - usize::from(was_quiet);
    result
}
