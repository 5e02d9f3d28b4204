//! Tasks that start other tasks, and wait for them.

use std::time::Duration;

use tokio::time::timeout;

use super::error::{NodeClosed, OutputError, RunError};
use crate::error::{Error, Result};
use crate::node::control::Control;
use crate::node::control::command::Command;
use crate::node::{Handle, Inner, Node};
use crate::registry::TaskState;
use crate::rules::family::{self, Bond};
use crate::rules::ids::Name;
use crate::rules::io::Event;
use crate::task::{ChildWait, Cx, Job, Wait, Waiting};

/// Between two tries to start a child in a full cluster: at first, and at most.
const ROOM: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];

/// A child did not bring an output. [`Error::downcast_ref`] finds it in the error of [`Cx::wait`].
#[derive(Debug, thiserror::Error)]
#[error("the child {name} has no output: {why}")]
#[non_exhaustive]
pub struct ChildError {
    /// The child.
    pub name: Name,
    /// The reason: it has failed, for instance, or was cancelled.
    pub why: OutputError,
}

impl Cx {
    /// The node that this step runs on. Do not keep it beyond the step: a node lives as long as any clone of it.
    ///
    /// Tasks started through it are ordinary ones. [`Cx::child`] starts tasks that belong to this run.
    ///
    /// When this task is [leaving](Cx::leaving), a call that has waited for a second drops the step:
    /// `run`, `enqueue`, [`Handle::output`], a lock, or a message that no task has taken yet. The
    /// step is repeated where the task continues, and costs no attempt. To end the step in your own
    /// way, `select!` the call with [`Cx::leaving`].
    ///
    /// # Errors
    /// The node is closing.
    pub fn node(&self) -> Result<Node> {
        let inner = self.host().and_then(|host| host.downcast::<Inner>().ok());
        Ok(Node(inner.ok_or(NodeClosed)?))
    }

    /// Starts a child of this run, or joins the one that an earlier attempt started under the same `key`.
    ///
    /// The child's name is `PARENT~RUN/KEY`, so another run of this task has other children. Its result is kept for as long as
    /// this run lives or can be retried, however short the retention: a step that is repeated starts no child twice.
    /// Cancelling this task cancels the child, and the child's children. Any other end leaves it running. While every node is
    /// full, the call waits for room as [`Cx::wait`] waits. Cancel-safe; the child may start all the same.
    ///
    /// Nodes of the first release run children like other tasks: they neither cancel them, nor keep their results longer.
    ///
    /// # Errors
    /// A fatal error if the name would exceed 255 bytes, or if `key` has a control character or itself looks like the name of
    /// a child. A retryable [`RunError`] if the child was not started. Once this task is leaving its node, no child
    /// starts, and the error is that of [`Cx::wait`].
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
        self.start_child(Bond::Attached, key.as_ref(), &args).await
    }

    /// As [`Cx::child`], but the child goes on when this task is cancelled. Its name is `PARENT+RUN/KEY`.
    ///
    /// # Errors
    /// As there.
    pub async fn detached_child<T: Job>(
        &self,
        key: impl AsRef<str>,
        args: T::Args,
    ) -> Result<Handle<T>> {
        self.start_child(Bond::Detached, key.as_ref(), &args).await
    }

    /// Waits for the output of a child, or of any other task. Cancel-safe.
    ///
    /// Meanwhile this task does not count against `max_running`, of the node or of its kind, nor does the time count against
    /// [`Task::timeout`](crate::Task::timeout). Afterwards it goes on at once, even if that puts its node over the limit.
    ///
    /// # Errors
    /// An error for which [`Error::is_moved`] holds when this task is to move or stop: pass it on with `?`. The step is then
    /// repeated where the task goes on, and costs no attempt; so do long work in a step before the one that waits.
    /// A retryable [`ChildError`] if the child ended without an output: retry the child, and the next attempt finds its result.
    pub async fn wait<T: Job>(&self, child: &Handle<T>) -> Result<T::Output> {
        let name = child.name().map_err(|error| Error::fatal(error.to_string()))?;
        let has_ended = child.state().is_some_and(TaskState::is_ended);
        let _aside = (!has_ended).then(|| Aside::new(self, name.clone(), false));
        tokio::select! {
            biased;
            // First, or a loop over many children that have ended would never yield.
            () = self.leaving() => Err(Error::moved()),
            output = child.output() => output.map_err(|why| ChildError { name, why }.into()),
        }
    }

    async fn start_child<T: Job>(
        &self,
        bond: Bond,
        key: &str,
        args: &T::Args,
    ) -> Result<Handle<T>> {
        let name = match family::child(self.task(), self.run(), bond, key) {
            Ok(Some(name)) => name,
            Ok(None) => {
                return Err(Error::fatal(format!(
                    "the key {key:?} looks like the name of a child: choose another"
                )));
            }
            Err(error) => {
                return Err(Error::fatal(format!(
                    "the key {key:?} makes no name for a child: {error}"
                )));
            }
        };
        let (mut aside, mut pause) = (None, ROOM[0]);
        // A start that is under way may finish first, so that it does not race with its repetition.
        while !self.is_leaving() {
            match self.node()?.start(name.as_str(), args, false, crate::Nodes::all()).await {
                Err(RunError::Full) => {
                    aside.get_or_insert_with(|| Aside::new(self, name.clone(), true));
                }
                // The drain has not found a node for this task yet either. That is no failure.
                Err(RunError::NotUp(_)) if self.draining() => {}
                started => return Ok(started?),
            }
            let _ = timeout(pause, self.leaving()).await;
            pause = (pause * 2).min(ROOM[1]);
        }
        Err(Error::moved())
    }
}

/// A task that holds no place, for as long as this lives.
struct Aside<'a> {
    cx: &'a Cx,
    waiting: Option<Waiting<'a>>,
}

impl<'a> Aside<'a> {
    fn new(cx: &'a Cx, name: Name, for_room: bool) -> Self {
        let aside =
            Self { cx, waiting: Some(cx.waiting(Wait::Child(ChildWait { name, for_room }))) };
        aside.tell();
        aside
    }

    fn tell(&self) {
        if let Ok(node) = self.cx.node() {
            // With a full queue the control loop finds out at its next look.
            let _ = node.0.commands.try_send(Command::Waits(self.cx.task().clone()));
        }
    }
}

impl Drop for Aside<'_> {
    fn drop(&mut self) {
        self.waiting = None;
        self.tell();
    }
}

impl Control {
    /// Tells the machine whether a task waits for a child, if that has changed.
    pub(crate) fn on_waits(&mut self, name: Name) {
        if let Some((epoch, waits)) = self.runner.waits_anew(&name) {
            self.feed(Event::Waiting { name, epoch, waits });
        }
    }
}
