//! The code of docs/guides/tasks.md.

// ANCHOR: task
use futures_util::StreamExt;
use handover::events::Update;
use handover::prelude::*;
use serde::{Deserialize, Serialize};

struct Import; // put your clients and connection pools here

#[derive(Default, Serialize, Deserialize)]
#[serde(default)] // lets a later build add fields
struct Position {
    rows: u64,
}

impl Task for Import {
    const KIND: &'static str = "import";
    type Args = u64; // the number of rows
    type State = Position;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, total: &u64, at: &mut Position) -> Result<Step<u64>> {
        let end = (at.rows + 100).min(*total);
        upsert_rows(at.rows..end).await?; // your work, which must be safe to repeat
        at.rows = end;
        cx.progress(end, *total); // for the console
        cx.emit(&end)?; // for subscribers
        Ok(if end < *total { Step::More } else { Step::Done(end) })
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let node = Node::builder("shop").single_process().task(Import).start().await?;
    let import = node.run::<Import>("import/42", 1000).await?;

    let mut updates = import.subscribe::<u64>().await?;
    while let Some(update) = updates.next().await {
        if let Update::Event { event: rows, .. } = update {
            println!("{rows} rows so far");
        }
    }
    assert_eq!(import.output().await?, 1000);
    Ok(node.leave().await?)
}
// ANCHOR_END: task

async fn upsert_rows(_: std::ops::Range<u64>) -> Result<()> {
    tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    Ok(())
}

// ANCHOR: browser
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use handover::errors::HandleError;

async fn watch(node: State<Node>, Path(id): Path<u64>, headers: HeaderMap) -> Response {
    if headers.get("last-event-id").is_some_and(|id| id == "end") {
        return StatusCode::NO_CONTENT.into_response(); // the browser stops reconnecting
    }
    let name = format!("import/{id}");
    if let Err(HandleError::Unknown) = node.task(&name).info().await {
        return StatusCode::NOT_FOUND.into_response();
    }
    let import = node.get::<Import>(&name);
    let progress = import.progress_stream().map(|it| Event::default().json_data(it));
    let end = futures_util::stream::once(async move {
        let result = import.output().await.map_err(|error| error.to_string());
        Event::default().event("end").id("end").json_data(result)
    });
    let events = progress.chain(end).take_until(node.stop_accepting());
    Sse::new(events).keep_alive(KeepAlive::new()).into_response()
}
// ANCHOR_END: browser

async fn explain(node: &Node) -> Result<()> {
    // ANCHOR: why
    let why = node.task("import/42").why().await?;
    println!("import/42 {}", why.text); // "import/42 is paused, and keeps its state"
    // ANCHOR_END: why
    Ok(())
}

#[test]
fn import_runs_to_its_end() -> Result<()> {
    main()
}

#[tokio::test]
async fn browser_gets_the_progress_and_the_end() -> Result<()> {
    let node = Node::builder("shop").single_process().task(Import).start().await?;
    let get = |headers| watch(State(node.clone()), Path(7), headers);
    assert_eq!(get(HeaderMap::new()).await.status(), StatusCode::NOT_FOUND);
    node.run::<Import>("import/7", 1000).await?;
    for stage in ["running", "finished"] {
        let body = get(HeaderMap::new()).await.into_body();
        let text = String::from_utf8(axum::body::to_bytes(body, 1 << 20).await?.into())?;
        assert!(text.contains(r#""done":1000"#), "{stage}: {text}");
        assert!(text.ends_with("event: end\nid: end\ndata: {\"Ok\":1000}\n\n"), "{stage}: {text}");
    }
    let after_end = HeaderMap::from_iter([("last-event-id".parse()?, "end".parse()?)]);
    assert_eq!(get(after_end).await.status(), StatusCode::NO_CONTENT);
    Ok(node.leave().await?)
}
