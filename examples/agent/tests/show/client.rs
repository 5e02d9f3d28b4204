//! A client that does what the page does: it applies changes, and resumes with `Last-Event-ID`.

use std::time::Duration;

use agent::cluster::Cluster;
use agent::model::Role;
use agent::sse::Events;
use agent::transcript::{Change, Turn};
use axum::body::Body;
use axum::http::Request;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::PATIENCE;

#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) turns: Vec<(Role, String)>,
    /// How many turns each correction has kept.
    pub(crate) corrections: Vec<usize>,
    pub(crate) snapshots: usize,
    pub(crate) streams: usize,
    last_id: Option<String>,
}

impl Seen {
    fn apply(&mut self, mut change: Value) {
        if let Some(snapshot) = change.get_mut("snapshot") {
            return self.replace(serde_json::from_value(snapshot.take()).unwrap());
        }
        match serde_json::from_value(change).unwrap() {
            Change::Turn(Turn { role, text }) => self.turns.push((role, text)),
            Change::Append(text) => self.turns.last_mut().unwrap().1.push_str(&text),
        }
    }

    fn replace(&mut self, snapshot: Vec<Turn>) {
        let wrong = self.turns.iter().enumerate().position(|(place, (role, text))| {
            snapshot
                .get(place)
                .is_none_or(|turn| turn.role != *role || !turn.text.starts_with(text))
        });
        self.corrections.extend(wrong);
        self.snapshots += 1;
        self.turns = snapshot.into_iter().map(|turn| (turn.role, turn.text)).collect();
    }
}

pub(crate) struct Client(watch::Receiver<Seen>);

impl Client {
    pub(crate) fn open(cluster: &Cluster, chat: &str) -> Self {
        Self::resume(cluster, chat, Seen::default())
    }

    /// A client that has seen so much, and was away since.
    pub(crate) fn resume(cluster: &Cluster, chat: &str, seen: Seen) -> Self {
        let (seen, receiver) = watch::channel(seen);
        let url = format!("{}/chat/{chat}/events", cluster.url());
        tokio::spawn(async move {
            while !seen.is_closed() {
                let _ = follow(&url, &seen).await;
                sleep(Duration::from_millis(20)).await;
            }
        });
        Self(receiver)
    }

    pub(crate) async fn until(&mut self, wanted: impl FnMut(&Seen) -> bool) -> Seen {
        let seen = timeout(PATIENCE, self.0.wait_for(wanted)).await;
        let seen = seen.map(|seen| seen.unwrap().clone());
        seen.unwrap_or_else(|_| panic!("the client shows {:#?}", *self.0.borrow()))
    }

    pub(crate) async fn shows(&mut self, turns: &[(Role, &str)]) -> Seen {
        let turns: Vec<_> = turns.iter().map(|(role, text)| (*role, (*text).to_owned())).collect();
        self.until(|seen| seen.turns == turns).await
    }
}

async fn follow(url: &str, seen: &watch::Sender<Seen>) -> anyhow::Result<()> {
    let mut request = Request::get(url);
    if let Some(id) = &seen.borrow().last_id {
        request = request.header("last-event-id", id);
    }
    let mut events = Events::open(request.body(Body::empty())?).await?;
    seen.send_modify(|seen| seen.streams += 1);
    while let Some(event) = events.next().await? {
        if event.name.is_none() {
            let mut data: Value = serde_json::from_str(&event.data).unwrap();
            seen.send_modify(|seen| {
                seen.apply(data["change"].take());
                seen.last_id = event.id;
            });
        }
    }
    Ok(())
}
