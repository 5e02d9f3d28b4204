//! The second part of a store's interface: sleeping tasks, commands, listings and counts.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use uuid::Uuid;

use super::sessions::{ActiveRuns, Report, Session};
use super::{
    Answer, Checkpoint, Held, Limit, Poll, Polled, Sample, StoreError, StoredSignal, Work, singly,
};
use crate::rules::controls::{ControlChange, Controls};
use crate::rules::ids::{Kind, Name};
use crate::rules::lease::Epoch;
use crate::rules::rates::{Permits, Rate};

/// The maximum size of a task's arguments, and of its output, with a [`Ledger`]: 1 MiB.
pub const MAX_PAYLOAD: usize = 1 << 20;

/// The maximum size of the arguments that a poll includes: 4 KiB. See [`Ledger::assign`].
pub const MAX_INLINE_ARGS: usize = 4 << 10;

/// The number of due sleepers of one kind that a poll assigns to a session without capacity.
pub const MAX_WOKEN: usize = 64;

/// The answer to [`Action::Signal`] if the run's inbox is full. [`Answer`] has no variant of its
/// own for that, because existing stores match on all variants.
pub const INBOX_FULL: Answer = Answer::Paused;

/// A [`Store`](super::Store) that is the only record of all tasks that do not run. The nodes then
/// drop ended and sleeping tasks from their memory, and ask the store about them.
///
/// A ledger also extends the store's [writes](super::Store::write):
///
/// - Arguments and outputs may have up to [`MAX_PAYLOAD`] bytes.
/// - [`Enqueue::follow_up`](super::Enqueue::follow_up) is obeyed.
/// - The name of a [child](crate::Cx::child) says which run is its parent. An enqueued child has
///   its parent's priority, and starts before all tasks of that priority that have fewer ancestors.
///   A child's record is kept while its parent has not ended, or has failed and is kept.
/// - Cancelling a run cancels its attached descendants, including those that are created later.
#[async_trait]
pub trait Ledger: Send + Sync {
    /// Applies each command atomically. Returns one answer per command, in the same order, once all
    /// changes are durable. No task name occurs twice in one call. Repeating a command is harmless.
    ///
    /// After a failed write, a node may call this method without commands. That call should fail
    /// while an earlier write of the session is still waiting to become durable.
    ///
    /// # Errors
    /// After an error, any of the commands may have been applied.
    async fn apply(&self, session: &str, commands: &[Command]) -> Result<Vec<Answer>, StoreError>;

    /// Replaces [`Store::poll`](super::Store::poll). Sleeping runs whose time has come are assigned
    /// before runs that have not started. [`Work::args`](super::Work::args) is empty for a run
    /// whose arguments exceed 4 KiB: the node reads them with [`Store::read`](super::Store::read).
    ///
    /// A kind that the poll lists with the number 0 still gets up to [`MAX_WOKEN`] sleeping runs
    /// whose time has come. They do not count against [`Poll::room`], and wait for a slot on the node.
    ///
    /// The [controls](Ledger::controls) apply. Of a paused kind, only runs whose nodes are gone are
    /// assigned. No run with a paused key starts. Runs whose key has a rate start one interval
    /// apart; a start that is less than 100 ms late does not delay the following starts.
    ///
    /// # Errors
    /// The same as for `Store::poll`.
    async fn assign(&self, session: &str, poll: &Poll) -> Result<Assigned, StoreError>;

    /// Like [`Ledger::assign`], but may also claim the runs that it starts, which saves each of them
    /// a write. `claims` has the maximum number for each of [`Poll::kinds`], and a missing number is
    /// 0. The default claims nothing, which is always correct.
    ///
    /// Such a claim is a [`Claim`](super::Claim) under `revision` with the lease 0. It must be durable
    /// before the answer, which names it in [`Admitted::epoch`]. Claim only a run that has never had
    /// a claim or a command, and that was created after the last failover, which may have lost a
    /// claim. With [`Poll::again`], fill in [`Assigned::earlier_claims`]. If the claim is released
    /// without a checkpoint, the next claim counts no crash.
    ///
    /// # Errors
    /// The same as for `Store::poll`.
    async fn assign_and_claim(
        &self,
        session: &str,
        revision: &str,
        poll: &Poll,
        claims: &[usize],
    ) -> Result<Assigned, StoreError> {
        let _ = (revision, claims);
        self.assign(session, poll).await
    }

    /// Describes the run of a task name.
    ///
    /// # Errors
    /// The store did not answer.
    async fn describe(&self, name: &Name) -> Result<Option<Summary>, StoreError>;

    /// Returns a run's unconsumed [signals](Action::Signal) in the order of their arrival, except
    /// those whose ids are `known`.
    ///
    /// # Errors
    /// The store did not answer.
    async fn signals(
        &self,
        name: &Name,
        run: Uuid,
        known: &[i64],
    ) -> Result<Vec<StoredSignal>, StoreError>;

    /// Returns whether the ledger obeys [`Action::Forward`], [`Action::LastReads`] and
    /// [`Action::Recheck`], and fills in [`Assigned::unread`] and [`Assigned::unawaited`]. By default it
    /// does not: signals then end with their run, and a sleeper meets a new build only when it wakes.
    /// A ledger that wraps another should forward this method.
    fn passes_signals_on(&self) -> bool {
        false
    }

    /// Returns a run's checkpoint, if it has one of at most [`MAX_PAYLOAD`] bytes. Nodes show a
    /// flow's steps from it.
    ///
    /// # Errors
    /// The store did not answer.
    async fn checkpoint(&self, name: &Name, run: Uuid) -> Result<Option<Checkpoint>, StoreError>;

    /// Returns the first `len` bytes of a run's checkpoint, whatever its size. Nodes read a task's
    /// progress from them. For a finished run, a ledger may return the checkpoint that came with
    /// [its end](super::Change::End), which holds only the last progress and the record of a flow.
    /// For a cancelled flow, it may return its last checkpoint, or only the header of that.
    /// Without these, an ended flow has no [timeline](crate::inspect::Timeline).
    ///
    /// # Errors
    /// The store did not answer.
    async fn checkpoint_prefix(
        &self,
        name: &Name,
        run: Uuid,
        len: usize,
    ) -> Result<Option<Bytes>, StoreError> {
        let checkpoint = self.checkpoint(name, run).await?;
        Ok(checkpoint.map(|it| it.bytes.slice(..len.min(it.bytes.len()))))
    }

    /// Returns the pauses, resumes, retries and cancels of a run, for its
    /// [timeline](crate::inspect::Timeline). A cancel that ends the run at once may be missing. By
    /// default the log is empty.
    ///
    /// # Errors
    /// The store did not answer.
    async fn commands(&self, name: &Name, run: Uuid) -> Result<super::CommandLog, StoreError> {
        let _ = (name, run);
        Ok(super::CommandLog::default())
    }

    /// Lists the sessions that have sent a heartbeat and were not evicted. By default the list is
    /// empty, and a node's answers leave out the nodes to which it has no link.
    ///
    /// # Errors
    /// The store did not answer.
    async fn sessions(&self) -> Result<Vec<Session>, StoreError> {
        Ok(Vec::new())
    }

    /// Lists and counts the [active](Status::Active) and [cancelling](Status::Cancelling) runs that
    /// the given sessions keep. The filter's offset, states, `sleeping` and
    /// `without_queued` have their default values. Implement this together with [`Ledger::sessions`].
    ///
    /// A ledger that keeps [reports](Ledger::report) also obeys [`Filter::parked`] and
    /// [`Filter::reported`]. Other ledgers may ignore those.
    ///
    /// # Errors
    /// The store did not answer.
    async fn list_active(
        &self,
        _sessions: &[String],
        _filter: &Filter,
    ) -> Result<ActiveRuns, StoreError> {
        Ok(ActiveRuns::default())
    }

    /// Sets or withdraws the [reports](Summary::report) of runs that the session keeps or has claimed
    /// last, and ignores other runs. Returns the names to report again: those whose records are
    /// locked, or are held although the report says "parked". Reports need not be durable.
    ///
    /// The default keeps no reports, and nodes then see no problems of tasks on nodes without a link.
    ///
    /// # Errors
    /// After an error, any of the reports may have been set.
    async fn report(
        &self,
        session: &str,
        reports: &[(Name, Uuid, Option<Report>)],
    ) -> Result<Vec<Name>, StoreError> {
        let _ = (session, reports);
        Ok(Vec::new())
    }

    /// Lists runs whose status is not [`Status::Active`]. If over 10,000 runs match, the answer may
    /// be as old as the [counts](Ledger::counts), and its total may be an estimate. With a
    /// [limit](Filter::limit) of 0, the total is always exact and current.
    ///
    /// # Errors
    /// The store did not answer.
    async fn list(&self, filter: &Filter) -> Result<Listing, StoreError>;

    /// Counts the runs whose status is not [`Status::Active`], by kind and state. Every node calls
    /// this every few seconds, so a large store may answer with counts that are up to a minute old.
    ///
    /// # Errors
    /// The store did not answer.
    async fn counts(&self) -> Result<Vec<Count>, StoreError>;

    /// Applies [`Action::Cancel`], [`Action::Retry`], [`Action::Pause`] or [`Action::Resume`] to the first
    /// [`Filter::limit`] runs, in the order of names, that match the filter and have no assignee. The filter's order
    /// and offset are ignored. Returns once the changes are durable.
    ///
    /// # Errors
    /// After an error, any of the runs may have been changed.
    async fn apply_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError>;

    /// Returns whether the ledger obeys [`Command::version`], [`Filter::with_active`] and
    /// [`Filter::with_parents`], implements
    /// [`Ledger::command_all`], and fills in [`Assigned::commands`], [`Assigned::clock_us`] and
    /// [`Summary::version`]. By default it does not, and commands reach a running task only through
    /// gossip. A ledger that wraps another should forward this method and `command_all`.
    fn versions_commands(&self) -> bool {
        false
    }

    /// Returns whether the ledger lets a cancelled run undo its work. By default it does not: such
    /// runs then sleep on their nodes, and only gossip carries their cancels. A ledger that wraps
    /// another should forward this method.
    ///
    /// A run *has undos* from its first checkpoint with an [undo stage](Checkpoint::undo) until it
    /// ends, and also after a failure in the stage `Pending`. For such a run:
    ///
    /// - A cancel, also that of an ancestor, only makes the run [cancelling](Summary::is_undoing). It
    ///   ends the run's pause, sleep or failure, and the run is assigned even if its kind is paused.
    ///   A run that no node has should wait for its priority and its key's rate, and a failed one for
    ///   its key's limit.
    ///   A checkpoint in a later stage than `Pending` makes the run cancelling too.
    /// - A cancelling run can be claimed and released. A pause changes nothing, and a resume repeats
    ///   its cancel with a higher version. If that is odd, the node also restarts a running undo.
    ///   The run ends by [`Action::CancelWithoutUndo`] or by its
    ///   holder's write. The answer to a failure before the stage `Done` is [`Answer::Holds`].
    /// - A failed run neither expires nor is dismissed. A later run cancels it, and follows it.
    fn keeps_undos(&self) -> bool {
        false
    }

    /// As [`Ledger::apply_all`], but also for runs that have an assignee, and as [versioned
    /// commands](Command::version). Each run gets a version above its last one and above the [store's
    /// time](Assigned::clock_us), odd for a pause and otherwise even.
    ///
    /// The call leaves out the kinds that begin with `handover.`, and runs that are being cancelled. A run that is
    /// paused without a version is resumed without one, and only if it has no assignee. Otherwise it is listed in
    /// [`Applied::still_paused`].
    ///
    /// # Errors
    /// After an error, any of the runs may have been changed.
    async fn command_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError> {
        self.apply_all(filter, action).await
    }

    /// Marks failures as [dismissed](Summary::dismissed), durably. Skips a run unless it is still
    /// failed, with the id and the [end](Summary::ended_ms) of its summary, and is not dismissed yet.
    /// The next end of the run clears the mark. [`Applied::last`] is ignored.
    ///
    /// The default returns `None`, which means that the ledger cannot record dismissals.
    ///
    /// # Errors
    /// After an error, any of the runs may have been marked.
    async fn dismiss(&self, failures: &[Summary]) -> Result<Option<Applied>, StoreError> {
        let _ = failures;
        Ok(None)
    }

    /// Replaces the checkpoint of a failed run and applies [`Action::Retry`], atomically and durably.
    /// Skips the run unless it is still failed, with the id and the [end](Summary::ended_ms) of the
    /// summary, and with a checkpoint whose [number](Checkpoint::seq) is one below the new one. Also
    /// skips an attached child of a cancelled run. [`Applied::last`] is ignored.
    ///
    /// The default returns `None`, and nodes then refuse [a retry from a step](crate::Handle::retry_from).
    ///
    /// # Errors
    /// After an error, the run may have been retried.
    async fn retry_from(
        &self,
        failure: &Summary,
        checkpoint: &Checkpoint,
    ) -> Result<Option<Applied>, StoreError> {
        let _ = (failure, checkpoint);
        Ok(None)
    }

    /// Returns the cluster's pauses and rates, with their [version](Assigned::controls_version).
    ///
    /// # Errors
    /// The store did not answer.
    async fn controls(&self) -> Result<(u64, Controls), StoreError>;

    /// Changes a pause or a rate durably, and [wakes](super::Store::wakes) the nodes.
    ///
    /// # Errors
    /// The change would exceed [`Controls::MAX`]. After any other error, it may have been applied.
    async fn control(&self, change: &ControlChange) -> Result<(), StoreError>;

    /// Reserves `wanted` turns for calls with a key. The first turn is one interval of `rate` after
    /// the key's last turn, or now if that is later. If the first turn is over a second away, the
    /// call reserves nothing, and returns the time until half a second before that turn.
    ///
    /// Turns need not be durable, and are separate from the turns of starts. The store forgets a key
    /// some time after its next turn has passed.
    ///
    /// # Errors
    /// After an error, the turns may have been reserved.
    async fn reserve(&self, key: &Name, rate: Rate, wanted: u32) -> Result<Permits, StoreError>;

    /// [Adds](super::Stats::add) samples to those of the same kind and minute, and forgets minutes
    /// that are over 25 hours old. No kind and minute occur twice in one call. Samples need not be
    /// durable.
    ///
    /// # Errors
    /// After an error, the samples may have been added.
    async fn add_samples(&self, samples: &[Sample]) -> Result<(), StoreError>;

    /// Returns the samples from the minute `first` on, in any order, summed by kind over periods of
    /// `minutes`. Each period begins at a multiple of `minutes`.
    ///
    /// # Errors
    /// The store did not answer.
    async fn samples(&self, first: u32, minutes: u32) -> Result<Vec<Sample>, StoreError>;

    /// Answers [`Ledger::describe`] for many names. This method and the next three follow the rules
    /// of [`Store::read_many`](super::Store::read_many), and have the same default.
    async fn describe_many(&self, names: &[Name]) -> Vec<Result<Option<Summary>, StoreError>> {
        singly(names, |name| self.describe(name)).await
    }

    /// Answers [`Ledger::signals`] for many runs, each with its name and its known ids.
    async fn signals_many(
        &self,
        runs: &[(Name, Uuid, Vec<i64>)],
    ) -> Vec<Result<Vec<StoredSignal>, StoreError>> {
        singly(runs, |(name, run, known)| self.signals(name, *run, known)).await
    }

    /// Answers [`Ledger::checkpoint_prefix`] for many runs, each with its name and a length.
    async fn checkpoint_prefix_many(
        &self,
        runs: &[(Name, Uuid, usize)],
    ) -> Vec<Result<Option<Bytes>, StoreError>> {
        singly(runs, |(name, run, len)| self.checkpoint_prefix(name, *run, *len)).await
    }

    /// Answers [`Ledger::reserve`] for many keys, each with its rate and the number of wanted turns.
    /// No key occurs twice in one call.
    async fn reserve_many(&self, keys: &[(Name, Rate, u32)]) -> Vec<Result<Permits, StoreError>> {
        singly(keys, |(key, rate, wanted)| self.reserve(key, *rate, *wanted)).await
    }

    /// Records the retention of these kinds. From then on it replaces the retention that a cancel
    /// names, whose caller may not know the kind of each run that it reaches. A node calls this when
    /// it starts. By default it is ignored. A ledger that wraps another should forward this method.
    /// Without it, a cancelled [declared](crate::NodeBuilder::declare) task restarts when its record expires.
    ///
    /// Exactly seven days means that the kind sets no retention. The ledger then keeps a failed run
    /// until it is dismissed, and for seven days after that. So it does for a kind with ten years,
    /// and for a kind that no node has recorded.
    ///
    /// # Errors
    /// After an error, any of the retentions may be recorded.
    async fn note_retentions(&self, _kinds: &[(Kind, Duration)]) -> Result<(), StoreError> {
        Ok(())
    }

    /// For each kind and key, keeps the runs that have not started from starting for the given
    /// time, or until an earlier call's time if that is later. A node asks for this while many of
    /// its tasks wait in [`Cx::throttle`](crate::Cx::throttle) for their own key. The request need
    /// not be durable. By default it is ignored, and those tasks then fill the nodes' slots.
    ///
    /// # Errors
    /// After an error, any of the runs may be deferred.
    async fn hold_back(&self, _keys: &[(Kind, Name, Duration)]) -> Result<(), StoreError> {
        Ok(())
    }

    /// Asks that the session's polls [report](Assigned::ended) the end of each run, which may be a
    /// follow-up. Follows the rules of [`Store::read_many`](super::Store::read_many). The request
    /// need not be durable. By default, a node keeps asking about each run that a caller waits for.
    async fn watch(
        &self,
        _session: &str,
        runs: &[(Name, Uuid)],
    ) -> Vec<Result<Watched, StoreError>> {
        vec![Ok(Watched::Unsupported); runs.len()]
    }
}

/// The answer to [`Ledger::watch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Watched {
    /// The run has not ended, and a poll will report its end.
    Open,
    /// The run has ended, or is neither the name's run nor its follow-up.
    Ended,
    /// The record cannot be watched now, for example because a transaction has locked it.
    Busy,
    /// The ledger reports no ends.
    Unsupported,
}

/// The answer to [`Ledger::apply_all`], [`Ledger::command_all`] and [`Ledger::dismiss`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Applied {
    /// The number of selected runs that have changed.
    pub changed: usize,
    /// The number of selected runs that were skipped, because a transaction has locked them.
    pub locked: usize,
    /// The runs that a resume by [`Ledger::command_all`] has skipped, because they have an assignee and are paused
    /// without a version. They are sorted by the bytes of their names.
    pub still_paused: Vec<Name>,
    /// The value of [`Filter::after`] for the next call, or `None` if no further run matches.
    pub last: Option<Name>,
}

/// One command for one run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Command {
    /// The task's name.
    pub name: Name,
    /// The run's id. The answer is [`Answer::OtherRun`] if the record belongs to another run.
    pub run: Uuid,
    /// The change to apply.
    pub action: Action,
    /// Makes the record the authority for a pause, resume or cancel. Only a ledger that
    /// [versions commands](Ledger::versions_commands) gets a version.
    ///
    /// - A pause or resume applies only if its version is above the [record's](Summary::version), so a
    ///   late or repeated write changes nothing. A cancel always applies. After a cancel, a pause or
    ///   resume is answered as if the run had ended as cancelled.
    /// - The run's assignee [learns](Assigned::commands) of the command in its next poll. It also learns of the
    ///   record's command if a refused command contradicts it.
    /// - After a pause, every new claim is answered [`Answer::Paused`]. The claimant becomes the assignee, unless the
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

/// The operation of a [`Command`]. Unless stated otherwise, the answer is [`Answer::Run`], or
/// [`Answer::Ended`] without a checkpoint if the run has ended.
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
    /// Notes that a [suspect](super::Written::evidence) waits while others are tried, until the next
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
    /// [`Answer::Ended`] if the command has ended a run or dropped a follow-up.
    Cancel {
        /// The time after which the record may be deleted.
        retention: Duration,
    },
    /// Ends the run as cancelled at once, even if it is held or has [undos](Ledger::keeps_undos).
    /// Its descendants get an ordinary cancel. Only a ledger that keeps undos gets this command.
    CancelWithoutUndo {
        /// The time after which the record may be deleted.
        retention: Duration,
    },
    /// Makes a failed run wait for its limit and a node again, with its id and its checkpoint.
    /// Clears its pause and its count of crashes. Changes nothing in a run that has not ended.
    Retry,
    /// Adds a signal to the run's inbox, also if the run has failed. The next poll of the run's assignee
    /// [reports](Assigned::signalled) the signal. A run that sleeps until this [signal](Sleep::signals), and is not
    /// paused, becomes due with the next poll of any session.
    ///
    /// A signal is ignored if its id is unconsumed, or among the last
    /// [`MAX_SIGNALS`](super::MAX_SIGNALS) consumed ids. The answer is then [`Answer::Run`], even
    /// after the run's end. The answer is [`INBOX_FULL`] if the unconsumed signals would exceed
    /// that number or [`MAX_INBOX_BYTES`](super::MAX_INBOX_BYTES). A signal whose name no unconsumed
    /// signal has may exceed these limits by 64 signals and 1 MiB.
    Signal(StoredSignal),
    /// Marks the signals with these ids as consumed. Answers [`Answer::Run`] also after the end.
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
    /// Answers [`Answer::Run`], with the kind of the name's live run if that differs and the signal is
    /// refused; [`INBOX_FULL`]; or [`Answer::HeldBy`] with a live session that cannot read the signal.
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

/// The answer to [`Ledger::assign`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Assigned {
    /// The same as the answer to a [`Poll`].
    pub polled: Polled,
    /// The names, among the assigned runs, of those that were [retried](Action::Retry).
    pub retried: Vec<Name>,
    /// The names, among the assigned runs, of those that were [asleep](Action::Sleep).
    pub woken: Vec<Name>,
    /// The assigned runs that still have a [poll's claim](Ledger::assign_and_claim) and no checkpoint,
    /// each with the other session that made the claim. The nodes count that as the run's first crash.
    pub abandoned: Vec<(Name, String)>,
    /// The assigned runs that leave the queue and have replaced another run's record, each with that
    /// run's id. A ledger whose [polls claim](Ledger::assign_and_claim) lists them, so that the nodes
    /// do not take a short run and its follow-up for rivals.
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
    /// The names of runs that this session [watches](Ledger::watch), and that may have ended since
    /// they were last reported.
    pub ended: Vec<Name>,
    /// More about each of the [assigned runs](Polled::runs), in the same order.
    pub admitted: Vec<Admitted>,
    /// The runs without a checkpoint that this session still holds by a claim of an earlier
    /// [poll](Ledger::assign_and_claim), whose answer may have been lost. Only with [`Poll::again`].
    pub earlier_claims: Vec<(Name, Uuid, Epoch)>,
    /// A number that differs after each change of the [controls](Ledger::controls), also if a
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
    /// The epoch of the claim, if this poll has [claimed](Ledger::assign_and_claim) the run.
    pub epoch: Option<Epoch>,
}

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
    /// The [signals](Sleep::signals) that a sleeping run waits for.
    pub signals: Vec<Name>,
    /// The key of the run's limit.
    pub key: Option<Name>,
    /// The run's [`Work::nodes`](super::Work::nodes).
    pub nodes: Bytes,
    /// When the run ended, in Unix milliseconds. `None` unless it has ended at a known time.
    pub ended_ms: Option<u64>,
    /// Whether the store has a record of an attached child of this run.
    pub has_children: bool,
    /// The [version](Command::version) of the run's last command or retry, or 0.
    pub version: u64,
    /// The run's assignee, or else the session of its last claim. A ledger may leave it out.
    pub session: Option<String>,
    /// Whether the run has failed, and that failure was [dismissed](Ledger::dismiss).
    pub dismissed: bool,
    /// The total length of the run's ended pauses since its first claim, each from the
    /// [version](Command::version) of the pause to that of the next command. `Task::run_timeout`
    /// does not count this time. A ledger may leave it out.
    pub paused_for: Duration,
    /// Whether the run is cancelling, and has [undos](Ledger::keeps_undos). It may wait for a node.
    pub is_undoing: bool,
    /// The last [report](Ledger::report) since the run's last claim, while the run is active. That of a parked run also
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

/// The stage of a run in a [`Ledger`].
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
    /// The run is paused as a poison task, by [`Action::Quarantine`] or after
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
    /// For [`Ledger::list_active`]: whether to list the runs of [`ActiveRuns::reported`] instead.
    pub reported: bool,
    /// For [`Ledger::list_active`]: only the runs that are [parked](Report::parked), or only the others.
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
    /// Whether to omit the failed runs that have no [undos](Ledger::keeps_undos). A ledger that
    /// cancels a failed run together with its descendants keeps such runs in the listing.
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
    /// Whether the caller ignores [`Listing::total`], so that the ledger need not count.
    pub ignores_total: bool,
}

/// The answer to [`Ledger::list`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// The requested runs, in order.
    pub runs: Vec<Summary>,
    /// The number of all runs that match. Above 10,000 it may be an [estimate](Ledger::list).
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
    /// The earliest time from which one of the due runs has been [due](Admitted::waited), or at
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
