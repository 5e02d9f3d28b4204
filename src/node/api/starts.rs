//! Starts, enqueues and finds tasks.

use super::inspect::AnyTask;
use super::names::Names;
use crate::node::backend::joins::identify;
use crate::node::backend::starts::NewRun;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::RunError;
use crate::node::{Handle, Node};
use crate::rules::ids::Name;
use crate::rules::nodes::Nodes;
use crate::store::Enqueue;
use crate::task::Job;
use crate::task::yielding::is_internal_step;

/// # Start and find tasks
impl Node {
    /// Starts a task, or joins the existing run with this name. A run that has ended is also
    /// joined, for as long as it is retained.
    ///
    /// The cluster chooses the node that runs the task. The call returns once a second node knows
    /// of the task, if the cluster has a second node. By then, [`Node::whereis`] on this node finds
    /// the task, unless it is queued, or only the store has it. With Postgres, the task
    /// is enqueued instead if a node without a link to this one accepts its kind, or if its `args`
    /// exceed 4 KiB.
    ///
    /// The name alone identifies the task. A call that joins a run does not change the run, and its
    /// `args` are ignored even if they differ from the original arguments. A failed run stays
    /// failed. In both cases the node logs one warning for the run, without the arguments' values.
    /// After 1,000 such warnings it logs none for an hour.
    ///
    /// Joining a task of another kind is an error. The check uses this node's knowledge, so the
    /// error is guaranteed only once this node knows the run. Simultaneous calls on several nodes
    /// can all return the single run that was started.
    ///
    /// After the [retention](crate::Task::retention), the same name starts the work again. So
    /// [declare](crate::NodeBuilder::declare) a task that your service would run whenever it starts.
    ///
    /// A new run ignores concurrency limits, and the call fails if every node is full. To let the
    /// task wait instead, use [`Node::enqueue`].
    ///
    /// If the name has a queued task, the call joins that task, which keeps its arguments, its limit
    /// and its position. So with [`queue`](crate::NodeBuilder::queue), a new run needs an answer from
    /// the task `handover.queue`. While that task is paused or parked, the call starts a run without
    /// asking, and that run replaces a queued task.
    ///
    /// # Errors
    /// See [`RunError`]. After any error except `TimedOut`, `Store`, `Superseded` and `Closed`,
    /// nothing was started. If you drop the future, the task may still start; calling again joins
    /// it.
    pub async fn run<T: Job>(
        &self,
        name: impl AsRef<str>,
        args: T::Args,
    ) -> Result<Handle<T>, RunError> {
        self.start::<T>(name.as_ref(), &args, false, Nodes::all()).await
    }

    /// Adds a task to a queue, where it waits until its conditions are met and a node has capacity.
    ///
    /// The call returns once the task is saved in the [store](crate::NodeBuilder::store). Without a
    /// store, it returns once the task is in the nodes' [queue](crate::NodeBuilder::queue), with a
    /// copy on a second node if there is one. If the name already has a run, the call joins that
    /// run without changing it, as [`Node::run`] does.
    ///
    /// This node does not need to register the task's kind. With a store, the nodes that run the
    /// kind must use [`Mode::External`](crate::Mode::External) for it.
    ///
    /// While the task is queued, [`Handle::output`] waits and [`Handle::state`] returns `None`.
    /// [`Handle::cancel`] removes the task from the queue, and
    /// [`AnyTask::why`](crate::tasks::AnyTask::why) explains what the task is waiting for.
    ///
    /// # Errors
    /// Returns [`RunError::NoQueue`] or [`RunError::QueueFull`], or an
    /// error for an invalid name, invalid arguments, or an existing run of another kind. After
    /// `TimedOut` or `Store`, or if you drop the future, the task may still have been enqueued;
    /// calling again joins it.
    pub async fn enqueue<T: Job>(
        &self,
        name: impl AsRef<str>,
        args: T::Args,
        how: Enqueue,
    ) -> Result<Handle<T>, RunError> {
        let task = self.backend().run_later(NewRun::of::<T>(name.as_ref(), &args), how).await?;
        Ok(Handle::new(self, Ok(task)))
    }

    /// Like [`Node::run`], but starts a new run if the last run with this name has ended.
    ///
    /// The new run uses these `args`, may be of another kind, and may be placed on any node. A run
    /// that has not ended is joined, unless it was cancelled: the call then waits for its end.
    /// A run has ended for all nodes' calls once any caller has its output, or the saved answer
    /// of its last step.
    ///
    /// A failed flow with pending [undos](crate::flow::Call::undo) is undone first. With Postgres,
    /// the call returns the handle of a follow-up. Otherwise it waits, and fails with
    /// [`RunError::Undoing`] if the undos need an operator.
    ///
    /// # Errors
    /// The same as for [`Node::run`].
    pub async fn rerun<T: Job>(
        &self,
        name: impl AsRef<str>,
        args: T::Args,
    ) -> Result<Handle<T>, RunError> {
        self.start::<T>(name.as_ref(), &args, true, Nodes::all()).await
    }

    /// Returns a handle to the current or future run with this name, without contacting any node.
    /// If the name is invalid or the task is of another kind, the handle's methods report the
    /// error.
    pub fn get<T: Job>(&self, name: &str) -> Handle<T> {
        Handle::new(self, Name::new(name).map(|name| TaskRef::named(self.local(), name)))
    }

    /// Returns an untyped handle to the task with this name. The call contacts no node. If the task
    /// does not exist, the handle's methods return an error.
    ///
    /// `node.task(name).why().await` [explains](AnyTask::why) what a task is waiting for.
    pub fn task(&self, name: impl AsRef<str>) -> AnyTask {
        AnyTask { node: self.clone(), name: Name::new(name) }
    }

    /// Returns the cluster-wide registry of names, groups, processes and locks.
    pub fn names(&self) -> Names {
        Names::common(self)
    }

    pub(super) async fn start<T: Job>(
        &self,
        name: &str,
        args: &T::Args,
        again: bool,
        nodes: Nodes,
    ) -> Result<Handle<T>, RunError> {
        let task = self.backend().run(NewRun::of::<T>(name, args), again, nodes).await?;
        self.continue_when_undeclared(&task);
        // A schedule joins its runs by design.
        if !again && !is_internal_step() {
            Box::pin(self.0.warn_of_join(&task, identify::<T::Args>)).await;
        }
        Ok(Handle::new(self, Ok(task)))
    }
}
