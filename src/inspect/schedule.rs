//! The answer to "when does the report run next?".

use serde::{Deserialize, Serialize};

use super::TaskInfo;
use crate::rules::ids::{Kind, Name};

/// One schedule of the crate `handover-schedule`.
///
/// A node lists the schedules on which it has called `Schedules::start`.
/// [`Node::run_schedule`](crate::Node::run_schedule) starts an extra run whose occurrence is the
/// present second, even if the schedule is paused. When you resume a schedule, or the kind of its
/// runs, its `Missed` policy decides about the occurrences during the pause.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScheduleInfo {
    /// The schedule's name. The names of its runs begin with this name and a slash.
    pub name: String,
    /// The kind of its runs.
    pub kind: Kind,
    /// The cron expression in the answering node's build.
    pub expression: String,
    /// The time zone of the expression.
    pub zone: String,
    /// The expression's next occurrence, if it has one. A paused schedule starts no run then.
    pub next_unix_ms: Option<u64>,
    /// The name of the task that starts the runs. To pause the schedule, pause this task.
    pub task_name: Name,
    /// That task, or `None` if it could not be found.
    pub task: Option<TaskInfo>,
    /// The latest run, or `None` if no run is remembered.
    pub last_run: Option<TaskInfo>,
}

impl ScheduleInfo {
    /// For `handover-schedule` only.
    #[doc(hidden)]
    pub const fn new(
        name: String,
        kind: Kind,
        expression: String,
        zone: String,
        task_name: Name,
    ) -> Self {
        Self {
            name,
            kind,
            expression,
            zone,
            next_unix_ms: None,
            task_name,
            task: None,
            last_run: None,
        }
    }
}
