//! Listing tasks: this node chooses the page from what it knows, and asks the owners about that page alone.

use std::collections::{BTreeMap, BTreeSet};

use super::question::{Question, Reply};
use crate::inspect::{Sort, TaskInfo, TaskPage, TaskQuery, Unanswered};
use crate::node::control::Control;
use crate::node::{Node, NodeClosed};
use crate::registry::{Entry, TaskState};
use crate::rules::ids::{Kind, Name, SessionId};

/// A task that passes the filters, with all that it may be sorted by.
struct Row {
    name: Name,
    owner: SessionId,
    state: TaskState,
    started: Option<u64>,
    kind: Option<Kind>,
}

impl Node {
    /// Returns one page of the cluster's tasks, with details from their owners. The method waits at
    /// most one second for the owners, or two seconds with [`TaskQuery::failing`].
    /// [`TaskInfo::unanswered`] marks a task whose owner did not answer. Each call computes its
    /// page separately, so tasks that start or expire between calls shift the pages.
    ///
    /// # Errors
    /// Fails if the node was closed.
    pub async fn tasks(&self, query: &TaskQuery) -> Result<TaskPage, NodeClosed> {
        let (mut troubled, mut not_asked) = (None, Vec::new());
        if query.failing {
            let (mut names, mut answered) = (BTreeSet::new(), BTreeSet::new());
            let all = self.present().await?;
            let questions: Vec<_> = all.iter().map(|to| (to.clone(), Question::Troubled)).collect();
            for (session, answer) in all.into_iter().zip(self.inquire_all(questions).await?) {
                match answer {
                    Ok(Reply::Troubled(theirs)) => {
                        names.extend(theirs);
                        answered.insert(session);
                    }
                    _ => not_asked.push(session.node),
                }
            }
            names.extend(self.troubled_without(&answered).await?.into_iter().map(|task| task.name));
            troubled = Some(names);
        }
        let rows = self.rows(query, troubled.as_ref()).await?;
        let total = rows.len();
        let page = rows.into_iter().skip(query.offset).take(query.limit.min(TaskQuery::MAX_LIMIT));
        let tasks = self.describe(page.map(|row| (row.name, row.owner)).collect()).await?;
        Ok(TaskPage {
            seen_by: self.session().node.clone(),
            total,
            offset: query.offset,
            tasks,
            not_asked,
        })
    }

    /// All tasks that pass the filters, in their order. Only kinds take the control loop's time.
    async fn rows(
        &self,
        query: &TaskQuery,
        among: Option<&BTreeSet<Name>>,
    ) -> Result<Vec<Row>, NodeClosed> {
        let mut rows = Vec::new();
        self.registry().scan(|entry| {
            if entry.name.as_str().starts_with(&query.prefix)
                && query.state.is_none_or(|state| state == entry.state)
                && query.node.as_ref().is_none_or(|node| *node == entry.node)
                && among.is_none_or(|among| among.contains(&entry.name))
            {
                let (name, owner) = (entry.name.clone(), entry.session.clone());
                let started = entry.run.started_unix_ms();
                rows.push((
                    Row { name, owner, state: entry.state, started, kind: None },
                    entry.run,
                ));
            }
        });
        if query.kind.is_some() || query.sort == Sort::Kind {
            let with_kinds = move |control: &mut Control| {
                for (row, run) in &mut rows {
                    row.kind = control.machine.kind_of(&row.name, *run).cloned();
                }
                rows
            };
            rows = self.read(with_kinds).await?;
        }
        let mut rows: Vec<Row> = rows.into_iter().map(|(row, _)| row).collect();
        rows.retain(|row| query.kind.is_none() || row.kind == query.kind);
        rows.sort_unstable_by(|a, b| {
            let first = match query.sort {
                Sort::Name => std::cmp::Ordering::Equal,
                Sort::Kind => a.kind.cmp(&b.kind),
                Sort::State => a.state.cmp(&b.state),
                Sort::Node => a.owner.node.cmp(&b.owner.node),
                Sort::Started => a.started.cmp(&b.started),
            };
            let order = first.then_with(|| a.name.as_str().cmp(b.name.as_str()));
            if query.descending { order.reverse() } else { order }
        });
        Ok(rows)
    }

    /// Asks each task's owner about it, and speaks for those that do not answer. Leaves out tasks that were forgotten.
    pub(super) async fn describe(
        &self,
        tasks: Vec<(Name, SessionId)>,
    ) -> Result<Vec<TaskInfo>, NodeClosed> {
        let mut by_owner = BTreeMap::<SessionId, Vec<Name>>::new();
        for (name, owner) in &tasks {
            by_owner.entry(owner.clone()).or_default().push(name.clone());
        }
        let owners: Vec<SessionId> = by_owner.keys().cloned().collect();
        let questions: Vec<_> =
            by_owner.into_iter().map(|(to, names)| (to, Question::Tasks(names))).collect();
        let (mut said, mut silent) = (BTreeMap::new(), BTreeMap::new());
        for (owner, answer) in owners.into_iter().zip(self.inquire_all(questions).await?) {
            match answer {
                Ok(Reply::Tasks(theirs)) => {
                    said.extend(theirs.into_iter().map(|task| (task.name.clone(), task)));
                }
                other => drop(silent.insert(owner, other.err().unwrap_or(Unanswered::TimedOut))),
            }
        }
        self.read(move |control| {
            let describe = |(name, owner): (Name, SessionId)| {
                said.remove(&name).or_else(|| control.describe(&name, silent.get(&owner).copied()))
            };
            tasks.into_iter().filter_map(describe).collect()
        })
        .await
    }

    /// The tasks that need a person, as far as gossip tells, among those whose owners have not answered.
    pub(super) async fn troubled_without(
        &self,
        answered: &BTreeSet<SessionId>,
    ) -> Result<Vec<TaskInfo>, NodeClosed> {
        let mut tasks = Vec::new();
        let is_over = |entry: &Entry| {
            entry.state.is_ended() && (entry.state != TaskState::Failed || entry.expired)
        };
        self.registry().scan(|entry| {
            if !answered.contains(&entry.session) && !is_over(entry) {
                tasks.push((entry.name.clone(), entry.session.clone(), entry.state));
            }
        });
        tasks.sort_unstable_by(|a, b| a.0.as_str().cmp(b.0.as_str()));
        self.read(move |control| {
            let describe = |(name, owner, state): (Name, SessionId, TaskState)| {
                let why = control.reaches(&owner).err().unwrap_or(Unanswered::TimedOut);
                let seems_well =
                    state == TaskState::Running && control.machine.holdup(&name).is_none();
                if seems_well { None } else { control.describe(&name, Some(why)) }
            };
            tasks.into_iter().filter_map(describe).filter(|task| task.why.needs_you).collect()
        })
        .await
    }
}
