//! The builder's call for tasks that always run.

use super::builder::NodeBuilder;
use crate::task::{Job, codec};

/// # Declare tasks that always run
impl NodeBuilder {
    /// Registers a kind of task, as [`task`](Self::task) does, and declares tasks of that kind by
    /// their names and arguments. The cluster keeps each of them running, on one node at a time.
    /// For a [`Run`](crate::tasks::Run), pass `Running(value)`.
    ///
    /// ```no_run
    /// # use handover::{Node, Task};
    /// # async fn example(billing: impl Task<Args = ()>, feed: impl Task<Args = u32>) -> handover::Result<()> {
    /// let node = Node::from_env("shop")
    ///     .declare(billing, [("billing", ())])
    ///     .declare(feed, (0..12).map(|shard| (format!("feed/{shard}"), shard)))
    ///     .start()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    ///
    /// - **Start.** The tasks start once the node has joined its cluster. A task of this name and
    ///   kind that [`Node::run`](crate::Node::run) has started is adopted with its state, even if it has
    ///   failed.
    /// - **Errors.** Every error is retried for ever, even a [fatal](crate::Error::fatal) one, with
    ///   the delays of [`Task::retry`](crate::Task::retry) and at least 100 ms. There is no
    ///   [`run_timeout`](crate::Task::run_timeout). From the third failed attempt in a row, the first
    ///   screen shows the task. A task that crashes its process is still quarantined.
    /// - **Arguments.** A task gets the arguments of the build that runs it, and keeps its state.
    /// - **Removal.** A task runs only on nodes that declare it. When the last of them has stopped,
    ///   the task is parked with its state, and continues after a rollback. Cancel it to delete the
    ///   state. A call of `run` or `resume` makes it an ordinary task, with the arguments that it
    ///   had at its first start.
    /// - **Ends.** A pause holds through deploys. A task that returns `Done` or is cancelled stays
    ///   ended for as long as it is declared, whatever its kind's retention.
    ///   [`Handle::retry`](crate::Handle::retry) starts a new run: a finished task restarts, and a
    ///   cancelled one continues from its last state. Postgres keeps that state up to 16 KiB. To
    ///   restart it instead, [retry from](crate::Handle::retry_from) the step `start`.
    /// - **Spread.** The numbers of a kind's tasks on the nodes of one build differ by at most one.
    ///   Tasks move five seconds after the last node has come or gone, or after two minutes while
    ///   another build has some of them. [Pinned](crate::Task::pin) and failing tasks stay where they
    ///   are, and so do tasks on nodes that share only Postgres.
    ///
    /// Call the method once for each kind. Other tasks of the kind can still be started with `run`.
    ///
    /// # Errors
    /// [`start`](Self::start) fails with [`RegisterError::Declaration`](crate::errors::RegisterError)
    /// if a name is invalid or declared twice, if its arguments exceed 4 KiB, or if the node
    /// declares more than 2,048 tasks.
    pub fn declare<J: Job>(
        self,
        task: J,
        names: impl IntoIterator<Item = (impl AsRef<str>, J::Args)>,
    ) -> Self {
        let mut builder = self.task(task);
        let (settings, mut names) = (&mut builder.0, names.into_iter());
        let limits = settings.kinds.limits();
        let declared = names.try_for_each(|(name, args)| {
            let args = codec::encode_args(&args, &limits);
            settings.kinds.declared.add(name.as_ref(), J::kind(), args)
        });
        settings.bad_task = settings.bad_task.take().or(declared.err());
        builder
    }
}
