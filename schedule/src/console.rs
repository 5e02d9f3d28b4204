//! Serves `Node::schedules` and `Node::run_schedule`.

use futures_util::future::BoxFuture;
use handover::errors::RunError;
use handover::inspect::{ScheduleInfo, TaskQuery};
use handover::tasks::{Kind, Name};
use handover::{Node, ScheduleSource};

use crate::times::Expression;
use crate::{Schedule, Schedules, run_name, task_name};

#[derive(Debug)]
pub(crate) struct Console(pub(crate) Schedules);

impl ScheduleSource for Console {
    fn describe<'a>(
        &'a self,
        node: &'a Node,
        unix_ms: u64,
    ) -> BoxFuture<'a, Result<Vec<ScheduleInfo>, RunError>> {
        Box::pin(async move {
            let mut all = Vec::new();
            for (name, schedule) in &self.0.0 {
                all.push(schedule.describe(node, name, (unix_ms / 1000) as i64).await?);
            }
            Ok(all)
        })
    }

    fn run<'a>(
        &'a self,
        node: &'a Node,
        name: &'a str,
        unix_ms: u64,
    ) -> BoxFuture<'a, Result<Option<Name>, RunError>> {
        Box::pin(async move {
            let Some(Schedule { times, start, .. }) = self.0.0.get(name) else { return Ok(None) };
            let now = times
                .local((unix_ms / 1000) as i64)
                .map_err(|error| RunError::Refused(error.to_string()))?;
            let run = run_name(name, now.timestamp());
            start(node.clone(), run.clone(), &now).await?;
            Ok(Some(Name::new(run)?))
        })
    }
}

impl Schedule {
    async fn describe(&self, node: &Node, name: &str, now: i64) -> Result<ScheduleInfo, RunError> {
        let (Expression { cron, zone }, task) = (self.times.expression().clone(), task_name(name));
        let mut info = ScheduleInfo::new(
            name.to_owned(),
            Kind::new(self.kind)?,
            cron,
            zone,
            Name::new(&task)?,
        );
        info.next_unix_ms = self.times.after(now).map(|next| next as u64 * 1000);
        info.task = node.task(task).info().await.ok();

        let mut runs = TaskQuery::default();
        // The first digits of the year keep other tasks with the schedule's prefix out.
        (runs.prefix, runs.kind) = (format!("{name}/20"), Some(info.kind.clone()));
        (runs.folded, runs.descending, runs.limit) = (true, true, 1);
        info.last_run = node.tasks(&runs).await?.tasks.pop();
        // Without a store, a run is known by name for longer than it is listed.
        if info.last_run.is_none()
            && let Some(Ok(last)) = self.times.up_to(now).map(jiff::Timestamp::from_second)
        {
            info.last_run = node.task(run_name(name, last)).info().await.ok();
        }
        Ok(info)
    }
}
