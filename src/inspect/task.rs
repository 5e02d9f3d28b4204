//! Tasks, as people and tools see them.

use serde::{Deserialize, Deserializer, Serialize};

use crate::registry::TaskState;
use crate::rules::branch::Progress;
use crate::rules::ids::{Kind, Name, NodeId, RunId};
use crate::rules::later;

/// One task: what every node knows, and what its owner says.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskInfo {
    /// Its name.
    pub name: Name,
    /// Its kind; none until gossip has brought that.
    pub kind: Option<Kind>,
    /// Its state.
    #[serde(deserialize_with = "later::known")]
    pub state: TaskState,
    /// The node that holds it, or ended it.
    pub node: NodeId,
    /// Which run of the name.
    pub run: RunId,
    /// When the run was asked for.
    pub started_unix_ms: Option<u64>,
    /// The task that started it with [`Cx::child`](crate::Cx::child).
    pub parent: Option<Name>,
    /// Why it moves on, or does not.
    pub why: Why,
    /// The facts that only its owner knows; none if the owner has not answered.
    pub activity: Option<Activity>,
    /// Why the owner has not answered. The other fields are then what gossip said last.
    #[serde(default, deserialize_with = "unanswered")]
    pub unanswered: Option<Unanswered>,
}

fn unanswered<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Unanswered>, D::Error> {
    Ok(Option::<later::Known<Unanswered>>::deserialize(from)?.map(|known| known.0))
}

/// The facts about a task that only its owner knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Activity {
    /// For how long it has been in its state on this node.
    pub since_ms: Option<u64>,
    /// The last progress that it reported.
    pub progress: Option<Progress>,
    /// For how long the progress has not changed.
    pub progress_age_ms: Option<u64>,
    /// The number of the step that runs or comes next, from 1.
    pub step: Option<u64>,
    /// For how long the present step has run; none between steps.
    pub step_ms: Option<u64>,
    /// How long its longer steps have taken of late, after their last wait for a message or a child; none before the first has ended on this node.
    pub usual_step_ms: Option<u64>,
    /// How many attempts in a row have failed.
    pub attempts: u32,
    /// After so many the run fails.
    pub max_attempts: Option<u32>,
    /// For how long its attempts have been failing.
    pub failing_ms: Option<u64>,
    /// The error of the last attempt that failed on this node, also once the task has got past it; 512 bytes at most.
    pub last_error: Option<String>,
    /// The time until its next attempt, or until its next step after [`Step::Wait`](crate::Step::Wait).
    pub next_try_ms: Option<u64>,
    /// The thing that it waits for, such as "a message".
    pub waits_for: Option<String>,
}

/// Why a task or a node is as it is, and what a person can do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Why {
    /// One word for programs, such as `failing`. `docs/operations/operating.md` lists them; later releases add more.
    pub reason: String,
    /// One sentence without its subject: "fails for 4 min: connection refused; 13 of 30 attempts, next in 41 s".
    pub text: String,
    /// The next step, where there is one.
    pub advice: Option<String>,
    /// A command of the program `handover` for that step, quoted for a POSIX shell.
    pub command: Option<String>,
    /// Whether a person should act.
    pub needs_you: bool,
}

/// Why a node has not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Unanswered {
    /// It runs a release of this library that cannot answer. It was not asked.
    OldRelease,
    /// It has died, left or fallen silent. It was not asked.
    Gone,
    /// No link leads to it. It was not asked.
    NoLink,
    /// It was asked, and did not answer within a second.
    TimedOut,
    /// The task has left that node meanwhile.
    Moved,
}

impl later::Public for Unanswered {
    const UNKNOWN: &'static str = "timed_out";
}

impl Unanswered {
    /// For people; the node is the subject.
    pub const fn text(self) -> &'static str {
        match self {
            Self::OldRelease => "runs a release of handover that cannot answer",
            Self::Gone => "is down or unreachable",
            Self::NoLink => "cannot be reached over TCP",
            Self::TimedOut => "did not answer in time",
            Self::Moved => "has just handed the task over",
        }
    }
}

/// Which tasks to list. Every filter that is set must hold.
///
/// ```
/// let mut query = handover::inspect::TaskQuery::default();
/// (query.prefix, query.failing) = ("import/".into(), true);
/// ```
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct TaskQuery {
    /// The beginning of their names.
    pub prefix: String,
    /// Their kind.
    pub kind: Option<Kind>,
    /// Their state.
    pub state: Option<TaskState>,
    /// The node that holds them.
    pub node: Option<NodeId>,
    /// Only tasks that need a person, or whose last attempt failed.
    pub failing: bool,
    /// The order; names decide among equals.
    pub sort: Sort,
    /// Reverses the order.
    pub descending: bool,
    /// How many to skip.
    pub offset: usize,
    /// How many to list: 100 by default, [`TaskQuery::MAX_LIMIT`] at most.
    pub limit: usize,
}

impl TaskQuery {
    /// The largest page.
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
            sort: Sort::Name,
            descending: false,
            offset: 0,
            limit: 100,
        }
    }
}

/// The order of a listing.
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
}

/// One page of a listing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskPage {
    /// The node whose view this is.
    pub seen_by: NodeId,
    /// How many tasks pass the filters.
    pub total: usize,
    /// How many of those come before this page.
    pub offset: usize,
    /// The page.
    pub tasks: Vec<TaskInfo>,
    /// With [`TaskQuery::failing`]: the nodes that could not be asked. Their failing attempts are missing.
    pub not_asked: Vec<NodeId>,
}
