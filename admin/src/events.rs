//! Server-sent events. One task reads the node's streams and encodes each event once, for as long as anybody listens.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use futures_util::stream::{self, Stream, StreamExt};
use handover::Node;
use handover::events::{NodeEvent, TaskEvent};
use serde::Serialize;
use serde_json::json;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::{Instant, sleep, timeout};

use crate::Shared;
use crate::error::ApiError;
use crate::load::lock;

/// Streams that may be open at once.
const MAX_STREAMS: usize = 2048;
/// Batches of events go to all readers at most this often.
const MIN_BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// The interval grows with the readers: a thousand readers get five batches a second.
const BATCH_INTERVAL_PER_READER: Duration = Duration::from_micros(200);
/// Bound on a batch, in bytes. Beyond it, events are dropped and readers are told so.
const MAX_BATCH: usize = 16 << 10;
/// Batches that a reader may be behind. All readers share them.
const BACKLOG: usize = 64;
/// A line at this interval keeps proxies from closing a quiet stream, and shows that a reader has
/// gone. It must stay below the CLI's timeout for a silent stream.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// None while nobody listens.
#[derive(Default)]
pub(crate) struct Hub(Arc<Mutex<Option<broadcast::Sender<Bytes>>>>);

fn frame(event: &str, data: &impl Serialize) -> Option<String> {
    // JSON has no raw line break, so no text of a user can end the event.
    Some(format!("event: {event}\ndata: {}\n\n", serde_json::to_string(data).ok()?))
}

fn lagged(missed: u64) -> Option<String> {
    frame("lagged", &json!({ "missed": missed }))
}

/// The node's events as frames, until it stops accepting: an open stream would keep a graceful shutdown waiting.
fn frames(node: &Node) -> impl Stream<Item = String> + Send + use<> {
    let happenings =
        node.happenings().map(|next| next.map_or_else(lagged, |what| frame("happening", &what)));
    let tasks = node.watch("").map(|event| match event {
        TaskEvent::Progress { .. } => None,
        TaskEvent::Lagged { missed, .. } => lagged(missed),
        event => frame("task", &event),
    });
    let own = node.later_events().map(|event| match event {
        NodeEvent::Lagged { missed } => lagged(missed),
        // These come for each task, and again as events of the task.
        NodeEvent::Started { .. }
        | NodeEvent::StartReason { .. }
        | NodeEvent::Moved { .. }
        | NodeEvent::Ended { .. } => None,
        event => frame("node", &event),
    });
    let all = stream::select(stream::select(happenings, own), tasks);
    all.filter_map(std::future::ready).take_until(node.stop_accepting().boxed())
}

impl Hub {
    fn subscribe(&self, node: &Node) -> Result<broadcast::Receiver<Bytes>, ApiError> {
        let mut hub = lock(&self.0);
        let sender = hub.get_or_insert_with(|| {
            let sender = broadcast::channel(BACKLOG).0;
            node.runtime().spawn(pump(Box::pin(frames(node)), sender.clone(), self.0.clone()));
            sender
        });
        if sender.receiver_count() >= MAX_STREAMS {
            return Err(ApiError::busy(format!(
                "{MAX_STREAMS} streams are open on this node: close some, or use another node"
            )));
        }
        Ok(sender.subscribe())
    }
}

async fn pump(
    mut frames: impl Stream<Item = String> + Unpin,
    sender: broadcast::Sender<Bytes>,
    hub: Arc<Mutex<Option<broadcast::Sender<Bytes>>>>,
) {
    let (mut batch, mut missed, mut rested) = (String::new(), 0, Instant::now());
    loop {
        let is_over = tokio::select! {
            biased;
            () = sleep(rested.saturating_duration_since(Instant::now())), if !batch.is_empty() => false,
            () = sender.closed() => false,
            next = frames.next() => match next {
                Some(frame) if batch.len() < MAX_BATCH => {
                    batch.push_str(&frame);
                    continue;
                }
                Some(_) => {
                    missed += 1;
                    continue;
                }
                None => true,
            },
        };
        batch.extend(
            Some(std::mem::take(&mut missed)).filter(|missed| *missed > 0).and_then(lagged),
        );
        let readers = sender.send(std::mem::take(&mut batch).into()).unwrap_or(0);
        rested = Instant::now()
            + MIN_BATCH_INTERVAL
                .max(BATCH_INTERVAL_PER_READER * u32::try_from(readers).unwrap_or(u32::MAX));
        // Under the lock, so that nobody subscribes to a pump that is about to end.
        let mut hub = lock(&hub);
        if is_over || sender.receiver_count() == 0 {
            *hub = None;
            return;
        }
    }
}

pub(crate) async fn stream(State(shared): State<Arc<Shared>>) -> Result<Response, ApiError> {
    let batches = stream::unfold(shared.events.subscribe(&shared.node()?)?, async |mut batches| {
        let next = match timeout(KEEP_ALIVE_INTERVAL, batches.recv()).await {
            Ok(Ok(batch)) => batch,
            // Each of those batches had at least one event.
            Ok(Err(RecvError::Lagged(missed))) => lagged(missed)?.into(),
            Ok(Err(RecvError::Closed)) => return None,
            Err(_) => Bytes::from_static(b":\n\n"),
        };
        Some((next, batches))
    });
    // Some clients and proxies wait for a first byte.
    let body = stream::iter([Bytes::from_static(b":\n\n")]).chain(batches).map(Ok::<_, Infallible>);
    let headers =
        [(header::CONTENT_TYPE.as_str(), "text/event-stream"), ("x-accel-buffering", "no")];
    Ok((headers, Body::from_stream(body)).into_response())
}
