//! A language model behind the OpenAI-compatible API for streamed chat completions.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use axum::body::Body;
use axum::http::{Request, Uri, header};
use futures_util::stream::{self, BoxStream, StreamExt};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::sse::Events;

/// One request yields so many tokens at most. That keeps steps short, and so what a crash takes back.
const MAX_TOKENS: usize = 64;
/// An answer is ended before it has more bytes than this, whatever the model does.
const MAX_ANSWER: usize = 8000;
/// A model that sends no token for so long has failed.
const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Clone, Debug)]
pub struct Model {
    url: Uri,
    name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub role: Role,
    pub content: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    System,
    User,
    Assistant,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    Token(String),
    /// The answer is complete. Without this the model has more to say, when it is asked again.
    End,
}

impl Message {
    pub fn new(role: Role, content: impl Into<String>) -> Self {
        Self { role, content: content.into() }
    }
}

impl Model {
    /// Takes the base of the API, such as `http://127.0.0.1:11434/v1`, and the model's name there.
    pub fn new(base: &str, name: &str) -> Result<Self> {
        let url = format!("{}/chat/completions", base.trim_end_matches('/')).parse::<Uri>().ok();
        let url = url.filter(|url| url.scheme_str() == Some("http")).with_context(|| {
            format!("MODEL_URL is {base:?}; it should look like http://127.0.0.1:11434/v1")
        })?;
        Ok(Self { url, name: name.to_owned() })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Asks for an answer, or for the rest of one if the last message is the assistant's. The request
    /// is sent at the first poll, and ends when the stream is dropped.
    pub fn complete(&self, prompt: Vec<Message>) -> BoxStream<'static, handover::Result<Output>> {
        let begun = prompt.last().filter(|last| last.role == Role::Assistant);
        let begun = begun.map_or(0, |begun| begun.content.len());
        let body = json!({"model": self.name, "messages": prompt, "max_tokens": MAX_TOKENS, "stream": true});
        let answer = Answer {
            url: self.url.clone(),
            body: body.to_string(),
            events: None,
            begun,
            written: 0,
            finish: None,
        };
        stream::unfold(Some(answer), |answer| async {
            let mut answer = answer?;
            let output = timeout(PATIENCE, answer.next()).await;
            let output = output.unwrap_or_else(|_| bail!("no token for {PATIENCE:?}"));
            let output =
                output.map_err(|error| handover::Error::retry(format!("model: {error:#}")));
            let goes_on = matches!(output, Ok(Some(Output::Token(_))));
            Some((output.transpose()?, goes_on.then_some(answer)))
        })
        .boxed()
    }
}

/// One request, and how far its response is.
struct Answer {
    url: Uri,
    body: String,
    events: Option<Events>,
    /// The length of the answer before this request.
    begun: usize,
    written: usize,
    finish: Option<String>,
}

impl Answer {
    async fn next(&mut self) -> Result<Option<Output>> {
        let events = match &mut self.events {
            Some(events) => events,
            none => {
                let request = Request::post(&self.url)
                    .header(header::CONTENT_TYPE, "application/json")
                    .body(Body::from(std::mem::take(&mut self.body)))?;
                none.insert(Events::open(request).await?)
            }
        };
        while self.finish.is_none() {
            let event = events.next().await?.filter(|event| event.data != "[DONE]");
            let event = event.context("the response has ended without a finish_reason")?;
            let chunk: Value = serde_json::from_str(&event.data)?;
            ensure!(chunk["error"].is_null(), "{}", chunk["error"]);
            let choice = &chunk["choices"][0];
            self.finish = choice["finish_reason"].as_str().map(str::to_owned);
            let token = choice["delta"]["content"].as_str().unwrap_or_default();
            if self.begun + self.written + token.len() > MAX_ANSWER {
                return Ok(Some(Output::End));
            }
            if !token.is_empty() {
                self.written += token.len();
                return Ok(Some(Output::Token(token.to_owned())));
            }
        }
        // A request that added nothing would add nothing the next time either.
        let has_more = self.finish.as_deref() == Some("length") && self.written > 0;
        Ok((!has_more).then_some(Output::End))
    }
}
