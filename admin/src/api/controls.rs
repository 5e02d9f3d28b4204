//! The routes for the cluster's pauses and rates. Each answers with all of them.

use axum::Json;
use axum::extract::State;
use handover::controls::{Controls, Target};
use handover::tasks::{Kind, Name};
use serde::Deserialize;

use super::{Answer, Asked, Params};
use crate::error::ApiError;

pub(super) async fn list(State(shared): Asked) -> Answer<Controls> {
    Ok(Json(shared.node()?.controls()))
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct OfPause {
    kind: Option<Kind>,
    key: Option<Name>,
    reason: String,
}

impl OfPause {
    fn target(&self) -> Result<Target, ApiError> {
        match (&self.kind, &self.key) {
            (Some(kind), None) => Ok(Target::Kind(kind.clone())),
            (None, Some(key)) => Ok(Target::Key(key.clone())),
            _ => Err(ApiError::bad_request("give either `kind` or `key`")),
        }
    }
}

pub(super) async fn pause(
    State(shared): Asked,
    Params(asked): Params<OfPause>,
) -> Answer<Controls> {
    let (_turn, node, tasks) = (shared.load.change()?, shared.node()?, asked.target()?);
    node.pause_all(tasks.clone(), &asked.reason).await?;
    tracing::info!(target: "handover::admin", ?tasks, "set a pause");
    Ok(Json(node.controls()))
}

pub(super) async fn resume(
    State(shared): Asked,
    Params(asked): Params<OfPause>,
) -> Answer<Controls> {
    let (_turn, node, tasks) = (shared.load.change()?, shared.node()?, asked.target()?);
    node.resume_all(tasks.clone()).await?;
    tracing::info!(target: "handover::admin", ?tasks, "ended a pause");
    Ok(Json(node.controls()))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OfRate {
    key: Name,
    rate: String,
}

pub(super) async fn rate(State(shared): Asked, Params(asked): Params<OfRate>) -> Answer<Controls> {
    let is_off = asked.rate.trim().eq_ignore_ascii_case("off");
    let rate = (!is_off).then(|| asked.rate.parse()).transpose().map_err(ApiError::bad_request)?;
    let (_turn, node) = (shared.load.change()?, shared.node()?);
    node.set_rate(asked.key.as_str(), rate).await?;
    tracing::info!(target: "handover::admin", key = ?asked.key, rate = ?asked.rate, "set a rate");
    Ok(Json(node.controls()))
}
