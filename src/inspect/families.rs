//! Turns the troubles of a failed family into one, which names the task to retry. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::scope::children_prefix;
use super::why::child_in;
use super::words::{command, count};
use super::{TaskInfo, Why};
use crate::registry::TaskState;
use crate::rules::family::{self, Bond, Parent};
use crate::rules::ids::Name;

/// The reasons of a task that has failed. One trouble can stand for tasks with all of them.
pub(crate) const FAILURES: [&str; 3] = ["failed", "child_failed", "run_timed_out"];

/// The child whose end is the task's last error.
fn culprit(task: &TaskInfo) -> Option<Name> {
    child_in(&task.why.text).filter(|child| family::key_of(child, &task.name, task.run).is_some())
}

/// Whether a task still makes attempts, which fail because of a child.
pub(crate) fn is_held_up(task: &TaskInfo) -> bool {
    ["failing", "child_failed"].contains(&task.why.reason.as_str())
        && !task.state.is_ended()
        && culprit(task).is_some()
}

fn has_failed(task: &TaskInfo) -> bool {
    task.state == TaskState::Failed && task.why.needs_you
}

fn as_parent(task: &TaskInfo) -> Parent {
    Parent::of(&task.name, family::tag(task.run))
}

/// Whether `parent` is the run that has started `child`, and may wait for it.
pub(crate) fn depends_on(parent: &TaskInfo, child: &Name) -> bool {
    family::parent_of(child).is_some_and(|(of, bond)| {
        of == as_parent(parent)
            && (bond == Bond::Attached || culprit(parent).as_ref() == Some(child))
    })
}

/// The sentence for a failed task below `head`, which has failed too.
pub(crate) fn below(why: Why, head: &TaskInfo) -> Why {
    let name = &head.name;
    let advice = match &head.why.command {
        Some(_) => format!(
            "fix the cause, then retry {name}, which has failed too and retries the children that \
             it needs; a retry of this task alone would leave it failed"
        ),
        None => format!("{name} has failed too, and a retry of this task would leave it failed"),
    };
    let why = why.advise(advice);
    // The head's own sentence explains any other command.
    match head.why.command == Some(command("retry", name.as_str())) {
        true => why.with_command("retry", name.as_str()),
        false => why.with_command("why", name.as_str()),
    }
}

/// The sentence for a task that [is held up](is_held_up) by those among `tasks` that are its
/// failed children. `None` if there are none.
pub(crate) fn held_up<'a>(
    parent: &TaskInfo,
    tasks: impl IntoIterator<Item = &'a TaskInfo>,
) -> Option<Why> {
    let is_cause = |task: &&TaskInfo| has_failed(task) && depends_on(parent, &task.name);
    let (children, command) = match &Vec::from_iter(tasks.into_iter().filter(is_cause))[..] {
        [] => return None,
        [child] => ("child", command("retry", child.name.as_str())),
        _ => {
            let prefix = children_prefix(&parent.name, parent.run)?;
            (
                "children",
                command("retry --prefix", &prefix).replacen("--prefix -- ", "--prefix=", 1),
            )
        }
    };
    let advice =
        format!("fix the cause and retry the {children}; this task then continues automatically");
    Some(Why { command: Some(command), ..Why::urgent("child_failed", &parent.why.text, advice) })
}

/// The troubled tasks, by family.
pub(crate) struct Families {
    /// The failed tasks that an ancestor stands for.
    pub(crate) folded: BTreeSet<Name>,
    /// The new sentences of those ancestors.
    pub(crate) heads: BTreeMap<Name, Why>,
}

impl Families {
    pub(crate) fn of(tasks: &[TaskInfo]) -> Self {
        let parents = tasks.iter().filter(|it| has_failed(it) || is_held_up(it));
        let parents: BTreeMap<_, _> = parents.map(|it| (as_parent(it), it)).collect();
        let parent_of = |task: &TaskInfo| {
            let parent = *parents.get(&family::parent_of(&task.name)?.0)?;
            (has_failed(task) && depends_on(parent, &task.name)).then_some(parent)
        };
        let (mut folded, mut members) = (BTreeSet::new(), BTreeMap::new());
        for task in tasks {
            if let Some(head) = std::iter::successors(parent_of(task), |it| parent_of(it)).last() {
                folded.insert(task.name.clone());
                members.entry(&head.name).or_insert_with(|| (head, Vec::new())).1.push(task);
            }
        }
        let sentence = |(head, members): (&TaskInfo, Vec<&TaskInfo>)| {
            let failed = count(members.len(), "failed task", "failed tasks");
            let mut why = match is_held_up(head) {
                true => held_up(head, members)?,
                false => of_failed_head(head),
            };
            why.text += &format!("; it has {failed} below it");
            Some((head.name.clone(), why))
        };
        Self { folded, heads: members.into_values().filter_map(sentence).collect() }
    }
}

/// A node that does not know the child gives its parent the sentence of any other failure.
fn of_failed_head(head: &TaskInfo) -> Why {
    let why = head.why.clone();
    match why.reason == "failed" && culprit(head).is_some() {
        true => Why { reason: "child_failed".to_owned(), ..why }.advise(super::why::RETRY_FAMILY),
        false => why,
    }
}
