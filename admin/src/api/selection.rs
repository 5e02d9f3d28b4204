//! The routes that select tasks by a filter: the listing, and the bulk commands.

use axum::Json;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::request::Parts;
use handover::inspect::{
    BulkCommand, BulkCursor, BulkPreview, BulkProgress, Rest, Sort, TaskPage, TaskQuery,
};
use handover::nodes::NodeId;
use handover::tasks::{Kind, Name, TaskState};
use serde::Deserialize;

use super::{Answer, Asked, Params, limit, not_found};
use crate::error::ApiError;

/// One type serves all three routes, because serde cannot flatten numbers in a query.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Selection {
    prefix: String,
    kind: Option<Kind>,
    state: Option<TaskState>,
    node: Option<NodeId>,
    failing: bool,
    rest: Option<Rest>,
    key: Option<Name>,
    since_unix_ms: Option<u64>,
    until_unix_ms: Option<u64>,
    folded: bool,
    sort: Sort,
    descending: bool,
    offset: usize,
    limit: Option<usize>,
    cursor: Option<BulkCursor>,
}

impl Selection {
    fn into_query(self) -> Result<TaskQuery, ApiError> {
        let mut query = TaskQuery::default();
        (query.prefix, query.kind, query.key) = (self.prefix, self.kind, self.key);
        (query.state, query.rest, query.node) = (self.state, self.rest, self.node);
        (query.failing, query.folded) = (self.failing, self.folded);
        (query.since_unix_ms, query.until_unix_ms) = (self.since_unix_ms, self.until_unix_ms);
        (query.sort, query.descending, query.offset) = (self.sort, self.descending, self.offset);
        query.limit = limit(self.limit, query.limit, TaskQuery::MAX_LIMIT)?;
        Ok(query)
    }
}

pub(super) async fn list(
    State(shared): Asked,
    Params(asked): Params<Selection>,
) -> Answer<TaskPage> {
    if asked.cursor.is_some() {
        return Err(ApiError::bad_request("a listing takes no `cursor`: use `offset`"));
    }
    let query = asked.into_query()?;
    Ok(Json(shared.load.read(shared.node()?.tasks(&query)).await??))
}

/// A bulk request. It is refused if it would select more tasks than its sender may believe.
pub(super) struct Bulk {
    command: BulkCommand,
    query: TaskQuery,
    cursor: Option<BulkCursor>,
}

impl<S: Send + Sync> FromRequestParts<S> for Bulk {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let Path(command) =
            Path::from_request_parts(parts, state).await.map_err(|_| not_found())?;
        let Params::<Selection>(mut asked) = Params::from_request_parts(parts, state).await?;
        for pair in parts.uri.query().unwrap_or_default().split('&').filter(|it| !it.is_empty()) {
            if let (name, "") = pair.split_once('=').unwrap_or((pair, "")) {
                return Err(ApiError::bad_request(format!(
                    "`{name}` is empty: give it a value, or leave it out"
                )));
            }
        }
        if asked.limit.is_some() || asked.offset > 0 {
            return Err(ApiError::bad_request(
                "a bulk command changes all matching tasks: leave out `limit` and `offset`",
            ));
        }
        Ok(Self { command, cursor: asked.cursor.take(), query: asked.into_query()? })
    }
}

pub(super) async fn preview(State(shared): Asked, bulk: Bulk) -> Answer<BulkPreview> {
    Ok(Json(shared.load.read(shared.node()?.bulk_preview(bulk.command, &bulk.query)).await??))
}

pub(super) async fn batch(State(shared): Asked, bulk: Bulk) -> Answer<BulkProgress> {
    let Bulk { command, query, cursor: Some(cursor) } = bulk else {
        return Err(ApiError::bad_request(
            "`cursor` is required: GET this address first, and pass the cursor of that dry run",
        ));
    };
    let _turn = shared.load.change()?;
    let progress = shared.node()?.bulk_batch(command, &query, cursor).await?;
    let (order, changed) = (command.as_str(), progress.changed);
    tracing::info!(target: "handover::admin", order, changed, ?query, "sent a command by filter");
    Ok(Json(progress))
}
