//! The routes for bidders and spectators.

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router, routing::get};
use futures_util::StreamExt;
use handover::Node;
use handover::actor::Change;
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
async fn watch(node: State<Node>, Path(id): Path<String>, headers: HeaderMap) -> Response {
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok()).unwrap_or_default();
    if last == "end" {
        return StatusCode::NO_CONTENT.into_response(); // the browser stops reconnecting
    }
    let changes = node.actor::<Auction>(id).follow(last.parse().ok());
    let events = changes.take_until(node.stop_accepting()).map(|it| match it {
        Change::Closed => Event::default().id("end").json_data(it),
        _ => Event::default().id(it.position().to_string()).json_data(it),
    });
    Sse::new(events).keep_alive(KeepAlive::new()).into_response()
}
// ANCHOR_END: watch
