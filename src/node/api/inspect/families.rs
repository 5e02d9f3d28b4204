//! Advises on a failed family as a whole. The retry of a child leaves its failed parent failed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::AnyTask;
use crate::inspect::families::{self, FAILURES, Families};
use crate::inspect::scope::children_prefix;
use crate::inspect::summary::grouped;
use crate::inspect::why::child_in;
use crate::inspect::words::command;
use crate::inspect::{Overview, TaskInfo, TaskQuery, Trouble, Why};
use crate::node::shared::inquiry::ANSWER_TIMEOUT;
use crate::node::wire::question::keyed;
use crate::node::{Node, NodeClosed};
use crate::registry::TaskState;
use crate::rules::family;
use crate::rules::ids::Name;

/// An overview is asked for too often to read the states of failed flows each time.
const ADVICE_TTL: Duration = Duration::from_secs(10);

impl AnyTask {
    pub(super) async fn advise_on_family(&self, info: &mut TaskInfo) {
        if families::is_held_up(info)
            && let Some(prefix) = children_prefix(&info.name, info.run)
        {
            let query = TaskQuery { prefix, failing: true, folded: true, ..TaskQuery::default() };
            if let Ok(Ok(page)) = timeout(ANSWER_TIMEOUT, self.node.tasks(&query)).await
                && let Some(why) = families::held_up(info, &page.tasks)
            {
                info.why = why.urgent_if(info.why.needs_you);
            }
        } else if info.state == TaskState::Failed {
            let _ =
                timeout(ANSWER_TIMEOUT, self.node.refer_to_head(&info.name, &mut info.why)).await;
        }
    }
}

impl Node {
    /// Replaces the advice to retry a failed child, if its parent has failed too.
    async fn refer_to_head(&self, child: &Name, why: &mut Why) {
        if !advises_plain_retry(why, child) {
            return;
        }
        let mut head: Option<TaskInfo> = None;
        for (parent, _) in family::ancestors(child) {
            let below = head.as_ref().map_or(child, |it| &it.name);
            let parent = self.task(parent.name.as_str()).describe().await.ok();
            match parent
                .filter(|it| it.state == TaskState::Failed && families::depends_on(it, below))
            {
                Some(parent) => head = Some(parent),
                None => break,
            }
        }
        if let Some(mut head) = head {
            self.check_advice(&mut head).await;
            *why = families::below(why.clone(), &head);
        }
    }

    /// Like [`AnyTask::advise_on_retry`], but may repeat a recent answer.
    async fn check_advice(&self, info: &mut TaskInfo) {
        let recent = &self.local().shared_state.retry_advice;
        let asked = info.why.clone();
        let known = {
            let mut recent = recent.lock();
            recent.retain(|(at, ..)| at.elapsed() < ADVICE_TTL);
            recent.iter().find(|(_, before, _)| *before == asked).map(|(.., after)| after.clone())
        };
        if let Some(known) = known {
            info.why = known;
            return;
        }
        self.task(info.name.as_str()).advise_on_retry(info).await;
        let mut recent = recent.lock();
        if recent.len() < Overview::MAX_TROUBLES * 2 {
            recent.push((Instant::now(), asked, info.why.clone()));
        }
    }

    /// Lets one trouble stand for each failed family, and corrects `needs_you`. Returns the tasks
    /// that stand for a family.
    ///
    /// A trouble names only one of its tasks, so this lists them. A parent sorts before its
    /// children, so even an incomplete list has the ancestors of its tasks.
    pub(super) async fn fold_families(
        &self,
        troubles: &mut Vec<(String, Trouble)>,
        needs_you: &mut usize,
    ) -> Result<Vec<TaskInfo>, NodeClosed> {
        let is_of_family = |it: &Trouble| {
            it.task.as_ref().is_some_and(|task| family::parent_of(task).is_some())
                || child_in(&it.why.text).is_some()
        };
        if !troubles.iter().any(|(_, it)| is_of_family(it)) {
            return Ok(Vec::new());
        }
        let query =
            TaskQuery { failing: true, limit: TaskQuery::MAX_LIMIT, ..TaskQuery::default() };
        let Ok(page) = timeout(ANSWER_TIMEOUT * 3, self.tasks(&query)).await else {
            return Ok(Vec::new());
        };
        Ok(fold(troubles, needs_you, page?.tasks))
    }

    /// Completes the advice of the troubles that are shown.
    pub(super) async fn advise_on_families(&self, troubles: &mut [Trouble], heads: &[TaskInfo]) {
        for Trouble { task, why, alike, .. } in troubles {
            let Some(name) = task.as_ref().filter(|_| FAILURES.contains(&why.reason.as_str()))
            else {
                continue;
            };
            if let Some(mut head) = heads.iter().find(|it| it.name == *name).cloned() {
                self.check_advice(&mut head).await;
                *why = head.why;
                if let Some((advice, kind)) = why.advice.clone().zip(head.kind)
                    && *alike > 0
                    && advises_plain_retry(why, name)
                {
                    let all = command("retry --kind", kind.as_str());
                    why.advice = Some(format!("{advice}; `{all}` retries all of this kind"));
                }
            }
            // The parent may be dismissed, or missing from the list.
            self.refer_to_head(name, why).await;
        }
    }
}

fn advises_plain_retry(why: &Why, task: &Name) -> bool {
    why.command == Some(command("retry", task.as_str()))
}

/// The part of a trouble's [key](keyed) that all of its tasks share. A store counts failures only by kind.
fn category(key: &str) -> String {
    match key.splitn(3, ' ').collect::<Vec<_>>()[..] {
        [reason, _, kind] if FAILURES.contains(&reason) => format!("failed {kind}"),
        _ => key.to_owned(),
    }
}

/// Rebuilds the troubles of each category in which `tasks` has a member of a family.
fn fold(
    troubles: &mut Vec<(String, Trouble)>,
    needs_you: &mut usize,
    tasks: Vec<TaskInfo>,
) -> Vec<TaskInfo> {
    let Families { folded, mut heads } = Families::of(&tasks);
    let tasks = Vec::from_iter(tasks.into_iter().map(|it| (category(&keyed(it.clone()).0), it)));
    let is_member = |it: &TaskInfo| folded.contains(&it.name) || heads.contains_key(&it.name);
    let changed: BTreeSet<String> =
        tasks.iter().filter(|(_, it)| is_member(it)).map(|(of, _)| of.clone()).collect();
    // The tasks that the troubles count, and that the list lacks.
    let mut unlisted = BTreeMap::<String, usize>::new();
    for (key, trouble) in troubles.extract_if(.., |(key, _)| changed.contains(&category(key))) {
        let tasks = trouble.alike.saturating_add(1);
        *needs_you = needs_you.saturating_sub(tasks);
        let all = unlisted.entry(category(&key)).or_default();
        *all = all.saturating_add(tasks);
    }
    let (mut rebuilt, mut found) = (Vec::new(), Vec::new());
    for (of, mut task) in tasks.into_iter().filter(|(of, _)| changed.contains(of)) {
        let left = unlisted.entry(of).or_default();
        *left = left.saturating_sub(usize::from(task.why.needs_you));
        if let Some(why) = heads.remove(&task.name) {
            task.why = why;
            found.push(task.clone());
        }
        if task.why.needs_you && !folded.contains(&task.name) {
            let is_on_node = task.state == TaskState::Running;
            let (key, trouble) = keyed(task);
            rebuilt.push((key, Trouble { node: trouble.node.filter(|_| is_on_node), ..trouble }));
        }
    }
    *needs_you = unlisted
        .values()
        .fold(needs_you.saturating_add(rebuilt.len()), |sum, it| sum.saturating_add(*it));
    for (key, mut trouble) in grouped(rebuilt) {
        trouble.alike = trouble.alike.saturating_add(unlisted.remove(&category(&key)).unwrap_or(0));
        troubles.push((key, trouble));
    }
    found
}
