//! Lets a retry by filter reach the actors with dead letters or a failed alarm. Their runs have not failed.

use futures_util::future::join_all;

use super::selection::{Row, Selection};
use crate::inspect::serving::DEAD_LETTER_REASONS;
use crate::inspect::{BulkCommand, BulkProgress, TaskInfo, TaskQuery};
use crate::node::backend::bulk::AT_ONCE;
use crate::node::{ActorCommand, Node, RunError};
use crate::registry::TaskState;
use crate::rules::ids::Name;

/// Some of the selected actors, in the order of their names.
#[derive(Default)]
pub(super) struct ActorPage {
    pub(super) actors: Vec<TaskInfo>,
    /// The last name that the page covers, if more may follow.
    pub(super) last: Option<Name>,
}

impl Node {
    pub(super) async fn actors_to_retry(
        &self,
        selection: &Selection,
    ) -> Result<ActorPage, RunError> {
        let failing = |state| {
            let query = TaskQuery { failing: true, state: Some(state), ..selection.query.clone() };
            let is_selected = selection.command == Some(BulkCommand::Retry)
                && selection.query.state.is_none_or(|named| named == state);
            is_selected.then(|| Selection { query, command: None, ..selection.clone() })
        };
        let mut rows = Vec::new();
        if let Some(running) = failing(TaskState::Running) {
            rows = self.select(&running, |_| false, AT_ONCE).await?.rows;
        }
        let sleeping = failing(TaskState::Waiting).filter(|_| self.0.has_runs_in_store());
        if let Some(filter) = sleeping.and_then(|it| it.backlog_filter(0, AT_ONCE)) {
            rows.extend(self.backend().list(&filter).await?.runs.into_iter().map(Row::of));
        }
        rows.sort_unstable_by(|a, b| selection.compare(a, b));
        rows.truncate(AT_ONCE);
        let last = rows.get(AT_ONCE - 1).map(|row| row.name.clone());
        let mut actors = self.describe_rows(rows).await?;
        actors.retain(|it| DEAD_LETTER_REASONS.contains(&it.why.reason.as_str()));
        Ok(ActorPage { actors, last })
    }

    /// The number of all selected actors, and the first of them.
    pub(super) async fn count_actors_to_retry(
        &self,
        selection: &Selection,
        first: usize,
    ) -> Result<(usize, Vec<TaskInfo>), RunError> {
        let (mut selection, mut total, mut sample) = (selection.clone(), 0, Vec::new());
        loop {
            let ActorPage { actors, last } = self.actors_to_retry(&selection).await?;
            total += actors.len();
            sample.extend(actors.into_iter().take(first - sample.len()));
            if last.is_none() {
                return Ok((total, sample));
            }
            selection.after = last;
        }
    }

    pub(super) async fn retry_actors(&self, actors: &[TaskInfo], progress: &mut BulkProgress) {
        let retries = actors.iter().map(|it| self.command_actor(&it.name, ActorCommand::Retry));
        for (actor, retried) in actors.iter().zip(join_all(retries).await) {
            match retried {
                Ok(letters) => progress.changed += letters.min(1),
                Err(error) => progress.fail(1, [format!("{}: {error}", actor.name)]),
            }
        }
    }
}
