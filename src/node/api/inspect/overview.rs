//! The first screen: one question to every node, and what this node knows of those that do not answer.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::timeout;

use super::stopping::unknown;
use super::unlinked::UnlinkedNodes;
use crate::inspect::summary::{self, Resting, grouped};
use crate::inspect::{HistoryQuery, NodeInfo, Overview, Rest, ThrottleInfo, Trouble, Unanswered};
use crate::node::shared::control_loop::NodeRoster;
use crate::node::shared::inquiry::{ANSWER_TIMEOUT, Asked};
use crate::node::shared::records::task_state;
use crate::node::wire::question::{OwnCount, Question, Reply, keyed};
use crate::node::{Node, NodeClosed};
use crate::registry::TaskState;
use crate::rules::claim::RunCommand;
use crate::rules::ids::SessionId;
use crate::store::{Count, Filter, State, Summary};

/// The cluster's tasks, counted from gossip, the backlog and the unlinked nodes.
struct TaskCounts {
    tasks: BTreeMap<TaskState, usize>,
    /// `tasks` without the `ownerless` ones.
    owned: BTreeMap<TaskState, usize>,
    ownerless: usize,
    /// The active tasks in gossip, by the nonce of their session.
    held: BTreeMap<uuid::Uuid, usize>,
}

/// The nodes' answers to [`Question::Brief`], merged.
#[derive(Default)]
struct Briefs {
    answered: BTreeSet<SessionId>,
    troubles: Vec<(String, Trouble)>,
    needs_you: usize,
    own: Vec<OwnCount>,
    throttles: Vec<ThrottleInfo>,
}

/// # Operators: overview
impl Node {
    /// Returns the problems that need an operator, and the state of each node. The method asks
    /// every node once, and also the store or the queue. It waits at most 2.5 seconds. The size
    /// of the result does not grow with the number of tasks.
    ///
    /// A failed task and its failed descendants are one problem, with the command that continues
    /// them. To find such families, the method lists up to 1,000 failing tasks, which can take three
    /// more seconds.
    ///
    /// # Errors
    /// Fails if the node was closed.
    pub async fn overview(&self) -> Result<Overview, NodeClosed> {
        self.backend().fetch_quiet_runs(None).await;
        let NodeRoster { nodes, deploy, full, missed, twice } =
            self.local().read(|control| control.roll()).await?;
        let questions: Vec<_> = nodes.iter().map(|(to, _)| (to.clone(), Question::Brief)).collect();
        let counting = timeout(ANSWER_TIMEOUT, self.backend().count());
        let all = Filter::default();
        let (answers, counts, unlinked, lost) = tokio::join!(
            self.local().inquire_all(questions),
            counting,
            self.unlinked_nodes(),
            self.backend().lost_quiet_runs(&all),
        );
        let (answers, counts) =
            (answers?, counts.ok().and_then(Result::ok).filter(|_| unlinked.is_some()));
        let mut unlinked = unlinked.unwrap_or_default();
        unlinked.ownerless += lost.len();

        let backlog_unknown = counts.is_none();
        let backlog = counts.as_deref();
        let mut counts = self.with_bounded_kinds(backlog.unwrap_or_default());
        self.subtract_pausing(&mut counts).await?;
        counts.extend(self.count_archived());
        let TaskCounts { tasks, owned, ownerless, held } =
            self.count_tasks(&nodes, &counts, backlog_unknown, &unlinked);
        let mut briefs = Briefs { own: unlinked.tasks, ..Briefs::default() };
        let mut infos = Vec::new();
        for ((session, mut info), answer) in nodes.into_iter().zip(answers) {
            info.tasks = held.get(&session.nonce).copied().unwrap_or(0);
            briefs.add(session, &mut info, answer);
            infos.push(info);
        }
        let me = self.session().node.clone();
        let view = summary::view(&me, &infos, &missed, &unlinked.nodes);
        infos.extend(unlinked.nodes);
        infos.sort_by(|a, b| a.node.cmp(&b.node));
        let full = full && !unlinked.has_slot;
        let of_cluster = summary::of_cluster(&infos, full, twice);
        let (troubles, needs_you) =
            self.gather_troubles(&mut briefs, of_cluster, unlinked.troubled, backlog).await?;
        let last_hour = HistoryQuery {
            since: Duration::from_secs(3600),
            limit: 0,
            conflicts: true,
            ..HistoryQuery::default()
        };
        let mut last_hour = self.history(&last_hour).await?.totals;
        if last_hour.twice > 0 {
            let subjects = if last_hour.locks_twice > 0 { "tasks and locks" } else { "tasks" };
            last_hour.text +=
                &format!("; `handover twice` names the {subjects}; check their effects");
        }
        let on_nodes =
            |rest| briefs.own.iter().filter(|it| it.rest == rest).map(|it| it.tasks as usize).sum();
        let resting = Resting {
            sleeping_on_nodes: on_nodes(Rest::Sleeping),
            sleeping_in_backlog: counts.iter().map(|count| count.sleeping).sum(),
            held: on_nodes(Rest::Held),
        };
        Ok(Overview {
            cluster: self.local().cluster.clone(),
            now_unix_ms: self.local().clock.wall_ms(),
            view,
            seen_by: me,
            summary: summary::summary(&owned, ownerless, &resting, needs_you),
            deploy,
            tasks: tasks.iter().map(|(state, count)| (state.as_str().to_owned(), *count)).collect(),
            needs_you,
            troubles,
            nodes: infos,
            last_hour,
            kinds: self.count_kinds(briefs.own, &counts).await?,
            backlog_unknown,
            controls: self.controls(),
            throttles: busiest(briefs.throttles),
        })
    }

    /// A task's row is paused at once, while the task still counts as running until its step ends.
    async fn subtract_pausing(&self, counts: &mut [Count]) -> Result<(), NodeClosed> {
        if counts.iter().all(|it| it.state != State::Paused) {
            return Ok(());
        }
        let mut running = Vec::new();
        self.registry().scan(|it| {
            if it.state == TaskState::Running && self.backend().has_row(it) {
                running.push((it.name.clone(), it.run));
            }
        });
        let pausing = self.local().read(move |control| {
            let machine = control.machine();
            running.retain(|(name, run)| {
                machine.run_with_command(name, RunCommand::Pause) == Some(*run)
            });
            let kinds = running.iter().filter_map(|(name, run)| machine.kind_of(name, *run));
            Vec::from_iter(kinds.cloned())
        });
        let pausing = pausing.await?;
        for count in counts.iter_mut().filter(|it| it.state == State::Paused) {
            let running = pausing.iter().filter(|kind| **kind == count.kind).count();
            count.runs = count.runs.saturating_sub(running);
        }
        Ok(())
    }

    fn count_tasks(
        &self,
        nodes: &[(SessionId, NodeInfo)],
        counts: &[Count],
        backlog_unknown: bool,
        unlinked: &UnlinkedNodes,
    ) -> TaskCounts {
        let (mut tasks, mut held) = (BTreeMap::<TaskState, usize>::new(), BTreeMap::new());
        let present = nodes.iter().filter(|(_, info)| info.gone.is_none());
        let present: BTreeSet<&SessionId> = present.map(|(session, _)| session).collect();
        let (mut owned, mut ownerless) = (BTreeMap::<TaskState, usize>::new(), unlinked.ownerless);
        // The store has these as paused too.
        let mut parked = unlinked.parked_as_paused;
        self.registry().scan(|entry| {
            *held.entry(entry.session.nonce).or_default() += usize::from(entry.is_active());
            if !backlog_unknown && self.backend().lists(entry) {
                return;
            }
            parked +=
                usize::from(self.backend().has_row(entry) && entry.state == TaskState::Parked);
            // A claim says `running` until another node has taken the task over.
            let is_ownerless = match entry.state {
                TaskState::Released => true,
                TaskState::Running
                | TaskState::Starting
                | TaskState::Moving
                | TaskState::Recovering => !present.contains(&entry.session),
                _ => false,
            };
            *if is_ownerless { &mut ownerless } else { owned.entry(entry.state).or_default() } += 1;
            *tasks.entry(entry.state).or_default() += 1;
        });
        for Count { state, mut runs, .. } in counts.iter().cloned() {
            if state == State::Paused {
                (runs, parked) = (runs.saturating_sub(parked), parked.saturating_sub(runs));
            }
            if runs > 0 {
                *owned.entry(task_state(state)).or_default() += runs;
                *tasks.entry(task_state(state)).or_default() += runs;
            }
        }
        for count in unlinked.tasks.iter().filter(|it| it.tasks > 0) {
            *owned.entry(count.state).or_default() += count.tasks as usize;
            *tasks.entry(count.state).or_default() += count.tasks as usize;
        }
        if unlinked.ownerless > 0 {
            owned.entry(TaskState::Running).or_default();
            *tasks.entry(TaskState::Running).or_default() += unlinked.ownerless;
        }
        TaskCounts { tasks, owned, ownerless, held }
    }

    /// Adds the troubles that no node has reported. Returns those to show, and the number of all.
    async fn gather_troubles(
        &self,
        briefs: &mut Briefs,
        of_cluster: Vec<Trouble>,
        unlinked: Vec<(Summary, usize)>,
        backlog: Option<&[Count]>,
    ) -> Result<(Vec<Trouble>, usize), NodeClosed> {
        let unspoken = self.troubled_without(&briefs.answered).await?.into_iter().map(keyed);
        let mut troubles = std::mem::take(&mut briefs.troubles);
        let reported = troubles.len();
        troubles.extend(of_cluster.into_iter().map(|t| (t.why.reason.clone(), t)).chain(unspoken));
        let mut needs_you = briefs.needs_you.saturating_add(troubles.len() - reported);
        let (in_rows, inactive) = tokio::try_join!(
            self.troubles_in_rows(unlinked, backlog.unwrap_or_default()),
            self.inactive_troubles(backlog.unwrap_or_default())
        )?;
        for (key, trouble) in in_rows.into_iter().chain(inactive) {
            needs_you = needs_you.saturating_add(trouble.alike).saturating_add(1);
            troubles.push((key, trouble));
        }
        // Other troubles, such as an outage of the store, already tell the operator to look.
        if needs_you == 0
            && backlog.is_none()
            && let Some(trouble) = self.backend().trouble_without_counts()
        {
            needs_you = 1;
            troubles.push((String::new(), trouble));
        }
        let heads = Box::pin(self.fold_families(&mut troubles, &mut needs_you)).await?;
        // A node's trouble is often the cause of its tasks'.
        troubles.sort_by_key(|(_, trouble)| trouble.task.is_some());
        let troubles = grouped(troubles).into_iter().take(Overview::MAX_TROUBLES);
        let mut troubles: Vec<_> = troubles.map(|(_, trouble)| trouble).collect();
        let advising = Box::pin(async {
            self.refer_failed_flows(&mut troubles).await;
            self.advise_on_families(&mut troubles, &heads).await;
        });
        let _ = timeout(ANSWER_TIMEOUT, advising).await;
        Ok((troubles, needs_you))
    }
}

impl Briefs {
    /// Merges one node's answer, and completes that node's `info`.
    fn add(&mut self, session: SessionId, info: &mut NodeInfo, answer: Asked) {
        let Ok(Reply::Brief(brief)) = answer else {
            let why = answer.err().unwrap_or(Unanswered::TimedOut);
            (info.unanswered, info.stop_text) = (Some(why), unknown(session.node, why).text);
            return;
        };
        (info.tasks, info.stop, info.stop_text) = (brief.tasks, brief.stop, brief.stop_text);
        info.report = Some(brief.report);
        self.needs_you = self.needs_you.saturating_add(brief.needs_you);
        self.troubles.extend(brief.troubles);
        self.own.extend(brief.counts);
        self.throttles.extend(brief.throttles);
        self.answered.insert(session);
    }
}

/// Adds up the nodes' waiting calls by key.
fn busiest(mut throttles: Vec<ThrottleInfo>) -> Vec<ThrottleInfo> {
    throttles.sort_by(|a, b| a.key.as_str().cmp(b.key.as_str()));
    let sum = |of_key: &[ThrottleInfo]| {
        let waiting = of_key.iter().map(|it| it.waiting).fold(0, usize::saturating_add);
        ThrottleInfo { waiting, ..of_key[0].clone() }
    };
    let mut sums: Vec<_> = throttles.chunk_by(|a, b| a.key == b.key).map(sum).collect();
    sums.sort_by_key(|it| Reverse(it.waiting));
    sums.truncate(Overview::MAX_THROTTLES);
    sums
}
