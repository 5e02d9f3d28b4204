//! What a node process does with rooms when it is told to.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use futures_util::{StreamExt, TryStreamExt, stream};
use handover::Node;
use handover::events::{EventPosition, Update};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::client::{Client, Log};
use super::name;
use super::tasks::{Checkpoints, Message, Room, RoomActor, Style, send};
use crate::meter;

/// How many rooms are started at once.
const AT_ONCE: usize = 64;

/// To a node. Calls and subscribers without a room's number go to the first room.
#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    /// Start rooms, and send each one message.
    Open { rooms: usize, style: Style },
    /// Create an actor on the first room's node, with a state of the same size.
    OpenActor,
    /// Each caller makes one call after the other, for so long and at least once.
    Call { style: Style, callers: usize, time: Duration },
    /// Run the task [`Checkpoints`] under this name.
    Checkpoints { name: String, count: u64 },
    /// Add subscribers, each a Tokio task that reads so many events.
    Subscribe { subscribers: usize, events: usize, saved_only: bool },
    /// For each of these events, the time until the last subscriber had it.
    Delays,
    /// See [`Client::start`].
    StartClient { after: Vec<EventPosition>, first_id: Option<u64> },
    /// Stop the oldest client: see [`Client::stop`].
    StopClient { events: Vec<u64> },
    /// The writes that a room has.
    Read { room: usize },
}

/// From a node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Answer {
    /// Durations in nanoseconds, or the ids of writes.
    pub numbers: Vec<u64>,
    /// A client's log of each room.
    pub logs: Vec<Log>,
}

/// Carries out orders.
#[derive(Debug)]
pub struct Host {
    node: Node,
    clients: VecDeque<Client>,
    subscribers: JoinSet<anyhow::Result<Vec<u64>>>,
    /// Subscribers stay until this changes, so that their ends do not delay the last event.
    dismissal: watch::Sender<()>,
}

impl Host {
    /// On this node.
    pub fn new(node: Node) -> Self {
        let (clients, subscribers, dismissal) = Default::default();
        Self { node, clients, subscribers, dismissal }
    }

    /// Returns when the order is carried out.
    pub async fn obey(&mut self, order: Order) -> anyhow::Result<Answer> {
        let mut answer = Answer::default();
        match order {
            Order::Open { rooms, style } => self.open(rooms, style).await?,
            Order::OpenActor => {
                let actor = self.node.actor::<RoomActor>(0);
                actor.ask(Message::Fill).await?;
                let room = self.node.whereis(&name(0)).context("there is no room")?;
                self.node.task(actor.name()).move_to(room.node.as_str()).await?;
            }
            Order::Call { style, callers, time } => {
                answer.numbers = self.call(style, callers, time).await?;
            }
            Order::Checkpoints { name, count } => {
                answer.numbers = self.node.run::<Checkpoints>(name, count).await?.output().await?;
            }
            Order::Subscribe { subscribers, events, saved_only } => {
                self.subscribe(subscribers, events, saved_only).await?;
            }
            Order::Delays => answer.numbers = self.delays().await?,
            Order::StartClient { after, first_id } => {
                self.clients.push_back(Client::start(&self.node, after, first_id).await?);
            }
            Order::StopClient { events } => {
                answer.logs = self.clients.pop_front().context("no client")?.stop(&events).await;
            }
            Order::Read { room } => {
                let room = self.node.get(&name(room));
                answer.numbers = send(&room, Style::SavedAsk, Message::Read).await?;
            }
        }
        Ok(answer)
    }

    async fn open(&self, rooms: usize, style: Style) -> anyhow::Result<()> {
        let open = |number| async move {
            let room = self.node.run::<Room>(name(number), ()).await?;
            send(&room, style, Message::Fill).await.map(drop)
        };
        stream::iter(0..rooms).map(open).buffer_unordered(AT_ONCE).try_collect().await
    }

    async fn call(&self, style: Style, callers: usize, time: Duration) -> anyhow::Result<Vec<u64>> {
        let end = Instant::now() + time;
        let caller = |_| {
            let (room, actor) = (self.node.get(&name(0)), self.node.actor::<RoomActor>(0));
            async move {
                let mut durations = Vec::new();
                while durations.is_empty() || Instant::now() < end {
                    let began = meter::now();
                    match style {
                        Style::Actor => actor.ask(Message::Count).await?,
                        _ => send(&room, style, Message::Count).await?,
                    };
                    durations.push(meter::now() - began);
                }
                anyhow::Ok(durations)
            }
        };
        let all = (0..callers).map(caller).collect::<JoinSet<_>>().join_all().await;
        Ok(all.into_iter().collect::<anyhow::Result<Vec<_>>>()?.concat())
    }

    async fn subscribe(
        &mut self,
        subscribers: usize,
        events: usize,
        saved_only: bool,
    ) -> anyhow::Result<()> {
        let room = self.node.get::<Room>(&name(0));
        for _ in 0..subscribers {
            let subscribing = room.subscribe::<u64>();
            let mut stream =
                if saved_only { subscribing.saved_only() } else { subscribing }.await?;
            let mut dismissal = self.dismissal.subscribe();
            self.subscribers.spawn(async move {
                let mut delays = Vec::with_capacity(events);
                while delays.len() < events {
                    match stream.next().await {
                        Some(Update::Event { event, .. }) => delays.push(meter::now() - event),
                        other => bail!("a subscriber got {other:?} instead of an event"),
                    }
                }
                dismissal.changed().await?;
                Ok(delays)
            });
        }
        Ok(())
    }

    async fn delays(&mut self) -> anyhow::Result<Vec<u64>> {
        self.dismissal.send_replace(());
        let all = std::mem::take(&mut self.subscribers).join_all().await;
        Ok(super::longest(all.into_iter().collect::<anyhow::Result<_>>()?))
    }
}
