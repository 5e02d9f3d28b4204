//! Types for inspecting and controlling a cluster. Any node answers for the whole cluster.
//!
//! | question | method |
//! |---|---|
//! | Is anything wrong? | [`Node::overview`](crate::Node::overview) |
//! | Which node runs which task? | [`Node::tasks`](crate::Node::tasks) |
//! | Why is this task stalled? | [`AnyTask::why`](crate::tasks::AnyTask::why) |
//! | What did this flow do? | [`TaskInfo::timeline`] |
//! | What were its arguments and its result? | [`AnyTask::data`](crate::tasks::AnyTask::data) |
//! | Is the backlog growing? | [`Overview::kinds`] |
//! | How do I retry or cancel many tasks? | [`Node::bulk`](crate::Node::bulk) |
//!
//! The crate `handover-admin` serves these types as JSON. A field that ends in `_ms` is a duration
//! in milliseconds, measured on one node's clock. A field that ends in `_unix_ms` is a timestamp in
//! milliseconds since the Unix epoch. Text fields are meant for display, and their wording may
//! change between releases. They can contain task names and error messages from your code, so
//! escape them before you put them into HTML.
//!
//! [`Why`] lists the codes for the states of tasks and nodes. The console and the program
//! `handover` also show names, schedules, charts and the history, and say whether a node may stop.
//!
//! # Why a task was taken over
//!
//! These are the values of `StartReason`, and the labels of `handover_start_reasons_total`. The
//! field `why` of the log line `taken over` gives the reason as a sentence.
//!
//! | `reason` | what happened | what to do |
//! |---|---|---|
//! | `died` | The owner's process ended, and its host refuses connections. | Check that process's exit code and log. |
//! | `silent` | The owner sent no heartbeat within the failure timeout. | Check the owner's host and network. If the owner was suspended, it emits `StoodStill`. |
//! | `drain_cut` | The owner died or became unreachable during its drain. | Allow more time before SIGKILL. |
//! | `unstoppable` | The task's code did not stop when asked. | See the event `Unstoppable`. |
//! | `fenced` | The owner became isolated and stopped its tasks. | Check the owner's network. |
//! | `replaced` | A newer process with the same node id replaced the owner. | Nothing, if the restart was intended. |
//! | `resumed` | An operator or a program resumed the task. | Nothing. |

pub(crate) mod bulk;
pub(crate) mod data;
mod declared;
#[cfg(feature = "redb")]
mod directory;
pub(crate) mod families;
mod history;
mod history_text;
mod kinds;
mod lack;
pub(crate) mod log;
pub(crate) mod names;
mod node;
pub(crate) mod restart;
mod schedule;
pub(crate) mod scope;
pub(crate) mod serving;
mod step_end;
mod stop;
pub(crate) mod summary;
mod task;
mod timeline;
pub(crate) mod undoing;
pub(crate) mod unreplicated;
pub(crate) mod verdict;
pub(crate) mod why;
pub(crate) mod words;

pub use bulk::{BulkCommand, BulkProgress};
pub use data::TaskData;
pub use kinds::{KindCounts, ThrottleInfo};
pub use node::{DrainProgress, LongStep, NodeInfo, NodeReport, Overview, Trouble};
pub use task::{Activity, FlowStep, Rest, Sort, TaskInfo, TaskPage, TaskQuery, Unanswered, Why};
pub use timeline::{Timeline, TimelineEntry, TimelineKind, TimelineOutcome};

// For the console and the program. `handover_admin::json` documents their JSON.
#[doc(hidden)]
pub use self::{
    bulk::{BulkCursor, BulkPreview, InvalidCursor},
    history::{Happened, Happening, History, HistoryQuery, Totals},
    kinds::{Trends, Window},
    names::{NameInfo, NameKind, NamePage, NameQuery, NameUse},
    schedule::ScheduleInfo,
    stop::{Move, Obstacle, StopCheck, Taker, Verdict, Votes},
};
#[cfg(feature = "redb")]
#[doc(hidden)]
pub use {
    self::directory::{AtStart, Directory, KeptCheckpoint, KeptRun, read_directory},
    crate::checkpoint::directory::peek::ReadDirectoryError,
};
