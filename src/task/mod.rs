//! What a user implements, and the loop that runs it.

use std::future::Future;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Result;
use crate::rules::mode::Mode;

mod activity;
mod capacity;
pub(crate) mod codec;
mod cx;
pub(crate) mod dropped;
pub(crate) mod erased;
pub(crate) mod failed_children;
mod hold;
pub(crate) mod inputs;
mod kinds;
pub(crate) mod last;
mod line;
mod messages;
mod meter;
mod orders;
mod overdue;
mod paused;
mod polls;
pub(crate) mod probe;
mod pulse;
pub(crate) mod rate_waits;
mod reconcile;
mod replaced;
mod resumable;
mod retry;
pub(crate) mod rewind;
mod run;
mod runner;
mod scrutiny;
pub(crate) mod signals;
mod slots;
mod step_gate;
mod task_loop;
#[cfg(test)]
mod tests;
pub(crate) mod timeouts;
mod typed;
pub(crate) mod undo;
mod undo_line;
pub(crate) mod yielding;

pub(crate) use self::activity::{Account, ChildWait, Held, Wait};
pub(crate) use self::capacity::Limit as SlotLimit;
pub use self::codec::{DecodeError, EncodeError, Value};
pub use self::cx::{Cx, Tracked};
pub(crate) use self::cx::{Host, Shared};
pub use self::erased::Job;
pub(crate) use self::hold::Arrival;
pub(crate) use self::kinds::Kinds;
pub use self::kinds::RegisterError;
pub(crate) use self::last::unpack as unpack_last;
#[cfg(any(test, feature = "testing"))]
pub(crate) use self::line::SMALL;
pub(crate) use self::line::Throttle;
pub(crate) use self::orders::{Permit, changed};
pub use self::reconcile::{Branch, Reconciled};
pub use self::resumable::assert_resumable;
pub use self::retry::Retry;
pub use self::run::{Run, RunCx, Running};
pub(crate) use self::runner::{Blocking, Runner, RunnerConfig};
#[cfg(any(test, feature = "testing"))]
pub(crate) use self::task_loop::idle::Woken;
pub(crate) use self::task_loop::{Past, RetryQueue};

/// A kind of task, written as one step that the library calls in a loop until the task is done.
///
/// When a step returns `Ok`, the library keeps the state that the step left behind. About once a
/// second, it commits that state as a checkpoint and copies the checkpoint to other nodes. When the
/// node shuts down, it hands the state over to another node. When the node dies, another node
/// resumes from the last replicated checkpoint.
///
/// If a step fails, panics or is dropped, its changes to the state are discarded, and the last kept
/// state is restored. External effects are not undone, so they can happen again when a step is
/// repeated or after a crash. Make each effect idempotent, with a position such as a file offset or
/// with [`Cx::effect_key`], and fence it with [`Cx::fence`].
///
/// The state is encoded after every step, so a failure repeats only the failed step. A kind with
/// very short steps and a large state can opt out with [`Task::lazy_encoding`].
///
/// ```
/// use handover::{Cx, Result, Step, Task};
/// use serde::{Deserialize, Serialize};
///
/// /// Adds up the numbers below a bound, a thousand at a time.
/// struct Sum;
///
/// #[derive(Default, Serialize, Deserialize)]
/// #[serde(default)] // lets old and new builds read each other's state after you add a field
/// struct Position {
///     next: u64,
///     sum: u64,
/// }
///
/// impl Task for Sum {
///     const KIND: &'static str = "sum";
///     type Args = u64;
///     type State = Position;
///     type Output = u64;
///
///     async fn step(&self, cx: &mut Cx, bound: &u64, at: &mut Position) -> Result<Step<u64>> {
///         let end = (at.next + 1000).min(*bound);
///         at.sum += (at.next..end).sum::<u64>();
///         at.next = end;
///         cx.progress(end, *bound);
///         Ok(if end == *bound { Step::Done(at.sum) } else { Step::More })
///     }
/// }
/// ```
pub trait Task: Send + Sync + 'static {
    /// The name of this kind of task. It must be unique among a node's kinds and the same on all
    /// nodes. It may have at most 64 bytes, and no control characters.
    const KIND: &'static str;

    /// The version of the state format that this build writes. Raise it when older builds can no
    /// longer read the state. Adding a field with a default needs no new version.
    const STATE_VERSION: u32 = 1;

    /// The oldest state version that [`Task::upgrade`] accepts. Default: [`Task::STATE_VERSION`].
    ///
    /// If you raise `STATE_VERSION` and keep this default, the build reads no older state. A task
    /// with an older state is then parked as soon as the last node of the older build has left.
    const OLDEST_STATE_VERSION: u32 = Self::STATE_VERSION;

    /// The arguments with which a run starts. They are gossiped to every node, so they are limited
    /// to 4 KiB when encoded, or 1 MiB with a [store](crate::NodeBuilder::store).
    type Args: Serialize + DeserializeOwned + Send + Sync;

    /// The data that one step passes to the next, and that a checkpoint saves.
    ///
    /// The state is encoded as MessagePack with field names, so the type must serialize in a
    /// self-describing way, as derived implementations do.
    ///
    /// The limit is 64 MiB when encoded. A [`Warning`](crate::NodeEvent::Warning) event reports a
    /// state that has reached half of the limit. A task whose state exceeds the limit is parked
    /// with the last state that fit. To continue, deploy a build that stores less and `resume` the
    /// task.
    type State: Default + Serialize + DeserializeOwned + Send;

    /// The result of a finished run. The limit is 64 KiB when encoded, or 1 MiB with a
    /// [store](crate::NodeBuilder::store). A larger output parks the
    /// task, as an oversized state does.
    type Output: Serialize + DeserializeOwned + Send;

    /// Does one piece of the work, and updates `state`.
    ///
    /// A handover happens between steps, so a step should take seconds rather than minutes. A step
    /// that outlasts the drain budget, or the grace period of any other stop, is dropped at its
    /// next `await`.
    ///
    /// # Errors
    /// A retryable error discards the step's changes to the state, and the step is repeated after a
    /// delay. A panic counts as a retryable error. A step that fails with an unanswered call from
    /// [`Cx::receive`] fails only that call.
    ///
    /// The run fails after a fatal error, or when the attempts that [`Task::retry`] allows are used
    /// up. The state from before the failed step is kept for
    /// [`Timing::retention`](crate::Timing::retention), and [`Handle::retry`](crate::Handle::retry)
    /// resumes from that state.
    fn step(
        &self,
        cx: &mut Cx,
        args: &Self::Args,
        state: &mut Self::State,
    ) -> impl Future<Output = Result<Step<Self::Output>>> + Send;

    /// The retry policy: how often, and after which delays, a failed step is attempted again.
    fn retry(&self) -> Retry {
        Retry::default()
    }

    /// The time limit for one step. Default: `None`, no limit.
    ///
    /// A step that exceeds the limit is dropped at its next `await`, and counts as a failed attempt
    /// with the error "the step timed out". Closures passed to [`Cx::blocking`] cannot be dropped,
    /// so the next attempt waits for them. The timer restarts after each wait in [`Cx::receive`] or
    /// [`Cx::wait`].
    fn timeout(&self) -> Option<Duration> {
        None
    }

    /// The time limit for a whole run. Default: `None`, no limit.
    ///
    /// The timer starts with the run's first step, so time spent in a [queue](crate::Node::enqueue)
    /// does not count. It follows the nodes' wall clocks, and keeps running through moves and
    /// restarts. It stands still while the task, its kind or its key is paused.
    ///
    /// When the limit is reached, the step is dropped and the run fails with "the run timed out". A
    /// parked task fails when it resumes. The state is kept as after any failure.
    /// [`Handle::retry`](crate::Handle::retry) lifts the limit for the rest of the run.
    fn run_timeout(&self) -> Option<Duration> {
        None
    }

    /// How long the output of a finished run, or the last state of a failed run, is kept. During
    /// that time, `Node::run` with the same name joins the ended run. The maximum is ten years.
    ///
    /// The default, `None`, means [`Timing::retention`](crate::Timing::retention), or seven days
    /// with a [store](crate::NodeBuilder::store). A store keeps an ended run for at least an hour.
    fn retention(&self) -> Option<Duration> {
        None
    }

    /// The time without a message after which a task of this kind leaves memory, and is only a row
    /// in the store. Its next call or cast brings it back, and its subscribers stay subscribed.
    /// Default: `None`, never.
    ///
    /// After that time, [`Cx::receive`] returns `None`. If the step then returns [`Step::More`], the
    /// task sleeps until a message comes, or until the deadline of [`Cx::receive_until`].
    ///
    /// This needs [`Mode::External`] and a store with a ledger, such as Postgres. Otherwise the task
    /// stays in memory, and `receive` goes on waiting.
    fn idle_after(&self) -> Option<Duration> {
        None
    }

    /// Decodes a state that an older build wrote. The version `from` is at least
    /// [`Task::OLDEST_STATE_VERSION`] and below [`Task::STATE_VERSION`]. The default implementation
    /// decodes the bytes as the current state type.
    ///
    /// # Errors
    /// An error parks the task until a node can read the state. The state is not lost.
    ///
    /// ```
    /// # use handover::{Cx, Result, Step, Task};
    /// # use serde::{Deserialize, Serialize};
    /// #[derive(Deserialize)]
    /// struct Megabytes { read_mb: u64 }
    ///
    /// #[derive(Default, Serialize, Deserialize)]
    /// struct Bytes { read: u64 }
    ///
    /// # struct Copy;
    /// impl Task for Copy {
    ///     const KIND: &'static str = "copy";
    ///     const STATE_VERSION: u32 = 2;
    ///     const OLDEST_STATE_VERSION: u32 = 1;
    ///     # type Args = ();
    ///     # type Output = ();
    ///     type State = Bytes;
    ///
    ///     fn upgrade(&self, _from: u32, state: &[u8]) -> Result<Bytes> {
    ///         let old: Megabytes = handover::decode(state)?;
    ///         Ok(Bytes { read: old.read_mb << 20 })
    ///     }
    ///     # async fn step(&self, _: &mut Cx, _: &(), _: &mut Bytes) -> Result<Step<()>> { Ok(Step::Done(())) }
    /// }
    /// ```
    fn upgrade(&self, from: u32, state: &[u8]) -> Result<Self::State> {
        let _ = from;
        decode(state)
    }

    /// Encodes the state for an older build, with [`encode`](fn@encode). The version `to` is at
    /// least [`Task::OLDEST_STATE_VERSION`] and below [`Task::STATE_VERSION`]. Returns `None`, as
    /// the default implementation does, if the state cannot be written in that version.
    ///
    /// During a deploy, states are written in the newest version that all nodes can read, so that a
    /// rollback loses nothing. If this method returns `None`, states are written in the newest
    /// version at once, and a rollback resumes from the last checkpoint of the older version. That
    /// checkpoint is kept until no node that needs it has been seen for
    /// [`Timing::finalize_after`](crate::Timing::finalize_after). `Status::kinds` shows both cases.
    ///
    /// # Errors
    /// An error counts as an error of the step, and the step is repeated.
    ///
    /// ```
    /// # use handover::{Cx, Result, Step, Task};
    /// # use serde::{Deserialize, Serialize};
    /// #[derive(Serialize, Deserialize)]
    /// struct Megabytes { read_mb: u64 }
    ///
    /// #[derive(Default, Serialize, Deserialize)]
    /// struct Bytes { read: u64 }
    ///
    /// # struct Copy;
    /// impl Task for Copy {
    ///     const KIND: &'static str = "copy";
    ///     const STATE_VERSION: u32 = 2;
    ///     const OLDEST_STATE_VERSION: u32 = 1;
    ///     # type Args = ();
    ///     # type Output = ();
    ///     type State = Bytes;
    ///
    ///     fn upgrade(&self, _from: u32, state: &[u8]) -> Result<Bytes> {
    ///         let old: Megabytes = handover::decode(state)?;
    ///         Ok(Bytes { read: old.read_mb << 20 })
    ///     }
    ///
    ///     fn downgrade(&self, _to: u32, state: &Bytes) -> Result<Option<Vec<u8>>> {
    ///         // After a rollback, the bytes beyond the last whole megabyte are read again.
    ///         handover::encode(&Megabytes { read_mb: state.read >> 20 }).map(Some)
    ///     }
    ///     # async fn step(&self, _: &mut Cx, _: &(), _: &mut Bytes) -> Result<Step<()>> { Ok(Step::Done(())) }
    /// }
    /// ```
    fn downgrade(&self, to: u32, state: &Self::State) -> Result<Option<Vec<u8>>> {
        let _ = (to, state);
        Ok(None)
    }

    /// Chooses the state from which the task continues when its checkpoints have diverged. That
    /// happens when two copies of the task ran at once, as on both sides of a network partition, or
    /// when the newest checkpoint was unreachable for a while.
    ///
    /// The order of the copies' claims alone decides which copy survives. The surviving copy calls
    /// this method between two steps, and `mine` is its own branch. With more than two copies, the
    /// method is called for two branches at a time. The task stalls during the call. If the call
    /// takes longer than [`Timing::stop_grace`](crate::Timing::stop_grace), the default applies.
    ///
    /// The default is [`Reconciled::MoreProgress`], which discards the other branch's state but
    /// does not undo its effects. Merge the states if you need the work of both branches.
    ///
    /// # Errors
    /// After an error or a panic, the branch with more progress wins, as by default.
    ///
    /// ```
    /// # use handover::{Branch, Cx, Reconciled, Result, Step, Task};
    /// # use std::collections::BTreeSet;
    /// # struct Index;
    /// impl Task for Index {
    ///     # const KIND: &'static str = "index";
    ///     # type Args = ();
    ///     # type Output = ();
    ///     type State = BTreeSet<u64>; // which documents are done
    ///
    ///     fn reconcile(
    ///         &self,
    ///         _: &(),
    ///         mut mine: Branch<BTreeSet<u64>>,
    ///         theirs: Branch<BTreeSet<u64>>,
    ///     ) -> Result<Reconciled<BTreeSet<u64>>> {
    ///         mine.state.extend(theirs.state);
    ///         Ok(Reconciled::Merged(mine.state))
    ///     }
    ///     # async fn step(&self, _: &mut Cx, _: &(), _: &mut Self::State) -> Result<Step<()>> { Ok(Step::Done(())) }
    /// }
    /// ```
    fn reconcile(
        &self,
        args: &Self::Args,
        mine: Branch<Self::State>,
        theirs: Branch<Self::State>,
    ) -> Result<Reconciled<Self::State>> {
        let _ = (args, mine, theirs);
        Ok(Reconciled::MoreProgress)
    }

    /// Whether a draining node tries to finish tasks of this kind instead of handing them over. A
    /// pinned task keeps running until it ends, or until the drain budget leaves just enough time
    /// to move it. Default: `false`, the tasks move at once.
    fn pin(&self) -> bool {
        false
    }

    /// The maximum number of steps of this kind that run at once on one node. A task that waits
    /// does not count, as for [`NodeBuilder::max_running`](crate::NodeBuilder::max_running). With
    /// the default, `None`, only the node's overall limit applies.
    fn max_running(&self) -> Option<usize> {
        None
    }

    /// The mode for tasks of this kind, which must be the same on all nodes. The default, `None`,
    /// means the node's mode.
    ///
    /// An isolated node stops only the tasks whose mode requires it, and keeps running the others.
    /// If any kind uses [`Mode::Quorum`], the node needs [`voters`](crate::NodeBuilder::voters).
    /// Like every node with voters, it then uses the default timing of that mode.
    fn mode(&self) -> Option<Mode> {
        None
    }

    /// Whether a state over 4 KiB is encoded only when a checkpoint is due, instead of after every
    /// step. Default: `false`. Use it if encoding takes longer than a step, and all steps are short.
    ///
    /// The risk: the library cannot encode the state while a step runs. So the steps since the last
    /// checkpoint, up to one [interval](crate::NodeBuilder::checkpoint_every) of work, stay unsaved
    /// for as long as the next step runs or waits, for example in [`Cx::receive`]. A crash loses
    /// them however old they are, and so does an error, a panic or an interruption of that step.
    /// Call [`Cx::checkpoint_now`] in the step before a long one. [`Step::Wait`] is safe.
    fn lazy_encoding(&self) -> bool {
        false
    }

    /// Lets a flow be a task, although the library runs it in another way.
    #[doc(hidden)]
    fn erase_kind(task: Self) -> erased::Erased
    where
        Self: Sized,
    {
        erased::stepped(task)
    }
}

/// The result of a successful step, which says what happens next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<O> {
    /// Run the next step.
    More,
    /// Finish the run with this output.
    Done(O),
    /// Run the next step after this delay. Meanwhile the task holds no slot of `max_running`.
    ///
    /// The wait is part of the checkpoint. It lasts through handovers, crashes, a pause, and a
    /// restart of all nodes that have a store or data directories. The next node waits for the rest
    /// by the wall clock, and never for longer than the whole delay. A node of release 466079c or
    /// older does not know of the wait, and calls the step at once.
    ///
    /// A call or a cast ends a wait of 10 s or more, if the step that
    /// returned the wait has looked for messages with [`Cx::try_receive`] or [`Cx::receive`]. Such
    /// a task keeps its deadline in its state, and compares it with [`Cx::now`].
    /// A signal ends a wait of any length, if the step has looked for that signal in vain
    /// with [`Cx::try_signal`]. [`Task::run_timeout`] ends every wait.
    ///
    /// A sleeping task writes no checkpoint, so each build that is deployed meanwhile must read
    /// the state's version. To repeat the same step later, return
    /// [`Error::retry_after`](crate::Error::retry_after).
    Wait(Duration),
}

/// Encodes a state as the library does (MessagePack with field names), for [`Task::downgrade`].
///
/// # Errors
/// Serialization fails, or the encoded state exceeds 64 MiB.
pub fn encode<T: Serialize>(state: &T) -> Result<Vec<u8>> {
    Ok(codec::encode(state, Value::State, &codec::Limits::default())?.into())
}

/// Decodes a state as the library does (MessagePack with field names), for [`Task::upgrade`].
///
/// # Errors
/// The bytes cannot be deserialized as `T`, or exceed 64 MiB.
pub fn decode<T: DeserializeOwned>(state: &[u8]) -> Result<T> {
    Ok(codec::decode(state, Value::State, &codec::Limits::default())?)
}
