//! The calls that a node makes of its store.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::watch;
use uuid::Uuid;

use super::{
    Action, ActiveRuns, Answer, Applied, Checkpoint, Command, CommandLog, Count, Filter, Listing,
    Poll, Polled, Record, Report, Sample, Session, StoreError, StoredSignal, Summary, Watched,
    Write, Written,
};
use crate::rules::controls::{ControlChange, Controls};
use crate::rules::ids::{Kind, Name};
use crate::rules::rates::{Permits, Rate};

/// A database that assigns tasks to sessions, and keeps their checkpoints. It is the only record of
/// the tasks that do not run: the nodes drop ended and sleeping tasks from their memory.
///
/// A node drops a call that takes too long, and retries every call that fails. It can have two calls
/// with writes on their way, for different names. The documentation of
/// each request says what happens when the request is repeated.
///
/// # Children
/// - The name of a [child](crate::Cx::child) says which run is its parent. An enqueued child has
///   its parent's priority, and starts before all tasks of that priority that have fewer ancestors.
///   A child's record is kept while its parent has not ended, or has failed and is kept.
/// - Cancelling a run cancels its attached descendants, including those that are created later.
///
/// # Undos
/// A run *has undos* from its first checkpoint with an [undo stage](Checkpoint::undo) until it
/// ends, and also after a failure in the stage `Pending`. For such a run:
///
/// - A cancel, also that of an ancestor, only makes the run [cancelling](Summary::is_undoing). It
///   ends the run's pause, sleep or failure, and the run is assigned even if its kind is paused.
///   A run that no node has waits for its priority and its key's rate, and a failed one for
///   its key's limit.
///   A checkpoint in a later stage than `Pending` makes the run cancelling too.
/// - A cancelling run can be claimed and released. A pause changes nothing, and a resume repeats
///   its cancel with a higher version. If that is odd, the node also restarts a running undo.
///   The run ends by [`Action::CancelWithoutUndo`] or by its
///   holder's write. The answer to a failure before the stage `Done` is [`Answer::Holds`].
/// - A failed run neither expires nor is dismissed. A later run cancels it, and follows it.
#[async_trait]
pub trait Store: fmt::Debug + Send + Sync + 'static {
    /// Checks that a node of this cluster may use the store. Each node calls this method once, when
    /// it starts.
    ///
    /// # Errors
    /// The store belongs to another cluster, or did not answer. The node then does not start.
    async fn admit(&self, cluster: &str) -> Result<(), StoreError>;

    /// Records the address at which other nodes reach a session, for
    /// [`Seeds::Store`](crate::Seeds::Store). Returns one entry for each other session that has
    /// recently sent a heartbeat or first announced itself: its address, or `None` if it has
    /// announced none. Of two concurrent calls, at least one must see the other.
    ///
    /// # Errors
    /// The store did not answer.
    async fn announce(
        &self,
        session: &str,
        address: SocketAddr,
    ) -> Result<Vec<Option<SocketAddr>>, StoreError>;

    /// Returns a channel that signals when a poll may find new work. The channel may miss changes
    /// or never signal, because nodes also poll every second. Each node calls this method once,
    /// inside a tokio runtime.
    fn wakes(&self) -> watch::Receiver<()>;

    /// Applies each write atomically. Returns one answer per write, in the same order, once all
    /// writes are durable. No task name occurs twice in one call.
    ///
    /// The store records the node's [revision](crate::NodeBuilder::revision) with each claim. A
    /// quarantine holds only for the revision of the last claim before it, and for those of earlier
    /// quarantines since the last checkpoint. A [fresh](super::Claim::fresh) claim of another
    /// revision ends the quarantine, but no [pause](Action::Pause).
    ///
    /// # Errors
    /// After an error, any of the writes may have been applied.
    async fn write(
        &self,
        session: &str,
        revision: &str,
        writes: &[Write],
    ) -> Result<Written, StoreError>;

    /// Applies each command atomically. Returns one answer per command, in the same order, once all
    /// changes are durable. No task name occurs twice in one call. Repeating a command is harmless.
    ///
    /// After a failed write, a node may call this method without commands. That call should fail
    /// while an earlier write of the session is still waiting to become durable.
    ///
    /// # Errors
    /// After an error, any of the commands may have been applied.
    async fn apply(&self, session: &str, commands: &[Command]) -> Result<Vec<Answer>, StoreError>;

    /// Records a session's heartbeat, and assigns runs to the session. Sleeping runs whose time has
    /// come are assigned before runs that have not started. [`Work::args`](super::Work::args) is empty
    /// for a run whose arguments exceed 4 KiB: the node reads them with [`Store::read`].
    ///
    /// A kind that the poll lists with the number 0 still gets up to [`MAX_WOKEN`](super::MAX_WOKEN) sleeping runs
    /// whose time has come. They do not count against [`Poll::room`], and wait for a slot on the node.
    ///
    /// The [controls](Store::controls) apply. Of a paused kind, only runs whose nodes are gone are
    /// assigned. No run with a paused key starts. Runs whose key has a rate start one interval
    /// apart; a start that is less than 100 ms late does not delay the following starts.
    ///
    /// # Claims
    /// The poll may also claim the runs that it starts, which saves each of them a write. `claims` has
    /// the maximum number for each of [`Poll::kinds`], and a missing number is 0.
    ///
    /// Such a claim is a [`Claim`](super::Claim) under `revision` with the lease 0. Unlike the poll's
    /// other changes, it must be durable before the answer, which names it in
    /// [`Admitted::epoch`](super::Admitted::epoch). Claim only a run that has never had a claim or a
    /// command, and that was created after the last failover, which may have lost a claim. If the
    /// claim is released without a checkpoint, the next claim counts no crash.
    ///
    /// # Errors
    /// After an error, runs may have been assigned to the session. The node therefore sets
    /// [`Poll::again`] in its next poll.
    async fn poll(
        &self,
        session: &str,
        revision: &str,
        poll: &Poll,
        claims: &[usize],
    ) -> Result<Polled, StoreError>;

    /// Reads the record of a task name, without its checkpoint.
    ///
    /// # Errors
    /// The store did not answer.
    async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError>;

    /// Answers [`Store::read`] for many names. A node sends all its concurrent reads through this
    /// method, one call at a time.
    ///
    /// Returns one result per name, in the same order. A store may answer only the first names, for
    /// example to limit the size of the answer, but must answer at least one. The node then asks
    /// again for the others. The default makes up to 32 single calls concurrently.
    async fn read_many(&self, names: &[Name]) -> Vec<Result<Option<Record>, StoreError>> {
        singly(names, |name| self.read(name)).await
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

    /// Returns a run's checkpoint, if it has one of at most [`MAX_PAYLOAD`](super::MAX_PAYLOAD) bytes. Nodes show a
    /// flow's steps from it.
    ///
    /// # Errors
    /// The store did not answer.
    async fn checkpoint(&self, name: &Name, run: Uuid) -> Result<Option<Checkpoint>, StoreError>;

    /// Returns the first `len` bytes of a run's checkpoint, whatever its size. Nodes read a task's
    /// progress from them. For a finished run, it returns the checkpoint that came with
    /// [its end](super::Change::End), which holds only the last progress and the record of a flow.
    /// For a cancelled flow, it may return its last checkpoint, or only the header of that.
    /// An ended flow needs these for its [timeline](crate::inspect::Timeline).
    ///
    /// # Errors
    /// The store did not answer.
    async fn checkpoint_prefix(
        &self,
        name: &Name,
        run: Uuid,
        len: usize,
    ) -> Result<Option<Bytes>, StoreError>;

    /// Returns the pauses, resumes, retries and cancels of a run, for its
    /// [timeline](crate::inspect::Timeline). A cancel that ends the run at once may be missing.
    ///
    /// # Errors
    /// The store did not answer.
    async fn commands(&self, name: &Name, run: Uuid) -> Result<CommandLog, StoreError>;

    /// Lists the sessions that have sent a heartbeat and were not evicted.
    ///
    /// # Errors
    /// The store did not answer.
    async fn sessions(&self) -> Result<Vec<Session>, StoreError>;

    /// Lists and counts the [active](super::Status::Active) and [cancelling](super::Status::Cancelling) runs that
    /// the given sessions keep. The filter's offset, states, `sleeping` and
    /// `without_queued` have their default values.
    ///
    /// # Errors
    /// The store did not answer.
    async fn list_active(
        &self,
        sessions: &[String],
        filter: &Filter,
    ) -> Result<ActiveRuns, StoreError>;

    /// Sets or withdraws the [reports](Summary::report) of runs that the session keeps or has claimed
    /// last, and ignores other runs. Returns the names to report again: those whose records are
    /// locked, or are held although the report says "parked". Reports need not be durable.
    ///
    /// # Errors
    /// After an error, any of the reports may have been set.
    async fn report(
        &self,
        session: &str,
        reports: &[(Name, Uuid, Option<Report>)],
    ) -> Result<Vec<Name>, StoreError>;

    /// Lists runs that are not [active](super::Status::Active). If over 10,000 runs match, the answer may
    /// be as old as the [counts](Store::counts), and its total may be an estimate. With a
    /// [limit](Filter::limit) of 0, the total is always exact and current.
    ///
    /// # Errors
    /// The store did not answer.
    async fn list(&self, filter: &Filter) -> Result<Listing, StoreError>;

    /// Counts the runs that are not [active](super::Status::Active), by kind and state. Every node calls
    /// this every few seconds, so a large store may answer with counts that are up to a minute old.
    ///
    /// # Errors
    /// The store did not answer.
    async fn counts(&self) -> Result<Vec<Count>, StoreError>;

    /// Applies [`Action::Cancel`], [`Action::Retry`], [`Action::Pause`] or [`Action::Resume`] to the
    /// first [`Filter::limit`] runs, in the order of names, that match the filter. The filter's order
    /// and offset are ignored. Returns once the changes are durable.
    ///
    /// The commands are [versioned](Command::version). Each run gets a version above its last one and
    /// above the [store's time](Polled::clock_us), odd for a pause and otherwise even.
    ///
    /// The call leaves out the kinds that begin with `handover.`, and runs that are being cancelled. A run that is
    /// paused without a version is resumed without one, and only if it has no assignee. Otherwise it is listed in
    /// [`Applied::still_paused`].
    ///
    /// # Errors
    /// After an error, any of the runs may have been changed.
    async fn command_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError>;

    /// Marks failures as [dismissed](Summary::dismissed), durably. Skips a run unless it is still
    /// failed, with the id and the [end](Summary::ended_ms) of its summary, and is not dismissed yet.
    /// The next end of the run clears the mark. [`Applied::last`] is ignored.
    ///
    /// # Errors
    /// After an error, any of the runs may have been marked.
    async fn dismiss(&self, failures: &[Summary]) -> Result<Applied, StoreError>;

    /// Replaces the checkpoint of a failed run and applies [`Action::Retry`], atomically and durably.
    /// Skips the run unless it is still failed, with the id and the [end](Summary::ended_ms) of the
    /// summary, and with a checkpoint whose [number](Checkpoint::seq) is one below the new one. Also
    /// skips an attached child of a cancelled run. [`Applied::last`] is ignored.
    ///
    /// # Errors
    /// After an error, the run may have been retried.
    async fn retry_from(
        &self,
        failure: &Summary,
        checkpoint: &Checkpoint,
    ) -> Result<Applied, StoreError>;

    /// Returns the cluster's pauses and rates, with their [version](Polled::controls_version).
    ///
    /// # Errors
    /// The store did not answer.
    async fn controls(&self) -> Result<(u64, Controls), StoreError>;

    /// Changes a pause or a rate durably, and [wakes](Store::wakes) the nodes.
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

    /// Answers [`Store::describe`] for many names. This method and the next three follow the rules
    /// of [`Store::read_many`], and have the same default.
    async fn describe_many(&self, names: &[Name]) -> Vec<Result<Option<Summary>, StoreError>> {
        singly(names, |name| self.describe(name)).await
    }

    /// Answers [`Store::signals`] for many runs, each with its name and its known ids.
    async fn signals_many(
        &self,
        runs: &[(Name, Uuid, Vec<i64>)],
    ) -> Vec<Result<Vec<StoredSignal>, StoreError>> {
        singly(runs, |(name, run, known)| self.signals(name, *run, known)).await
    }

    /// Answers [`Store::checkpoint_prefix`] for many runs, each with its name and a length.
    async fn checkpoint_prefix_many(
        &self,
        runs: &[(Name, Uuid, usize)],
    ) -> Vec<Result<Option<Bytes>, StoreError>> {
        singly(runs, |(name, run, len)| self.checkpoint_prefix(name, *run, *len)).await
    }

    /// Answers [`Store::reserve`] for many keys, each with its rate and the number of wanted turns.
    /// No key occurs twice in one call.
    async fn reserve_many(&self, keys: &[(Name, Rate, u32)]) -> Vec<Result<Permits, StoreError>> {
        singly(keys, |(key, rate, wanted)| self.reserve(key, *rate, *wanted)).await
    }

    /// Records the retention of these kinds. From then on it replaces the retention that a cancel
    /// names, whose caller may not know the kind of each run that it reaches. A node calls this when
    /// it starts. Without it, a cancelled [declared](crate::NodeBuilder::declare) task would restart when
    /// its record expires.
    ///
    /// Exactly seven days means that the kind sets no retention. The store then keeps a failed run
    /// until it is dismissed, and for seven days after that. So it does for a kind with ten years,
    /// and for a kind that no node has recorded.
    ///
    /// # Errors
    /// After an error, any of the retentions may be recorded.
    async fn note_retentions(&self, kinds: &[(Kind, Duration)]) -> Result<(), StoreError>;

    /// For each kind and key, keeps the runs that have not started from starting for the given
    /// time, or until an earlier call's time if that is later. A node asks for this while many of
    /// its tasks wait in [`Cx::throttle`](crate::Cx::throttle) for their own key. The request need
    /// not be durable. Without it, those tasks would fill the nodes' slots.
    ///
    /// # Errors
    /// After an error, any of the runs may be deferred.
    async fn hold_back(&self, keys: &[(Kind, Name, Duration)]) -> Result<(), StoreError>;

    /// Asks that the session's polls [report](Polled::ended) the end of each run, which may be a
    /// follow-up. Follows the rules of [`Store::read_many`]. The request
    /// need not be durable.
    async fn watch(&self, session: &str, runs: &[(Name, Uuid)])
    -> Vec<Result<Watched, StoreError>>;
}

/// Answers the first requests of a batch with one call each. They are few, because they share one
/// timeout, and the store may serve them one after another.
async fn singly<'a, R, F: Future>(
    requests: &'a [R],
    call: impl FnMut(&'a R) -> F,
) -> Vec<F::Output> {
    futures_util::future::join_all(requests.iter().take(32).map(call)).await
}
