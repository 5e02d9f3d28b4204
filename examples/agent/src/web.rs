//! The HTTP side. Any node serves any conversation: it subscribes to the task, wherever that runs.

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{Html, IntoResponse, Sse, sse::Event};
use axum::routing::{get, put};
use axum::{Extension, Json, Router};
use futures_util::StreamExt;
use handover::Node;
use handover::errors::{HandleError, SignalError};
use handover::events::{EventPosition, Update};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;

use crate::conversation::{Conversation, GetSnapshot, Goal, SAY, Snapshot};
use crate::model::Model;
use crate::transcript::{Change, MAX_TURNS};

/// The longest goal or message, in bytes.
const MAX_TEXT: usize = 3000;
/// A stream tells at this interval how the task is, which also shows the page that the stream lives.
const STATUS_EVERY: Duration = Duration::from_secs(2);
/// The pause before a stream starts over with a snapshot.
const PAUSE: Duration = Duration::from_millis(200);

type Refusal = (StatusCode, String);

pub(crate) fn router(node: &Node, model: Model) -> Router {
    let script = ([(header::CONTENT_TYPE, "text/javascript")], include_str!("../page/app.js"));
    Router::new()
        .route("/", get(Html(include_str!("../page/index.html"))))
        .route("/app.js", get(script))
        .route("/chat/{chat}", put(begin))
        .route("/chat/{chat}/messages/{id}", put(say))
        .route("/chat/{chat}/events", get(events))
        .layer(Extension(model))
        .with_state(node.clone())
}

/// Begins a conversation. The name makes it one task, however often the request is repeated.
async fn begin(
    State(node): State<Node>,
    Path(chat): Path<String>,
    Json(goal): Json<Goal>,
) -> Result<StatusCode, Refusal> {
    check(&goal.text)?;
    if goal.answers > MAX_TURNS as u64 / 2 {
        return Err(bad(format!("ask for {} answers at most", MAX_TURNS / 2)));
    }
    node.run::<Conversation>(task_name(&chat)?, goal).await.map_err(unavailable)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns once the message would survive a crash. Its id makes a repetition harmless.
async fn say(
    State(node): State<Node>,
    Path((chat, id)): Path<(String, String)>,
    Json(text): Json<String>,
) -> Result<StatusCode, Refusal> {
    check(&text)?;
    let task = node.get::<Conversation>(&task_name(&chat)?);
    match task.signal(SAY, text).key(word(&id)?).await {
        Ok(()) => Ok(StatusCode::NO_CONTENT),
        Err(error @ (SignalError::Task(HandleError::Unknown) | SignalError::Ended)) => {
            Err((StatusCode::NOT_FOUND, error.to_string()))
        }
        Err(error) => Err(unavailable(error)),
    }
}

#[derive(Deserialize)]
struct Resume {
    /// For a page that opens a new `EventSource`, which cannot set the header.
    from: Option<String>,
}

async fn events(
    State(node): State<Node>,
    Path(chat): Path<String>,
    Query(resume): Query<Resume>,
    Extension(model): Extension<Model>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, Refusal> {
    let name = task_name(&chat)?;
    let last = headers.get("last-event-id").map(|id| id.to_str().unwrap_or_default());
    let after = last.or(resume.from.as_deref()).map(str::parse::<EventPosition>).transpose();
    let mut after =
        after.map_err(|_| bad("resume with the id of an event, or with none".into()))?;
    // A browser that stops reading makes its subscription lag, and delays nobody.
    let (browser, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let changes = async {
            loop {
                // The status tells the page why a conversation does not answer.
                let _ = follow(&node, &name, after.take(), &browser).await;
                sleep(PAUSE).await;
            }
        };
        tokio::select! {
            () = changes => {}
            _ = report(&node, &model, &name, &browser) => {}
            () = browser.closed() => {}
            () = node.stop_accepting() => {} // the browser resumes at another node
        }
    });
    Ok(Sse::new(ReceiverStream::new(receiver).map(Ok::<_, Infallible>)))
}

/// Sends the changes after that position, through the task's moves. Without a position, it begins
/// with a snapshot. Returns when the browser needs a new snapshot: its events were rolled back, it
/// has missed some, or the run has ended.
async fn follow(
    node: &Node,
    name: &str,
    after: Option<EventPosition>,
    browser: &mpsc::Sender<Event>,
) -> anyhow::Result<()> {
    let task = node.get::<Conversation>(name);
    let send = async |position: EventPosition, change: Value| {
        let data = json!({"change": change, "on": node.whereis(name).map(|entry| entry.node)});
        anyhow::Ok(browser.send(Event::default().id(position.to_string()).json_data(data)?).await?)
    };
    let after = match after {
        Some(position) => position,
        None => {
            let Snapshot { turns, position } = task.ask(GetSnapshot).await?;
            send(position, json!({"snapshot": turns})).await?;
            position
        }
    };
    let mut changes = task.subscribe::<Change>().after(after).await?;
    while let Some(Update::Event { position, event }) = changes.next().await {
        send(position, json!(event)).await?;
    }
    Ok(())
}

async fn report(
    node: &Node,
    model: &Model,
    name: &str,
    browser: &mpsc::Sender<Event>,
) -> anyhow::Result<()> {
    loop {
        browser.send(status(node, model, name).await?).await?;
        sleep(STATUS_EVERY).await;
    }
}

/// Tells which model answers, which nodes work, and why the conversation stands still if it does.
async fn status(node: &Node, model: &Model, name: &str) -> Result<Event, axum::Error> {
    let trouble = match node.task(name).info().await {
        Ok(info) => {
            let fails = info.activity.is_some_and(|activity| activity.attempts > 0);
            (fails || info.state != handover::tasks::TaskState::Running).then_some(info.why.text)
        }
        Err(error) => Some(error.to_string()),
    };
    let (on, through) = (node.whereis(name).map(|entry| entry.node), &node.session().node);
    let data = json!({"model": model.name(), "on": on, "through": through, "trouble": trouble});
    Event::default().event("status").retry(Duration::from_millis(200)).json_data(data)
}

fn task_name(chat: &str) -> Result<String, Refusal> {
    Ok(format!("chat/{}", word(chat)?))
}

fn word(id: &str) -> Result<&str, Refusal> {
    let fits = id.len() <= 64 && id.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-');
    fits.then_some(id).ok_or_else(|| bad("an id has at most 64 letters, digits and hyphens".into()))
}

fn check(text: &str) -> Result<(), Refusal> {
    let fits = !text.trim().is_empty() && text.len() <= MAX_TEXT;
    fits.then_some(()).ok_or_else(|| bad(format!("write between 1 and {MAX_TEXT} bytes")))
}

fn bad(message: String) -> Refusal {
    (StatusCode::BAD_REQUEST, message)
}

fn unavailable(error: impl std::fmt::Display) -> Refusal {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}
