//! What a user implements, and the loop that runs it.

use std::future::Future;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Result;
use crate::rules::mode::Mode;

mod activity;
mod capacity;
pub(crate) mod carried;
mod checkpoint_chain;
pub(crate) mod codec;
mod commands;
mod cx;
mod declared;
pub(crate) mod dropped;
pub(crate) mod erased;
pub(crate) mod failed_children;
mod idle_wait;
pub(crate) mod inputs;
mod kinds;
pub(crate) mod last;
pub(crate) mod majority_wait;
mod messages;
mod meter;
mod overdue;
mod paused;
mod polls;
pub(crate) mod probe;
mod process;
pub(crate) mod protection;
pub(crate) mod rate_waits;
mod reconcile;
mod replaced;
mod resumable;
mod retry;
pub(crate) mod rewind;
mod row_lease;
mod run;
mod runner;
mod runtime_heartbeat;
pub(crate) mod signals;
mod slots;
mod state_checks;
mod step_gate;
mod step_local;
pub(crate) mod survey;
mod task_loop;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod timeouts;
mod typed;
pub(crate) mod undo;
mod undo_queue;
pub(crate) mod yielding;

pub(crate) use self::activity::{Account, ChildWait, Held, Wait};
pub(crate) use self::capacity::Limit as SlotLimit;
#[cfg(any(test, feature = "testing"))]
pub(crate) use self::checkpoint_chain::SMALL;
pub(crate) use self::checkpoint_chain::Throttle;
pub use self::codec::{DecodeError, EncodeError, Value};
pub(crate) use self::commands::{Permit, changed, gated};
pub(crate) use self::cx::ChildLimit;
pub use self::cx::{Cx, Tracked};
pub(crate) use self::cx::{Host, Shared};
pub use self::erased::Job;
pub(crate) use self::kinds::Kinds;
pub use self::kinds::RegisterError;
pub(crate) use self::last::unpack as unpack_last;
pub use self::process::ChildProcess;
pub use self::reconcile::{Branch, Reconciled};
pub use self::resumable::assert_resumable;
pub use self::retry::Retry;
pub(crate) use self::row_lease::Arrival;
pub use self::run::{Run, RunCx, Running};
pub(crate) use self::runner::{Blocking, Launch, ProtectionChange, Runner, RunnerConfig};
pub(crate) use self::task_loop::actors::MAX_ACTOR_STATE;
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
///
/// # Failures
/// [`Task::step`] says what an error or a panic does. `handover why NAME` explains any other stall.
///
/// | the step | result | remedy |
/// |---|---|---|
/// | waits forever | `handover status` lists the task. | Set [`Task::timeout`], or mark a wait for input with [`Cx::idle`]. To repeat the step now, pause and resume the task. |
/// | outlasts the drain budget | Each deploy interrupts and repeats the step, and `DrainReport::cut` lists it. The third time in a row logs a warning. | Shorten the step, or raise `drain_budget` and your platform's grace period. |
/// | never awaits | The log names the task after a few seconds. A cancel cannot stop the step, and causes the event `Unstoppable`. | Use [`Cx::blocking`]. |
/// | blocks all threads of the runtime, together with other steps | All tasks on the node stall. The node becomes unready after `silence_floor`. It still sends heartbeats, so no peer takes over. | Use [`Cx::blocking`], or set [`end_if_blocked`](crate::NodeBuilder::end_if_blocked). That exit counts as no crash for the node's other tasks. |
///
/// # Poison tasks
/// A poison task crashes its whole process, for example through a native library, memory
/// exhaustion, or a panic with `panic = "abort"`. The library usually finds it after three to five
/// crashes, and *quarantines* it. The task keeps its state, but does not run until you resume it or
/// deploy a new [revision](crate::NodeBuilder::revision). A new revision never ends a pause.
///
/// The library cannot see which task caused a crash, so it raises the *crash count* of every task
/// on that node. The count resets once the task has run for a few seconds and written a checkpoint.
///
/// | crash count | result |
/// |---|---|
/// | 1 | The task resumes on another node. |
/// | 2 or 3 | The task is a *suspect*. Suspects get an isolated retry, one at a time, each for twice as long as it ran before the crash. After 30 s, a waiting suspect resumes without one. |
/// | 4 | The task waits for its isolated retry without a time limit. `handover why` reports `in_isolated_retry`. |
/// | any, with a crash during its isolated retry | The task is quarantined. The other suspects resume within 5 s. |
///
/// Three crashes suffice if at most 50 tasks are suspects, and the task always crashes at about the
/// same moment of its first second.
///
/// Postgres also counts crashes, for a cluster that crashes as a whole and for nodes without links.
/// It quarantines a task after five crashes without a checkpoint, and gives each new revision five
/// more. A node tries the database's suspects 16 at a time after two crashes, 4 at a time after
/// three, and alone after four.
///
/// **Start background work with [`Cx::blocking`] or [`Cx::spawn`].** After a task's first crash
/// (its second, in the database's count), no crash counts against it during a wait of a second or
/// more. The waits are `Step::Wait`, the delay before a retry, and calls of the library such as
/// `Cx::receive`, `Cx::signal`, `Cx::wait`, `Handle::output` and `Names::lock`. So a task that
/// waits while its work crashes in tokio's `spawn_blocking` is never quarantined.
///
/// During a rollout, the last old node delays its exit for a second if it has no data directory. If
/// the new build crashes in that second, the old node takes the tasks back.
///
/// The search is a heuristic, which Rule 28 of `docs/internals/protocol.md` describes. It has these
/// limits:
///
/// | problem | cause | remedy |
/// |---|---|---|
/// | More than five processes crash. | There are several poison tasks, or a task takes over twice as long to crash as last time. | Roll back, or pause the tasks. |
/// | The task is never quarantined. | It leaks memory slowly, and its checkpoints reset its count. Or it sends SIGTERM to its process, which looks like a deploy. | Pause the task. From the fifth crash on, the log names the likeliest tasks. |
/// | A healthy task is quarantined. | Something else killed or crashed the process during its isolated retry. | Resume the task. It resumes by itself 10 s after the real poison task is quarantined. |
/// | Other tasks lose their state. | All nodes crash, as can happen to two nodes, or to three with two poison tasks. Or three nodes crash before new copies exist. | Use data directories or Postgres. |
/// | A suspect does not run. | The last of three or more nodes may have the only copy of every state. Without a data directory or a store, it runs no suspect that has crashed after similar running times. | Start another node, or resume the task and accept the risk. |
pub trait Task: Send + Sync + 'static {
    /// The name of this kind of task. It must be unique among a node's kinds and the same on all
    /// nodes. It may have at most 64 bytes, and no control characters.
    const KIND: &'static str;

    /// The version of the state format that this build writes. Raise it when older builds can no
    /// longer read the state. Adding a field with a default needs no new version.
    ///
    /// Also raise it to remove a field. `docs/guides/changing-state.md` has the steps for each change.
    ///
    /// # Unknown fields
    /// A build keeps the fields that it does not know, and writes them back with each state. So an
    /// added field outlasts a rollback, and [`Task::upgrade`] sees it. That works for fields that
    /// are reached through structs alone, also with `Box`, newtypes and `flatten`. A field stays
    /// unchanged in its place, even if a step assigns a new struct there.
    ///
    /// # Incompatible changes
    /// A task continues on a node whose build can read its state and arguments. If no such node is
    /// left, the task is parked after about 10 s. It resumes by itself when you roll back or fix
    /// the build. The event `Parked` and the task's note name the field and the expected type. They
    /// never quote a value, because values may be secrets.
    ///
    /// A build also refuses a state from which it would silently lose data:
    ///
    /// - The state has an unknown field inside a list, a tuple, a map, an enum or an `Option`,
    ///   unless the field is `None`.
    /// - The state has an unknown field, and lacks a field that has a default, as after a rename.
    ///   Add `#[serde(alias = "old_name")]`. After a rollback, tasks that have saved the new name
    ///   wait for a build that knows it.
    /// - The state has an unknown variant, which `#[serde(other)]` would replace.
    ///
    /// [`Handle::resume`](crate::Handle::resume) accepts that loss. After these mistakes, a field
    /// has its default:
    ///
    /// - renaming a field that has `skip_serializing_if`, or whose struct has a flattened map. The
    ///   value stays under its old name.
    /// - renaming an optional field of arguments that SQL gave as JSON
    /// - adding `skip_deserializing` to a field
    ///
    /// Give each build its own [revision](crate::NodeBuilder::revision). If builds share one, an
    /// unknown variant is detected only in states of up to 16 KiB, and you must resume parked tasks
    /// after a rollback.
    const STATE_VERSION: u32 = 1;

    /// The oldest state version that [`Task::upgrade`] accepts. Default: [`Task::STATE_VERSION`].
    ///
    /// If you raise `STATE_VERSION` and keep this default, the build reads no older state. A task
    /// with an older state is then parked as soon as the last node of the older build has left.
    const OLDEST_STATE_VERSION: u32 = Self::STATE_VERSION;

    /// The arguments with which a run starts. They are gossiped to every node, so they are limited
    /// to 4 KiB when encoded, or 1 MiB with a [store](crate::NodeBuilder::store).
    ///
    /// A run that has no state yet fails if no connected node can decode its arguments. So deploy
    /// the nodes before the code that sends them new arguments, or retry the failed runs
    /// afterwards.
    type Args: Serialize + DeserializeOwned + Send + Sync;

    /// The data that one step passes to the next, and that a checkpoint saves.
    ///
    /// The state is encoded as MessagePack with field names, so the type must serialize in a
    /// self-describing way, as derived implementations do.
    ///
    /// The limit is 64 MiB when encoded. A [`Warning`](crate::events::NodeEvent::Warning) event reports a
    /// state that has reached half of the limit. A task whose state exceeds the limit is parked
    /// with the last state that fit. To continue, deploy a build that stores less and `resume` the
    /// task.
    ///
    /// # Types that cannot read what they write
    /// Inside `tag`, `untagged` and `flatten`, serde reads no 128-bit integer. Nor does it read a
    /// type that has a binary form besides its text, such as those of `bitflags`. Store those as
    /// texts. `Uuid`, `IpAddr` and `SocketAddr` work. So do the other addresses of `std::net`,
    /// unless their place also accepts any text.
    ///
    /// | such a value in | result |
    /// |---|---|
    /// | a state, or a step's result | The task keeps running, and a warning names the type. Fix the type before the task moves or repeats a step. |
    /// | arguments | They are sent as JSON if that can be read. Otherwise the start is refused. |
    /// | a signal | It is sent as JSON, unless it has bytes, numbers as keys, or other parts that JSON changes. If it cannot be read, `handover why` says so. |
    /// | an output, a message or an event | Its reader gets an error with the field and the cause. |
    type State: Default + Serialize + DeserializeOwned + Send;

    /// The result of a finished run. The limit is 64 KiB when encoded, or 1 MiB with a
    /// [store](crate::NodeBuilder::store). A larger output parks the
    /// task, as an oversized state does.
    type Output: Serialize + DeserializeOwned + Send;

    /// Does one piece of the work, and updates `state`.
    ///
    /// A handover happens between steps, so a step should take seconds rather than minutes. A step
    /// that outlasts the drain budget, or the grace period of any other stop, is dropped at its
    /// next `await`. For work that cannot be split, set [`Task::uninterrupted_for`].
    ///
    /// # Errors
    /// A retryable error discards the step's changes to the state, and the step is repeated after a
    /// delay. A panic counts as a retryable error. A step that fails with an unanswered call from
    /// [`Cx::receive`] fails only that call.
    ///
    /// The run fails after a fatal error, or when the attempts that [`Task::retry`] allows are used
    /// up. The state from before the failed step is kept, and [`Handle::retry`](crate::Handle::retry)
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
    /// so the next attempt waits for them. The timer restarts after each wait in [`Cx::receive`],
    /// [`Cx::wait`] or [`Cx::idle`].
    fn timeout(&self) -> Option<Duration> {
        None
    }

    /// The time limit for a whole run. Default: `None`, no limit.
    ///
    /// The timer starts with the run's first step, so time spent in a [queue](crate::Node::enqueue)
    /// does not count. It follows the nodes' wall clocks, and keeps running through moves and
    /// restarts. It stops while the task, its kind or its key is paused.
    ///
    /// When the limit is reached, the step is dropped and the run fails with "the run timed out". A
    /// parked task fails when it resumes. The state is kept as after any failure.
    /// [`Handle::retry`](crate::Handle::retry) gives the run the whole time again, from the moment at
    /// which it continues.
    ///
    /// A flow with [undos](crate::flow::Call::undo) runs them at the limit, and cannot be retried.
    /// To store its start time, a run with a limit writes one extra checkpoint in its first step.
    fn run_timeout(&self) -> Option<Duration> {
        None
    }

    /// How long the output of a finished run, or the last state of a failed run, is kept. During
    /// that time, `Node::run` with the same name joins the ended run. The maximum is ten years.
    ///
    /// The default, `None`, means seven days, or without a [store](crate::NodeBuilder::store)
    /// [`Timing::retention`](crate::Timing::retention). A failed run then stays until it is retried,
    /// replaced or [dismissed](crate::Handle::dismiss), or a cancel has run its undos. If you set a
    /// retention, failed runs expire too. A store keeps an ended run for at least an hour.
    ///
    /// A node that lacks the kind learns its retention from its peers. A store learns it from the
    /// last node that has started with the kind. Without a store, nodes forget ended runs early if
    /// they exceed [`max_ended_bytes`](crate::NodeBuilder::max_ended_bytes).
    fn retention(&self) -> Option<Duration> {
        None
    }

    /// The time without a message after which a task of this kind leaves memory, and is only a row
    /// in the store. Its next call brings it back, and its subscribers stay subscribed.
    /// Default: `None`, never.
    ///
    /// After that time, [`Cx::receive`] returns `None`. If the step then returns [`Step::More`], the
    /// task sleeps until a message comes, or until the deadline of [`Cx::receive_until`].
    ///
    /// This needs [`Mode::External`] and a store. Otherwise the task stays in memory,
    /// and `receive` keeps waiting.
    fn idle_after(&self) -> Option<Duration> {
        None
    }

    /// Decodes a state that an older build wrote. The version `from` is at least
    /// [`Task::OLDEST_STATE_VERSION`] and below [`Task::STATE_VERSION`]. The default implementation
    /// decodes the bytes as the current state type, and so removes the fields that this type lacks.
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
    ///         let old: Megabytes = handover::tasks::decode(state)?;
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
    ///         let old: Megabytes = handover::tasks::decode(state)?;
    ///         Ok(Bytes { read: old.read_mb << 20 })
    ///     }
    ///
    ///     fn downgrade(&self, _to: u32, state: &Bytes) -> Result<Option<Vec<u8>>> {
    ///         // After a rollback, the bytes beyond the last whole megabyte are read again.
    ///         handover::tasks::encode(&Megabytes { read_mb: state.read >> 20 }).map(Some)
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
    /// In [`Mode::External`], this method is not called, and the state in the store wins.
    ///
    /// # Errors
    /// After an error or a panic, the branch with more progress wins, as by default.
    ///
    /// ```
    /// # use handover::tasks::{Branch, Reconciled};
    /// # use handover::{Cx, Result, Step, Task};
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
    /// to move it. Default: `false`, the tasks move at once. A pin does not extend the budget: for
    /// that, see [`Task::uninterrupted_for`].
    fn pin(&self) -> bool {
        false
    }

    /// How long a step of this kind may take to finish, counted from its beginning. Use it for work
    /// that cannot be split, such as a transcode. Default: `None`, so a drain interrupts a step
    /// after its [budget](crate::NodeBuilder::drain_budget), and a pause after
    /// [`stop_grace`](crate::Timing::stop_grace).
    ///
    /// For this time the step is *protected*:
    ///
    /// | event | effect |
    /// |---|---|
    /// | a drain | The node hands its other tasks over, and stays a member until the step ends. It begins no further step that could outlast its budget. |
    /// | a pause of the task, its kind or its key; a move; rebalancing | It takes effect when the step ends. [`Cx::stopping`] and [`Cx::leaving`] stay silent until then. |
    /// | `handover can-stop` | The verdict is "wait". |
    /// | a cancel, a second stop signal, self-fencing, a conflict that this copy loses | The step is interrupted like any other. |
    /// | [`Task::timeout`], [`Task::run_timeout`] | They apply as usual. |
    ///
    /// **The platform must wait too.** Between SIGTERM and SIGKILL, allow this time plus the usual
    /// 60 s: see `docs/operations/deploying.md`. The node warns at startup if it
    /// [knows](crate::Node::from_env) of a shorter grace period. A crash still repeats the step.
    ///
    /// This is no timeout. A step that takes longer keeps running, but a stop then waits only as
    /// long as for any step, and the step is reported as hanging if it shows no progress. A drain
    /// that interrupts a step of this kind is not [clean](crate::DrainReport::is_clean).
    ///
    /// A step is not protected while it waits for input, in [`Cx::idle`], [`Cx::receive`] or
    /// [`Cx::signal`], unless work from [`Cx::spawn`], [`Cx::blocking`] or [`Cx::spawn_process`]
    /// runs meanwhile. So wait before the work, or in a step of its own. As for a timeout, the
    /// time restarts after such a wait.
    ///
    /// Zero means `None`, and the maximum is one year.
    fn uninterrupted_for(&self) -> Option<Duration> {
        None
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
    /// Call [`Cx::checkpoint_now`] in the step before a long one. [`Step::Wait`] and
    /// [`Cx::idle`] are safe.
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
    /// by the wall clock, and never for longer than the whole delay.
    ///
    /// A call ends a wait of 10 s or more, if the step that
    /// returned the wait has looked for messages with [`Cx::try_receive`] or [`Cx::receive`]. Such
    /// a task keeps its deadline in its state, and compares it with [`Cx::now`].
    /// A signal ends a wait of any length, if the step has looked for that signal in vain
    /// with [`Cx::try_signal`]. [`Task::run_timeout`] ends every wait.
    ///
    /// A sleeping task writes no checkpoint, so each build that is deployed meanwhile must read
    /// the state's version. To repeat the same step later, return
    /// [`Error::retry_after`](crate::Error::retry_after).
    ///
    /// With Postgres, a task leaves the nodes' memory during a wait of 10 s or more. When it is
    /// due, it starts before new work.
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
