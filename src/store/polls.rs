//! A session's request for work, and all that the store tells the session in its answer.

use std::time::Duration;

use uuid::Uuid;

use super::{Command, Work};
use crate::rules::ids::{Kind, Name};
use crate::rules::lease::Epoch;

/// The maximum size of the arguments that a poll includes: 4 KiB.
pub const MAX_INLINE_ARGS: usize = 4 << 10;

/// The number of due sleepers of one kind that a poll assigns to a session without capacity.
pub const MAX_WOKEN: usize = 64;

/// A request for work. The store processes the fields in the order of their declaration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Poll {
    /// Whether to increment this session's heartbeat counter, list the counters of all sessions,
    /// and delete some records whose retention has expired.
    pub beat: bool,
    /// Sessions that are gone. The store deletes their heartbeat counters, and their runs lose both assignee and
    /// holder.
    pub evict: Vec<String>,
    /// Whether to unassign the runs that this session keeps but that no session holds in the
    /// current generation.
    pub again: bool,
    /// The maximum number of runs to assign to this session, which becomes their assignee. Started runs without an
    /// assignee come first. Waiting runs that may start follow, by priority and then by age.
    pub room: usize,
    /// The kinds that the session runs, each with the maximum number of runs to assign.
    pub kinds: Vec<(Kind, usize)>,
}

/// The answer to a [`Poll`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Polled {
    /// The store's current generation. See [`GENERATION_SHIFT`](super::GENERATION_SHIFT).
    pub generation: u64,
    /// The heartbeat counter of each session that has sent a heartbeat or keeps a run.
    pub beats: Vec<(String, u64)>,
    /// The runs that this poll assigned to the session. The session must start them in the cluster.
    pub runs: Vec<(Name, Uuid, Work)>,
    /// The time until another poll may find more work, if known.
    pub next: Option<Duration>,
    /// The names, among the assigned runs, of those that were [retried](super::Action::Retry).
    pub retried: Vec<Name>,
    /// The names, among the assigned runs, of those that were [asleep](super::Action::Sleep).
    pub woken: Vec<Name>,
    /// The assigned runs that still have a [poll's claim](super::Store::poll) and no checkpoint,
    /// each with the other session that made the claim. The nodes count that as the run's first crash.
    pub abandoned: Vec<(Name, String)>,
    /// The assigned runs that leave the queue and have replaced another run's record, each with that
    /// run's id. Without them, the nodes
    /// would take a short run and its follow-up for rivals.
    pub replaced: Vec<(Name, Uuid)>,
    /// Runs that were cancelled while this session was their assignee. Each is reported once.
    pub cancelled: Vec<(Name, Uuid)>,
    /// The [versioned commands](Command::version) of runs that this session keeps: the new ones, those
    /// of the assigned runs, and with [`Poll::again`] all. A claim ends the reports of a resume. The
    /// retention of a cancel means nothing here.
    pub commands: Vec<Command>,
    /// The store's time, in Unix microseconds. Nodes derive the versions of commands from it.
    pub clock_us: u64,
    /// Runs that this session keeps, and that have received a signal since they were last reported.
    pub signalled: Vec<Name>,
    /// Sleeping runs of the poll's kinds that have received a signal which does not end their sleep.
    pub unawaited: Vec<Name>,
    /// Signals that ended runs have left unread, and that start no next run. One poll reports each.
    pub unread: Vec<Unread>,
    /// The names of runs that this session [watches](super::Store::watch), and that may have ended since
    /// they were last reported.
    pub ended: Vec<Name>,
    /// More about each of the [assigned runs](Polled::runs), in the same order.
    pub admitted: Vec<Admitted>,
    /// The runs without a checkpoint that this session still holds by a claim of an earlier
    /// [poll](super::Store::poll), whose answer may have been lost. Only with [`Poll::again`].
    pub earlier_claims: Vec<(Name, Uuid, Epoch)>,
    /// A number that differs after each change of the [controls](super::Store::controls), also if a
    /// failover has lost changes.
    pub controls_version: u64,
}

/// The signals that an ended run has not read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unread {
    /// The task's name.
    pub name: Name,
    /// The task's kind, unless its record is gone.
    pub kind: Option<Kind>,
    /// The number of signals.
    pub signals: usize,
}

impl Unread {
    /// Creates a report.
    pub const fn new(name: Name, kind: Option<Kind>, signals: usize) -> Self {
        Self { name, kind, signals }
    }
}

/// The details of a run that a poll has assigned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Admitted {
    /// The key of the run's limit.
    pub key: Option<Name>,
    /// How long the run was due, if this poll has started it. A run is due from the latest of its
    /// creation, its start time and its retry.
    pub waited: Option<Duration>,
    /// The epoch of the claim, if this poll has [claimed](super::Store::poll) the run.
    pub epoch: Option<Epoch>,
}

/// The answer to `Store::watch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Watched {
    /// The run has not ended, and a poll will report its end.
    Open,
    /// The run has ended, or is neither the name's run nor its follow-up.
    Ended,
    /// The record cannot be watched now, for example because a transaction has locked it.
    Busy,
}
