//! The summaries of runs, and the filters that list and count them.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::{Limit, Report};
use crate::rules::ids::{Kind, Name};

/// A run, without its arguments, checkpoint and output.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// The task's name.
    pub name: Name,
    /// The run's id.
    pub run: Uuid,
    /// The task's kind.
    pub kind: Kind,
    /// The run's stage.
    pub status: Status,
    /// The run's error, the reason for its quarantine, or the error before its sleep. Else empty.
    pub note: String,
    /// The [signals](super::Sleep::signals) that a sleeping run waits for.
    pub signals: Vec<Name>,
    /// The key of the run's limit.
    pub key: Option<Name>,
    /// The run's [`Work::nodes`](super::Work::nodes).
    pub nodes: Bytes,
    /// When the run ended, in Unix milliseconds. `None` unless it has ended at a known time.
    pub ended_ms: Option<u64>,
    /// Whether the store has a record of an attached child of this run.
    pub has_children: bool,
    /// The [version](super::Command::version) of the run's last command or retry, or 0.
    pub version: u64,
    /// The run's assignee, or else the session of its last claim.
    pub session: Option<String>,
    /// Whether the run has failed, and that failure was [dismissed](super::Store::dismiss).
    pub dismissed: bool,
    /// The total length of the run's ended pauses since its first claim, each from the
    /// [version](super::Command::version) of the pause to that of the next command. `Task::run_timeout`
    /// does not count this time.
    pub paused_for: Duration,
    /// Whether the run is cancelling, and has [undos](super::Store#undos). It may wait for a node.
    pub is_undoing: bool,
    /// The last [report](super::Store::report) since the run's last claim, while the run is active. That of a parked run also
    /// outlasts its assignee, and a pause without a version.
    pub report: Option<Box<Report>>,
}

impl Summary {
    /// The cause, if the run's node has reported it as parked.
    pub(crate) fn parked(&self) -> Option<&str> {
        self.report.as_ref()?.parked.as_deref()
    }

    /// Creates a summary.
    pub const fn new(name: Name, run: Uuid, kind: Kind, status: Status, note: String) -> Self {
        Self {
            name,
            run,
            kind,
            status,
            note,
            signals: Vec::new(),
            key: None,
            nodes: Bytes::new(),
            ended_ms: None,
            has_children: false,
            version: 0,
            session: None,
            dismissed: false,
            paused_for: Duration::ZERO,
            is_undoing: false,
            report: None,
        }
    }
}

/// The stage of a run in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Status {
    /// The run has not started, and waits for this time, in Unix milliseconds.
    Scheduled(u64),
    /// The run has not started, because its limit is reached.
    Blocked(Limit),
    /// The run waits for a node: it has not started, or is due, or its nodes are gone.
    Ready,
    /// The run sleeps until this time, in Unix milliseconds.
    Sleeping(u64),
    /// The run has an assignee, and is neither paused nor quarantined. Gossip knows more.
    Active,
    /// The run is active, and was asked to end after its current step.
    Cancelling,
    /// The run is paused.
    Paused,
    /// The run is paused as a poison task, by `Action::Quarantine` or after
    /// [`MAX_DEATHS`](super::MAX_DEATHS) crashes.
    Quarantined,
    /// The run ended with an output.
    Finished,
    /// The run ended with an error.
    Failed,
    /// The run was cancelled.
    Cancelled,
}

impl Status {
    /// Returns whether the run has ended.
    pub const fn is_ended(&self) -> bool {
        matches!(self, Self::Finished | Self::Failed | Self::Cancelled)
    }

    /// Returns the state under which listings and counts show the run, or `None` for an active run.
    pub const fn state(&self) -> Option<State> {
        Some(match self {
            Self::Scheduled(_) | Self::Blocked(_) | Self::Ready | Self::Sleeping(_) => {
                State::Waiting
            }
            Self::Active | Self::Cancelling => return None,
            Self::Paused => State::Paused,
            Self::Quarantined => State::Quarantined,
            Self::Finished => State::Finished,
            Self::Failed => State::Failed,
            Self::Cancelled => State::Cancelled,
        })
    }
}

/// The state under which a run is listed and counted. Listings sort states in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum State {
    /// The run is paused.
    Paused,
    /// The run is paused as a poison task.
    Quarantined,
    /// The run ended with an output.
    Finished,
    /// The run ended with an error.
    Failed,
    /// The run was cancelled.
    Cancelled,
    /// The run waits for its time, its limit or a node.
    Waiting,
}

/// The sort key of a [`Listing`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Order {
    /// By the bytes of the name.
    #[default]
    Name,
    /// By the bytes of the kind.
    Kind,
    /// By [`State`].
    State,
    /// By the milliseconds in the run's id, the oldest first.
    Created,
    /// By the run's [time](Filter::since_ms), the oldest first.
    Time,
}

/// Selects the runs of a [`Listing`]. A run must match every field.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Filter {
    /// The beginning of the name, as plain text.
    pub prefix: String,
    /// The kinds to list. Empty means all kinds.
    pub kinds: Vec<Kind>,
    /// The [states](Status::state) to list. Empty means all states.
    pub states: Vec<State>,
    /// Whether to list only runs that have a [note](Summary::note).
    pub with_note: bool,
    /// For `Store::list_active`: whether to list the runs of `ActiveRuns::reported` instead.
    pub reported: bool,
    /// For `Store::list_active`: only the runs that are [parked](Report::parked), or only the others.
    pub parked: Option<bool>,
    /// Only runs whose limit has this key.
    pub key: Option<Name>,
    /// Only runs whose time is this Unix millisecond or later. A run's time is its
    /// [end](Summary::ended_ms), or else the milliseconds in its id.
    pub since_ms: Option<u64>,
    /// Only runs whose time is before this Unix millisecond.
    pub until_ms: Option<u64>,
    /// With `true`, only runs that are [scheduled](Status::Scheduled) or
    /// [sleeping](Status::Sleeping). With `false`, only the others.
    pub sleeping: Option<bool>,
    /// Whether to add the runs that are [active](Status::Active) or [cancelling](Status::Cancelling),
    /// whatever the states are, except those of kinds that begin with `handover.`.
    pub with_active: bool,
    /// Like [`Self::with_active`], but only for runs that have attached children.
    pub with_parents: bool,
    /// Whether to omit the waiting runs that have not started.
    pub without_queued: bool,
    /// Whether to omit the failed runs that have no [undos](super::Store#undos). A failed run
    /// with open descendants stays in the listing, because its cancel reaches those.
    pub failed_only_with_undos: bool,
    /// Whether to omit the [dismissed](Summary::dismissed) runs.
    pub without_dismissed: bool,
    /// Whether to omit runs whose name has the mark of an attached child after the prefix. That
    /// mark is `~`, eight lowercase hexadecimal digits and `/`.
    pub folded: bool,
    /// Only names whose bytes sort after this name.
    pub after: Option<Name>,
    /// The sort key. Ties are sorted by the bytes of the name.
    pub order: Order,
    /// Whether to reverse the order.
    pub descending: bool,
    /// The number of matching runs to skip.
    pub offset: usize,
    /// The maximum number of runs to list.
    pub limit: usize,
    /// Whether the caller ignores [`Listing::total`], so that the store need not count.
    pub ignores_total: bool,
}

/// The answer to `Store::list`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// The requested runs, in order.
    pub runs: Vec<Summary>,
    /// The number of all runs that match. Above 10,000 it may be an [estimate](super::Store::list).
    pub total: usize,
}

/// The number of runs of one kind in one state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Count {
    /// The kind.
    pub kind: Kind,
    /// The [state](Status::state).
    pub state: State,
    /// The number of runs, at least 1.
    pub runs: usize,
    /// The number of waiting runs that are [scheduled](Status::Scheduled) or
    /// [sleeping](Status::Sleeping). The others are due.
    pub sleeping: usize,
    /// The number of due runs that wait for their key's limit, pause or rate, so that more nodes
    /// would not start them sooner. The number may be an estimate.
    pub blocked: usize,
    /// The earliest time from which one of the due runs has been [due](super::Admitted::waited), or at
    /// which its sleep ended, in Unix milliseconds. Runs whose nodes are gone do not count.
    pub due_since_ms: Option<u64>,
    /// The number of failed runs that are [dismissed](Summary::dismissed).
    pub dismissed: usize,
}

impl Count {
    /// Creates a count.
    pub const fn new(kind: Kind, state: State, runs: usize) -> Self {
        Self { kind, state, runs, sleeping: 0, blocked: 0, due_since_ms: None, dismissed: 0 }
    }
}
