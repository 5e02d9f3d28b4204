//! The routes for bidders and spectators.

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router, routing::get};
use futures_util::StreamExt;
use handover::Node;
use handover::errors::MailError;

use super::auction::{Auction, Bid, TooLow};

pub fn router(node: &Node) -> Router {
    Router::new().route("/auctions/{id}", get(watch).post(bid)).with_state(node.clone())
}

// ANCHOR: bid
async fn bid(node: State<Node>, Path(id): Path<String>, Json(bid): Json<Bid>) -> Response {
    let response = match node.actor::<Auction>(id).ask(bid).await {
        Ok(Ok(())) => (StatusCode::OK, "you lead".to_owned()),
        Ok(Err(TooLow(best))) => (StatusCode::CONFLICT, format!("bid more than {best}")),
        Err(MailError::Closed { .. }) => (StatusCode::GONE, "the auction is over".to_owned()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    };
    response.into_response()
}
// ANCHOR_END: bid

// ANCHOR: watch
async fn watch(node: State<Node>, Path(id): Path<String>, headers: HeaderMap) -> impl IntoResponse {
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok()?.parse().ok());
    let changes = node.actor::<Auction>(id).follow(last).take_until(node.stop_accepting());
    let events = changes.map(|it| Event::default().id(it.position().to_string()).json_data(it));
    Sse::new(events).keep_alive(KeepAlive::new())
}
// ANCHOR_END: watch
