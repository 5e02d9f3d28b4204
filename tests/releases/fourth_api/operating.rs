//! Timelines, the operator's new commands, and a node's location.

use std::fmt::Debug;
use std::io;
use std::path::PathBuf;

use handover::errors::{HandleError, NodeError, RunError, StartError};
use handover::inspect::{
    BulkCommand, NodeInfo, TaskInfo, Timeline, TimelineEntry, TimelineKind, TimelineOutcome,
};
use handover::tasks::AnyTask;
use handover::{Handle, Name, NodeBuilder};
use handover_postgres::Error as PostgresError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Double, yields};

implement! {
    Timeline: Clone, Debug, Default, Eq, Serialize, DeserializeOwned;
    TimelineEntry: Clone, Debug, Default, Eq, Serialize, DeserializeOwned;
    TimelineKind: Copy, Debug, Default, Eq, Serialize, DeserializeOwned;
    TimelineOutcome: Copy, Debug, Default, Eq, Serialize, DeserializeOwned;
}

structs_with! {
    NodeInfo { zone: Option<String>, host: Option<String> }
    TaskInfo { timeline: Option<Box<Timeline>>, unread_signals: usize }
    Timeline { entries: Vec<TimelineEntry>, steps_left_out: u64, commands_left_out: u64 }
    TimelineEntry {
        at_unix_ms: u64, kind: TimelineKind, name: String, outcome: TimelineOutcome,
        took_ms: Option<u64>, attempts: u32, error: Option<String>, signal: Option<String>,
        left_out_before: u64
    }
}

enums_with! {
    TimelineKind { Step {}, Sleep {}, Signal {}, Child {}, Undo {}, Error {}, Command {} }
    TimelineOutcome { Done {}, Open {}, Failed {}, Expired {}, Interrupted {} }
    BulkCommand { Dismiss {} }
    RunError { Undoing {}, UnknownSchedule { 0: String } }
    StartError { AlreadyRunning { 0: PathBuf } }
    HandleError { Node { 0: NodeError } }
}

variants_with! {
    StartError::LockFile { path: PathBuf, source: io::Error }
    HandleError::NothingToRetry { task: Name, step: Option<String>, cause: String }
    HandleError::UnknownStep { step: String, stored: Vec<String> }
    PostgresError::InconsistentSchema { schema: String, cause: String }
}

fn _settings(node: NodeBuilder) -> NodeBuilder {
    node.zone("zone").host(String::from("host")).single_process()
}

fn _commands(task: &Handle<Double>, any: &AnyTask) {
    type Accepted = Result<(), HandleError>;
    yields::<Accepted>(task.cancel_without_undo());
    yields::<Accepted>(task.retry_from("step"));
    yields::<Accepted>(task.dismiss());
    yields::<Accepted>(any.cancel_without_undo());
    yields::<Accepted>(any.retry_from(String::from("step")));
    yields::<Accepted>(any.dismiss());
}
