//! Relates the store's records to the cluster's view of tasks.

use std::time::Duration;

use crate::registry::{Entry, TaskState};
use crate::rules::ids::Name;
use crate::store::{Change, End, Record, Stage, State, Status, Summary, Waits};

/// The state under which the cluster shows a state of the store.
pub(crate) const fn task_state(state: State) -> TaskState {
    match state {
        State::Paused => TaskState::Paused,
        State::Quarantined => TaskState::Quarantined,
        State::Finished => TaskState::Finished,
        State::Failed => TaskState::Failed,
        State::Cancelled => TaskState::Cancelled,
        State::Waiting => TaskState::Waiting,
    }
}

/// Whether a store lists and counts this task, so that the entry would be a second mention.
pub(crate) fn is_listed_by_store(entry: &Entry) -> bool {
    let is_held = matches!(entry.state, TaskState::Paused | TaskState::Quarantined);
    entry.in_store && (is_held || !entry.is_active())
}

/// An end that gossip knows of, and that no holder of the task has written.
pub(crate) const fn ended(end: End, retention: Duration) -> Change {
    Change::End { held: None, end, checkpoint: None, retention }
}

/// The summary of a record from the queue.
pub(crate) fn summary(name: Name, Record { run, work, stage }: Record) -> Summary {
    let (status, note) = match stage {
        Stage::Waiting(Waits::Time(at)) => (Status::Scheduled(at), None),
        Stage::Waiting(Waits::Limit(limit)) => (Status::Blocked(limit), None),
        Stage::Waiting(Waits::Room) => (Status::Ready, None),
        Stage::Started => (Status::Active, None),
        Stage::Ended(End::Finished(_)) => (Status::Finished, None),
        Stage::Ended(End::Failed(error)) => (Status::Failed, Some(error)),
        Stage::Ended(End::Cancelled) => (Status::Cancelled, None),
    };
    Summary {
        nodes: work.nodes,
        ..Summary::new(name, run, work.kind, status, note.unwrap_or_default())
    }
}
