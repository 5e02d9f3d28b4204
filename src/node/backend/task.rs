//! The task that a call means, and what gossip and the task's nodes know of it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use uuid::Uuid;

use crate::node::shared::command::Command;
use crate::node::shared::error::{HandleError, NodeClosed};
use crate::node::shared::inquiry;
use crate::node::shared::local::LocalNode;
use crate::node::wire::question::{Question, Reply};
use crate::node::wire::{Answer, Query};
use crate::registry::{Entry, TaskState};
use crate::rules::branch::Header;
use crate::rules::ids::{InvalidName, Kind, Name, RunId};
use crate::rules::interface::CallError;
use crate::store::Summary;
use crate::task::unpack_last;

pub(crate) const QUERY_TIMEOUT: Duration = inquiry::ANSWER_TIMEOUT;
/// The last state of a failed run can be large, and the disk slow.
pub(crate) const STATE_QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a question is asked before "nobody knows" is believed.
pub(crate) const ATTEMPTS: usize = 6;
/// A task that is moving has usually arrived after this delay.
pub(crate) const QUERY_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The attempts to learn a task's kind before a command or a read of its output: first from its owner, then from a
/// replica.
const KNOW_THE_KIND: usize = 2;

/// A task by its name, and perhaps one run of it. This is a `Handle` without its Rust type.
#[derive(Clone)]
pub(crate) struct TaskRef {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) name: Name,
    /// The kind that the task must have; none for any.
    pub(crate) kind: Option<&'static str>,
    pub(crate) run: Option<RunId>,
    /// In the place of `run`, for a run that only the store or the queue knew when it was named.
    pub(super) stored: Option<Uuid>,
    /// The run's state in the store when `run` joined it, if the run had ended.
    joined: Option<TaskState>,
    /// Set if a start has returned this run instead of a new one.
    pub(super) join: Option<Box<Joined>>,
}

/// The facts about a start that has joined a run.
#[derive(Clone)]
pub(super) struct Joined {
    pub(super) has_failed: bool,
    pub(super) ignored_args: Bytes,
}

impl TaskRef {
    /// Whichever run has the name at the time of each call.
    pub(crate) fn named(node: &Arc<LocalNode>, name: Name) -> Self {
        Self {
            node: node.clone(),
            name,
            kind: None,
            run: None,
            stored: None,
            joined: None,
            join: None,
        }
    }

    /// A run that the cluster has.
    pub(crate) fn placed(node: &Arc<LocalNode>, name: Name, run: RunId) -> Self {
        Self { run: Some(run), ..Self::named(node, name) }
    }

    /// A run that waits in the store or the queue.
    pub(in crate::node) fn stored(node: &Arc<LocalNode>, name: Name, run: Uuid) -> Self {
        Self { stored: Some(run), ..Self::named(node, name) }
    }

    /// As [`Self::stored`], for a caller that expects the run's id.
    pub(super) fn joined(
        node: &Arc<LocalNode>,
        name: Name,
        run: Uuid,
        end: Option<TaskState>,
    ) -> Self {
        let known = node.registry().get(&name).map(|entry| entry.run);
        let id = known.filter(|known| known.uuid == run).unwrap_or(RunId { number: 1, uuid: run });
        Self { run: Some(id), joined: end, ..Self::stored(node, name, run) }
    }

    /// Records that a start with these arguments has joined the run, unless that is recorded already.
    pub(super) fn joined_by(mut self, ignored_args: Bytes, has_failed: bool) -> Self {
        self.join.get_or_insert_with(|| Box::new(Joined { has_failed, ignored_args }));
        self
    }

    pub(crate) fn of_kind(self, kind: &'static str) -> Self {
        Self { kind: Some(kind), ..self }
    }

    /// The id of the run in the store or the queue.
    pub(in crate::node) fn uuid(&self) -> Option<Uuid> {
        self.stored.or(self.run.map(|run| run.uuid))
    }

    /// Whether the caller means this run.
    pub(in crate::node) fn means(&self, run: Uuid) -> bool {
        self.uuid().is_none_or(|own| own == run)
    }

    /// This node's record of the task.
    pub(crate) fn entry(&self) -> Option<Entry> {
        let entry = self.node.registry().get(&self.name)?;
        match self.run {
            // Gossip of our own run has not come round yet.
            Some(run) if entry.run < run && entry.run.uuid != run.uuid => None,
            _ if self.stored.is_some_and(|run| run != entry.run.uuid) => None,
            _ => Some(entry),
        }
    }

    /// The entry of the run, if a node has the run now.
    pub(in crate::node) fn active(&self) -> Option<Entry> {
        self.node.registry().get(&self.name).filter(|it| self.means(it.run.uuid) && it.is_active())
    }

    /// Whether the name has no live run here, and a data directory may still have one (Rule 14).
    pub(crate) fn may_be_on_a_disk(&self) -> bool {
        self.node.shared_state.view().resuming && self.entry().is_none_or(|it| it.state.is_ended())
    }

    /// Waits until a command can find such a run. Fails at once while a node is missing, and names it.
    pub(crate) async fn until_found(&self) -> Result<(), HandleError> {
        if !self.may_be_on_a_disk() {
            return Ok(());
        }
        match self.node.restart_wait().await {
            Some(why) => Err(HandleError::Refused(why)),
            None => self.node.until_resumed().await.map_err(HandleError::Refused),
        }
    }

    pub(crate) fn state(&self) -> Option<TaskState> {
        let Some(entry) = self.entry() else { return self.joined };
        Some(match self.run {
            Some(run) if entry.run.uuid != run.uuid => TaskState::Superseded,
            _ => entry.state,
        })
    }

    /// Gives gossip time to bring an end that the run's node has already. The caller may know of it:
    /// `info` asks that node. Without an answer from that node, the record stays as it is.
    pub(crate) async fn catch_up(&self) {
        for _ in 0..ATTEMPTS {
            let Some(entry) = self.active() else { return };
            if self.await_news(&entry).await != Ok(true) {
                return;
            }
        }
    }

    /// Returns false if the run's node confirms the active `entry`. Otherwise waits until gossip has changed it.
    pub(super) async fn await_news(&self, entry: &Entry) -> Result<bool, HandleError> {
        if self.is_confirmed_active(entry).await? {
            return Ok(false);
        }
        let registry = self.node.registry();
        let mut changes = registry.changes_of(&self.name);
        let is_same = |it: Entry| (it.state, it.epoch) == (entry.state, entry.epoch);
        let changed = async {
            while registry.get(&self.name).is_some_and(is_same) && changes.next().await.is_ok() {}
        };
        timeout(self.node.discovery_time(), changed).await.map_err(|_| HandleError::TimedOut)?;
        Ok(true)
    }

    /// Whether the run's node confirms that it has the run, and that the run has not ended. A node that
    /// has just joined may know only an earlier owner, or have no link to the owner yet.
    async fn is_confirmed_active(&self, entry: &Entry) -> Result<bool, HandleError> {
        // The node has an output or a last state before it publishes the end.
        let query = Query::Output { name: self.name.clone(), run: entry.run };
        let output = self.node.call(|reply| Command::Ask { query, attempt: 0, reply }).await?;
        if output.ok_or(HandleError::TimedOut)?.is_some() {
            return Ok(false);
        }
        let question = (entry.session.clone(), Question::Tasks(vec![entry.name.clone()]));
        let Some(Ok(Reply::Tasks(tasks))) = self.node.inquire_all(vec![question]).await?.pop()
        else {
            return Ok(false);
        };
        Ok(tasks.iter().any(|it| it.node == entry.node && !it.state.is_ended()))
    }

    /// The state from which a failed run would resume. `None` if no node that has it answers, and `Some(None)` if the
    /// run had no state yet.
    pub(super) async fn last_state(
        &self,

        run: RunId,
        attempt: usize,
    ) -> Result<Option<Option<(Header, Bytes)>>, HandleError> {
        let query = Query::Output { name: self.name.clone(), run };
        match self.ask_for(STATE_QUERY_TIMEOUT, query, attempt).await? {
            Some(Answer::Output(packed)) => {
                unpack_last(&packed).map(Some).map_err(HandleError::Refused)
            }
            _ => Ok(None),
        }
    }

    pub(super) async fn check_kind(&self) -> Result<(), HandleError> {
        self.node.await_recent_start(&self.name).await;
        let Some(running) = self.other_kind().await? else {
            return Ok(());
        };
        let asked = self.asked().map_err(|error| HandleError::Refused(error.to_string()))?;
        Err(HandleError::OtherKind { name: self.name.clone(), running, asked })
    }

    /// Fails if a run that no node has is of another kind than the caller means.
    pub(super) fn check_kind_of(&self, summary: &Summary) -> Result<(), HandleError> {
        if self.kind.is_none_or(|kind| kind == summary.kind.as_str()) {
            return Ok(());
        }
        let (name, running) = (summary.name.clone(), summary.kind.clone());
        Err(HandleError::OtherKind { name, running, asked: self.asked()? })
    }

    /// The kind of the task, if it is known to be another one than this handle's. What `run` has returned is
    /// of the right kind; a handle made from a name alone may not be.
    pub(super) async fn other_kind(&self) -> Result<Option<Kind>, NodeClosed> {
        let unchecked = self.entry().map(|entry| entry.run).filter(|_| self.run.is_none());
        let (Some(run), Some(kind)) = (unchecked, self.kind) else {
            return Ok(None);
        };
        for attempt in 0..KNOW_THE_KIND {
            let query = Query::Kind { name: self.name.clone(), run };
            if let Some(Answer::Kind(running)) = self.ask(query, attempt).await? {
                return Ok(Some(running).filter(|running| running.as_str() != kind));
            }
        }
        Ok(None)
    }

    /// The kind that this handle is for.
    pub(super) fn asked(&self) -> Result<Kind, InvalidName> {
        Kind::new(self.kind.unwrap_or_default())
    }

    pub(crate) async fn ask(
        &self,
        query: Query,
        attempt: usize,
    ) -> Result<Option<Answer>, NodeClosed> {
        self.ask_for(QUERY_TIMEOUT, query, attempt).await
    }

    /// Asks the task's holder, and then a node with a copy.
    pub(crate) async fn fetch(&self, query: Query) -> Result<Option<Bytes>, HandleError> {
        for attempt in 0..2 {
            if let Some(Answer::Output(bytes)) = self.ask(query.clone(), attempt).await? {
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }

    pub(super) async fn ask_for(
        &self,
        patience: Duration,
        query: Query,
        attempt: usize,
    ) -> Result<Option<Answer>, NodeClosed> {
        let asked = self.node.request(|reply| Command::Ask { query, attempt, reply });
        match timeout(patience, asked).await {
            Ok(answer) => answer,
            Err(_) => Ok(None),
        }
    }
}

/// The result of a command, from the control thread's answer. `None` is a timeout.
pub(crate) fn command_result(answer: Option<Result<RunId, CallError>>) -> Result<(), HandleError> {
    match answer {
        None | Some(Err(CallError::Unconfirmed)) => Err(HandleError::TimedOut),
        Some(Ok(_)) => Ok(()),
        Some(Err(CallError::UnknownName)) => Err(HandleError::Unknown),
        Some(Err(CallError::Ended)) => Err(HandleError::Ended),
        Some(Err(CallError::Superseded)) => Err(HandleError::Superseded),
        Some(Err(CallError::Cancelled)) => Err(HandleError::Cancelled),
        Some(Err(CallError::NotReady)) => Err(HandleError::NotReady),
        Some(Err(other)) => Err(HandleError::Refused(other.to_string())),
    }
}
