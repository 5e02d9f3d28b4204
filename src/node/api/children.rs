//! Tasks that start other tasks, and wait for them.

use std::future::pending;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::timeout;

use crate::error::{Error, Result};
use crate::node::backend::Inner;
use crate::node::backend::starts::NewRun;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{OutputError, RunError};
use crate::node::{Handle, Node};
use crate::registry::TaskState;
use crate::rules::backoff::Backoff;
use crate::rules::claim::RunCommand;
use crate::rules::family::{self, Bond};
use crate::rules::ids::Name;
use crate::store::{Status, Summary};
use crate::task::{ChildWait, Cx, Job, Wait};

/// The delay between two attempts to start a child in a full cluster.
const START_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// A child task produced no output. Use [`Error::downcast_ref`] to get this value from the error of
/// [`Cx::wait`].
#[derive(Debug, thiserror::Error)]
#[error("the child {name} has no output: {why}")]
#[non_exhaustive]
pub struct ChildError {
    /// The child's name.
    pub name: Name,
    /// The reason, for example that the child failed or was cancelled.
    pub why: OutputError,
}

/// # Child tasks
impl Cx {
    /// Starts a child of this run, or joins the child that an earlier attempt started with the same
    /// `key`.
    ///
    /// The child's name is `PARENT~RUN/KEY`, so each run of the parent has its own children. The
    /// child's result is kept while this run is active or can be retried, regardless of the
    /// retention. A repeated step therefore never starts a child twice.
    ///
    /// Cancelling this task cancels the child and its descendants. If this task ends in any other
    /// way, the child keeps running, unless this is a flow that undoes its work. A child that an
    /// [undo](crate::flow::Call::undo) starts is detached. Cancel-safe, but the child may still start.
    ///
    /// With a store or a [queue](crate::NodeBuilder::queue), the child may still be queued when the
    /// call returns. It has this task's priority, and starts before tasks of that priority that
    /// have fewer ancestors. Otherwise, while every node is full, the call waits for capacity in
    /// the same way as [`Cx::wait`] waits for an output. For many children, use [`Cx::fan_out`].
    /// While this task's kind or key is paused, the call waits in that way too, and starts nothing.
    ///
    /// A child has a key and a concurrency limit only through [`Cx::limited`].
    ///
    /// A queued child is cancelled with its parent. Its handle's
    /// `state` is `None`, and it can be paused only with Postgres. A store queues a child only if
    /// both kinds use the mode `External`.
    ///
    /// # Errors
    /// Returns a fatal error if the child's name would exceed 255 bytes, or if `key` contains a
    /// control character or looks like a child's name. Returns a retryable [`RunError`] if the
    /// child was not started. Once this task is leaving its node, no child starts, and the error is
    /// the same as that of [`Cx::wait`].
    ///
    /// ```
    /// # use handover::{Cx, Result, Step, Task};
    /// # struct Render;
    /// # impl Task for Render {
    /// #     const KIND: &'static str = "render";
    /// #     type Args = u32; type State = (); type Output = u64;
    /// #     async fn step(&self, _: &mut Cx, _: &u32, _: &mut ()) -> Result<Step<u64>> { Ok(Step::Done(1)) }
    /// # }
    /// struct Film;
    ///
    /// impl Task for Film {
    ///     const KIND: &'static str = "film";
    ///     type Args = u32;
    ///     type State = ();
    ///     type Output = u64;
    ///
    ///     async fn step(&self, cx: &mut Cx, scenes: &u32, _: &mut ()) -> Result<Step<u64>> {
    ///         let mut renders = Vec::new();
    ///         for scene in 0..*scenes {
    ///             renders.push(cx.child::<Render>(format!("scene-{scene}"), scene).await?);
    ///         }
    ///         let mut frames = 0;
    ///         for render in &renders {
    ///             frames += cx.wait(render).await?;
    ///         }
    ///         Ok(Step::Done(frames))
    ///     }
    /// }
    /// ```
    pub async fn child<T: Job>(&self, key: impl AsRef<str>, args: T::Args) -> Result<Handle<T>> {
        self.typed_child(Bond::Attached, key.as_ref(), &args, None).await
    }

    /// Waits for the output of a child, or of any other task. Cancel-safe.
    ///
    /// While it waits, this task does not count against the `max_running` of the node or of its
    /// kind. The waiting time does not count against [`Task::timeout`](crate::Task::timeout). When
    /// the output arrives, this task takes the next free slot, ahead of tasks that have not begun.
    ///
    /// # Errors
    /// If this task must move or stop, returns an error for which [`Error::is_moved`] is true.
    /// Propagate that error with `?`. The step is then repeated where the task continues, which
    /// does not count as a failed attempt. Because the whole step repeats, do long work in an
    /// earlier step.
    ///
    /// If the child ended without an output, returns a retryable [`ChildError`]. If you retry the
    /// child, this task's next attempt finds the child's result.
    pub async fn wait<T: Job>(&self, child: &Handle<T>) -> Result<T::Output> {
        let name = child.name().map_err(|error| Error::fatal(error.to_string()))?;
        // A child that has failed may be retried at this moment.
        let has_ended = child.state().is_some_and(|it| it.is_ended() && it != TaskState::Failed);
        let _aside = (!has_ended).then(|| {
            self.waiting(Wait::Child(ChildWait { name: name.clone(), awaits_capacity: false }))
        });
        let output = tokio::select! {
            biased;
            // First, or a loop over many children that have ended would never yield.
            () = self.shared().yields() => return Err(Error::moved()),
            output = self.unless_cancelled(child.output()) => output,
        };
        self.until_resumed().await?;
        if matches!(output, Err(OutputError::Failed(_))) {
            self.note_failed_child(&name);
        }
        output.map_err(|why| ChildError { name, why }.into())
    }

    /// Like [`Cx::child`], but the child keeps running when this task is cancelled. The child's
    /// name is `PARENT+RUN/KEY`.
    ///
    /// # Errors
    /// The same as for [`Cx::child`].
    pub async fn detached_child<T: Job>(
        &self,
        key: impl AsRef<str>,
        args: T::Args,
    ) -> Result<Handle<T>> {
        self.typed_child(Bond::Detached, key.as_ref(), &args, None).await
    }

    /// Returns the node that runs this step. Do not keep the node beyond the step, because every
    /// clone keeps the node alive.
    ///
    /// Tasks started through the node are independent of this task. Use [`Cx::child`] to start
    /// tasks that belong to this run.
    ///
    /// While this task is [leaving](Cx::leaving), some calls interrupt the step once they have
    /// waited for 1 s. These calls are `run`, `enqueue`, [`Handle::output`], acquiring a lock, and
    /// sending a message that no task has accepted yet. The next owner repeats the step, which does
    /// not count as a failed attempt. To end the step yourself, `select!` between the call and
    /// [`Cx::leaving`].
    ///
    /// # Errors
    /// The node is closing.
    pub fn node(&self) -> Result<Node> {
        Ok(Node(Inner::of(self)?))
    }

    /// Waits for the end of a child, without starting it. Returns `None` if it has never started.
    pub(crate) async fn child_result<T: Job>(
        &self,
        key: &str,
    ) -> Result<Option<Result<T::Output, ChildError>>> {
        let name = self.child_name(Bond::Attached, key)?;
        let child = self.node()?.get::<T>(name.as_str());
        let _waiting =
            self.waiting(Wait::Child(ChildWait { name: name.clone(), awaits_capacity: false }));
        tokio::select! {
            biased;
            () = self.shared().yields() => Err(Error::moved()),
            output = child.wait_for_output() => match output {
                Err(OutputError::Unknown) => Ok(None),
                Err(OutputError::Closed(closed)) => Err(closed.into()),
                output @ (Ok(_) | Err(OutputError::Failed(_) | OutputError::Cancelled)) => {
                    Ok(Some(output.map_err(|why| ChildError { name, why })))
                }
                // The child may have finished, and an undo must not take it for one that has not.
                Err(why) => Err(ChildError { name, why }.into()),
            }
        }
    }

    /// Returns a child's result, unless the child was cancelled together with this task. The store
    /// can report the child's end before this task's own cancel, and the task must not handle that
    /// as an error.
    pub(super) async fn unless_cancelled<O>(
        &self,
        output: impl Future<Output = Result<O, OutputError>>,
    ) -> Result<O, OutputError> {
        let output = output.await;
        if matches!(output, Err(OutputError::Cancelled))
            && !self.shared().is_undoing()
            && Box::pin(self.obey_cancel()).await
        {
            pending::<()>().await;
        }
        output
    }

    /// Returns whether this task's row has a cancel, and if so passes it to the node. The store's
    /// own notice can be lost, and a waiting step makes no write that would reveal the cancel.
    async fn obey_cancel(&self) -> bool {
        let Ok(node) = self.node() else { return false };
        let row = node.backend().row(self.task()).await.filter(|it| {
            it.run == self.run().uuid && matches!(it.status, Status::Cancelling | Status::Cancelled)
        });
        let Some(Summary { name, run, version, .. }) = row else { return false };
        let version = version.max(1);
        node.local()
            .read(move |it| it.spread_command(name, run, RunCommand::Cancel, version))
            .await
            .is_ok()
    }

    pub(super) async fn typed_child<T: Job>(
        &self,
        bond: Bond,
        key: &str,
        args: &T::Args,
        bound: Option<u32>,
    ) -> Result<Handle<T>> {
        // The run is cancelled, and so would be an attached child that an undo starts.
        let bond = if self.shared().is_undoing() { Bond::Detached } else { bond };
        let name = self.child_name(bond, key)?;
        let limit = self.limit_of(&name)?;
        let new = NewRun::of::<T>(name.as_str(), args).with_bound(bound).with_limit(limit.as_ref());
        let (node, task) = self.start_child(&name, new).await?;
        Ok(Handle::new(&node, Ok(task)))
    }

    pub(super) fn child_name(&self, bond: Bond, key: &str) -> Result<Name> {
        match family::child_name(self.task(), self.run(), bond, key) {
            Ok(Some(name)) => Ok(name),
            Ok(None) => Err(Error::fatal(format!(
                "the key {key:?} looks like the name of a child: choose another key"
            ))),
            Err(error) => Err(Error::fatal(format!(
                "the key {key:?} does not form a valid name for a child: {error}"
            ))),
        }
    }

    /// Tries until the child has started, or this task leaves its node.
    fn start_child<'a>(
        &'a self,
        name: &'a Name,
        new: NewRun<'a>,
    ) -> BoxFuture<'a, Result<(Node, TaskRef)>> {
        Box::pin(async move {
            let (mut aside, mut backoff) = (None, START_BACKOFF);
            let capacity_wait =
                || Wait::Child(ChildWait { name: name.clone(), awaits_capacity: true });
            // A start that is under way may finish first, so that it does not race with its repetition.
            while !self.is_leaving() {
                self.until_resumed().await?;
                let node = self.node()?;
                match node.backend().run_child(self, new).await {
                    Err(RunError::Full) => {
                        aside.get_or_insert_with(|| self.waiting(capacity_wait()));
                    }
                    // The drain has not found a node for this task yet either. That is no failure.
                    Err(RunError::NotUp(_)) if self.draining() => {}
                    // Only another configuration gives a child with a limit its queue.
                    Err(error @ RunError::NoQueue(_)) => {
                        return Err(Error::from(error).into_fatal());
                    }
                    started => return Ok((node, started?)),
                }
                // The node ends with its last handle, so none is held during the pause.
                drop(node);
                let _ = timeout(backoff.next_delay(), self.leaving()).await;
            }
            Err(Error::moved())
        })
    }
}
