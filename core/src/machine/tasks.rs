//! All tasks of which anything is known here, by name.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::Env;
use super::local::Local;
use super::task::Task;
use crate::ids::Name;

/// See the module.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Tasks {
    /// Boxed: a tree moves its values about.
    by_name: BTreeMap<Name, Box<Task>>,
}

impl Tasks {
    /// Has something done with one task. The task is known from then on if that leaves anything to remember.
    pub(crate) fn on<R>(
        &mut self,
        env: &mut Env,
        name: &Name,
        act: impl FnOnce(&mut Task, &mut Env) -> R,
    ) -> R {
        let mut new = None;
        let task = match self.by_name.get_mut(name) {
            Some(task) => task,
            None => new.insert(Box::new(Task::new(name.clone()))),
        };
        let result = act_on(task, env, act);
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
        env.known.remembered = self.by_name.len();
        result
    }

    /// The same with each task of which anything is known, in the order of their names.
    pub(crate) fn each(&mut self, env: &mut Env, act: impl FnMut(&mut Task, &mut Env)) {
        self.each_of(env, |_| true, act);
    }

    /// The same with the tasks that pass a test. The others cost far less than an `act` that does nothing.
    pub(crate) fn each_of(
        &mut self,
        env: &mut Env,
        test: impl Fn(&Task) -> bool,
        mut act: impl FnMut(&mut Task, &mut Env),
    ) {
        self.by_name.retain(|name, task| {
            if !test(task) {
                return true;
            }
            act_on(task, env, &mut act);
            if task.is_blank() {
                env.remove_child(name);
            }
            !task.is_blank()
        });
        env.known.remembered = self.by_name.len();
    }

    pub(crate) fn get(&self, name: &Name) -> Option<&Task> {
        self.by_name.get(name).map(|task| &**task)
    }

    pub(crate) fn range(&self, range: (Bound<&Name>, Bound<&Name>)) -> impl Iterator<Item = &Task> {
        self.by_name.range::<Name, _>(range).map(|(_, task)| &**task)
    }

    /// The first task that passes a test: from a name on, and then from the beginning. A search that is repeated goes on where
    /// it ended, and so passes each task about once.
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

    /// This node's part in a task.
    pub(crate) fn local(&self, name: &Name) -> Option<&Local> {
        self.get(name)?.local.as_deref()
    }

    /// The tasks that this node has to do with.
    pub(crate) fn locals(&self) -> impl Iterator<Item = &Local> {
        self.iter().filter_map(|task| task.local.as_deref())
    }

    /// The names of those that pass a test.
    pub(crate) fn local_names(&self, test: impl Fn(&Local) -> bool) -> Vec<Name> {
        self.locals().filter(|local| test(local)).map(|local| local.draft.name.clone()).collect()
    }

    /// The names that anybody claims.
    pub(crate) fn claimed(&self) -> impl Iterator<Item = &Name> {
        self.iter().filter(|task| !task.claims.is_empty()).map(|task| &task.name)
    }
}

/// Counts the names that are known, and checks what must hold between two events.
fn act_on<R>(task: &mut Task, env: &mut Env, act: impl FnOnce(&mut Task, &mut Env) -> R) -> R {
    let was_known = task.is_known();
    let result = act(task, env);
    task.check_quiet(env);
    task.shrink();
    task.count_end(env);
    task.count_in_flight(env);
    task.count_open_claim(env);
    debug_assert_eq!(task.check(env), Ok(()), "{task:#?}");
    env.known.names = env.known.names + usize::from(task.is_known()) - usize::from(was_known);
    result
}
