//! Lets tools see and start the schedules of `handover-schedule`, without depending on that crate.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::inspect::{Happened, ScheduleInfo};
use crate::node::{Node, RunError};
use crate::rules::ids::{Kind, Name};
use crate::task::Task;
use crate::task::erased::task_of;

/// For `handover-schedule` only.
pub trait ScheduleSource: std::fmt::Debug + Send + Sync {
    /// See [`Node::schedules`].
    fn describe<'a>(
        &'a self,
        node: &'a Node,
        unix_ms: u64,
    ) -> BoxFuture<'a, Result<Vec<ScheduleInfo>, RunError>>;

    /// See [`Node::run_schedule`].
    fn run<'a>(
        &'a self,
        node: &'a Node,
        name: &'a str,
        unix_ms: u64,
    ) -> BoxFuture<'a, Result<Option<Name>, RunError>>;
}

/// # Operators: schedules
impl Node {
    /// Describes the schedules that `Schedules::start` of `handover-schedule` has started on this
    /// node, by name. The call lists each schedule's runs once. Cancel-safe.
    ///
    /// # Errors
    /// The node is closed.
    #[doc(hidden)]
    pub async fn schedules(&self) -> Result<Vec<ScheduleInfo>, RunError> {
        let Some(source) = self.schedule_source() else { return Ok(Vec::new()) };
        source.describe(self, self.local().clock.wall_ms()).await
    }

    /// Starts an extra run of a schedule, as if the present second were an occurrence, even if the
    /// schedule is paused. Returns the run's name, or `None` if this node has no such schedule.
    ///
    /// # Errors
    /// The same as for [`Node::enqueue`]. If you drop the future, the run may still start.
    #[doc(hidden)]
    pub async fn run_schedule(&self, name: &str) -> Result<Option<Name>, RunError> {
        let Some(source) = self.schedule_source() else { return Ok(None) };
        let run = source.run(self, name, self.local().clock.wall_ms()).await?;
        if run.is_some() {
            self.local()
                .record(run.clone(), Happened::Ordered { order: "run now".to_owned(), node: None })
                .await?;
        }
        Ok(run)
    }

    /// For `handover-schedule` only.
    #[doc(hidden)]
    pub fn set_schedule_source(&self, source: Arc<dyn ScheduleSource>) {
        *self.local().shared_state.schedules.lock() = Some(Box::new(source));
    }

    /// For `handover-schedule` only: the value that was passed to `NodeBuilder::task`.
    #[doc(hidden)]
    pub fn registered<T: Task>(&self) -> Option<Arc<T>> {
        task_of(&*self.local().kinds.get(&Kind::new(T::KIND).ok()?)?.erased)
    }

    /// For `handover-schedule` only: whether this node has seeds, and has met no peer yet.
    #[doc(hidden)]
    pub async fn awaits_seeds(&self) -> bool {
        self.local().read(|control| control.machine().awaits_seeds()).await.unwrap_or(false)
    }

    fn schedule_source(&self) -> Option<Arc<dyn ScheduleSource>> {
        let source = self.local().shared_state.schedules.lock();
        source.as_ref()?.downcast_ref().cloned()
    }
}
