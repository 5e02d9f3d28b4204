//! A task by name, from any node.

// Rustdoc lists the methods of `Handle` in the order of these modules. Blank lines keep
// rustfmt from sorting them.
mod output;

pub(crate) mod asks;

mod signals;

pub(crate) mod effects;
mod events;
mod moves;
mod progress;

use std::fmt;
use std::marker::PhantomData;
use std::pin::pin;
use std::time::Duration;

use futures_core::Stream;

pub use self::asks::Asking;
pub use self::events::{Subscribing, Subscription, Update};
pub use self::signals::Sending;
use crate::messaging::{Body, Message};
use crate::node::Node;
use crate::node::backend::task::TaskRef;
use crate::node::messaging::calls::SendKind;
use crate::node::shared::error::HandleError;
use crate::node::shared::send::MailError;
use crate::registry::{Entry, TaskState};
use crate::rules::branch::Progress;
use crate::rules::claim::RunCommand;
use crate::rules::ids::{InvalidName, Name, NodeId, RunId};
use crate::task::Job;

/// A reference to a named task, usable from any node. It reads the task's progress, state and
/// output, and can pause or cancel the task.
///
/// A handle from `run` refers to that particular run. A handle from `get` refers to whichever run
/// has the name at the time of each call.
///
/// Dropping a handle does not affect the task. You can cancel any method by dropping its future,
/// but a request that was already sent may still take effect.
pub struct Handle<T> {
    node: Node,
    task: Result<TaskRef, InvalidName>,
    job: PhantomData<fn() -> T>,
}

impl<T> Clone for Handle<T> {
    fn clone(&self) -> Self {
        Self { node: self.node.clone(), task: self.task.clone(), job: PhantomData }
    }
}

impl<T> fmt::Debug for Handle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle")
            .field("name", &self.name())
            .field("run", &self.run())
            .finish_non_exhaustive()
    }
}

impl Handle<()> {
    pub(crate) const fn of_any_kind(node: Node, task: Result<TaskRef, InvalidName>) -> Self {
        Self { node, task, job: PhantomData }
    }
}

// Each method only converts between `T` and bytes, because it is compiled for each kind of task.
impl<T> Handle<T> {
    pub(crate) fn new(node: &Node, task: Result<TaskRef, InvalidName>) -> Self
    where
        T: Job,
    {
        Self { node: node.clone(), task: task.map(|it| it.of_kind(T::kind())), job: PhantomData }
    }

    fn task(&self) -> Result<&TaskRef, InvalidName> {
        self.task.as_ref().map_err(InvalidName::clone)
    }

    fn recipient(&self) -> Result<&TaskRef, MailError> {
        self.task().map_err(|_| MailError::NotFound { name: String::new() })
    }
}

/// # Follow the progress
impl<T> Handle<T> {
    /// Asks the task's owner for the task's progress.
    ///
    /// While the task is moving, the result is the progress at its last commit. After the task has
    /// ended, the result is the progress that its last step reported, or the progress at its last
    /// commit if its node is gone. A task that reports no progress yields zeros.
    ///
    /// With Postgres, the last committed progress is read from the store if no node has the task,
    /// or if this node cannot ask the owner.
    ///
    /// Returns `None` if the name is unknown, the task is still queued, the run was replaced, this
    /// node is closed, or neither the owner nor the store responded within a few seconds.
    ///
    /// Progress from the store lags by [`checkpoint_every`](crate::NodeBuilder::checkpoint_every).
    /// A finished task keeps it. Of cancelled tasks, only flows do.
    pub async fn progress(&self) -> Option<Progress> {
        progress::current(&self.node, self.task.as_ref().ok()?).await
    }

    /// Streams each change of the task's progress, polling the owner four times a second, or the
    /// store once a second. The stream ends after the run's final progress, or when the node closes.
    pub fn progress_stream(&self) -> impl Stream<Item = Progress> + Send + Unpin + use<T> {
        progress::changes(self.node.clone(), self.task.clone().ok())
    }

    /// Returns the task's lifecycle state as this node knows it, or `None` if the name is unknown.
    pub fn state(&self) -> Option<TaskState> {
        self.task.as_ref().ok()?.state()
    }

    /// Streams the task's current lifecycle state, and then each change. A slow reader skips
    /// intermediate states.
    ///
    /// The stream ends when the run ends or its record is removed. It also ends if the name stays
    /// unknown for as long as [`Handle::output`] would wait.
    pub fn state_changes(&self) -> impl Stream<Item = TaskState> + Send + Unpin + use<T> {
        progress::states(self.node.clone(), self.task.clone().ok())
    }
}

/// # Control the task
impl<T> Handle<T> {
    /// Ends the run permanently after its current step. From then on, `pause` and `resume` fail
    /// with [`HandleError::Cancelled`].
    ///
    /// A flow with [undos](crate::flow::Call::undo) runs them first, also if it sleeps, is paused or
    /// has failed. The call does not wait for them; [`Handle::output`] does. If an undo gives up, the
    /// run is parked until [`Handle::resume`] or [`Handle::cancel_without_undo`].
    ///
    /// The cancel reaches the run's [children](crate::Cx::child) at any depth. So a failed run can be
    /// cancelled too, while one of them has not ended or has failed with steps to undo. A child that
    /// has finished runs no undo: give the parent's call an [`undo`](crate::flow::Call::undo) for it.
    ///
    /// # Errors
    /// The same as for [`Handle::pause`], except that cancelling a cancelled run succeeds. With
    /// Postgres, that also drops a run that was enqueued `again` since the first cancel.
    pub async fn cancel(&self) -> Result<(), HandleError> {
        self.node.backend().cancel(self.task()?, RunCommand::Cancel).await
    }

    /// Stops the task after its current step, and keeps its state until [`Handle::resume`].
    ///
    /// `Ok` means that the command survives a move, and the crash of any one node. With Postgres,
    /// the task's row has it, even if the task is queued. Without a store, or during its outage, the
    /// task's owner has it, and so does a second node if there is one. If the owner is unreachable
    /// then, the call waits for the node that takes the task over.
    ///
    /// The step is interrupted after [`stop_grace`](crate::Timing::stop_grace), and repeated after
    /// a resume, unless it is [protected](crate::Task::uninterrupted_for). The module
    /// [`controls`](crate::controls) says what a pause does to each call and timeout.
    ///
    /// # Errors
    /// The name is unknown or belongs to another kind; the run has ended, was replaced or was
    /// cancelled; or the node is closed. After [`HandleError::TimedOut`], the command may still
    /// take effect.
    pub async fn pause(&self) -> Result<(), HandleError> {
        self.node.backend().command(self.task()?, RunCommand::Pause).await
    }

    /// Resumes a task that is paused, quarantined or parked. An [undo](crate::flow::Call::undo)
    /// that is running gets `stop_grace` to finish, and is then dropped and repeated.
    ///
    /// If no build could read the task, it is tried again, and continues without the fields that
    /// the build does not know. If its state was lost, the nodes search for the state again. If
    /// that search fails, the task continues from an older checkpoint or restarts from the
    /// beginning.
    ///
    /// # Errors
    /// The same as for [`Handle::pause`].
    pub async fn resume(&self) -> Result<(), HandleError> {
        self.node.backend().command(self.task()?, RunCommand::Run).await
    }

    /// Continues a failed run from its last saved state. A run fails on a fatal error, or when it
    /// has used all its retries.
    ///
    /// The run keeps its id, so [`Cx::effect_key`](crate::Cx::effect_key) returns the same keys as
    /// before. Its retry count is reset, and any pause from before the failure is lifted. The call
    /// returns when the run is about to continue, on this node if possible. If another caller has
    /// already retried the run, the call changes nothing.
    ///
    /// The last state is kept, even while nodes are replaced, unless the kind's own
    /// [retention](crate::Task::retention) ends. You can therefore fix the code, deploy it, and then retry.
    ///
    /// An enqueued run waits for the limit and the rate of its key again.
    ///
    /// The run's failed [children](crate::Cx::child) are retried first, with their own failed
    /// children, except those whose failure the run has handled. Without a store, each generation
    /// then takes a few gossip rounds. If you drop the future, only some of these tasks may have been
    /// retried, and you can repeat the call.
    ///
    /// Retrying only a child leaves a failed parent failed. A parent has handled a child's failure
    /// in these cases:
    ///
    /// - A flow has continued after the error of `child` or `children`, or `children_results` has
    ///   returned. [`Handle::retry_from`] runs such children again.
    /// - A task's step has caught the error of `wait` and has succeeded, or `fan_out_results` has
    ///   returned. The child whose error has failed the parent is always retried, even a detached
    ///   one, with the rest of its fan-out.
    ///
    /// A retry restarts the [`run_timeout`](crate::Task::run_timeout). For a missed signal
    /// deadline, see [`Call::within`](crate::flow::Call::within).
    ///
    /// # Errors
    /// The same as for [`Handle::pause`]. A run that finished or was cancelled cannot be retried,
    /// unless it is [declared](crate::NodeBuilder::declare), nor can a run whose last state is [gone](HandleError::Gone). Returns
    /// [`HandleError::NothingToRetry`] if a flow would fail again without running a step, or if that
    /// holds for the child that has failed this run.
    pub async fn retry(&self) -> Result<(), HandleError> {
        if self.task()?.entry().is_some_and(|it| it.has_failed_undo()) {
            return self.resume().await;
        }
        let task = self.task()?;
        task.node.with_majority(task.kind, || self.node.backend().retry(task, None)).await
    }
}

/// # Repair and move
impl<T> Handle<T> {
    /// Like [`Handle::retry`], but a [flow](crate::flow::Flow) first forgets the step with this name
    /// and all later ones. They run again with the same [keys](crate::flow::StepCx::key), also if
    /// they run [at most once](crate::flow::Call::at_most_once). After `Ok`, the steps are forgotten
    /// exactly once, whatever crashes.
    ///
    /// - A step of a loop's present round is `pages#3/copy`, or just `copy`. The name of the loop
    ///   starts the loop again. A renamed step has both of its names.
    /// - In a join, the other calls keep their results, and run again only if they have none.
    /// - In a forgotten `all`, all items run again.
    /// - A forgotten sleep or wait begins again, with a new deadline, and needs a new signal.
    /// - A child keeps its name, so a finished child returns its output again. A failed one is retried.
    /// - A forgotten step is still [undone](crate::flow::Call::undo) after a cancel. If it has run
    ///   again with another result, the undo runs for each result, with the same key.
    ///
    /// # Errors
    /// The same as for [`Handle::retry`]. Returns [`HandleError::UnknownStep`] unless the run has
    /// stored the step, and [`HandleError::NothingToRetry`] if the run has undone its work. Returns
    /// [`HandleError::Refused`] if the run has not failed. After [`HandleError::TimedOut`], look at
    /// the run before you repeat the call: if it has failed again, the steps would run a third time.
    pub async fn retry_from(&self, step: impl AsRef<str>) -> Result<(), HandleError> {
        let (task, step) = (self.task()?, step.as_ref());
        task.node.with_majority(task.kind, || self.node.backend().retry(task, Some(step))).await
    }

    /// Gives up on a failed run: it no longer counts as a problem that needs an operator.
    ///
    /// The run stays failed, and keeps its error and its last state for seven more days, or until
    /// its kind's own [retention](crate::Task::retention) ends. You can still [retry](Handle::retry) it, and a failure after that needs an operator again. The
    /// run's children are not dismissed with it. Dismissing a run twice changes nothing.
    ///
    /// # Errors
    /// The same as for [`Handle::pause`]. Returns [`HandleError::Refused`] if the run has not ended,
    /// or if it has [undos](crate::flow::Call::undo) pending.
    pub async fn dismiss(&self) -> Result<(), HandleError> {
        let task = self.task()?;
        let dismiss = || self.node.backend().call(Some(&task.name), |it| it.dismiss(task));
        task.node.with_majority(task.kind, dismiss).await
    }

    /// Like [`Handle::cancel`], but the run ends without its remaining [undos](crate::flow::Call::undo).
    /// Use it if an undo cannot succeed, or if you have undone the work by hand. The run's children
    /// still undo their own work. With Postgres, the current step is dropped.
    ///
    /// # Errors
    /// The same as for [`Handle::cancel`].
    pub async fn cancel_without_undo(&self) -> Result<(), HandleError> {
        self.node.backend().cancel(self.task()?, RunCommand::CancelWithoutUndo).await
    }

    /// Moves the task to `node`, regardless of the placement strategy, and returns once it runs
    /// there.
    ///
    /// The task moves with its state at the end of a step. It is not pinned: it moves again when
    /// that node drains or dies.
    ///
    /// # Errors
    /// The same as for [`Handle::pause`]. The call also fails if the target is not a live node, may
    /// not or cannot run the task, or accepts no more tasks. `TimedOut` is returned after
    /// `call_timeout`, and the task may still move afterwards, as at the end of a
    /// [protected step](crate::Task::uninterrupted_for).
    pub async fn move_to(&self, node: impl AsRef<str>) -> Result<(), HandleError> {
        let (task, node) = (self.task()?, NodeId::new(node)?);
        task.node.with_majority(task.kind, || moves::move_to(&self.node, task, node.clone())).await
    }
}

/// # Identify the task
impl<T> Handle<T> {
    /// Returns the task's name.
    ///
    /// # Errors
    /// The handle was created with an invalid name.
    pub fn name(&self) -> Result<Name, InvalidName> {
        self.task().map(|task| task.name.clone())
    }

    /// Returns the id of the handle's run, or `None` if the handle was created without one, as by
    /// `get`.
    pub const fn run(&self) -> Option<RunId> {
        match &self.task {
            Ok(task) => task.run,
            Err(_) => None,
        }
    }

    /// Returns this node's record of the task, including its owner. Reads from memory.
    pub fn entry(&self) -> Option<Entry> {
        self.task.as_ref().ok()?.entry()
    }
}

/// # Messages that a crash can lose
impl<T: Job> Handle<T> {
    /// Sends a message to the running task, and waits up to `patience` for the reply.
    ///
    /// The task must read its messages with [`Cx::receive`](crate::Cx::receive). The message waits
    /// while the task is starting, moving or being taken over, and until the task first checks for
    /// messages. It is handled at most once; [`Handle::ask`] repeats a call through a crash. A call ends a long [`Step::Wait`](crate::Step::Wait)
    /// of a task that has looked for messages. The task needs a free slot to answer.
    ///
    /// A call is never begun after its time limit. If the task's node crashes, the call fails, and
    /// may have been handled. [`Request`](crate::names::Request) describes calls during a deploy.
    ///
    /// # Errors
    /// Each variant of [`MailError`] says whether the message was handled. `NotFound` is returned
    /// at once if the task has ended, is paused or is quarantined. For an unknown name, it is
    /// returned after the same wait as in [`Handle::output`].
    pub async fn call<M: Message, R: Message>(
        &self,
        patience: Duration,
        message: M,
    ) -> Result<R, MailError> {
        let (task, body) = (self.recipient()?, Body::new(message));
        let sent = pin!(self.node.backend().send(task, SendKind::Call, patience, body));
        self.node.reporting_cycle(sent).await
    }
}
