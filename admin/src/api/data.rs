//! The route for a task's arguments, output and state, which may hold secrets.

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};

use axum::extract::{ConnectInfo, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use handover::inspect::TaskData;

use super::{Answer, Asked, Named, Params};
use crate::access::Rights;
use crate::error::ApiError;

pub(crate) type Redact = Box<dyn Fn(&mut TaskData) + Send + Sync>;

pub(super) async fn read(
    State(shared): Asked,
    Extension(rights): Extension<Rights>,
    source: Option<Extension<ConnectInfo<SocketAddr>>>,
    Params(Named { name }): Params<Named>,
) -> Answer<TaskData> {
    let Some(redact) = &shared.redact else {
        let message = "task data may hold secrets, and is off: the service can allow it with \
                       `Admin::show_data`";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "data_off", message));
    };
    if !rights.data {
        let message = "this token may not see task data: use the data token (`Admin::data_token`)";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "no_data_right", message));
    }
    let mut data = shared.load.read(shared.node()?.task(name.as_str()).data()).await??;
    // The panic's message may quote the data, so it is dropped too.
    if catch_unwind(AssertUnwindSafe(|| redact(&mut data))).is_err() {
        let message = "the service's redaction hook panicked, so the data is withheld: fix the \
                       function that is passed to `Admin::show_data`";
        tracing::error!(target: "handover::admin", ?name, "{message}");
        return Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "redaction_failed", message));
    }
    let from = source.map(|Extension(ConnectInfo(address))| address.to_string());
    tracing::info!(target: "handover::admin", ?name, from, "showed a task's data");
    Ok(Json(data))
}
