//! Commands for all tasks that match a filter.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::TaskInfo;
use crate::registry::TaskState;
use crate::rules::ids::Name;

/// A command for [`Node::bulk`](crate::Node::bulk). Each command selects only the tasks that it can
/// change, and never the library's own tasks, such as the queue and schedules.
///
/// With Postgres, the command finds each task exactly once, even if the task wakes or moves
/// meanwhile. A cancel takes the queued tasks first, so that freed slots start none of them. A
/// paused task keeps its place in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BulkCommand {
    /// Retries failed tasks, including dismissed ones.
    Retry,
    /// Cancels tasks that have not ended, or have failed with undos pending, with their children.
    /// Also cancels the failed tasks that have such a descendant.
    Cancel,
    /// Pauses tasks that have started, and with Postgres also queued tasks. To hold future tasks back
    /// too, use [`Node::pause_all`](crate::Node::pause_all).
    Pause,
    /// Resumes paused tasks. Resuming a parked or quarantined task can lose state or crash a
    /// process, so the filter must name such a state.
    Resume,
    /// [Dismisses](crate::Handle::dismiss) failed tasks that are not dismissed yet.
    Dismiss,
}

impl BulkCommand {
    /// Returns the command's verb, such as "retry".
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Retry => "retry",
            Self::Cancel => "cancel",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Dismiss => "dismiss",
        }
    }

    /// Whether the command can change a task in this state, given whether the filter names the state.
    pub(crate) fn applies_to(self, state: TaskState, is_named: bool) -> bool {
        let is_stopped =
            matches!(state, TaskState::Paused | TaskState::Parked | TaskState::Quarantined);
        match self {
            Self::Retry | Self::Dismiss => state == TaskState::Failed,
            Self::Cancel => !state.is_ended(),
            Self::Pause => !state.is_ended() && !is_stopped,
            Self::Resume => state == TaskState::Paused || (is_stopped && is_named),
        }
    }
}

/// The result of a bulk command's dry run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BulkPreview {
    /// The number of tasks that the command would change now.
    pub total: usize,
    /// The first ten of those tasks, by name.
    pub sample: Vec<TaskInfo>,
    /// The cursor for the first batch. With it, the command leaves out tasks that are created, or
    /// that fail, after this dry run.
    pub cursor: BulkCursor,
}

/// The result of a bulk command, or of one of its batches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BulkProgress {
    /// The number of tasks that got the command. Tasks that have ended meanwhile do not count, so
    /// the number may stay below [`BulkPreview::total`].
    pub changed: usize,
    /// The number of tasks for which the command failed. Repeat the command for them.
    pub failed: usize,
    /// Up to ten sentences about those failures.
    pub errors: Vec<String>,
    /// The cursor for the next batch, or `None` if the command is complete.
    pub next: Option<BulkCursor>,
}

impl BulkProgress {
    /// Adds the result of a later batch.
    pub fn add(&mut self, batch: Self) {
        self.changed += batch.changed;
        self.fail(batch.failed, batch.errors);
        self.next = batch.next;
    }

    pub(crate) fn fail(&mut self, tasks: usize, errors: impl IntoIterator<Item = String>) {
        self.failed += tasks;
        self.errors.extend(errors);
        self.errors.truncate(10);
    }
}

/// A position in a bulk command, serialized as text. Any node can continue from a cursor, so a
/// command outlasts a deploy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BulkCursor {
    /// The time at which the command began.
    pub(crate) until_ms: u64,
    pub(crate) pass: Pass,
    pub(crate) after: Option<Name>,
}

/// The backlog comes first, or each slot that the command frees would start another task. It comes
/// again at the end, for the tasks that fell asleep or were locked meanwhile. A store that reaches all
/// rows then includes the tasks that nodes have, so that no task slips between two passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pass {
    Backlog,
    Nodes,
    BacklogAgain,
}

impl Pass {
    const ALL: [Self; 3] = [Self::Backlog, Self::Nodes, Self::BacklogAgain];
}

impl BulkCursor {
    pub(crate) const fn start(now_ms: u64) -> Self {
        Self { until_ms: now_ms + 1, pass: Pass::Backlog, after: None }
    }

    /// The position after a name, or else the beginning of the next pass.
    pub(crate) fn advance(&self, after: Option<Name>) -> Option<Self> {
        let pass = *Pass::ALL.get(self.pass as usize + usize::from(after.is_none()))?;
        Some(Self { pass, after, ..*self })
    }
}

/// The text is no [`BulkCursor`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cursor is damaged: pass the cursor of the dry run or the last batch unchanged")]
#[non_exhaustive]
pub struct InvalidCursor;

impl fmt::Display for BulkCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{}.{}",
            self.until_ms,
            self.pass as u8,
            self.after.as_ref().map_or("", Name::as_str)
        )
    }
}

impl FromStr for BulkCursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        let mut parts = text.splitn(3, '.');
        let mut parse = || {
            let until_ms = parts.next()?.parse().ok()?;
            let pass = *Pass::ALL.get(parts.next()?.parse::<usize>().ok()?)?;
            let after = Some(parts.next()?).filter(|name| !name.is_empty());
            Some(Self { until_ms, pass, after: after.map(Name::new).transpose().ok()? })
        };
        parse().ok_or(InvalidCursor)
    }
}

impl TryFrom<String> for BulkCursor {
    type Error = InvalidCursor;

    fn try_from(text: String) -> Result<Self, InvalidCursor> {
        text.parse()
    }
}

impl From<BulkCursor> for String {
    fn from(cursor: BulkCursor) -> Self {
        cursor.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_cursor_survives_its_text(until_ms: u64, pass in 0..3usize, name in "(\\PC|[.]){0,20}") {
            let cursor = BulkCursor { until_ms, pass: Pass::ALL[pass], after: Name::new(name).ok() };
            prop_assert_eq!(cursor.to_string().parse(), Ok(cursor));
        }
    }
}
