//! The JSON routes. Each is one call of the library; parameters are in the query, where a name needs no second escaping.

mod controls;
pub(crate) mod data;
mod names;
mod selection;

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{FromRequestParts, Path, Query, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use handover::inspect::{History, HistoryQuery, StopCheck, TaskInfo, Trends, Window};
use handover::nodes::{NodeId, NodeOrder};
use handover::tasks::Name;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::Shared;
use crate::access::Rights;
use crate::error::ApiError;

/// The longest query: a name, escaped throughout, and all filters fit many times.
const MAX_QUERY: usize = 4096;
/// The longest body of a signal, which leaves room for indented JSON.
const MAX_BODY: usize = 256 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

type Answer<T> = Result<Json<T>, ApiError>;
type Asked = State<Arc<Shared>>;

pub(crate) fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/rights", get(rights))
        .route("/overview", get(overview))
        .route("/tasks", get(selection::list))
        .route("/tasks/{command}", get(selection::preview).post(selection::batch))
        .route("/task", get(task))
        .route("/task/data", get(data::read))
        .route("/task/signal", post(signal))
        .route("/task/{order}", post(order_task))
        .route("/names", get(names::list))
        .route("/controls", get(controls::list))
        .route("/controls/pause", post(controls::pause))
        .route("/controls/resume", post(controls::resume))
        .route("/controls/rate", post(controls::rate))
        .route("/trends", get(trends))
        .route("/schedules", get(schedules))
        .route("/schedule/run", post(run_schedule))
        .route("/history", get(history))
        .route("/explain", get(explain))
        .route("/node/can-stop", get(rehearse_stop).post(can_stop))
        .route("/node/{order}", post(order_node))
        .method_not_allowed_fallback(async || {
            let message = "this route takes another method: GET reads, POST changes";
            ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "bad_method", message)
        })
        .fallback(async || not_found())
}

fn not_found() -> ApiError {
    ApiError::new(
        StatusCode::NOT_FOUND,
        "not_found",
        "there is no such route: the documentation of handover-admin lists them",
    )
}

/// A query whose faults are told as all other errors are. A parameter without a value counts as absent, as forms send them.
struct Params<T>(T);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Params<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let query = parts.uri.query().unwrap_or_default();
        if query.len() > MAX_QUERY {
            return Err(ApiError::bad_request(format!(
                "the query is longer than {MAX_QUERY} bytes"
            )));
        }
        let has_value =
            |pair: &&str| pair.split_once('=').is_none_or(|(_, value)| !value.is_empty());
        let given: Vec<&str> = query.split('&').filter(has_value).collect();
        let uri = format!("/?{}", given.join("&")).parse().map_err(ApiError::bad_request)?;
        let parsed = Query::try_from_uri(&uri).map_err(|refusal| {
            ApiError::bad_request(
                refusal.body_text().replace("Failed to deserialize query string", "bad query"),
            )
        });
        parsed.map(|Query(params)| Self(params))
    }
}

fn limit(asked: Option<usize>, default: usize, max: usize) -> Result<usize, ApiError> {
    let limit = Some(asked.unwrap_or(default)).filter(|limit| *limit <= max);
    limit.ok_or_else(|| ApiError::bad_request(format!("`limit` may be {max} at most")))
}

async fn rights(State(shared): Asked, Extension(rights): Extension<Rights>) -> Json<Value> {
    let data_enabled = shared.redact.is_some();
    Json(json!({
        "read": true,
        "change": rights.change,
        "data": rights.data && data_enabled,
        "data_enabled": data_enabled,
    }))
}

async fn overview(State(shared): Asked) -> Result<Response, ApiError> {
    Ok(Json(&*shared.load.overview(&shared.node()?).await?).into_response())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OfTask {
    name: Name,
    to: Option<NodeId>,
    /// The step of a retry.
    from: Option<String>,
}

async fn task(State(shared): Asked, Params(asked): Params<OfTask>) -> Answer<TaskInfo> {
    Ok(Json(shared.load.read(shared.node()?.task(asked.name.as_str()).info()).await??))
}

async fn order_task(
    State(shared): Asked,
    Path(order): Path<String>,
    Params(asked): Params<OfTask>,
) -> Answer<TaskInfo> {
    let (_turn, task) = (shared.load.change()?, shared.node()?.task(asked.name.as_str()));
    if asked.from.is_some() && order != "retry" {
        return Err(ApiError::bad_request("`from` is allowed only for a retry"));
    }
    match (order.as_str(), &asked.to) {
        ("pause", None) => task.pause().await?,
        ("resume", None) => task.resume().await?,
        ("cancel", None) => task.cancel().await?,
        ("cancel-without-undo", None) => task.cancel_without_undo().await?,
        ("retry", None) => match &asked.from {
            Some(step) => task.retry_from(step).await?,
            None => task.retry().await?,
        },
        ("dismiss", None) => task.dismiss().await?,
        ("drop-dead-letters", None) => _ = task.drop_dead_letters().await?,
        ("move", Some(to)) => task.move_to(to.as_str()).await?,
        (
            "pause"
            | "resume"
            | "cancel"
            | "cancel-without-undo"
            | "retry"
            | "dismiss"
            | "drop-dead-letters"
            | "move",
            _,
        ) => {
            return Err(ApiError::bad_request(
                "`to` is required for a move, and not allowed for other commands",
            ));
        }
        _ => return Err(not_found()),
    }
    tracing::info!(target: "handover::admin", name = ?asked.name, order, "sent a command");
    Ok(Json(task.info().await?))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OfSignal {
    name: Name,
    signal: Name,
    key: Option<String>,
}

/// The value is the body, because queries end up in logs. An empty body is `null`.
async fn signal(
    State(shared): Asked,
    Params(asked): Params<OfSignal>,
    body: Body,
) -> Answer<Value> {
    let _turn = shared.load.change()?;
    let Ok(Ok(body)) = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, MAX_BODY)).await else {
        return Err(ApiError::bad_request(format!(
            "the body must arrive within {BODY_TIMEOUT:?}, and have at most {MAX_BODY} bytes"
        )));
    };
    let value = match body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body).trim_ascii() {
        [] => Value::Null,
        json => serde_json::from_slice(json).map_err(|error| {
            ApiError::bad_request(format!("the body is not JSON in UTF-8: {error}"))
        })?,
    };
    let OfSignal { name, signal, key } = asked;
    shared.node()?.task(name.as_str()).signal(signal.as_str(), value, key.as_deref()).await?;
    tracing::info!(target: "handover::admin", ?name, ?signal, "sent a signal");
    Ok(Json(json!({ "name": name, "signal": signal })))
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct OfHistory {
    /// In seconds.
    since: Option<u64>,
    task: Option<Name>,
    node: Option<NodeId>,
    conflicts: bool,
    limit: Option<usize>,
}

async fn history(State(shared): Asked, Params(asked): Params<OfHistory>) -> Answer<History> {
    let mut query = HistoryQuery::default();
    query.since = asked.since.map_or(query.since, Duration::from_secs);
    (query.task, query.node, query.conflicts) = (asked.task, asked.node, asked.conflicts);
    query.limit = limit(asked.limit, query.limit, HistoryQuery::MAX_LIMIT)?;
    Ok(Json(shared.load.read(shared.node()?.history(&query)).await??))
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct OfTrends {
    window: Window,
}

async fn trends(State(shared): Asked, Params(asked): Params<OfTrends>) -> Answer<Trends> {
    Ok(Json(shared.load.read(shared.node()?.trends(asked.window)).await??))
}

async fn schedules(State(shared): Asked) -> Answer<Value> {
    let schedules = shared.load.read(shared.node()?.schedules()).await??;
    Ok(Json(json!({ "schedules": schedules })))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Named {
    name: Name,
}

async fn run_schedule(
    State(shared): Asked,
    Params(Named { name }): Params<Named>,
) -> Answer<Value> {
    let _turn = shared.load.change()?;
    let Some(run) = shared.node()?.run_schedule(name.as_str()).await? else {
        let message =
            format!("this node has no schedule named {name}: check the list of schedules");
        return Err(ApiError::new(StatusCode::NOT_FOUND, "unknown_schedule", message));
    };
    tracing::info!(target: "handover::admin", ?run, "started an extra run of a schedule");
    Ok(Json(json!({ "run": run })))
}

async fn explain(State(shared): Asked) -> Answer<Value> {
    Ok(Json(json!({ "sentences": shared.node()?.explain() })))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OfNode {
    node: NodeId,
}

async fn rehearse_stop(State(shared): Asked, Params(asked): Params<OfNode>) -> Answer<StopCheck> {
    Ok(Json(shared.load.read(shared.node()?.rehearse_stop(asked.node.as_str())).await??))
}

async fn can_stop(State(shared): Asked, Params(asked): Params<OfNode>) -> Answer<StopCheck> {
    let _turn = shared.load.change()?;
    Ok(Json(shared.node()?.can_stop(asked.node.as_str()).await?))
}

async fn order_node(
    State(shared): Asked,
    Path(order): Path<String>,
    Params(asked): Params<OfNode>,
) -> Answer<Value> {
    let order = match order.as_str() {
        "cordon" => NodeOrder::Cordon,
        "uncordon" => NodeOrder::Uncordon,
        "stop-waiting" => NodeOrder::StopWaiting,
        "drain" => NodeOrder::Drain,
        _ => return Err(not_found()),
    };
    let _turn = shared.load.change()?;
    shared.node()?.order(asked.node.as_str(), order).await?;
    Ok(Json(json!({ "node": asked.node })))
}
