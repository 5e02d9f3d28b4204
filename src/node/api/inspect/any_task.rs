//! A task by its name alone.

use serde::Serialize;
use tokio::time::timeout;

use super::inactive::archived;
use crate::inspect::scope::children_prefix;
use crate::inspect::serving::{DEAD_LETTER_REASONS, WORK_FAILING, call_cycle};
use crate::inspect::{Happened, NameQuery, TaskInfo, Timeline, Unanswered, Why};
use crate::node::backend::task::TaskRef;
use crate::node::shared::inquiry::ANSWER_TIMEOUT;
use crate::node::{ActorCommand, Handle, HandleError, Node, Sending, SignalError};
use crate::registry::TaskState;
use crate::rules::branch::Header;
use crate::rules::ids::{InvalidName, Name, NodeId};
use crate::rules::timeline::FlowRecord;
use crate::store::{State, Status};

/// How often a task that moves is followed to its next node.
const HOPS: usize = 3;

/// An untyped handle to a task of any kind on any node, for tools that do not have the task's Rust
/// type.
///
/// Each call applies to the current run with this name. The handle keeps none of the task's data.
/// Each successful command is recorded in the cluster's history. You can cancel any method
/// by dropping its future, but a command may still take effect.
#[derive(Clone, Debug)]
pub struct AnyTask {
    pub(crate) node: Node,
    pub(in crate::node::api) name: Result<Name, InvalidName>,
}

impl AnyTask {
    /// Returns the task's details, with the [timeline](TaskInfo::timeline) of a flow. The method asks
    /// the task's owner, and waits at most one second for each node that it asks.
    ///
    /// # Errors
    /// Fails if this node knows no task with this name, or if this node was closed.
    pub async fn info(&self) -> Result<TaskInfo, HandleError> {
        let mut info = self.details().await?;
        let backend = self.node.backend();
        // A node's record has the commands, which the header of a failed run lacks.
        let is_recorded =
            |info: &TaskInfo| info.timeline.is_some() && info.state != TaskState::Failed;
        if info.state.is_ended()
            && !is_recorded(&info)
            && let Ok(Some(record)) = timeout(ANSWER_TIMEOUT, backend.flow_record(&info)).await
            && (record.evicted_steps.is_none() || info.timeline.is_none())
        {
            info.timeline = Some(Box::new(Timeline::of(&record, &info)));
        }
        info.timeline_from_steps();
        if info.timeline.is_some()
            && let Ok(Some(log)) = timeout(ANSWER_TIMEOUT, backend.commands(&info)).await
            && let Some(timeline) = &mut info.timeline
        {
            timeline.set_commands(log);
        }
        info.complete_timeline();
        Ok(info)
    }

    /// All details except those that only the timeline needs.
    async fn details(&self) -> Result<TaskInfo, HandleError> {
        let mut info = self.describe().await?;
        if info.activity.as_ref().is_none_or(|it| it.steps.is_empty())
            && let Ok(Some(Header { trail, wait, progress, .. })) =
                timeout(ANSWER_TIMEOUT, self.last_header(&info)).await
        {
            if let Some(trail) = trail {
                info.add_steps(&trail, wait.map_or(0, |wait| wait.failures));
                let record = FlowRecord { trail, ..FlowRecord::default() };
                let timeline = Box::new(Timeline::of(&record, &info));
                info.timeline.get_or_insert(timeline);
            }
            if let Some(progress) = progress {
                info.activity.get_or_insert_default().progress.get_or_insert(progress);
            }
        }
        // A paused sleeper comes to a node when its sleep ends, and only then learns of the pause.
        let may_be_paused = matches!(info.why.reason.as_str(), "starting" | "waits_for_store");
        if (info.children_prefix.is_none() || may_be_paused)
            && let Some(summary) = self.node.backend().row_of_active(&info.name).await
        {
            if summary.has_children {
                info.children_prefix = children_prefix(&info.name, info.run);
            }
            if may_be_paused
                && summary.status == Status::Paused
                && let Some(paused) = self.node.describe_inactive(vec![summary]).await?.pop()
            {
                info.why = paused.why;
            }
        }
        if info.activity.as_ref().is_some_and(|it| it.asked.is_some())
            && let Some(cycle) = Box::pin(self.node.call_cycle(&info.name)).await
        {
            info.why = call_cycle(&cycle);
        }
        self.advise_on_retry(&mut info).await;
        Box::pin(self.advise_on_family(&mut info)).await;
        let counting = timeout(ANSWER_TIMEOUT, self.node.backend().unread_signals(&info));
        if let Ok(Some((unread, is_full))) = counting.await {
            info.add_unread_signals(unread, is_full);
        }
        Ok(info)
    }

    /// The header of the checkpoint of a task that has no loop.
    async fn last_header(&self, info: &TaskInfo) -> Option<Header> {
        match info.state {
            TaskState::Finished | TaskState::Cancelled => None,
            _ => self.node.backend().last_header(&self.task().ok()?, info).await,
        }
    }

    pub(crate) async fn describe(&self) -> Result<TaskInfo, HandleError> {
        let name = self.name.clone()?;
        // The end that this node knows may be that of an earlier run.
        let task = self.task()?;
        if task.may_be_on_a_disk()
            && let Some(wait) = self.node.local().restart_wait().await
        {
            return Err(HandleError::Refused(format!(
                "the state of {name} is unknown, because {wait}"
            )));
        }
        let retired = || archived(self.node.registry().get(&name)?);
        let inactive = self.node.backend().inactive(&name);
        let wait = match self.node.registry().get(&name) {
            Some(entry) if entry.is_active() => None,
            _ => self.node.local().restart_wait().await,
        };
        let inactive = match wait {
            // The queue may wait too.
            Some(_) => timeout(ANSWER_TIMEOUT, inactive).await.unwrap_or(Ok(None))?,
            None => inactive.await?,
        };
        if let Some(summary) = inactive.or_else(retired) {
            return self
                .node
                .describe_inactive(vec![summary])
                .await?
                .pop()
                .ok_or(HandleError::Unknown);
        }
        self.node.local().await_recent_start(&name).await;
        let Some(mut owner) = self.node.registry().get(&name).map(|it| it.session) else {
            return Err(self.unknown(&name, wait).await);
        };
        let mut hops = 1;
        loop {
            let info = self.node.describe(vec![(name.clone(), owner)]).await?.pop();
            let info = info.ok_or(HandleError::Unknown)?;
            // The task has left its node for the store meanwhile, and only the store knows what it waits for.
            if info.state == TaskState::Waiting
                && let Some(summary) = self.node.backend().row(&name).await
            {
                return Ok(self.node.describe_inactive(vec![summary]).await?.pop().unwrap_or(info));
            }
            let next =
                self.node.local().present().await?.into_iter().rfind(|at| at.node == info.node);
            match next.filter(|_| info.unanswered == Some(Unanswered::Moved) && hops < HOPS) {
                Some(next) => (owner, hops) = (next, hops + 1),
                None => return Ok(info),
            }
        }
    }

    /// The error for a name without a record here. `wait` names the nodes that a full restart waits for.
    async fn unknown(&self, name: &Name, wait: Option<String>) -> HandleError {
        match wait {
            Some(wait) => {
                HandleError::Refused(format!("this node has no file of {name}, and {wait}"))
            }
            None if self.node.local().misses_store().await => HandleError::Refused(format!(
                "this node knows no task {name}, and cannot look in the store that its cluster \
                 has used: restore the node's `store` setting"
            )),
            None => HandleError::Unknown,
        }
    }

    /// Explains in one sentence what the task is doing or waiting for, with advice for the
    /// operator.
    ///
    /// If this node finds no such task, the sentence is about the registered name, lock or group
    /// with this name: which node holds it, since when, and which nodes wait. See
    /// `handover names`.
    ///
    /// # Errors
    /// The same as for [`AnyTask::info`].
    pub async fn why(&self) -> Result<Why, HandleError> {
        let error = match self.details().await {
            Ok(info) => return Ok(info.why),
            Err(error) => error,
        };
        // Names need no store, so they are explained even if the search for a task has failed.
        let query = NameQuery { name: Some(self.name.clone()?), limit: 1, ..NameQuery::default() };
        self.node.list_names(&query).await?.names.pop().map(|info| info.why).ok_or(error)
    }

    /// Pauses the task. See [`Handle::pause`].
    ///
    /// # Errors
    /// The same as for [`Handle::pause`].
    pub async fn pause(&self) -> Result<(), HandleError> {
        self.handle().pause().await?;
        self.note("pause", None).await
    }

    /// Resumes the task. See [`Handle::resume`].
    ///
    /// # Errors
    /// The same as for [`Handle::resume`].
    pub async fn resume(&self) -> Result<(), HandleError> {
        self.handle().resume().await?;
        self.note("resume", None).await
    }

    /// Cancels the task and its [children](crate::Cx::child). See [`Handle::cancel`].
    ///
    /// # Errors
    /// The same as for [`Handle::cancel`].
    pub async fn cancel(&self) -> Result<(), HandleError> {
        self.handle().cancel().await?;
        self.note("cancel", None).await
    }

    /// Cancels the task, and skips its undos. See [`Handle::cancel_without_undo`].
    ///
    /// # Errors
    /// The same as for [`Handle::cancel`].
    pub async fn cancel_without_undo(&self) -> Result<(), HandleError> {
        self.handle().cancel_without_undo().await?;
        self.note("cancel without undo", None).await
    }

    /// Sends a signal with an optional [key](crate::tasks::Sending::key). The task reads the value
    /// as `serde_json` would. See [`Handle::signal`].
    ///
    /// The value is checked only when the task reads it. A value that does not fit stays unread,
    /// and [`AnyTask::why`] reports `unreadable_signal`. Send a correct value under a new key.
    ///
    /// # Errors
    /// The same as for [`Handle::signal`].
    pub async fn signal(
        &self,
        signal: &str,
        value: impl Serialize,
        key: Option<&str>,
    ) -> Result<(), SignalError> {
        let sending = self.handle().signal_as_json(signal, value);
        key.into_iter().fold(sending, Sending::key).await?;
        Ok(self.note(&format!("signal \"{signal}\""), None).await?)
    }

    /// Retries a failed run. This node need not register the task's kind. See [`Handle::retry`].
    ///
    /// An [actor](crate::actor) instead delivers its dead letters again, and rings an alarm that has failed.
    ///
    /// # Errors
    /// The same as for [`Handle::retry`]. Also returns [`HandleError::Refused`] if the task is
    /// running or waiting.
    pub async fn retry(&self) -> Result<(), HandleError> {
        self.task()?.catch_up().await;
        let doing =
            match self.node.backend().inactive(&self.name.clone()?).await?.map(|it| it.status) {
                Some(status) if status.state() == Some(State::Waiting) => Some("waiting"),
                Some(_) => None,
                None => (self.handle().state() == Some(TaskState::Running)).then_some("running"),
            };
        if let Some(doing) = doing {
            if self.command_actor(ActorCommand::Retry).await? > 0 {
                return self.note("retry", None).await;
            }
            return Err(HandleError::Refused(format!(
                "the run has not failed, it is {doing}; if it waits after a failed attempt, pause \
                 the task and then resume it to start its next attempt at once"
            )));
        }
        self.handle().retry().await?;
        self.note("retry", None).await
    }

    /// Retries a failed flow from a step. This node need not register the flow's kind. See
    /// [`Handle::retry_from`].
    ///
    /// # Errors
    /// The same as for [`Handle::retry_from`].
    pub async fn retry_from(&self, step: impl AsRef<str>) -> Result<(), HandleError> {
        let step = step.as_ref();
        self.handle().retry_from(step).await?;
        self.note(&format!("retry from {step:?}"), None).await
    }

    /// Gives up on a failed run. See [`Handle::dismiss`].
    ///
    /// An [actor](crate::actor) instead sets each message aside whose delivery keeps failing, so that later
    /// messages follow. It keeps those messages as dead letters.
    ///
    /// # Errors
    /// The same as for [`Handle::dismiss`].
    pub async fn dismiss(&self) -> Result<(), HandleError> {
        let refusal = match self.handle().dismiss().await {
            Ok(()) => return self.note("dismiss", None).await,
            Err(refusal @ HandleError::Refused(_)) => refusal,
            Err(error) => return Err(error),
        };
        match self.command_actor(ActorCommand::SetAside).await? {
            0 => Err(refusal),
            _ => self.note("dismiss", None).await,
        }
    }

    /// Drops all dead letters of an [actor](crate::actor) for good, and an alarm that has failed. Returns
    /// their number.
    ///
    /// # Errors
    /// Returns [`HandleError::Refused`] if the task has no dead letters, or does not answer. Otherwise the
    /// same as for [`AnyTask::info`].
    pub async fn drop_dead_letters(&self) -> Result<usize, HandleError> {
        match self.command_actor(ActorCommand::DropDeadLetters).await? {
            0 => Err(HandleError::Refused(format!("{} shows no dead letters", self.name.clone()?))),
            dropped => self.note("drop dead letters", None).await.map(|()| dropped),
        }
    }

    /// Returns the number of letters that the command has changed, which is 0 unless the task is an
    /// actor in trouble. Only actors have these reasons.
    async fn command_actor(&self, command: ActorCommand) -> Result<usize, HandleError> {
        let TaskInfo { name, why, .. } = self.describe().await?;
        if why.reason != WORK_FAILING && !DEAD_LETTER_REASONS.contains(&why.reason.as_str()) {
            return Ok(0);
        }
        let changed = Box::pin(self.node.command_actor(&name, command)).await;
        match changed.map_err(|error| HandleError::Refused(error.to_string()))? {
            0 => Err(HandleError::Refused(format!(
                "this changes nothing, because the actor {}; {}",
                why.text,
                why.advice.unwrap_or_default()
            ))),
            changed => Ok(changed),
        }
    }

    /// Hands the task over to the given node. See [`Handle::move_to`].
    ///
    /// # Errors
    /// The same as for [`Handle::move_to`]. Also returns [`HandleError::Node`] if no live node has
    /// this id.
    pub async fn move_to(&self, node: impl AsRef<str>) -> Result<(), HandleError> {
        self.node.session_of(node.as_ref()).await.map_err(HandleError::Node)?;
        self.handle().move_to(node.as_ref()).await?;
        self.note("move to", NodeId::new(node).ok()).await
    }

    pub(super) fn task(&self) -> Result<TaskRef, InvalidName> {
        Ok(TaskRef::named(self.node.local(), self.name.clone()?))
    }

    fn handle(&self) -> Handle<()> {
        Handle::of_any_kind(self.node.clone(), self.task())
    }

    async fn note(&self, command: &str, node: Option<NodeId>) -> Result<(), HandleError> {
        let what = Happened::Ordered { order: command.to_owned(), node };
        // The command has taken effect, even if this node has closed since.
        let _ = self.node.local().record(Some(self.name.clone()?), what).await;
        Ok(())
    }
}
