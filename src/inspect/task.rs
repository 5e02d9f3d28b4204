//! Tasks, as people and tools see them.

use serde::{Deserialize, Deserializer, Serialize};

use super::Timeline;
use crate::error::one_line;
use crate::registry::TaskState;
use crate::rules::branch::{Progress, Trail};
use crate::rules::ids::{Kind, Name, NodeId, RunId};
use crate::rules::timeline::CallKind;
use crate::rules::{later, limits};
use crate::task::{Account, Held};

/// A description of one task, combined from gossip and from the owner's answer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskInfo {
    /// The task's name.
    pub name: Name,
    /// The task's kind, or `None` until gossip has delivered it.
    pub kind: Option<Kind>,
    /// The task's state.
    #[serde(deserialize_with = "later::known")]
    pub state: TaskState,
    /// The node that holds the task, or that held it last. It is `-` if no such node is known, as
    /// for a queued task.
    pub node: NodeId,
    /// Identifies this run among the runs with the same name.
    pub run: RunId,
    /// When the run was requested.
    pub started_unix_ms: Option<u64>,
    /// The parent that started this task with [`Cx::child`](crate::Cx::child), if any.
    pub parent: Option<Name>,
    /// The task's present activity, or its reason for waiting.
    pub why: Why,
    /// The details from the task's owner, or `None` if the owner did not answer.
    pub activity: Option<Activity>,
    /// Why the owner did not answer. If this field is set, the other fields hold the last values
    /// from gossip.
    #[serde(default, deserialize_with = "unanswered")]
    pub unanswered: Option<Unanswered>,
    /// Whether a task in the state `running` or `waiting` is asleep or held.
    #[serde(default, deserialize_with = "later::known", skip_serializing_if = "Rest::is_awake")]
    pub rest: Rest,
    /// When the run ended, if it has and the time is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_unix_ms: Option<u64>,
    /// The [key](crate::Enqueue::key) with which the task was enqueued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<Name>,
    /// The W3C `traceparent` of the span that requested the run. See [`trace`](crate::trace).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
    /// The [prefix](TaskQuery::prefix) that lists the task's attached children, if it is known to
    /// have any. A listing can miss the children of a task that has just moved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub children_prefix: Option<String>,
    /// What a [flow](crate::flow) has done, also after its end. Listings may omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Box<Timeline>>,
    /// The number of signals that the run has not read, also after its end. Only
    /// [`AnyTask::info`](crate::AnyTask::info) counts them; listings have 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub unread_signals: usize,
}

/// Whether a task has work that it may do now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Rest {
    /// The task's state says all there is to say.
    #[default]
    Awake,
    /// The task waits for a time, a retry, a signal, a message, a child or the rate of its key, and
    /// needs no slot.
    Sleeping,
    /// The task has started, and waits because its kind or key is [paused](crate::Node::pause_all).
    /// Without a store, a retried task that waits for its key's limit or rate is held too.
    Held,
}

impl later::Public for Rest {
    const UNKNOWN: &'static str = "awake";
}

impl Rest {
    pub(crate) fn of(account: &Account) -> Self {
        match account.held {
            Some(Held::Paused(_) | Held::Limit) => Self::Held,
            _ if account.next.is_some() || account.is_idle() => Self::Sleeping,
            _ => Self::Awake,
        }
    }

    const fn is_awake(&self) -> bool {
        matches!(self, Self::Awake)
    }
}

const fn is_zero(number: &usize) -> bool {
    *number == 0
}

fn unanswered<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Unanswered>, D::Error> {
    Ok(Option::<later::Known<Unanswered>>::deserialize(from)?.map(|known| known.0))
}

/// Details about a task that only its owner knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Activity {
    /// How long the task has been in its current state on its owner.
    pub since_ms: Option<u64>,
    /// The last progress that the task reported.
    pub progress: Option<Progress>,
    /// The time since the progress last changed.
    pub progress_age_ms: Option<u64>,
    /// The number of the current or next step, counted from 1.
    pub step: Option<u64>,
    /// How long the current step has been running, or `None` between steps.
    pub step_ms: Option<u64>,
    /// The duration of the task's longer recent steps. Each step is measured from its last wait for
    /// a message or a child. `None` until a step has finished on the current owner.
    pub usual_step_ms: Option<u64>,
    /// How many attempts in a row have failed.
    pub attempts: u32,
    /// The number of consecutive failed attempts after which the run fails.
    pub max_attempts: Option<u32>,
    /// How long the task's attempts have been failing.
    pub failing_ms: Option<u64>,
    /// The error of the last failed attempt on the current owner, truncated to 512 bytes. The error
    /// stays after a later attempt succeeds.
    pub last_error: Option<String>,
    /// The time until the next attempt, or until the next step after
    /// [`Step::Wait`](crate::Step::Wait).
    pub next_try_ms: Option<u64>,
    /// The event that the task waits for, such as "a message".
    pub waits_for: Option<String>,
    /// The task whose answer the current step waits for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub asked: Option<Name>,
    /// The last 32 steps of a [flow](crate::flow), the oldest first. Listings may omit them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "limits::list::<_, _, { Trail::MAX }>")]
    pub steps: Vec<FlowStep>,
}

/// One step, sleep or other call of a [flow](crate::flow).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FlowStep {
    /// The step's name, after those of its loops, as in `pages#3/copy`.
    pub name: String,
    /// When the flow reached the step.
    pub began_unix_ms: u64,
    /// The time until the step ended, including its retries, or `None` if it has not ended.
    pub took_ms: Option<u64>,
    /// The number of attempts. `retry` starts the count again.
    pub attempts: u32,
    /// Whether the step ended with an error. A deadline that the flow allows for with `or_none` is
    /// no error.
    pub failed: bool,
}

impl FlowStep {
    pub(crate) fn list(trail: Option<&Trail>) -> Vec<Self> {
        let steps = trail.iter().flat_map(|trail| &trail.0);
        let steps = steps.filter(|step| step.kind != CallKind::Error).map(|step| Self {
            name: step.name.clone(),
            began_unix_ms: step.began_ms,
            took_ms: step.took_ms,
            attempts: step.retries.saturating_add(1),
            failed: step.has_failed,
        });
        steps.collect()
    }
}

impl TaskInfo {
    /// Adds the unread signals, and mentions them if the run has ended or waits for other signals.
    pub(crate) fn add_unread_signals(&mut self, unread: usize, is_full: bool) {
        self.unread_signals = unread;
        let signals = super::words::count(unread, "signal", "signals");
        let waits = self.why.reason == "waits_for_signal";
        if waits && is_full {
            self.why = super::why::inbox_full(&self.why.text);
        } else if unread > 0 && (waits || self.state.is_ended()) {
            self.why.text += &format!("; it has not read {signals}");
        }
    }

    /// Adds a flow's steps, after this many failed attempts of the current step.
    pub(crate) fn add_steps(&mut self, trail: &Trail, failed_attempts: u32) {
        let steps = &mut self.activity.get_or_insert_default().steps;
        *steps = FlowStep::list(Some(trail));
        if let Some(current) = steps.iter_mut().rfind(|step| step.took_ms.is_none()) {
            current.attempts = current.attempts.max(failed_attempts);
            let name = one_line(format!("step \"{}\"", current.name));
            if !self.why.text.contains(&name) {
                self.why.text += &format!("; the flow is at {name}");
            }
        }
    }
}

/// An explanation of the state of a task or a node, with advice for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Why {
    /// A machine-readable code, such as `failing`. `docs/reference/reasons.md` lists the codes.
    /// Later releases may add more.
    pub reason: String,
    /// One sentence without its subject, such as "is paused, and keeps its state".
    pub text: String,
    /// Advice for the operator, if there is any.
    pub advice: Option<String>,
    /// A `handover` command line that follows the advice, quoted for a POSIX shell.
    pub command: Option<String>,
    /// Whether an operator should act.
    pub needs_you: bool,
}

/// Why a node has not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Unanswered {
    /// The node was not asked, because its release of this library cannot answer.
    OldRelease,
    /// The node was not asked, because it has died, left or stopped sending heartbeats.
    Gone,
    /// The node was not asked, because there is no TCP connection to it.
    NoLink,
    /// The node did not answer within one second.
    TimedOut,
    /// The task left the node before the node answered.
    Moved,
}

impl later::Public for Unanswered {
    const UNKNOWN: &'static str = "timed_out";
}

impl Unanswered {
    /// Returns a phrase that follows the node's name, such as "did not answer in time".
    pub const fn text(self) -> &'static str {
        match self {
            Self::OldRelease => "runs a release of handover that cannot answer",
            Self::Gone => "is down or unreachable",
            Self::NoLink => "has no link to this node",
            Self::TimedOut => "did not answer in time",
            Self::Moved => "has just handed the task over",
        }
    }
}

/// Selects the tasks to list. A task must match every filter that is set.
///
/// ```
/// let mut query = handover::inspect::TaskQuery::default();
/// (query.prefix, query.failing) = ("import/".into(), true);
/// ```
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct TaskQuery {
    /// Only tasks whose names begin with this prefix.
    pub prefix: String,
    /// Only tasks of this kind.
    pub kind: Option<Kind>,
    /// Only tasks in this state.
    pub state: Option<TaskState>,
    /// Only tasks that this node holds.
    pub node: Option<NodeId>,
    /// Only tasks that need an operator, or whose last attempt failed, except dismissed ones.
    pub failing: bool,
    /// Only tasks that are awake, sleeping or held.
    pub rest: Option<Rest>,
    /// Only tasks that were enqueued with this key.
    pub key: Option<Name>,
    /// Only tasks whose time is this or later. A task's time is its end, or else the time at which
    /// it was requested.
    pub since_unix_ms: Option<u64>,
    /// Only tasks whose time is before this.
    pub until_unix_ms: Option<u64>,
    /// Leaves out attached children, unless the prefix is their parent's
    /// [`TaskInfo::children_prefix`].
    pub folded: bool,
    /// The sort key. Ties are sorted by name.
    pub sort: Sort,
    /// Reverses the order.
    pub descending: bool,
    /// The number of matching tasks to skip.
    pub offset: usize,
    /// The maximum number of tasks to list. The default is 100, and the limit is
    /// [`TaskQuery::MAX_LIMIT`].
    pub limit: usize,
}

impl TaskQuery {
    /// The maximum number of tasks in one page.
    pub const MAX_LIMIT: usize = 1000;
}

impl Default for TaskQuery {
    fn default() -> Self {
        Self {
            prefix: String::new(),
            kind: None,
            state: None,
            node: None,
            failing: false,
            rest: None,
            key: None,
            since_unix_ms: None,
            until_unix_ms: None,
            folded: false,
            sort: Sort::Name,
            descending: false,
            offset: 0,
            limit: 100,
        }
    }
}

/// The sort key of a task listing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Sort {
    /// By name.
    #[default]
    Name,
    /// By kind.
    Kind,
    /// By state.
    State,
    /// By node.
    Node,
    /// By the start of the run, the oldest first.
    Started,
    /// By the task's [time](TaskQuery::since_unix_ms), the oldest first.
    Time,
}

/// One page of a listing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskPage {
    /// The node that answered. The listing is that node's view of the cluster.
    pub seen_by: NodeId,
    /// The number of tasks that match the filters.
    pub total: usize,
    /// The number of matching tasks before this page.
    pub offset: usize,
    /// The tasks of this page.
    pub tasks: Vec<TaskInfo>,
    /// The nodes that could not be asked, if [`TaskQuery::failing`] is set. Tasks whose attempts
    /// fail on those nodes are missing from the listing.
    pub not_asked: Vec<NodeId>,
    /// Why the store or the queue did not answer. Its waiting and ended tasks are then missing from
    /// the listing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog_error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claimed_number_of_steps_is_refused_before_memory_is_reserved() {
        // The header of an array of 2^32 - 1 items.
        let decoded = crate::msgpack::decode::<Activity>(b"\x81\xa5steps\xdd\xff\xff\xff\xff");
        assert!(decoded.is_err_and(|error| error.to_string().contains(limits::REFUSED)));
    }
}
