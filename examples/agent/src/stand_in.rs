//! A stand-in for a language model. It speaks the same API and understands nothing: it says so, and
//! then fills a pattern with random words. Its sentences are numbered, so that a gap would show.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use axum::response::{IntoResponse, Sse, sse::Event};
use axum::{Json, Router, routing::post};
use futures_util::{StreamExt, stream};
use rand::seq::IndexedRandom;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::model::{Message, Role};

/// The name by which the page knows that no real model answers.
pub const NAME: &str = "stand-in";

const OPENING: [&str; 8] = ["I", "am", "no", "language", "model,", "just", "random", "words."];
const SENTENCES: usize = 10;
/// The choices for each word of a sentence, after its number.
const PATTERN: [&[&str]; 6] = [
    &["The", "One", "Every", "That"],
    &["quiet", "amber", "patient", "restless", "tidy", "curious", "sleepy", "bold"],
    &["otter", "pilot", "baker", "heron", "clerk", "badger", "sailor", "owl"],
    &["mends", "paints", "carries", "counts", "hides", "follows", "weighs", "sorts"],
    &["old", "seven", "wet", "borrowed", "tiny", "golden", "crooked", "spare"],
    &["maps.", "lanterns.", "spoons.", "letters.", "boats.", "clocks.", "pears.", "keys."],
];

#[derive(Deserialize)]
struct Completion {
    messages: Vec<Message>,
    max_tokens: Option<usize>,
}

/// Serves on loopback, one token for each `pace`, and returns the base of the API.
pub async fn start(pace: Duration) -> io::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/v1", listener.local_addr()?);
    let route = post(move |Json(request)| async move { complete(&request, pace) });
    tokio::spawn(
        axum::serve(listener, Router::new().route("/v1/chat/completions", route)).into_future(),
    );
    Ok(url)
}

fn complete(request: &Completion, pace: Duration) -> impl IntoResponse + use<> {
    let begun = request.messages.last().filter(|last| last.role == Role::Assistant);
    let from = begun.map_or(0, |begun| begun.content.split_whitespace().count());
    let most = request.max_tokens.unwrap_or(usize::MAX);
    let tokens: Vec<String> = (from..).map_while(token).take(most).collect();
    let finish = if token(from + tokens.len()).is_some() { "length" } else { "stop" };
    let chunks = tokens.into_iter().map(|token| chunk(&json!({"content": token}), None));
    let end = [chunk(&json!({}), Some(finish)), Event::default().data("[DONE]")];
    let paced = stream::iter(chunks).then(move |chunk| async move {
        tokio::time::sleep(pace).await;
        chunk
    });
    Sse::new(paced.chain(stream::iter(end)).map(Ok::<_, Infallible>))
}

fn chunk(delta: &Value, finish: Option<&str>) -> Event {
    let choices = [json!({"index": 0, "delta": delta, "finish_reason": finish})];
    let chunk = json!({"object": "chat.completion.chunk", "model": NAME, "choices": choices});
    Event::default().data(chunk.to_string())
}

/// A word for that place of an answer; none after its end.
fn token(place: usize) -> Option<String> {
    let space = if place == 0 { "" } else { " " };
    Some(format!("{space}{}", choices(place).choose(&mut rand::rng())?))
}

/// The words that can stand at that place of an answer; none after its end.
pub fn choices(place: usize) -> Vec<String> {
    let Some(place) = place.checked_sub(OPENING.len()) else {
        return vec![OPENING[place].to_owned()];
    };
    match (place / (PATTERN.len() + 1), place % (PATTERN.len() + 1)) {
        (SENTENCES.., _) => Vec::new(),
        (sentence, 0) => vec![format!("({})", sentence + 1)],
        (_, word) => PATTERN[word - 1].iter().map(|word| (*word).to_owned()).collect(),
    }
}
