//! Fetches a task's arguments, output and state from the store, the queue or the nodes.

use bytes::Bytes;

use super::AnyTask;
use crate::inspect::data::to_json;
use crate::inspect::{TaskData, TaskInfo};
use crate::node::HandleError;
use crate::node::wire::Query;
use crate::registry::TaskState;
use crate::store::{End, MAX_PAYLOAD, Record, Stage};

impl AnyTask {
    /// Returns the task's arguments, output and state as JSON. They may hold secrets, and this
    /// method redacts nothing. Without a store, the nodes drop the arguments of a run that has
    /// finished or was cancelled. For a [declared](crate::NodeBuilder::declare) task, the arguments are
    /// those of this node's build.
    ///
    /// # Errors
    /// The same as for [`AnyTask::info`]. Also fails if the store or the queue does not answer.
    pub async fn data(&self) -> Result<TaskData, HandleError> {
        let info = self.describe().await?;
        let record = self.node.backend().record(&info.name, Some(info.run.uuid)).await;
        let record = record.map_err(|error| HandleError::Refused(error.to_string()))?;
        let record = record.filter(|record| record.run == info.run.uuid);
        let results = self.results(&info).await?;
        let mut notes = Vec::new();
        let mut show = |bytes: Option<Bytes>, missing: &str| {
            let bytes = bytes.filter(|bytes| (1..=MAX_PAYLOAD).contains(&bytes.len()));
            let json = bytes
                .ok_or(missing)
                .and_then(|it| to_json(&it).ok_or("a value is damaged, or has over 100 levels"));
            json.map_err(|note| notes.push(note.to_owned())).ok()
        };
        let args = show(
            self.args(&info, record.as_ref()).await?,
            "only a store keeps the arguments of a task that has ended",
        );
        let (output, state) = match info.state {
            TaskState::Finished => (
                show(
                    self.output(&info, record).await?,
                    "the output has expired, or its nodes did not answer",
                ),
                None,
            ),
            TaskState::Cancelled | TaskState::Superseded => (None, None),
            _ => (
                None,
                show(
                    self.node.backend().state(&self.task()?, &info, record.is_some()).await?,
                    "the state is missing: the task has no checkpoint yet, the checkpoint exceeds 1 MiB, or its node did not answer",
                ),
            ),
        };
        let state = state.or_else(|| {
            show(Some(results?), "the steps' results were not kept: they exceeded 16 KiB, the paused flow had moved, or the nodes needed the room")
        });
        Ok(TaskData { name: info.name, kind: info.kind, args, output, state, notes })
    }

    /// The results in the record of a flow that has finished or was cancelled.
    async fn results(&self, info: &TaskInfo) -> Result<Option<Bytes>, HandleError> {
        if !matches!(info.state, TaskState::Finished | TaskState::Cancelled) {
            return Ok(None);
        }
        match self.node.backend().flow_record(info).await {
            Some(record) => Ok(Some(record.results)),
            // The node that has sent the timeline has the record.
            None if info.timeline.is_some() => {
                self.task()?.fetch(Query::State { name: info.name.clone(), run: info.run }).await
            }
            None => Ok(None),
        }
    }

    async fn args(
        &self,
        info: &TaskInfo,
        record: Option<&Record>,
    ) -> Result<Option<Bytes>, HandleError> {
        // The run's record has the arguments of its first start, which a declared task does not use.
        let declared = &self.node.local().kinds.declared;
        if let Some(args) = info.kind.as_ref().and_then(|kind| declared.args(&info.name, kind)) {
            return Ok(Some(args.clone()));
        }
        if let Some(record) = record.filter(|record| !record.work.args.is_empty()) {
            return Ok(Some(record.work.args.clone()));
        }
        Ok(self.node.local().args_of(info.name.clone(), info.run).await?)
    }

    async fn output(
        &self,
        info: &TaskInfo,
        record: Option<Record>,
    ) -> Result<Option<Bytes>, HandleError> {
        match record.map(|record| record.stage) {
            Some(Stage::Ended(End::Finished(output))) => Ok(Some(output)),
            _ => self.task()?.fetch(Query::Output { name: info.name.clone(), run: info.run }).await,
        }
    }
}
