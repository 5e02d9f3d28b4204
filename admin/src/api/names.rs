//! The route for names, locks and groups.

use axum::Json;
use axum::extract::State;
use handover::inspect::{NameKind, NamePage, NameQuery};
use handover::tasks::Name;
use serde::Deserialize;

use super::{Answer, Asked, Params, limit};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct OfNames {
    prefix: String,
    name: Option<Name>,
    kind: Option<NameKind>,
    scope: Option<Name>,
    after: Option<String>,
    limit: Option<usize>,
}

pub(super) async fn list(State(shared): Asked, Params(asked): Params<OfNames>) -> Answer<NamePage> {
    let mut query = NameQuery::default();
    (query.prefix, query.name, query.kind) = (asked.prefix, asked.name, asked.kind);
    (query.scope, query.after) = (asked.scope, asked.after);
    query.limit = limit(asked.limit, query.limit, NameQuery::MAX_LIMIT)?;
    Ok(Json(shared.load.read(shared.node()?.list_names(&query)).await??))
}
