//! Decides which tasks a query selects, for listings and for bulk commands.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::timeout;

use crate::inspect::scope::{Scope, time_of};
use crate::inspect::{BulkCommand, Rest, Sort, TaskQuery};
use crate::node::shared::control_loop::ControlLoop;
use crate::node::shared::records::task_state;
use crate::node::wire::question::{Question, Reply};
use crate::node::{Node, NodeClosed};
use crate::registry::{Entry, TaskState};
use crate::rules::claim::{RunCommand, Spec};
use crate::rules::family::Parent;
use crate::rules::ids::{Kind, Name, NodeId, RunId, SessionId};
use crate::store::{Filter, Order, State, Summary};

/// Gossip normally brings an end to all nodes within this time.
const GOSSIP_TIMEOUT_MS: u64 = 2000;

/// A task that passes the filters, with all that it may be sorted by.
pub(super) struct Row {
    pub(crate) name: Name,
    pub(super) source: Source,
    pub(crate) state: TaskState,
    run: RunId,
    kind: Option<Kind>,
    time_ms: u64,
}

/// The source of a task's details.
pub(super) enum Source {
    Owner(SessionId),
    Backlog(Box<Summary>),
    /// This node's tombstone.
    Archive,
}

impl Row {
    pub(crate) fn of(summary: Summary) -> Self {
        let run = RunId { number: 0, uuid: summary.run };
        Self {
            name: summary.name.clone(),
            state: match summary.parked() {
                Some(_) => TaskState::Parked,
                None => summary.status.state().map_or(TaskState::Running, task_state),
            },
            run,
            kind: Some(summary.kind.clone()),
            time_ms: time_of(run, summary.ended_ms),
            source: Source::Backlog(Box::new(summary)),
        }
    }

    const fn node(&self) -> Option<&NodeId> {
        if let Source::Owner(owner) = &self.source { Some(&owner.node) } else { None }
    }
}

/// A query, narrowed to the tasks that a bulk command has yet to change.
#[derive(Clone, Default)]
pub(in crate::node) struct Selection {
    pub(crate) query: TaskQuery,
    pub(crate) command: Option<BulkCommand>,
    pub(crate) after: Option<Name>,
    /// The command reaches every row of the store: `Inspection::commands_all_rows`.
    pub(crate) all_rows: bool,
    /// The failed runs without a row whose descendants a cancel would reach.
    pub(crate) failed_parents: BTreeSet<Name>,
}

/// The selected tasks in this node's memory.
#[derive(Default)]
pub(super) struct Selected {
    /// At least as many of the first tasks as were asked for, in no order.
    pub(crate) rows: Vec<Row>,
    pub(crate) total: usize,
    /// The runs under which children are folded.
    pub(super) parents: BTreeSet<Parent>,
    /// The nodes that did not say which of their tasks are failing.
    pub(super) not_asked: Vec<NodeId>,
}

impl Selection {
    pub(super) fn has_state(&self, state: TaskState) -> bool {
        let named = self.query.state;
        named.is_none_or(|named| named == state)
            && self.command.is_none_or(|it| it.applies_to(state, named.is_some()))
    }

    /// Whether the selection has the failed runs that a cancel would undo.
    pub(super) fn has_pending_undos(&self) -> bool {
        self.command == Some(BulkCommand::Cancel)
            && self.query.state.is_none_or(|named| named == TaskState::Failed)
    }

    fn omits_dismissed(&self) -> bool {
        self.query.failing || self.command == Some(BulkCommand::Dismiss)
    }

    pub(super) fn compare(&self, a: &Row, b: &Row) -> Ordering {
        let first = match self.query.sort {
            Sort::Name => Ordering::Equal,
            Sort::Kind => a.kind.cmp(&b.kind),
            Sort::State => a.state.cmp(&b.state),
            // Tasks without a node come last.
            Sort::Node => (a.node().is_none(), a.node()).cmp(&(b.node().is_none(), b.node())),
            Sort::Started => a.run.started_unix_ms().cmp(&b.run.started_unix_ms()),
            Sort::Time => a.time_ms.cmp(&b.time_ms),
        };
        let order = first.then_with(|| a.name.as_str().cmp(b.name.as_str()));
        if self.query.descending { order.reverse() } else { order }
    }

    /// The filter for the store or the queue. None if the query excludes all of their tasks.
    pub(super) fn backlog_filter(&self, offset: usize, limit: usize) -> Option<Filter> {
        let filter = Filter { offset, limit, ..self.filter() };
        (self.query.node.is_none() && !filter.states.is_empty()).then_some(filter)
    }

    /// Whether the store selects the tasks that nodes have, too. It does unless the query asks for
    /// something that only their nodes know.
    pub(super) fn has_active_rows(&self) -> bool {
        let TaskQuery { state, node, failing, rest, .. } = &self.query;
        self.all_rows
            && matches!(self.command, Some(BulkCommand::Pause | BulkCommand::Cancel))
            && (state.is_none() && node.is_none() && !failing && rest.is_none())
    }

    pub(super) fn filter(&self) -> Filter {
        use State::{Cancelled, Failed, Finished, Paused, Quarantined, Waiting};
        let query = &self.query;
        let mut states = match query.rest {
            Some(Rest::Held) => vec![],
            Some(Rest::Sleeping) => vec![Waiting],
            _ if query.failing => vec![Quarantined, Failed, Waiting],
            _ => vec![Paused, Quarantined, Finished, Failed, Cancelled, Waiting],
        };
        states.retain(|it| {
            self.has_state(task_state(*it)) || (*it == Failed && self.has_pending_undos())
        });
        Filter {
            prefix: query.prefix.clone(),
            kinds: query.kind.iter().cloned().collect(),
            states,
            with_note: query.failing,
            key: query.key.clone(),
            since_ms: query.since_unix_ms,
            until_ms: query.until_unix_ms,
            sleeping: query.rest.map(|rest| rest == Rest::Sleeping),
            without_queued: self.command == Some(BulkCommand::Pause) && !self.all_rows,
            without_dismissed: self.omits_dismissed(),
            failed_only_with_undos: self.has_pending_undos(),
            folded: query.folded,
            after: self.after.clone(),
            order: match query.sort {
                Sort::Name | Sort::Node => Order::Name,
                Sort::Kind => Order::Kind,
                Sort::State => Order::State,
                Sort::Started => Order::Created,
                Sort::Time => Order::Time,
            },
            descending: query.descending,
            ..Filter::default()
        }
    }

    fn has_kind(&self, kind: Option<&Kind>) -> bool {
        self.query.kind.as_ref().is_none_or(|asked| Some(asked) == kind)
            && (self.command.is_none() || kind.is_some_and(|kind| !kind.is_internal()))
    }
}

impl Node {
    /// Selects tasks from gossip and from this node's archive, except those that `skips` names.
    /// Only kinds and keys take the control loop's time.
    pub(super) async fn select(
        &self,
        selection: &Selection,
        skips: impl Fn(&Entry) -> bool,
        first: usize,
    ) -> Result<Selected, NodeClosed> {
        let (query, scope) = (&selection.query, Scope::of(&selection.filter()));
        let (troubled, not_asked) =
            if query.failing { self.troubled().await? } else { Default::default() };
        let resting = if query.rest.is_some() { self.resting().await? } else { BTreeMap::new() };
        let has_times =
            query.since_unix_ms.or(query.until_unix_ms).is_some() || query.sort == Sort::Time;
        let has_ends = [TaskState::Finished, TaskState::Failed, TaskState::Cancelled]
            .into_iter()
            .any(|end| selection.has_state(end));
        let ends = if has_times && has_ends { self.ends().await? } else { BTreeMap::new() };
        if selection.command.is_some() && !selection.all_rows {
            self.until_gossip_has(&ends, &scope).await;
        }
        let commanded = match selection.command {
            Some(command) => self.commanded(command).await?,
            None => BTreeMap::new(),
        };
        let (mut rows, mut parents) = (Vec::new(), BTreeSet::new());
        self.registry().scan(|entry| {
            let entry = commanded.get(&entry.name).unwrap_or(entry);
            let Entry { name, state, run, .. } = entry;
            parents.extend(scope.folded_under(name));
            if scope.has_name(name)
                && (selection.has_state(*state)
                    || selection.failed_parents.contains(name)
                    || (selection.has_pending_undos() && entry.has_pending_undos()))
                && query.node.as_ref().is_none_or(|node| *node == entry.node)
                && (!query.failing || troubled.contains(name))
                && query
                    .rest
                    .is_none_or(|rest| rest == resting.get(name).copied().unwrap_or_default())
                && !(selection.omits_dismissed() && self.registry().is_dismissed(entry))
                && !skips(entry)
            {
                let (source, time_ms) = (
                    Source::Owner(entry.session.clone()),
                    time_of(*run, ends.get(name).copied().filter(|_| state.is_ended())),
                );
                rows.push(Row {
                    name: name.clone(),
                    source,
                    state: *state,
                    run: *run,
                    kind: None,
                    time_ms,
                });
            }
        });
        rows.retain(|row| scope.has_time(row.time_ms));
        if query.kind.is_some()
            || query.key.is_some()
            || query.sort == Sort::Kind
            || selection.command.is_some()
        {
            let scope = scope.clone();
            let with_kinds = move |control: &mut dyn ControlLoop| {
                rows.retain_mut(|row| {
                    let spec = control.machine().spec_of(&row.name, row.run);
                    row.kind = control.machine().kind_of(&row.name, row.run).cloned();
                    scope.has_key(spec.and_then(Spec::key))
                });
                rows
            };
            rows = self.local().read(with_kinds).await?;
        }
        rows.retain(|row| selection.has_kind(row.kind.as_ref()));
        let mut selected = Selected { total: rows.len(), rows, parents, not_asked };
        if query.node.is_none() && query.rest.is_none_or(|rest| rest == Rest::Awake) {
            self.select_archived(selection, &scope, first, &mut selected);
        }
        Ok(selected)
    }

    fn select_archived(
        &self,
        selection: &Selection,
        scope: &Scope,
        first: usize,
        into: &mut Selected,
    ) {
        let has = |kind: &Kind, state| {
            selection.has_kind(Some(kind))
                && selection.has_state(state)
                && (!selection.query.failing || state == TaskState::Failed)
        };
        if selection.failed_parents.is_empty()
            && !self.registry().archived_counts().iter().any(|(kind, state, _)| has(kind, *state))
        {
            return;
        }
        let Selected { rows, total, parents, .. } = into;
        self.registry().scan_archived(|it, state, time_ms| {
            parents.extend(scope.folded_under(&it.name));
            let key = it.body.as_ref().and_then(|body| body.context.as_ref()?.key.as_ref());
            let is_parent =
                selection.failed_parents.contains(&it.name) && selection.has_kind(Some(&it.kind));
            if (has(&it.kind, state) || is_parent)
                && scope.has_name(&it.name)
                && scope.has_key(key)
                && scope.has_time(time_ms)
                && !(selection.omits_dismissed() && self.registry().is_archived_dismissed(it))
            {
                *total += 1;
                let (name, kind) = (it.name.clone(), Some(it.kind.clone()));
                rows.push(Row { name, source: Source::Archive, state, run: it.run, kind, time_ms });
                // There may be millions, and only the first are needed.
                if rows.len() > first.saturating_mul(2).max(1024) {
                    rows.select_nth_unstable_by(first, |a, b| selection.compare(a, b));
                    rows.truncate(first);
                }
            }
        });
    }

    /// The future entries of the tasks that have yet to obey their last command. A resume must not
    /// miss a task that pauses after its step, nor a pause one that is about to continue.
    async fn commanded(&self, next: BulkCommand) -> Result<BTreeMap<Name, Entry>, NodeClosed> {
        let registry = self.local().shared_state.registry.clone();
        self.local()
            .read(move |control| {
                let mut commanded = BTreeMap::new();
                registry.scan(|it| {
                    let will_continue = it.state == TaskState::Parked
                        && matches!(next, BulkCommand::Pause | BulkCommand::Resume)
                        && control.machine().waits_for_node(&it.name);
                    let (command, state) = match it.state {
                        TaskState::Paused if next == BulkCommand::Pause => {
                            (RunCommand::Run, TaskState::Running)
                        }
                        state if will_continue || BulkCommand::Pause.applies_to(state, false) => {
                            (RunCommand::Pause, TaskState::Paused)
                        }
                        _ => return,
                    };
                    if control.machine().run_with_command(&it.name, command) == Some(it.run) {
                        commanded.insert(it.name.clone(), Entry { state, ..it.clone() });
                    } else if will_continue && next == BulkCommand::Pause {
                        commanded.insert(
                            it.name.clone(),
                            Entry { state: TaskState::Starting, ..it.clone() },
                        );
                    }
                });
                commanded
            })
            .await
    }

    /// The times of the ends that are in gossip, which only their publishers know.
    async fn ends(&self) -> Result<BTreeMap<Name, u64>, NodeClosed> {
        let ends = |reply| if let Reply::Ends(ends) = reply { ends } else { Vec::new() };
        Ok(self
            .local()
            .inquire_reachable(Question::Ends)
            .await?
            .into_iter()
            .flat_map(ends)
            .collect())
    }

    /// Waits for gossip to bring the recent ends that their publishers have reported. Otherwise a
    /// retry would miss a failure that its caller has just seen on another node.
    async fn until_gossip_has(&self, ends: &BTreeMap<Name, u64>, scope: &Scope) {
        let since = self.local().clock.wall_ms().saturating_sub(GOSSIP_TIMEOUT_MS);
        let recent = ends
            .iter()
            .filter(|(name, at)| **at >= since && scope.has_time(**at) && scope.has_name(name));
        let recent: Vec<&Name> = recent.map(|(name, _)| name).collect();
        let arrivals = async {
            for name in recent {
                let mut changes = self.registry().changes_of(name);
                while !self.registry().get(name).is_some_and(|it| it.state.is_ended())
                    && changes.next().await.is_ok()
                {}
            }
        };
        // The name may be running again already.
        let _ = timeout(Duration::from_millis(GOSSIP_TIMEOUT_MS), arrivals).await;
    }

    /// The tasks on nodes that are not awake.
    async fn resting(&self) -> Result<BTreeMap<Name, Rest>, NodeClosed> {
        let mut resting = BTreeMap::new();
        for reply in self.local().inquire_reachable(Question::Resting).await? {
            if let Reply::Resting { sleeping, held } = reply {
                resting.extend(sleeping.into_iter().map(|name| (name, Rest::Sleeping)));
                resting.extend(held.into_iter().map(|name| (name, Rest::Held)));
            }
        }
        Ok(resting)
    }

    /// The names of the tasks on nodes that fail or need the operator, and the nodes that did not say.
    async fn troubled(&self) -> Result<(BTreeSet<Name>, Vec<NodeId>), NodeClosed> {
        let (mut names, mut answered, mut silent) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
        let all = self.local().present().await?;
        let questions: Vec<_> = all.iter().map(|to| (to.clone(), Question::Troubled)).collect();
        for (session, answer) in all.into_iter().zip(self.local().inquire_all(questions).await?) {
            match answer {
                Ok(Reply::Troubled(theirs)) => {
                    names.extend(theirs);
                    answered.insert(session);
                }
                _ => silent.push(session.node),
            }
        }
        names.extend(self.troubled_without(&answered).await?.into_iter().map(|task| task.name));
        Ok((names, silent))
    }
}
