//! The commands that change a run beside its holder's writes: sleeps, pauses, cancels and signals.

use std::time::Duration;

use uuid::Uuid;

use super::{Checkpoint, Held, StoredSignal, Work};
use crate::rules::ids::Name;

/// The answer to `Store::command_all`, `Store::dismiss` and `Store::retry_from`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Applied {
    /// The number of selected runs that have changed.
    pub changed: usize,
    /// The number of selected runs that were skipped, because a transaction has locked them.
    pub locked: usize,
    /// The runs that a resume by `Store::command_all` has skipped, because they have an assignee and are paused
    /// without a version. They are sorted by the bytes of their names.
    pub still_paused: Vec<Name>,
    /// The value of `Filter::after` for the next call, or `None` if no further run matches.
    pub last: Option<Name>,
}

/// One command for one run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Command {
    /// The task's name.
    pub name: Name,
    /// The run's id. The answer is `Answer::OtherRun` if the record belongs to another run.
    pub run: Uuid,
    /// The change to apply.
    pub action: Action,
    /// Makes the record the authority for a pause, resume or cancel.
    ///
    /// - A pause or resume applies only if its version is above the [record's](super::Summary::version), so a
    ///   late or repeated write changes nothing. A cancel always applies. After a cancel, a pause or
    ///   resume is answered as if the run had ended as cancelled.
    /// - The run's assignee [learns](super::Polled::commands) of the command in its next poll. It also learns of the
    ///   record's command if a refused command contradicts it.
    /// - After a pause, every new claim is answered `Answer::Paused`. The claimant becomes the assignee, unless the
    ///   run is held or sleeps.
    /// - A queued run can be paused too. It then does not count against its limit, and a resume
    ///   returns it to its place in the queue.
    pub version: Option<u64>,
}

impl Command {
    /// Creates a command.
    pub const fn new(name: Name, run: Uuid, action: Action) -> Self {
        Self { name, run, action, version: None }
    }
}

/// The operation of a [`Command`]. Unless stated otherwise, the answer is `Answer::Run`, or
/// `Answer::Ended` without a checkpoint if the run has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Saves a checkpoint and gives up the run, which then has neither holder nor assignee until its time comes. The
    /// run still counts against its limit. Any session's next claim succeeds, with any lease, and ends the sleep.
    /// Answers as [`Change::Keep`](super::Change::Keep) does.
    Sleep(Sleep),
    /// Notes whether the holder's task only waits. If its node dies meanwhile, the next claim resets
    /// the count of [crashes](super::MAX_DEATHS). A claim clears the note. Nodes send this only for
    /// [suspects](super::Written::suspects). Answers as [`Change::Keep`](super::Change::Keep) does.
    Waiting {
        /// The right that the session got from its claim.
        held: Held,
        /// Whether the wait begins or ends.
        is_waiting: bool,
    },
    /// Notes that a [suspect](super::Written::suspects) waits while others are tried, until the next
    /// [`Action::Waiting`] or claim. If its node dies meanwhile, its count of crashes stays as it is.
    /// Answers as `Waiting` does.
    AwaitTurn(Held),
    /// Makes a sleeping run due now, if it [listens](Sleep::listens) and is not paused.
    Wake,
    /// Marks a started run as paused, even if a session holds it. A sleeping run keeps its time.
    Pause,
    /// Marks a started run as paused because it is a poison task, for this reason.
    Quarantine(String),
    /// Clears both marks, and the count of crashes. Makes a paused, sleeping run due now.
    Resume,
    /// Cancels the run. If a session holds the run, the record only notes the request, so that the
    /// current step can finish. The run then ends as cancelled when it is next released, put to
    /// sleep or claimed, unless its holder ends it first. Meanwhile the run's descendants are
    /// cancelled, and [`Enqueue::again`](super::Enqueue::again) acts as a follow-up.
    ///
    /// With the id of a follow-up, the command drops only that follow-up. The answer is
    /// `Answer::Ended` if the command has ended a run or dropped a follow-up.
    Cancel {
        /// The time after which the record may be deleted.
        retention: Duration,
    },
    /// Ends the run as cancelled at once, even if it is held or has [undos](super::Store#undos).
    /// Its descendants get an ordinary cancel.
    CancelWithoutUndo {
        /// The time after which the record may be deleted.
        retention: Duration,
    },
    /// Makes a failed run wait for its limit and a node again, with its id and its checkpoint.
    /// Clears its pause and its count of crashes. Changes nothing in a run that has not ended.
    Retry,
    /// Adds a signal to the run's inbox, also if the run has failed. The next poll of the run's assignee
    /// [reports](super::Polled::signalled) the signal. A run that sleeps until this [signal](Sleep::signals), and is not
    /// paused, becomes due with the next poll of any session.
    ///
    /// A signal is ignored if its id is unconsumed, or among the last
    /// [`MAX_SIGNALS`](super::MAX_SIGNALS) consumed ids. The answer is then `Answer::Run`, even
    /// after the run's end. The answer is `Answer::InboxFull` if the unconsumed signals would exceed
    /// that number or [`MAX_INBOX_BYTES`](super::MAX_INBOX_BYTES). A signal whose name no unconsumed
    /// signal has may exceed these limits by 64 signals and 1 MiB.
    Signal(StoredSignal),
    /// Marks the signals with these ids as consumed. Answers `Answer::Run` also after the end.
    Consume(Vec<i64>),
    /// Adds a signal that belongs to the name, and not to one run. It keeps its place and its id from
    /// run to run, until a run consumes it. If the name has no run or an ended one, the command
    /// enqueues a run with its own [id](Command::run).
    ///
    /// When a run has ended and such signals are unconsumed, a poll enqueues the work of the oldest.
    /// It does not if the run was started for all of them and has consumed none. A cancellation turns
    /// the earlier ones into ordinary signals of the cancelled run, and hides later ones from that run.
    ///
    /// A failed run that such a signal replaces should stay, unless it is dismissed: as a copy without
    /// signals, under the name `NAME.failed-TAG`. `TAG` is the last 8 hexadecimal digits of its id.
    ///
    /// Answers `Answer::Run`, with the kind of the name's live run if that differs and the signal is
    /// refused, or `Answer::InboxFull`.
    Forward {
        /// The signal.
        signal: StoredSignal,
        /// The run that the signal starts. Its arguments have at most 4 KiB.
        next: Work,
    },
    /// Names signals that are consumed if and when this holder ends the run, atomically with that
    /// end. Changes nothing for another session or lease. Answers as [`Action::Consume`] does.
    LastReads {
        /// The right that the session got from its claim.
        held: Held,
        /// The signals that the run's last state has read.
        ids: Vec<i64>,
    },
    /// Like [`Action::Wake`], but also for a run that does not listen.
    Recheck,
}

/// The details of [`Action::Sleep`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sleep {
    /// The right that the session got from its claim.
    pub held: Held,
    /// The state from which the run continues.
    pub checkpoint: Checkpoint,
    /// The time until the run is due, from now on the store's clock.
    pub delay: Duration,
    /// Whether a message for the task ends the sleep.
    pub listens: bool,
    /// The names of the signals that end the sleep. The run is due at once if it has such a signal.
    pub signals: Vec<Name>,
    /// The error of the last attempt, if the run waits for its next attempt.
    pub error: Option<String>,
}

impl Sleep {
    /// Creates a sleep that does not listen and follows no error.
    pub const fn new(held: Held, checkpoint: Checkpoint, delay: Duration) -> Self {
        Self { held, checkpoint, delay, listens: false, signals: Vec::new(), error: None }
    }
}
