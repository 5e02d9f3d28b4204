//! A task by name, from any node.

mod ledger;
mod messages;
mod signals;

use std::fmt;
use std::marker::PhantomData;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use futures_util::stream;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

pub use self::signals::Sending;
use crate::node::Node;
use crate::node::shared::command::Command;
use crate::node::shared::error::{HandleError, NodeClosed, OutputError};
use crate::node::wire::{Answer, Query};
use crate::registry::{Entry, TaskState};
use crate::rules::branch::{Header, Progress};
use crate::rules::claim::Want;
use crate::rules::ids::{InvalidName, Kind, Name, NodeId, RunId};
use crate::rules::io::CallError;
use crate::rules::message::Refusal;
use crate::rules::record::NodeState;
use crate::store::{End, Record, Stage, Status, Summary};
use crate::task::yielding::yielding;
use crate::task::{Job, unpack_last};

/// How long one node is given to answer a question about a task.
const ASK_DEADLINE: Duration = Duration::from_secs(1);
/// The same for the last state of a failed run, which can be long.
const STATE_DEADLINE: Duration = Duration::from_secs(10);
/// How often a question is asked before "nobody knows" is believed.
const ATTEMPTS: usize = 6;
/// How often the kind of a task is asked for before its order or its output: its holder, then a replica.
const KNOW_THE_KIND: usize = 2;
/// Between attempts: a task that is moving has arrived by then.
const RETRY: Duration = Duration::from_millis(100);
/// How often a progress stream asks.
const POLL: Duration = Duration::from_millis(250);

/// A reference to a named task, usable from any node. It reads the task's progress, state and
/// output, and can pause or cancel the task.
///
/// A handle from `run` refers to that particular run. A handle from `get` refers to whichever run
/// has the name at the time of each call.
///
/// Dropping a handle does not affect the task. You can cancel any method by dropping its future,
/// but a request that was already sent may still take effect.
pub struct Handle<T> {
    node: Node,
    name: Result<Name, InvalidName>,
    run: Option<RunId>,
    /// In the place of `run`, for a run that only the store knew when the handle was made.
    stored: Option<Uuid>,
    /// The run's state in the store when `run` joined it, if the run had ended.
    joined: Option<TaskState>,
    /// The kind that the task must have; none for any.
    kind: Option<&'static str>,
    task: PhantomData<fn() -> T>,
}

impl<T> Clone for Handle<T> {
    fn clone(&self) -> Self {
        Self { node: self.node.clone(), name: self.name.clone(), ..*self }
    }
}

impl<T> fmt::Debug for Handle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle")
            .field("name", &self.name)
            .field("run", &self.run)
            .finish_non_exhaustive()
    }
}

impl Handle<()> {
    pub(crate) const fn of_any_kind(node: Node, name: Result<Name, InvalidName>) -> Self {
        Self { node, name, run: None, stored: None, joined: None, kind: None, task: PhantomData }
    }
}

impl<T> Handle<T> {
    pub(crate) fn new(node: Node, name: Result<Name, InvalidName>, run: Option<RunId>) -> Self
    where
        T: Job,
    {
        Self {
            node,
            name,
            run,
            stored: None,
            joined: None,
            kind: Some(T::kind()),
            task: PhantomData,
        }
    }

    pub(crate) fn stored(node: Node, name: Name, run: Uuid) -> Self
    where
        T: Job,
    {
        Self { stored: Some(run), ..Self::new(node, Ok(name), None) }
    }

    /// A handle from `run`, for a run that only the store has.
    pub(crate) fn joined(node: Node, name: Name, run: Uuid, end: Option<TaskState>) -> Self
    where
        T: Job,
    {
        let known = node.registry().get(&name).map(|entry| entry.run);
        let id = known.filter(|known| known.uuid == run).unwrap_or(RunId { number: 1, uuid: run });
        Self { run: Some(id), joined: end, ..Self::stored(node, name, run) }
    }

    /// Returns the task's name.
    ///
    /// # Errors
    /// The handle was created with an invalid name.
    pub fn name(&self) -> Result<Name, InvalidName> {
        self.name.clone()
    }

    /// Returns the id of the handle's run, or `None` if the handle was created without one, as by
    /// `get`.
    pub const fn run(&self) -> Option<RunId> {
        self.run
    }

    /// Returns this node's record of the task, including its owner. Reads from memory.
    pub fn entry(&self) -> Option<Entry> {
        let name = self.name.as_ref().ok()?;
        let entry = self.node.registry().get(name)?;
        match self.run {
            // Gossip of our own run has not come round yet.
            Some(run) if entry.run < run && entry.run.uuid != run.uuid => None,
            _ if self.stored.is_some_and(|run| run != entry.run.uuid) => None,
            _ => Some(entry),
        }
    }

    /// Returns the task's lifecycle state as this node knows it, or `None` if the name is unknown.
    pub fn state(&self) -> Option<TaskState> {
        let Some(entry) = self.entry() else { return self.joined };
        Some(match self.run {
            Some(run) if entry.run.uuid != run.uuid => TaskState::Superseded,
            _ => entry.state,
        })
    }

    /// Asks the task's owner for the task's progress.
    ///
    /// While the task is moving, the result is the progress at its last commit. After the task has
    /// ended, the result is the progress that its last step reported, or the progress at its last
    /// commit if its node is gone. A task that reports no progress yields zeros.
    ///
    /// Returns `None` if the name is unknown, the run was replaced, this node is closed, or the
    /// owner did not respond within a few seconds.
    pub async fn progress(&self) -> Option<Progress> {
        self.ask_progress().await.ok().flatten()
    }

    async fn ask_progress(&self) -> Result<Option<Progress>, NodeClosed> {
        let Ok(name) = &self.name else {
            return Ok(None);
        };
        self.node.await_recent_start(name).await;
        for attempt in 0..ATTEMPTS {
            let known = self.entry().map(|entry| entry.run);
            let run = match (self.run, known) {
                (Some(run), Some(known)) if run.is_replaced_by(known) => return Ok(None),
                // A run of our own is known to exist, though its claim may still be on its way.
                (Some(run), Some(known)) if run.uuid != known.uuid => run,
                (Some(_), Some(known)) => known,
                (Some(run), None) | (None, Some(run)) => run,
                (None, None) => return Ok(None),
            };
            let query = Query::Progress { name: name.clone(), run };
            match self.ask(query, attempt).await? {
                Some(Answer::Progress(progress)) => return Ok(Some(progress)),
                _ => sleep(RETRY).await,
            }
        }
        Ok(None)
    }

    /// Streams each change of the task's progress, polling four times a second. The stream ends
    /// after the run's final progress, or when the node closes.
    pub fn progress_stream(&self) -> impl Stream<Item = Progress> + Send + Unpin + use<T> {
        let state = (self.clone(), None::<Progress>, false);
        Box::pin(stream::unfold(state, |(handle, last, ended)| async move {
            if ended {
                return None;
            }
            handle.node.await_recent_start(handle.name.as_ref().ok()?).await;
            loop {
                // Looked at first: what is read after the end is the last word.
                let ended = handle.state().is_none_or(TaskState::is_ended);
                match handle.ask_progress().await.ok()? {
                    Some(progress) if last.as_ref() != Some(&progress) => {
                        return Some((progress.clone(), (handle, Some(progress), ended)));
                    }
                    _ if ended => return None,
                    _ => sleep(POLL).await,
                }
            }
        }))
    }

    /// Streams the task's current lifecycle state, and then each change. A slow reader skips
    /// intermediate states.
    ///
    /// The stream ends when the run ends or its record is removed. It also ends if the name stays
    /// unknown for as long as [`Handle::output`] would wait.
    pub fn state_changes(&self) -> impl Stream<Item = TaskState> + Send + Unpin + use<T> {
        let changes = self.node.registry().subscribe();
        let state = (self.clone(), changes, None::<TaskState>);
        let hearsay = self.node.hearsay_of(self.run);
        Box::pin(stream::unfold(state, move |(handle, mut changes, last)| async move {
            if last.is_some_and(TaskState::is_ended) {
                return None;
            }
            let unknown = sleep(hearsay);
            tokio::pin!(unknown);
            loop {
                match handle.state() {
                    Some(state) if Some(state) != last => {
                        return Some((state, (handle, changes, Some(state))));
                    }
                    None if last.is_some() => return None,
                    _ => {}
                }
                tokio::select! {
                    biased;
                    change = changes.recv() => {
                        if let Err(RecvError::Closed) = change {
                            return None;
                        }
                    }
                    () = &mut unknown, if last.is_none() => return None,
                }
            }
        }))
    }

    /// Waits for the run to end, and returns its output.
    ///
    /// If the name is unknown, the call first waits long enough for gossip to deliver the name, or
    /// for a newly started node to read it from disk.
    ///
    /// # Errors
    /// The run failed, was cancelled or was replaced; the task is unknown or of another kind; or
    /// the output has expired. See [`OutputError`].
    pub async fn output(&self) -> Result<T::Output, OutputError>
    where
        T: Job,
    {
        yielding(pin!(self.wait_for_output())).await
    }

    pub(super) async fn wait_for_output(&self) -> Result<T::Output, OutputError>
    where
        T: Job,
    {
        let name = self.name.clone()?;
        let record = match self.node.ledger() {
            Some(client) => Box::pin(self.ended_record(client, &name)).await?,
            None if self.run.is_none() || self.stored.is_some() => {
                self.node.until_known(&name, self.stored).await?
            }
            None => None,
        };
        if let Some(record) = record {
            return self.stored_output(name, record);
        }
        let (state, run, note) = self.ended(&name).await?;
        if self.stored.is_some_and(|stored| stored != run.uuid) {
            return Err(OutputError::Superseded);
        }
        match state {
            TaskState::Finished => {}
            TaskState::Failed => return Err(OutputError::Failed(note)),
            TaskState::Cancelled => return Err(OutputError::Cancelled),
            _ => return Err(OutputError::Superseded),
        }
        if let Some(running) = self.other_kind(&name).await? {
            let asked = self.asked().map_err(|error| OutputError::Unreadable(error.to_string()))?;
            return Err(OutputError::OtherKind { name, running, asked });
        }
        // A link to those who have it may only just have broken, or not be up yet.
        let attempts = self.node.hearsay().as_millis().div_ceil(RETRY.as_millis());
        for attempt in 0..ATTEMPTS.max(usize::try_from(attempts).unwrap_or(ATTEMPTS)) {
            if self.node.registry().get(&name).is_some_and(|e| e.run == run && e.expired) {
                break;
            }
            let query = Query::Output { name: name.clone(), run };
            // This node's own disk may be slow. A question to a peer expires sooner.
            let patience = if attempt < ATTEMPTS / 2 { ASK_DEADLINE } else { STATE_DEADLINE };
            match self.ask_for(patience, query, attempt).await? {
                // An output that is too large for the links is in the store alone.
                Some(Answer::Output(bytes)) if bytes.is_empty() => break,
                Some(Answer::Output(bytes)) => {
                    return self
                        .node
                        .kinds()
                        .decode_output(&bytes)
                        .map_err(|error| OutputError::Unreadable(error.to_string()));
                }
                _ => sleep(RETRY).await,
            }
        }
        // The store keeps an output for longer than the nodes do.
        let record = self.node.record_of(&name, Some(run.uuid)).await.ok().flatten();
        self.stored_output(name, record.filter(|it| it.run == run.uuid).ok_or(OutputError::Gone)?)
    }

    fn stored_output(&self, name: Name, record: Record) -> Result<T::Output, OutputError>
    where
        T: Job,
    {
        let unreadable = |error: &dyn fmt::Display| OutputError::Unreadable(error.to_string());
        let (running, asked) =
            (record.work.kind, self.asked().map_err(|error| unreadable(&error))?);
        match record.stage {
            _ if self.stored.is_some_and(|run| run != record.run) => Err(OutputError::Superseded),
            _ if running != asked => Err(OutputError::OtherKind { name, running, asked }),
            Stage::Ended(End::Finished(output)) => {
                self.node.kinds().decode_output(&output).map_err(|error| unreadable(&error))
            }
            Stage::Ended(End::Failed(error)) => Err(OutputError::Failed(error)),
            Stage::Ended(End::Cancelled) => Err(OutputError::Cancelled),
            _ => Err(OutputError::Gone),
        }
    }

    /// Waits until the run has ended.
    async fn ended(&self, name: &Name) -> Result<(TaskState, RunId, String), OutputError> {
        let mut changes = self.node.registry().changes_of(name);
        let unknown = sleep(self.node.hearsay_of(self.run));
        tokio::pin!(unknown);
        let mut seen = false;
        loop {
            match (self.node.registry().get(name), self.run) {
                (Some(entry), Some(run)) if run.is_replaced_by(entry.run) => {
                    return Err(OutputError::Superseded);
                }
                // Gossip of our own run has not come round yet.
                (Some(entry), Some(run)) if entry.run < run && entry.run.uuid != run.uuid => {}
                (Some(entry), _) if entry.state.is_ended() => {
                    return Ok((entry.state, entry.run, entry.note));
                }
                (Some(_), _) => seen = true,
                (None, _) if seen => return Err(OutputError::Gone),
                (None, _) => {}
            }
            tokio::select! {
                biased;
                change = changes.next() => change.map_err(|_| NodeClosed)?,
                // Its record has served its time, or there never was one.
                () = &mut unknown, if !seen => {
                    let was = self.run.is_some();
                    return Err(if was { OutputError::Gone } else { OutputError::Unknown });
                }
                // A new node pulls the tombstones of retired runs without reporting a change.
                () = sleep(RETRY), if !seen => {}
            }
        }
    }

    /// Stops the task after its current step, and keeps its state until [`Handle::resume`].
    ///
    /// The call returns once another node has the command, so that this node can safely exit. If no
    /// suitable node is reachable, it returns after a few gossip intervals (2 s by default).
    ///
    /// An unreachable owner obeys when it becomes reachable again. In that case, the task's kind is
    /// checked only if another node knows it. A cancellation that this node has not yet received
    /// overrides a pause or resume, even one that returned `Ok`.
    ///
    /// # Errors
    /// The name is unknown or belongs to another kind; the run has ended, was replaced or was
    /// cancelled; or the node is closed.
    pub async fn pause(&self) -> Result<(), HandleError> {
        self.want(Want::Pause).await
    }

    /// Resumes a task that is paused, quarantined or parked.
    ///
    /// If no build could read the task, it is tried again, and continues without the fields that
    /// the build does not know. If its state was lost, the nodes search for the state again. If
    /// that search fails, the task continues from an older checkpoint or restarts from the
    /// beginning.
    ///
    /// # Errors
    /// The same as for [`Handle::pause`].
    pub async fn resume(&self) -> Result<(), HandleError> {
        self.want(Want::Run).await
    }

    /// Ends the run permanently after its current step. From then on, `pause` and `resume` fail
    /// with [`HandleError::Cancelled`].
    ///
    /// # Errors
    /// The same as for [`Handle::pause`], except that cancelling a cancelled run succeeds and
    /// changes nothing.
    pub async fn cancel(&self) -> Result<(), HandleError> {
        self.want(Want::Cancel).await
    }

    /// Continues a failed run from its last saved state. A run fails on a fatal error, or when it
    /// has used all its retries.
    ///
    /// The run keeps its id, so [`Cx::effect_key`](crate::Cx::effect_key) returns the same keys as
    /// before. Its retry count is reset, and any pause from before the failure is lifted. The call
    /// returns when the run is about to continue, on this node if possible. If another caller has
    /// already retried the run, the call changes nothing.
    ///
    /// The last state is kept for [`Timing::retention`](crate::Timing::retention), even while nodes
    /// are replaced. You can therefore fix the code, deploy it, and then retry. A run that failed
    /// on a node of the first release has no last state.
    ///
    /// With a store, the state is kept for as long as the run's record, by default seven days. The
    /// run goes through the queue again, and waits for its limit and for a node with capacity.
    ///
    /// # Errors
    /// The same as for [`Handle::pause`]. A run that finished successfully cannot be retried, nor
    /// can a run whose last state is [gone](HandleError::Gone).
    pub async fn retry(&self) -> Result<(), HandleError> {
        let name = self.name.clone()?;
        if let Some(client) = self.node.ledger()
            && Box::pin(self.retry_in_ledger(client, &name)).await?
        {
            return Ok(());
        }
        self.check_kind(&name).await?;
        for attempt in 0..ATTEMPTS {
            let entry = self.node.registry().get(&name).ok_or(HandleError::Unknown)?;
            let run = entry.run;
            if self.run.is_some_and(|asked| asked.is_replaced_by(run)) {
                return Err(HandleError::Superseded);
            }
            match entry.state {
                TaskState::Failed if entry.expired => return Err(HandleError::Gone),
                TaskState::Failed => {}
                TaskState::Finished => return Err(HandleError::Ended),
                TaskState::Cancelled => return Err(HandleError::Cancelled),
                TaskState::Superseded => return Err(HandleError::Superseded),
                state @ (TaskState::Paused | TaskState::Parked | TaskState::Quarantined) => {
                    return Err(HandleError::not_failed(state, &entry.note));
                }
                // `run` has just joined a failed run of the store, and gossip has yet to learn of the failure.
                _ if self.node.has_failed_in_store(&name, run.uuid).await => {
                    sleep(RETRY).await;
                    continue;
                }
                // It goes on: somebody else has retried it.
                _ => return Ok(()),
            }
            let Some(last) = self.last_state(&name, run, attempt).await? else {
                sleep(RETRY).await;
                continue;
            };
            let last = last.map(Box::new);
            let retry = |reply| Command::Retry { name, run, last, reply };
            return self.answered(self.node.call(retry).await?);
        }
        Err(HandleError::Gone)
    }

    /// What a failed run goes on from: none if nobody answers who has it, and nothing if it had no state yet.
    pub(in crate::node) async fn last_state(
        &self,
        name: &Name,
        run: RunId,
        attempt: usize,
    ) -> Result<Option<Option<(Header, Bytes)>>, HandleError> {
        let query = Query::Output { name: name.clone(), run };
        match self.ask_for(STATE_DEADLINE, query, attempt).await? {
            Some(Answer::Output(packed)) => {
                unpack_last(&packed).map(Some).map_err(HandleError::Refused)
            }
            _ => Ok(None),
        }
    }

    /// Moves the task to `node`, regardless of the placement strategy, and returns once it runs
    /// there.
    ///
    /// The task moves with its state at the end of a step. It is not pinned: it moves again when
    /// that node drains or dies.
    ///
    /// # Errors
    /// The same as for [`Handle::pause`]. The call also fails if the target is not a live node, may
    /// not or cannot run the task, or accepts no more tasks. `TimedOut` is returned after
    /// `call_timeout`, and the task may still move afterwards.
    pub async fn move_to(&self, node: impl AsRef<str>) -> Result<(), HandleError> {
        let (name, node) = (self.name.clone()?, NodeId::new(node)?);
        let there = || {
            let entry = self.entry()?;
            (entry.session.node == node && entry.state == TaskState::Running).then_some(())
        };
        if self.node.ledger().is_some()
            && self.node.inactive(&name).await?.is_some_and(|it| !it.status.is_ended())
        {
            let text = "the task was not moved, because it waits in the store and is on no node";
            return Err(HandleError::Refused(text.to_owned()));
        }
        self.node.await_recent_start(&name).await;
        let moving = async {
            loop {
                let (name, run, to) = (name.clone(), self.run, node.clone());
                let ask = |reply| Command::Move { name, run, node: to, reply };
                match self.node.call(ask).await? {
                    Some(Err(CallError::NoNode(why))) => return Err(self.not_taken(&node, &why)),
                    answer => self.answered(answer)?,
                }
                // What was said to its holder may be lost, and so may an offer.
                for _ in 0..ASK_DEADLINE.as_millis() / RETRY.as_millis() {
                    if there().is_some() {
                        return Ok(());
                    }
                    sleep(RETRY).await;
                }
            }
        };
        let moving = pin!(timeout(self.node.0.call_timeout, moving));
        yielding(moving).await.unwrap_or(Err(HandleError::TimedOut))
    }

    /// Why a move to this node was refused, and the next step.
    fn not_taken(&self, node: &NodeId, why: &Refusal) -> HandleError {
        let peers = self.node.peers().into_iter().filter(|peer| peer.gone.is_none());
        let mut states = peers
            .map(|peer| (peer.session.node, peer.state))
            .chain([(self.node.session().node.clone(), self.node.state())]);
        let state = states.find(|(id, _)| id == node).map(|(_, state)| state);
        let why = match (why, state) {
            (_, None) => "is not a live node: check the id",
            (Refusal::NotUp, Some(NodeState::Cordoned)) => "is cordoned: uncordon it first",
            (Refusal::NotUp, _) => "is starting or stopping: choose another node",
            (Refusal::Excluded, _) => {
                "lacks a label that the task requires, or is not among the task's allowed nodes: \
                 choose another node"
            }
            (Refusal::Full, _) => "is full: choose another node, or raise its `max_running`",
            (Refusal::Incompatible, _) => {
                "does not run the task's kind, or cannot read its state: choose another node"
            }
            (other, _) => return HandleError::Refused(format!("{node} refuses the task: {other}")),
        };
        HandleError::Refused(format!("the task was not moved, because {node} {why}"))
    }

    async fn check_kind(&self, name: &Name) -> Result<(), HandleError> {
        self.node.await_recent_start(name).await;
        let Some(running) = self.other_kind(name).await? else {
            return Ok(());
        };
        let asked = self.asked().map_err(|error| HandleError::Refused(error.to_string()))?;
        Err(HandleError::OtherKind { name: name.clone(), running, asked })
    }

    async fn want(&self, want: Want) -> Result<(), HandleError> {
        let name = self.name.clone()?;
        if let Some(client) = self.node.ledger() {
            return Box::pin(self.want_in_ledger(client, name, want)).await;
        }
        if (self.run.is_none() || self.stored.is_some())
            && let Some(summary) = self.node.inactive(&name).await?
        {
            return self.want_stored(summary, want).await;
        }
        self.want_in_gossip(name, want).await
    }

    async fn want_in_gossip(&self, name: Name, want: Want) -> Result<(), HandleError> {
        self.check_kind(&name).await?;
        let run = match (self.stored, self.node.registry().get(&name)) {
            (Some(run), Some(entry)) if run != entry.run.uuid => {
                return Err(HandleError::Superseded);
            }
            // The number of a run changes when it comes back from the store.
            (_, Some(entry)) if self.uuid() == Some(entry.run.uuid) => Some(entry.run),
            _ => self.run,
        };
        let answer = self.node.call(|reply| Command::Want { name, run, want, reply }).await?;
        self.answered(answer)
    }

    /// Gives a command to a run that only the queue has, or a store without a ledger.
    async fn want_stored(&self, summary: Summary, want: Want) -> Result<(), HandleError> {
        match (want, &summary.status) {
            _ if self.stored.is_some_and(|run| run != summary.run) => Err(HandleError::Superseded),
            _ if self.kind.is_some_and(|kind| kind != summary.kind.as_str()) => {
                let (name, running) = (summary.name, summary.kind);
                Err(HandleError::OtherKind { name, running, asked: self.asked()? })
            }
            (Want::Cancel, _) => self.node.cancel_inactive(summary).await,
            (_, Status::Cancelled) => Err(HandleError::Cancelled),
            (_, status) if status.is_ended() => Err(HandleError::Ended),
            _ => Err(HandleError::queued()),
        }
    }

    fn answered(&self, answer: Option<Result<RunId, CallError>>) -> Result<(), HandleError> {
        match answer {
            None => Err(HandleError::TimedOut),
            Some(Ok(_)) => Ok(()),
            Some(Err(CallError::Unknown)) => Err(HandleError::Unknown),
            Some(Err(CallError::Ended)) => Err(HandleError::Ended),
            Some(Err(CallError::Superseded)) => Err(HandleError::Superseded),
            Some(Err(CallError::Cancelled)) => Err(HandleError::Cancelled),
            Some(Err(CallError::NotReady)) => Err(HandleError::NotReady),
            Some(Err(other)) => Err(HandleError::Refused(other.to_string())),
        }
    }

    /// The kind of the task, if it is known to be another one than this handle's. What `run` has returned is
    /// of the right kind; a handle made from a name alone may not be.
    async fn other_kind(&self, name: &Name) -> Result<Option<Kind>, NodeClosed> {
        let unchecked = self.entry().map(|entry| entry.run).filter(|_| self.run.is_none());
        let (Some(run), Some(kind)) = (unchecked, self.kind) else {
            return Ok(None);
        };
        for attempt in 0..KNOW_THE_KIND {
            let query = Query::Kind { name: name.clone(), run };
            if let Some(Answer::Kind(running)) = self.ask(query, attempt).await? {
                return Ok(Some(running).filter(|running| running.as_str() != kind));
            }
        }
        Ok(None)
    }

    /// The kind that this handle is for.
    fn asked(&self) -> Result<Kind, InvalidName> {
        Kind::new(self.kind.unwrap_or_default())
    }

    pub(in crate::node) async fn ask(
        &self,
        query: Query,
        attempt: usize,
    ) -> Result<Option<Answer>, NodeClosed> {
        self.ask_for(ASK_DEADLINE, query, attempt).await
    }

    async fn ask_for(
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
