//! What can go wrong, operation by operation.

mod start;

pub use self::start::StartError;
use crate::inspect::Unanswered;
use crate::inspect::words::{list, retry_command};
use crate::registry::TaskState;
use crate::rules::controls::Controls;
use crate::rules::ids::{InvalidName, Kind, Name, NodeId};
use crate::rules::inbox::{MAX_INBOX_BYTES, MAX_SIGNALS};
use crate::store::StoreError;
use crate::task::EncodeError;
use crate::task::signals::InvalidSignal;

/// The reason why `run`, `rerun`, `enqueue` or one of their variants returned no handle.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The task's name is invalid. Nothing was started.
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// The arguments cannot be encoded, or are too large for gossip. Nothing was started.
    #[error(transparent)]
    Args(#[from] EncodeError),
    /// No known node has registered this kind of task. Nothing was started.
    #[error(
        "no known node can run tasks of kind {0}: start a node that registers the kind with \
         `task` or `actor`"
    )]
    UnknownKind(Kind),
    /// The restriction given to [`Node::run_on`](crate::Node::run_on) excludes every node that can
    /// run this kind. Nothing was started.
    #[error(
        "the nodes that run {0} lack the labels or ids that the task requires: start a matching \
         node, or change the restriction"
    )]
    Excluded(Kind),
    /// Every node that might run this kind is joining, cordoned or draining. Nothing was started.
    #[error(
        "no node that can run tasks of kind {0} accepts tasks now: wait until a node is ready, \
         or uncordon a node"
    )]
    NotUp(Kind),
    /// Every node that could run the task is full. Nothing was started.
    #[error(
        "every node that can run the task is full: raise `max_running`, add a node, or try again later"
    )]
    Full,
    /// The last node that was asked has reached `max_names`: too many tasks are unfinished.
    /// Nothing was started.
    #[error(
        "the nodes have reached their limit of task names: raise `max_names` on every node, or \
         wait until tasks have ended"
    )]
    TooManyNames,
    /// No node accepted the task. Nothing was started.
    #[error("no node accepted the task ({0}): try again")]
    Refused(String),
    /// The name belongs to an active or retained run of another kind. Nothing was started.
    #[error(
        "the name {name} belongs to a task of kind {running} and cannot be joined as {asked}: \
         choose another name, or call `rerun` after that run has ended"
    )]
    OtherKind {
        /// The task's name.
        name: Name,
        /// The kind of the existing run.
        running: Kind,
        /// The requested kind.
        asked: Kind,
    },
    /// This node has not joined its cluster yet, or cannot reach it. Nothing was started.
    #[error("this node has not joined its cluster yet, or cannot reach it: wait with `wait_ready`")]
    NotReady,
    /// This node hears no [majority](crate::NodeBuilder::require_majority) of the members. If it lost
    /// them during the call, the task may still start, and a call with the same name joins it.
    #[error("{0}")]
    NoMajority(String),
    /// Another run with the same name was started concurrently, and replaced this run.
    #[error(
        "another run with this name started at the same time and replaced this run: get the task \
         by name"
    )]
    Superseded,
    /// The call timed out. If the task was started, another call with the same name joins it.
    #[error(
        "the call timed out, and the task may have been started: call again with the same name \
         to start or join it"
    )]
    TimedOut,
    /// The node is closed. If it closed during the call, the task may have been started.
    #[error(transparent)]
    Closed(#[from] NodeClosed),
    /// The request to the store failed. If the task was started, another call with the same name
    /// joins it.
    #[error(
        "{0}; the task may have been started: call again with the same name to start or join it"
    )]
    Store(#[from] StoreError),
    /// [`Node::enqueue`](crate::Node::enqueue) was called on a node that has no queue for this
    /// kind. Nothing was started.
    #[error(
        "tasks of kind {0} have no queue to wait in: build the nodes with `queue()`, or with a `store` and the kind in `Mode::External`"
    )]
    NoQueue(Kind),
    /// `Schedules::start` of the crate `handover-schedule` was called with a schedule that the node
    /// has not registered, and that would never start a run.
    #[error(
        "the schedule {0:?} is not among the registered ones, and would never start a run: pass it to `task` \
         before the node starts; for a schedule that is made at run time, start a flow that \
         calls `Times::sleep`"
    )]
    UnknownSchedule(String),
    /// The nodes' [queue](crate::NodeBuilder::queue) is full. Nothing was started.
    #[error(
        "the queue is full (50,000 tasks or 16 MiB of args): try again later, or give the nodes \
         a `store`, which can queue millions of tasks"
    )]
    QueueFull,
    /// The name's previous run must undo its work first, and waits for an operator or a node. Nothing
    /// was started.
    #[error(
        "the name's previous run has not undone its work yet: see `handover why`, then try again"
    )]
    Undoing,
}

/// The reason why `pause`, `resume`, `cancel`, `retry`, `dismiss` or `move_to` failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum HandleError {
    /// The handle was created with an invalid name.
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// This node knows no task with this name.
    #[error("this node knows no task with this name: check the name, or wait for gossip")]
    Unknown,
    /// The name belongs to a run of another kind. Nothing was changed.
    #[error(
        "{name} is a task of kind {running}, but the handle is for {asked}: get a handle of the \
         task's kind"
    )]
    OtherKind {
        /// The task's name.
        name: Name,
        /// The kind of the existing run.
        running: Kind,
        /// The handle's kind.
        asked: Kind,
    },
    /// The run has ended.
    #[error("the task has ended already: `Handle::retry` continues only a task that has failed")]
    Ended,
    /// A newer run has replaced the handle's run. Nothing was changed.
    #[error("a newer run has replaced this handle's run: get the task by name")]
    Superseded,
    /// The run has been cancelled, although it may not have stopped yet.
    #[error(
        "the task has been cancelled, which cannot be undone: after it has ended, start a new \
         run with `rerun`, or with `retry` if the task is declared"
    )]
    Cancelled,
    /// The run has failed, and its last state is unavailable. The state has expired, or is only on
    /// unreachable nodes.
    #[error(
        "the task has failed, and its last state has expired or is unreachable: start a new run \
         with `rerun`; to keep states longer, remove the kind's `retention`, or raise \
         `max_ended_bytes`"
    )]
    Gone,
    /// A retry would run nothing, and the task would fail again. The task was not retried.
    ///
    /// A retry by filter counts such a run as failed. The remedy is often
    /// [`retry_from`](crate::Handle::retry_from):
    ///
    /// | the run | what to do |
    /// |---|---|
    /// | continued after a step's error, and then returned that error | Retry from that step. |
    /// | did the same, but returned an error of its own | Retry from that step. After a deploy, a plain retry is accepted too. |
    /// | failed in a step that runs at most once | If the step had no effect, retry from it. If the outcome was unknown, you can instead deploy code that handles this error, and retry. |
    /// | failed through a child for which one of these holds | Retry the child from its step, and then the parent. |
    /// | waits for a child that was cancelled or has undone its work | Start a new run, or deploy code that handles the child's error. |
    /// | has undone its work | Start a new run, because the old keys would return the results that were undone. |
    #[error("a retry would run nothing, because {cause}: {}", retry_advice(task, step.as_deref()))]
    #[non_exhaustive]
    NothingToRetry {
        /// The task to act on: the one that was to be retried, or a descendant that it waits for.
        task: Name,
        /// The step to pass to [`retry_from`](crate::Handle::retry_from) for that task. `None` if only a
        /// new run helps.
        step: Option<String>,
        /// The reason, in words.
        cause: String,
    },
    /// [`retry_from`](crate::Handle::retry_from) was given a step that the run has not stored, or a
    /// name that several steps have. Nothing was changed.
    #[error("{step:?} does not name one of the run's stored steps: {}", stored_steps(stored))]
    #[non_exhaustive]
    UnknownStep {
        /// The name that was given.
        step: String,
        /// The names of the stored steps, the oldest first.
        stored: Vec<String>,
    },
    /// This node has not joined its cluster yet, or cannot reach it.
    #[error("this node has not joined its cluster yet, or cannot reach it: wait with `wait_ready`")]
    NotReady,
    /// This node hears no [majority](crate::NodeBuilder::require_majority) of the members. If it lost
    /// them during the call, the request may still take effect. Repeating it is safe.
    #[error("{0}")]
    NoMajority(String),
    /// The request was refused for another reason, which the text explains.
    #[error("{0}")]
    Refused(String),
    /// The request timed out, but may still take effect. Repeating it is safe.
    #[error("the request timed out and may still take effect: it is safe to repeat")]
    TimedOut,
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] NodeClosed),
    /// [`AnyTask::move_to`](crate::tasks::AnyTask::move_to) was given a node that is not in the cluster.
    #[error(transparent)]
    Node(NodeError),
}

fn retry_advice(task: &Name, step: Option<&str>) -> String {
    match step {
        Some(step) => format!("retry from the step {step:?}, with `{}`", retry_command(task, step)),
        None => format!(
            "start a new run of {task}, or give up with `handover dismiss` (with `handover cancel`, \
             if its steps are not undone)"
        ),
    }
}

fn stored_steps(stored: &[String]) -> String {
    const SHOWN: usize = 40;
    let (earlier, last) = stored.split_at(stored.len().saturating_sub(SHOWN));
    let last = Vec::from_iter(last.iter().map(|step| format!("{step:?}"))).join(", ");
    match earlier.len() {
        _ if stored.is_empty() => "it has none, so retry it without a step".to_owned(),
        0 => format!("it has {last}"),
        earlier => format!("it has {earlier} earlier steps, and {last}"),
    }
}

impl HandleError {
    pub(crate) fn queued() -> Self {
        let text = "the task is still queued: until it starts on a node, it can only be cancelled";
        Self::Refused(text.to_owned())
    }

    pub(crate) fn not_failed(state: TaskState, note: &str) -> Self {
        let colon = if note.is_empty() { "" } else { ": " };
        Self::Refused(format!(
            "the task has not failed, it is {state}{colon}{note}; continue it with `resume`"
        ))
    }
}

/// The reason why a task's output is unavailable.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum OutputError {
    /// The handle was created with an invalid name.
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// This node knows no task with this name.
    #[error("this node knows no task with this name: check the name, or wait for gossip")]
    Unknown,
    /// The task failed.
    #[error("the task failed: {0}")]
    Failed(String),
    /// The task was cancelled.
    #[error("the task was cancelled")]
    Cancelled,
    /// Another run with the same name has replaced the handle's run.
    #[error("another run with this name has replaced this run: get the task by name")]
    Superseded,
    /// The task finished, but its output has expired or is only on unreachable nodes. This error is
    /// also returned once the run has been forgotten, however it ended.
    #[error(
        "the task has ended, but its output has expired or is unreachable: raise `retention` or \
         `max_ended_bytes`, or \
         read outputs earlier"
    )]
    Gone,
    /// The name belongs to a run of another kind.
    #[error(
        "{name} is a task of kind {running}, but the handle is for {asked}: get a handle of the \
         task's kind"
    )]
    OtherKind {
        /// The task's name.
        name: Name,
        /// The kind of the existing run.
        running: Kind,
        /// The handle's kind.
        asked: Kind,
    },
    /// The output cannot be decoded as the task's `Output` type.
    #[error("the output cannot be decoded as this task's output type: {0}")]
    Unreadable(String),
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] NodeClosed),
}

/// The reason why `leave` did not complete normally. After any error except `Unstoppable`, the node
/// is closed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaveError {
    /// The code of these tasks is still running and cannot be stopped, for example in a blocking
    /// closure that does not return. The node remains a member, so that no peer starts a second
    /// copy. After the process ends, other nodes resume the tasks from their last checkpoints.
    #[error(
        "{} still running and cannot be stopped: end the process with `std::process::exit`, or \
         wait for the tasks' closures to return and call `leave` again",
        listed(.0)
    )]
    Unstoppable(Vec<Name>),
    /// The node has left, and work of these tasks is lost. They are the tasks in
    /// [`DrainReport::abandoned`](crate::DrainReport::abandoned) and
    /// [`DrainReport::cut_protected`](crate::DrainReport::cut_protected), sorted by name.
    #[error(
        "work is lost, because {} not handed over in full: keep another node running or use a \
         `store` or a `data_dir`, and allow the drain enough time",
        listed(.0)
    )]
    Lost(Vec<Name>),
    /// Some peers did not acknowledge that this node is leaving. No work is lost.
    #[error(
        "only {heard} of {told} peers acknowledged that this node is leaving: the others will \
         notice its absence after the failure timeout (`silence_floor`)"
    )]
    Unheard {
        /// The number of peers that acknowledged.
        heard: usize,
        /// The number of peers that were notified.
        told: usize,
    },
    /// The node was already closed.
    #[error(transparent)]
    Closed(#[from] NodeClosed),
}

/// The node is closed or is shutting down. A closed node cannot be reopened; start a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node is closed or draining: start a new node")]
pub struct NodeClosed;

/// The first few of many.
fn listed(names: &[Name]) -> String {
    const MOST: usize = 5;
    let shown: Vec<&str> = names.iter().take(MOST).map(Name::as_str).collect();
    let (shown, more) = (shown.join(", "), names.len().saturating_sub(MOST));
    match (names.len(), more) {
        (1, _) => format!("{shown} is"),
        (_, 0) => format!("{shown} are"),
        _ => format!("{shown} and {more} more are"),
    }
}

/// Why a query or a command for a node failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// No live node has this id.
    #[error("no live node is called {asked:?}: the nodes are {}", list(.known))]
    Unknown {
        /// The id that was asked for.
        asked: String,
        /// The ids of the live nodes.
        known: Vec<NodeId>,
    },
    /// The node did not confirm the command. After [`Unanswered::TimedOut`], the node may still
    /// execute the command.
    #[error("{node} {}: send the command to that node directly, or try again", .why.text())]
    Unanswered {
        /// The node.
        node: NodeId,
        /// Why the node did not answer.
        why: Unanswered,
    },
    /// This node was closed.
    #[error(transparent)]
    Closed(#[from] NodeClosed),
}

/// Why a pause or a rate was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ControlError {
    /// The key is invalid.
    #[error("the key is not allowed: {0}")]
    InvalidKey(#[from] InvalidName),
    /// The library's own kinds, such as the queue, cannot be paused as a whole.
    #[error(
        "the kind {0} belongs to the library, and cannot be paused: pause your own kinds, or one schedule"
    )]
    InternalKind(Kind),
    /// The cluster has [`Controls::MAX`] pauses and rates.
    #[error(
        "the cluster has {} pauses and rates, which is the limit: remove one first",
        Controls::MAX
    )]
    TooMany,
    /// This node hears no [majority](crate::NodeBuilder::require_majority) of the members. The change
    /// may have been applied, and is safe to repeat.
    #[error("{0}")]
    NoMajority(String),
    /// The store did not answer. The change may have been applied, and is safe to repeat.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// This node was closed.
    #[error(transparent)]
    Closed(#[from] NodeClosed),
}

/// Why a signal was not sent.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SignalError {
    /// The signal's name, key or value is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidSignal),
    /// The task is unknown or of another kind, the handle's run was replaced, the store is
    /// unavailable, or the node is closed.
    #[error(transparent)]
    Task(#[from] HandleError),
    /// The run has finished, was cancelled, or can no longer be retried.
    #[error("the task has ended, and reads no more signals: start a new run first")]
    Ended,
    /// The run has too many unread signals.
    #[error(
        "the task's inbox is full, at {MAX_SIGNALS} unread signals or {} MiB: try again later, and \
         check that the task reads its signals",
        MAX_INBOX_BYTES >> 20
    )]
    Full,
    /// No confirmation came within `call_timeout`. The signal may have been stored.
    #[error("the signal was not confirmed in time, and may be stored: repeat it with the same key")]
    TimedOut,
    /// [`Sending::or_start`](crate::tasks::Sending::or_start) or `or_follow_up` could not start the task.
    #[error(transparent)]
    Start(#[from] RunError),
    /// Without a store: the task that keeps the inbox could not be started.
    #[error("the task's inbox cannot be started: {0}")]
    Inbox(RunError),
}

impl From<NodeClosed> for SignalError {
    fn from(closed: NodeClosed) -> Self {
        Self::Task(closed.into())
    }
}
