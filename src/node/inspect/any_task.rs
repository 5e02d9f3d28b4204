//! A task by its name alone.

use crate::inspect::{Happened, TaskInfo, Unanswered, Why};
use crate::node::{Handle, HandleError, Node};
use crate::registry::TaskState;
use crate::rules::ids::{InvalidName, Name, NodeId};

/// How often a task that moves is followed to its next node.
const HOPS: usize = 3;

/// A task of any kind, from any node: for people and tools that do not have its Rust type.
///
/// It speaks of whatever run the name has at the time, and holds nothing of the task. Each order that succeeds is noted in
/// the [history](Node::history). Every method can be cancelled by dropping its future; an order may still take effect.
#[derive(Clone, Debug)]
pub struct AnyTask {
    node: Node,
    name: Result<Name, InvalidName>,
}

impl Node {
    /// A task without its type. Asks nobody: its methods tell if there is no such task.
    pub fn task(&self, name: impl AsRef<str>) -> AnyTask {
        AnyTask { node: self.clone(), name: Name::new(name) }
    }
}

impl AnyTask {
    /// Everything that is known of it. Asks its owner, and waits a second at most for each node that it has to ask.
    ///
    /// # Errors
    /// The name is unknown here, or this node was closed.
    pub async fn info(&self) -> Result<TaskInfo, HandleError> {
        let name = self.name.clone()?;
        if let Some(record) = self.node.unknown_record(&name).await? {
            return Ok(self.node.describe_record(name, record));
        }
        let mut owner = self.node.registry().get(&name).ok_or(HandleError::Unknown)?.session;
        let mut hops = 1;
        loop {
            let info = self.node.describe(vec![(name.clone(), owner)]).await?.pop();
            let info = info.ok_or(HandleError::Unknown)?;
            let next = self.node.present().await?.into_iter().rfind(|at| at.node == info.node);
            match next.filter(|_| info.unanswered == Some(Unanswered::Moved) && hops < HOPS) {
                Some(next) => (owner, hops) = (next, hops + 1),
                None => return Ok(info),
            }
        }
    }

    /// Why it moves on or stands still, in one sentence, and the next step.
    ///
    /// # Errors
    /// As for [`AnyTask::info`].
    pub async fn why(&self) -> Result<Why, HandleError> {
        Ok(self.info().await?.why)
    }

    /// As [`Handle::pause`].
    ///
    /// # Errors
    /// As there.
    pub async fn pause(&self) -> Result<(), HandleError> {
        self.handle().pause().await?;
        self.note("pause", None).await
    }

    /// As [`Handle::resume`].
    ///
    /// # Errors
    /// As there.
    pub async fn resume(&self) -> Result<(), HandleError> {
        self.handle().resume().await?;
        self.note("resume", None).await
    }

    /// As [`Handle::cancel`]. Its [children](crate::Cx::child) are cancelled with it.
    ///
    /// # Errors
    /// As there.
    pub async fn cancel(&self) -> Result<(), HandleError> {
        self.handle().cancel().await?;
        self.note("cancel", None).await
    }

    /// As [`Handle::retry`]. This node need not run the task's kind.
    ///
    /// # Errors
    /// As there; and the run has not failed, so that there is nothing to retry.
    pub async fn retry(&self) -> Result<(), HandleError> {
        if self.handle().state() == Some(TaskState::Running) {
            let text = "the run has not failed, it is running; to start its next attempt at once, \
             pause the task and then resume it";
            return Err(HandleError::Refused(text.to_owned()));
        }
        self.handle().retry().await?;
        self.note("retry", None).await
    }

    /// As [`Handle::move_to`].
    ///
    /// # Errors
    /// As there; and [`HandleError::Node`] if no live node has this id.
    pub async fn move_to(&self, node: impl AsRef<str>) -> Result<(), HandleError> {
        self.node.session_of(node.as_ref()).await.map_err(HandleError::Node)?;
        self.handle().move_to(node.as_ref()).await?;
        self.note("move to", NodeId::new(node).ok()).await
    }

    fn handle(&self) -> Handle<()> {
        Handle::of_any_kind(self.node.clone(), self.name.clone())
    }

    async fn note(&self, order: &str, node: Option<NodeId>) -> Result<(), HandleError> {
        let what = Happened::Ordered { order: order.to_owned(), node };
        // The order stands, even if this node has closed since.
        let _ = self.node.record(Some(self.name.clone()?), what).await;
        Ok(())
    }
}
