//! chitchat's view of the network: two bounded channels to the socket task.
//!
//! The engine awaits `send` inside its gossip loop and drops `recv` whenever something else happens
//! first; channels make the one never wait and the other safe to drop.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable};
use tokio::sync::mpsc;

use crate::mutex::Mutex;
use crate::rules::ids::SessionId;
use crate::rules::time::Time;

use super::declined::decline;
use super::digest::{DigestEntry, Step, step};
use super::exchange::{Ask, versions};
use super::push::Base;
use super::rejected::Rejected;
use super::shared::Shared;

/// A whole message from a verified session.
pub(super) struct Inbound {
    pub(super) from: SocketAddr,
    pub(super) session: SessionId,
    pub(super) message: Vec<u8>,
    pub(super) shown: Vec<DigestEntry>,
    pub(super) undecided: bool,
}

/// A message to be split and encrypted.
pub(super) struct Outbound {
    pub(super) to: SocketAddr,
    pub(super) message: Bytes,
}

impl Outbound {
    /// Drops the message if the socket task is behind.
    pub(super) fn queue(self, socket_task: &mpsc::Sender<Self>) {
        if socket_task.try_send(self).is_err() {
            metrics::counter!("handover_gossip_dropped_total", "what" => "outgoing").increment(1);
        }
    }
}

/// What the runner has to know of the traffic. Lost while it is behind: rounds make up for it.
pub(super) enum TrafficNote {
    /// The engine has taken a message in.
    Processed(Processed),
    /// A peer is reachable again, so the engine should gossip with it at once.
    Returned(SocketAddr),
    /// A peer's push was dropped, because this node lacks earlier changes.
    Behind(SocketAddr),
    /// Its short datagrams come, and it has not answered a message for long.
    Unanswered(SocketAddr),
}

pub(super) struct Processed {
    pub(super) from: SocketAddr,
    pub(super) session: SessionId,
    pub(super) step: Step,
    /// The session whose changes the message has carried, if it was a push.
    pub(super) pushed: Option<ChitchatId>,
    pub(super) len: usize,
    pub(super) shown: Vec<DigestEntry>,
    pub(super) undecided: bool,
}

/// A message over this length probably leaves something behind.
pub(super) const LARGE: usize = 32 << 10;

/// An overloaded node begins fewer exchanges, but one in each round (Rule 37).
const MAX_EXCHANGE_DELAY: Duration = Duration::from_millis(250);

/// Where the socket task delivers: replaced when the engine starts afresh.
pub(super) type Inbox = Arc<Mutex<Option<mpsc::Sender<Inbound>>>>;

/// Opens the engine's end of the channels.
pub(super) struct ChannelTransport {
    pub(super) shared: Arc<Shared>,
    pub(super) outbound: mpsc::Sender<Outbound>,
    pub(super) inbox: Inbox,
    pub(super) notes: mpsc::Sender<TrafficNote>,
    pub(super) queue: usize,
}

#[async_trait]
impl Transport for ChannelTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let (sender, inbound) = mpsc::channel(self.queue);
        *self.inbox.lock() = Some(sender);
        self.shared.exchanges.lock().clear();
        self.shared.screen.lock().engine_restarted(self.shared.clock.boot());
        Ok(Box::new(ChannelSocket {
            shared: Arc::clone(&self.shared),
            outbound: self.outbound.clone(),
            inbound,
            batch: Vec::new(),
            notes: self.notes.clone(),
            processing: None,
            asked: Time::ZERO,
        }))
    }
}

struct ChannelSocket {
    shared: Arc<Shared>,
    outbound: mpsc::Sender<Outbound>,
    inbound: mpsc::Receiver<Inbound>,
    /// The messages that were taken from `inbound` together, newest first.
    batch: Vec<Inbound>,
    notes: mpsc::Sender<TrafficNote>,
    /// What the engine is taking in: it answers before it asks for the next message.
    processing: Option<Processed>,
    /// When this node last began an exchange.
    asked: Time,
}

impl ChannelSocket {
    /// Returns the next message, or `None` if the socket task has ended. Cancel-safe.
    ///
    /// Skips a SYN if a newer one of its sender waits. Each answer would carry the same digest, and
    /// draw the same delta, so a slow node would fall further behind with every backlog.
    async fn next(&mut self) -> Option<Inbound> {
        if self.batch.is_empty() {
            let limit = self.inbound.max_capacity();
            self.inbound.recv_many(&mut self.batch, limit).await;
            self.batch.reverse();
            let mut senders = BTreeSet::new();
            self.batch.retain(|it| step(&it.message) != Step::Syn || senders.insert(it.from));
        }
        self.batch.pop()
    }

    /// False while the engine is locked. The engine then makes the same check, and logs a failure.
    fn lacks(&self, base: &Base) -> bool {
        let engine = self.shared.engine.lock();
        let engine = engine.as_ref().and_then(|engine| engine.try_lock().ok());
        engine.is_some_and(|engine| base.is_missing_in(&engine))
    }
}

#[async_trait]
impl Socket for ChannelSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        if self.shared.is_fenced() {
            return Ok(());
        }
        // Where nobody has proved to be, nothing is sent but the socket task's probes.
        let Some(to) = self.shared.peers.lock().route(to) else {
            return Ok(());
        };
        let now = self.shared.clock.boot();
        if matches!(message, ChitchatMessage::Syn { .. }) {
            // Each digest of a node that is behind draws the same large delta again.
            if now.since(self.asked) < MAX_EXCHANGE_DELAY.min(*self.shared.lag.lock() / 2) {
                return Ok(());
            }
            let ask = self.shared.exchanges.lock().may_ask(to, now);
            if ask == Ask::NotNow {
                return Ok(());
            }
            self.asked = now;
            // A process that is gone answers nothing either. A live peer's own SYNs may be as rare as ours.
            let silence = super::exchange::MAX_SYN_TIMEOUT * 2;
            if ask == Ask::InVain
                && self.shared.peers.lock().seen_within(now, silence).contains(&to)
            {
                let _ = self.notes.try_send(TrafficNote::Unanswered(to));
            }
        } else if let Some(answered) = &self.processing {
            let len = message.serialized_len();
            let versions = versions(&answered.shown);
            if len > LARGE && !self.shared.exchanges.lock().may_answer(to, versions, now) {
                return Ok(());
            }
        }
        let declined = match message {
            ChitchatMessage::Syn { .. } | ChitchatMessage::SynAck { .. } => {
                self.shared.exchanges.lock().declined(to)
            }
            _ => Arc::default(),
        };
        let message = decline(message.serialize_to_vec(), &declined).into();
        Outbound { to, message }.queue(&self.outbound);
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        if let Some(processed) = self.processing.take() {
            let _ = self.notes.try_send(TrafficNote::Processed(processed));
        }
        loop {
            let Some(inbound) = self.next().await else {
                anyhow::bail!("the socket task has ended");
            };
            let step = step(&inbound.message);
            let now = self.shared.clock.boot();
            match step {
                Step::Syn => {
                    let versions = versions(&inbound.shown);
                    if self.shared.exchanges.lock().is_answered(inbound.from, versions, now) {
                        continue;
                    }
                }
                Step::SynAck => self.shared.exchanges.lock().answered(inbound.from, now),
                Step::Ack | Step::Other => {}
            }
            let base = Base::of(&inbound.message);
            if base.as_ref().is_some_and(|base| self.lacks(base)) {
                let _ = self.notes.try_send(TrafficNote::Behind(inbound.from));
                continue;
            }
            match ChitchatMessage::deserialize(&mut &inbound.message[..]) {
                Ok(message) => {
                    self.processing = Some(Processed {
                        from: inbound.from,
                        session: inbound.session,
                        step,
                        pushed: base.map(|base| base.id),
                        len: inbound.message.len(),
                        shown: inbound.shown,
                        undecided: inbound.undecided,
                    });
                    return Ok((inbound.from, message));
                }
                Err(_) => Rejected::Malformed.count(),
            }
        }
    }
}
