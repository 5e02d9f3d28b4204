//! A model that says what the test tells it to, when it tells it to.

use std::convert::Infallible;

use agent::model::Message;
use axum::body::Body;
use axum::{Json, Router, routing::post};
use futures_util::StreamExt;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::PATIENCE;

pub(crate) struct Script {
    url: String,
    requests: mpsc::Receiver<Reply>,
    /// The newest request, which stays open.
    open: Option<Reply>,
}

pub(crate) struct Reply {
    /// The last message of the prompt.
    after: String,
    body: mpsc::UnboundedSender<Vec<u8>>,
}

impl Script {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/v1", listener.local_addr().unwrap());
        let (asked, requests) = mpsc::channel(16);
        let complete = move |Json(mut request): Json<Value>| async move {
            let mut prompt: Vec<Message> =
                serde_json::from_value(request["messages"].take()).unwrap();
            let (body, chunks) = mpsc::unbounded_channel();
            let _ = asked.send(Reply { after: prompt.pop().unwrap().content, body }).await;
            Body::from_stream(UnboundedReceiverStream::new(chunks).map(Ok::<_, Infallible>))
        };
        let app = Router::new().route("/v1/chat/completions", post(complete));
        tokio::spawn(axum::serve(listener, app).into_future());
        Self { url, requests, open: None }
    }

    pub(crate) fn url(&self) -> String {
        self.url.clone()
    }

    /// Takes the next request, whose prompt has to end with that message.
    pub(crate) async fn asked(&mut self, after: &str) -> &Reply {
        let reply = timeout(PATIENCE, self.requests.recv()).await.expect(after).unwrap();
        assert_eq!(reply.after, after);
        self.open.insert(reply)
    }

    /// Skips the requests of nodes that have passed the conversation on since.
    pub(crate) async fn asked_last(&mut self, after: &str) -> &Reply {
        while self.asked(after).await.body.is_closed() || !self.requests.is_empty() {}
        self.open.as_ref().unwrap()
    }

    pub(crate) fn break_off(&mut self) {
        self.open = None;
    }
}

impl Reply {
    pub(crate) fn tokens(&self, tokens: &[&str]) -> &Self {
        for token in tokens {
            self.send(&json!({"delta": {"content": token}}));
        }
        self
    }

    pub(crate) fn finish(&self, reason: &str) {
        self.send(&json!({"delta": {}, "finish_reason": reason}));
    }

    /// Sends byte by byte, since a chunk may end anywhere.
    fn send(&self, choice: &Value) {
        for byte in format!(": ping\r\n\r\ndata: {}\r\n\r\n", json!({"choices": [choice]})).bytes()
        {
            self.body.send(vec![byte]).unwrap();
        }
    }
}
