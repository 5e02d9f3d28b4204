//! Inspecting and steering a cluster.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::fmt::Debug;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::Stream;
use handover::inspect::{
    Activity, AtStart, Directory, DrainProgress, Happened, Happening, History, HistoryQuery,
    KeptCheckpoint, KeptRun, LongStep, Move, NodeInfo, NodeReport, Obstacle, Overview,
    ReadDirectoryError, Sort, StopCheck, Taker, TaskInfo, TaskPage, TaskQuery, Totals, Trouble,
    Unanswered, Verdict, Votes, Why, read_directory,
};
use handover::{
    AnyTask, Cause, Events, Gone, HandleError, Happenings, Kind, Label, Name, Node, NodeClosed,
    NodeError, NodeId, NodeOrder, NodeState, Progress, RunId, StartError, TaskState, WeakNode,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Double, alone, ready, soon, yields};

implement! {
    Happening: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    Happened: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    HistoryQuery: Clone, Debug, PartialEq;
    History: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    Totals: Clone, Debug, Default, Eq, Serialize, DeserializeOwned;
    TaskInfo: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    Activity: Clone, Debug, Default, PartialEq, Serialize, DeserializeOwned;
    Why: Clone, Debug, Eq, Serialize, DeserializeOwned;
    Unanswered: Copy, Debug, Eq, Serialize, DeserializeOwned;
    TaskQuery: Clone, Debug, PartialEq;
    Sort: Copy, Debug, Default, Eq, Serialize, DeserializeOwned;
    TaskPage: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    Overview: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    Trouble: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    NodeInfo: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    NodeReport: Clone, Debug, Default, PartialEq, Serialize, DeserializeOwned;
    LongStep: Clone, Debug, Eq, Serialize, DeserializeOwned;
    DrainProgress: Copy, Debug, Default, Eq, Serialize, DeserializeOwned;
    StopCheck: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    Verdict: Copy, Debug, Ord, Serialize, DeserializeOwned;
    Obstacle: Clone, Debug, Eq, Serialize, DeserializeOwned;
    Taker: Clone, Debug, Eq, Serialize, DeserializeOwned;
    Move: Clone, Debug, Eq, Serialize, DeserializeOwned;
    Votes: Copy, Debug, Eq, Serialize, DeserializeOwned;
    Directory: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    KeptRun: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    KeptCheckpoint: Clone, Debug, PartialEq, Serialize, DeserializeOwned;
    AtStart: Copy, Debug, Eq, Serialize, DeserializeOwned;
    ReadDirectoryError: Debug, StdError;
    NodeOrder: Copy, Debug, Eq, Serialize, DeserializeOwned;
    NodeError: Clone, Debug, PartialEq, StdError;
}

structs_with! {
    Happening { at_unix_ms: u64, node: NodeId, task: Option<Name>, text: String, what: Happened }
    HistoryQuery { since: Duration, task: Option<Name>, node: Option<NodeId>, conflicts: bool,
        limit: usize }
    History { seen_by: NodeId, complete_since_unix_ms: u64, total: usize, entries: Vec<Happening>,
        totals: Totals }
    Totals { moves: u64, longest_gap_ms: u64, redone_ms: u64, crashes: u64, silences: u64,
        drains: u64, twice: u64, text: String }
    TaskInfo { name: Name, kind: Option<Kind>, state: TaskState, node: NodeId, run: RunId,
        started_unix_ms: Option<u64>, parent: Option<Name>, why: Why, activity: Option<Activity>,
        unanswered: Option<Unanswered> }
    Activity { since_ms: Option<u64>, progress: Option<Progress>, progress_age_ms: Option<u64>,
        step: Option<u64>, step_ms: Option<u64>, usual_step_ms: Option<u64>, attempts: u32,
        max_attempts: Option<u32>, failing_ms: Option<u64>, last_error: Option<String>,
        next_try_ms: Option<u64>, waits_for: Option<String> }
    Why { reason: String, text: String, advice: Option<String>, command: Option<String>,
        needs_you: bool }
    TaskQuery { prefix: String, kind: Option<Kind>, state: Option<TaskState>, node: Option<NodeId>,
        failing: bool, sort: Sort, descending: bool, offset: usize, limit: usize }
    TaskPage { seen_by: NodeId, total: usize, offset: usize, tasks: Vec<TaskInfo>,
        not_asked: Vec<NodeId> }
    Overview { cluster: String, seen_by: NodeId, now_unix_ms: u64, view: String, summary: String,
        deploy: Option<String>, tasks: BTreeMap<String, usize>, needs_you: usize,
        troubles: Vec<Trouble>, nodes: Vec<NodeInfo>, last_hour: Totals }
    Trouble { task: Option<Name>, node: Option<NodeId>, why: Why, alike: usize }
    NodeInfo { node: NodeId, revision: Option<String>, state: NodeState, gone: Option<Gone>,
        labels: Vec<Label>, tasks: usize, max_running: Option<u32>, stop: Verdict,
        stop_text: String, report: Option<NodeReport>, unanswered: Option<Unanswered> }
    NodeReport { ready: bool, up_ms: u64, longest_step: Option<LongStep>,
        drain: Option<DrainProgress> }
    LongStep { task: Name, step_ms: u64 }
    DrainProgress { total: usize, done: usize, elapsed_ms: u64, budget_ms: u64, over: bool }
    StopCheck { node: NodeId, verdict: Verdict, text: String, obstacles: Vec<Obstacle>,
        tasks: usize, takers: Vec<Taker>, moves: Vec<Move>, only_here: Vec<Name>,
        long_steps: Vec<LongStep>, budget_ms: u64, votes: Option<Votes>, reserved_ms: Option<u64> }
    Obstacle { reason: String, verdict: Verdict, text: String, advice: String }
    Taker { node: NodeId, tasks: usize }
    Move { task: Name, to: Option<NodeId> }
    Votes { staying: usize, needed: usize }
    Directory { cluster: String, node: NodeId, revision: Option<String>, alive_unix_ms: Option<u64>,
        stopped_in_order: Option<bool>, peers: Vec<NodeId>, file_bytes: u64, runs: Vec<KeptRun>,
        damage: Vec<String> }
    KeptRun { name: Name, kind: Kind, run: RunId, checkpoint: Option<KeptCheckpoint>,
        branches: usize, pause: bool, cancel: bool, ended: Option<TaskState>,
        ended_unix_ms: Option<u64>, at_start: AtStart, text: String }
    KeptCheckpoint { step: u64, progress: Option<Progress>, bytes: u64, state_version: u32,
        written_unix_ms: u64, writer: NodeId, revision: String }
}

enums_with! {
    Happened { Later {} }
    Unanswered { OldRelease {}, Gone {}, NoLink {}, TimedOut {}, Moved {} }
    Sort { Name {}, Kind {}, State {}, Node {}, Started {} }
    Verdict { Yes {}, Wait {}, Unknown {}, No {} }
    AtStart { Resumes {}, Suspect {}, Quarantined {}, Paused {}, Cancelled {}, Lost {}, Ended {},
        Replaced {} }
    NodeOrder { Cordon {}, Uncordon {}, Drain {} }
    NodeError { Unknown { asked: String, known: Vec<NodeId> }, Unanswered { node: NodeId,
        why: Unanswered }, Closed { 0: NodeClosed } }
}

variants_with! {
    Happened::Conflict { kept: NodeId, stopped: NodeId, overlap_ms: u64, twice: bool }
    Happened::Moved { from: NodeId, to: NodeId, cause: Cause, gap_ms: Option<u64>, redone_ms: u64,
        step: Option<u64> }
    Happened::Moves { count: u64, longest_gap_ms: u64, redone_ms: u64 }
    Happened::Failing { attempts: u32, error: String }
    Happened::Halted { state: TaskState, why: String }
    Happened::Ordered { order: String, node: Option<NodeId> }
    Happened::Joined { revision: String }
    Happened::Draining { tasks: usize }
    Happened::Drained { moved: usize, parked: usize, cut: usize, left: usize, elapsed_ms: u64 }
    Happened::Crashed { node: NodeId, process: u32, silent: bool, tasks: usize }
    ReadDirectoryError::InUse { path: PathBuf, holder: Option<u32> }
    ReadDirectoryError::NotADataDirectory { path: PathBuf }
    ReadDirectoryError::OtherFormat { path: PathBuf, found: u16 }
    ReadDirectoryError::Damaged { path: PathBuf, what: String }
    ReadDirectoryError::Unreadable { path: PathBuf, source: io::Error }
}

implement! {
    AnyTask: Clone, Debug;
    WeakNode: Clone, Debug;
    Happenings: Stream<Item = Result<Happening, u64>>;
    TaskQuery: Default;
    HistoryQuery: Default;
    TaskState: DeserializeOwned;
}

const _: fn(&Node, &AnyTask) = |node, task| {
    yields::<Result<Overview, NodeClosed>>(node.overview());
    yields::<Result<TaskPage, NodeClosed>>(node.tasks(&TaskQuery::default()));
    yields::<Result<History, NodeClosed>>(node.history(&HistoryQuery::default()));
    yields::<Result<StopCheck, NodeError>>(node.can_stop("n1"));
    yields::<Result<StopCheck, NodeError>>(node.rehearse_stop(String::new()));
    yields::<Result<(), NodeError>>(node.order("n1", NodeOrder::Drain));
    yields::<Result<(), NodeClosed>>(node.ping());
    yields::<Result<TaskInfo, HandleError>>(task.info());
    yields::<Result<Why, HandleError>>(task.why());
    yields::<Result<(), HandleError>>(task.pause());
    yields::<Result<(), HandleError>>(task.resume());
    yields::<Result<(), HandleError>>(task.cancel());
    yields::<Result<(), HandleError>>(task.retry());
    yields::<Result<(), HandleError>>(task.move_to("n2"));
    let _: (Happenings, Events) = (node.happenings(), node.later_events());
    let _: (bool, Option<DrainProgress>) = (node.may_next_start(), node.drain_progress());
    let _: (Vec<String>, Option<Node>) = (node.explain(), node.downgrade().upgrade());
    let _: Result<Vec<String>, StartError> = alone().end_if_blocked(true).explain();
};

const _: &str = Unanswered::Gone.text();
const _: () = assert!(TaskQuery::MAX_LIMIT >= 1000 && HistoryQuery::MAX_LIMIT >= 10_000);
const _: [usize; 2] = [Overview::MAX_TROUBLES, StopCheck::MAX_LISTED];

#[tokio::test]
async fn finished_task_is_listed_and_explained() {
    let node = ready(alone()).await;
    soon(soon(node.run::<Double>("a/1", 1)).await.unwrap().output()).await.unwrap();
    let mut query = TaskQuery::default();
    (query.prefix, query.state) = ("a/".into(), Some(TaskState::Finished));
    assert_eq!(soon(node.tasks(&query)).await.unwrap().total, 1);
    assert_eq!(soon(node.task("a/1").why()).await.unwrap().reason, "finished");
    assert!(matches!(soon(node.task("b").info()).await, Err(HandleError::Unknown)));
    assert!(matches!(soon(node.can_stop("n9")).await, Err(NodeError::Unknown { .. })));
    assert_eq!(soon(node.overview()).await.unwrap().needs_you, 0);
    soon(node.leave()).await.unwrap();
}

#[test]
fn empty_directory_is_no_data_directory() {
    let empty = tempfile::tempdir().unwrap();
    let read: Result<Directory, _> = read_directory(empty.path());
    assert!(matches!(read, Err(ReadDirectoryError::NotADataDirectory { .. })), "{read:?}");
}
