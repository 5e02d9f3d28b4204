//! A client that does what the page does: it applies changes, and resumes with `Last-Event-ID`.

use std::time::Duration;

use agent::cluster::Cluster;
use agent::model::Role;
use agent::sse::Events;
use agent::transcript::Change;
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
    pub(crate) rewinds: Vec<usize>,
    pub(crate) streams: usize,
}

impl Seen {
    pub(crate) fn apply(&mut self, change: Change) {
        match change {
            Change::Turn { role, text } => self.turns.push((role, text)),
            Change::Append { text } => self.turns.last_mut().unwrap().1.push_str(&text),
            Change::Rewind { turns } => {
                self.turns.truncate(turns);
                self.rewinds.push(turns);
            }
        }
    }
}

pub(crate) struct Browser(watch::Receiver<Seen>);

impl Browser {
    pub(crate) fn open(cluster: &Cluster, chat: &str) -> Self {
        let (seen, receiver) = watch::channel(Seen::default());
        let url = format!("{}/chat/{chat}/events", cluster.url());
        tokio::spawn(async move {
            let mut last = None;
            while !seen.is_closed() {
                let _ = follow(&url, &mut last, &seen).await;
                sleep(Duration::from_millis(20)).await;
            }
        });
        Self(receiver)
    }

    pub(crate) async fn until(&mut self, wanted: impl FnMut(&Seen) -> bool) -> Seen {
        let seen = timeout(PATIENCE, self.0.wait_for(wanted)).await;
        let seen = seen.map(|seen| seen.unwrap().clone());
        seen.unwrap_or_else(|_| panic!("the browser shows {:#?}", *self.0.borrow()))
    }

    pub(crate) async fn shows(&mut self, turns: &[(Role, &str)]) -> Seen {
        let turns: Vec<_> = turns.iter().map(|(role, text)| (*role, (*text).to_owned())).collect();
        self.until(|seen| seen.turns == turns).await
    }
}

async fn follow(
    url: &str,
    last: &mut Option<String>,
    seen: &watch::Sender<Seen>,
) -> anyhow::Result<()> {
    let mut request = Request::get(url);
    if let Some(last) = last {
        request = request.header("last-event-id", last.as_str());
    }
    let mut events = Events::open(request.body(Body::empty())?).await?;
    seen.send_modify(|seen| seen.streams += 1);
    while let Some(event) = events.next().await? {
        if event.name.is_none() {
            let mut data: Value = serde_json::from_str(&event.data).unwrap();
            let change = serde_json::from_value(data["change"].take()).unwrap();
            seen.send_modify(|seen| seen.apply(change));
            *last = event.id;
        }
    }
    Ok(())
}
