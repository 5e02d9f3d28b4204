//! A client that writes to all rooms and follows them, and notes what it was told.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use handover::events::{EventPosition, Subscription, Update};
use handover::{Handle, Node};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::name;
use super::tasks::{Message, Room, Style, send};

/// The pause between the answer to a write and the next write to that room.
const PAUSE: Duration = Duration::from_millis(20);
/// An event that has not come after so long is missed.
const EVENT_TIMEOUT: Duration = Duration::from_secs(20);

/// What a client has learnt about one room.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Log {
    /// The ids of the writes that were acknowledged.
    pub acknowledged: Vec<u64>,
    /// The errors of the others.
    pub errors: Vec<String>,
    pub longest_call: Duration,
    /// The ids in the room's saved events.
    pub events: Vec<u64>,
    /// What the stream had beside events, such as `Lagged`.
    pub other_updates: Vec<String>,
    /// The position of the last event.
    pub position: EventPosition,
}

#[derive(Clone, Debug)]
struct SharedLog(Arc<Mutex<Log>>);

impl SharedLog {
    fn lock(&self) -> MutexGuard<'_, Log> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// See the module.
#[derive(Debug, Default)]
pub struct Client {
    logs: Vec<SharedLog>,
    stop: CancellationToken,
    writers: JoinSet<()>,
    followers: JoinSet<()>,
}

impl Client {
    /// Follows a room after each position. With `first_id`, also writes ids from there on to each.
    pub async fn start(
        node: &Node,
        after: Vec<EventPosition>,
        first_id: Option<u64>,
    ) -> anyhow::Result<Self> {
        let mut client = Self::default();
        for (number, position) in after.into_iter().enumerate() {
            let room = node.get::<Room>(&name(number));
            let log = SharedLog(Arc::new(Mutex::new(Log { position, ..Log::default() })));
            let events = room.subscribe().saved_only().after(position).await?;
            client.followers.spawn(follow(events, log.clone()));
            if let Some(first_id) = first_id {
                client.writers.spawn(write(room, first_id, client.stop.clone(), log.clone()));
            }
            client.logs.push(log);
        }
        Ok(client)
    }

    /// Waits for the open calls, and until each room's stream has reached its number in `events`.
    pub async fn stop(self, events: &[u64]) -> Vec<Log> {
        self.stop.cancel();
        self.writers.join_all().await;
        let began = Instant::now();
        for (log, last) in self.logs.iter().zip(events) {
            while log.lock().position.number() < *last && began.elapsed() < EVENT_TIMEOUT {
                sleep(PAUSE).await;
            }
        }
        self.logs.iter().map(|log| log.lock().clone()).collect()
    }
}

async fn write(room: Handle<Room>, mut id: u64, stop: CancellationToken, log: SharedLog) {
    while !stop.is_cancelled() {
        let began = Instant::now();
        let answer = send(&room, Style::SavedAskWithEvent, Message::Append(id)).await;
        {
            let mut log = log.lock();
            log.longest_call = log.longest_call.max(began.elapsed());
            match answer {
                Ok(_) => log.acknowledged.push(id),
                Err(error) => log.errors.push(error.to_string()),
            }
        }
        id += 1;
        sleep(PAUSE).await;
    }
}

async fn follow(mut events: Subscription<u64>, log: SharedLog) {
    while let Some(update) = events.next().await {
        let mut log = log.lock();
        match update {
            Update::Event { position, event } => {
                log.events.push(event);
                log.position = position;
            }
            other => log.other_updates.push(format!("{other:?}")),
        }
    }
    log.lock().other_updates.push("the stream has ended".to_owned());
}
