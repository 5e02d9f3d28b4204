//! Links: one authenticated, encrypted stream between each two sessions, for everything that gossip is
//! too slow or too small for.
//!
//! A link is between sessions, not nodes: the process that was restarted on the same address is another
//! peer. Messages are lost with the connection that carried them; what was still queued goes out over
//! the next one.

mod budget;
mod connection;
mod encryption;
mod frame;
mod handshake;
mod listener;
mod outbox;
#[cfg(test)]
pub(crate) mod outdated;
mod packets;
mod peer;
mod probe;
mod report;
#[cfg(test)]
mod tests;
mod transmitter;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use ipnet::IpNet;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::budget::Payload;
pub(crate) use self::frame::Class;
pub(crate) use self::outbox::SendError;
pub(crate) use self::probe::Prober;

use self::budget::ByteBudget;
use self::handshake::{Candidate, Local};
use self::outbox::Outbox;
use self::peer::Link;
use crate::clock::SharedClock;
use crate::key::Keyring;
use crate::mutex::Mutex;
use crate::net::Network;
use crate::rules::backoff::Backoff;
use crate::rules::faults::LinkState;
use crate::rules::ids::SessionId;
use crate::rules::seeds::Founding;

/// [`Links::shutdown`] waits this long for queued messages to be sent.
const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_millis(250);

/// What links are made of.
#[derive(Clone, Debug)]
pub(crate) struct LinkConfig {
    /// The cluster's name: others do not get in.
    pub(crate) cluster: String,
    /// The cluster's keys.
    pub(crate) keyring: Keyring,
    /// Who this process is.
    pub(crate) session: SessionId,
    /// Where to listen; port 0 for any.
    pub(crate) listen: SocketAddr,
    /// Where peers reach this process; port 0 for the one listened on.
    pub(crate) advertise: SocketAddr,
    /// Bounds and times.
    pub(crate) limits: LinkLimits,
    /// Networks whose addresses peers may advertise from elsewhere.
    pub(crate) advertised_within: Vec<IpNet>,
    pub(crate) clock: SharedClock,
    /// The network.
    pub(crate) network: Arc<dyn Network>,
    /// Takes what is of [`Class::Mail`] and [`Class::Answer`].
    pub(crate) mail: Arc<dyn Receive>,
}

/// Takes messages as they come, on the links' runtime: it must not block.
pub(crate) trait Receive: fmt::Debug + Send + Sync {
    /// A message of this session.
    fn receive(&self, from: &SessionId, message: Bytes);

    /// Messages to this session, or answers of it, may be lost: a link has broken, or what waited for one was dropped. If it
    /// is gone, it will have no other.
    fn lost(&self, to: &SessionId, is_gone: bool);
}

/// How much one peer's queue of one class holds. An empty queue takes any message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QueueLimits {
    /// Messages.
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

/// Bounds and times of links.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LinkLimits {
    /// How long each end gives a handshake. Default 2 s.
    pub(crate) handshake: Duration,
    /// Accepted connections whose handshake is not complete; more are closed at once, unless they come from the
    /// host of a wanted peer. Default 128.
    pub(crate) unauthenticated: usize,
    /// As many of one source, and of the host of a wanted peer in any case. Default 32.
    pub(crate) unauthenticated_of_source: usize,
    /// Connections a second of one source; more are closed at once. Default 100.
    pub(crate) connections_of_source: u32,
    /// Peers, linked or wanted; strangers beyond are turned away. Default 2,048.
    pub(crate) peers: usize,
    /// The longest message, sent or received, in bytes. Default 64 MiB + 64 KiB.
    pub(crate) max_message: usize,
    /// The longest control message, sent or received, in bytes. Default 1 MiB.
    pub(crate) max_control: usize,
    /// Bytes of one peer's messages that wait for the node to take them; it is not read beyond. One
    /// message is always taken. Default 64 MiB + 64 KiB.
    pub(crate) waiting: usize,
    /// As many of all peers. Default 256 MiB.
    pub(crate) waiting_total: usize,
    /// The queue of control messages. Default 8,192 messages, 16 MiB.
    pub(crate) control: QueueLimits,
    /// The queue of mail. Default 8,192 messages, 64 MiB.
    pub(crate) mail: QueueLimits,
    /// The queue of what answers mail, which is dropped where it is full. Default 32,768 messages, 256 MiB.
    pub(crate) answers: QueueLimits,
    /// The queue of bulk messages. Default 8,192 messages, 64 MiB.
    pub(crate) bulk: QueueLimits,
    /// A link on which nothing was received for this long is broken. Default 5 s (T/2).
    pub(crate) dead_after: Duration,
    /// A link whose peer takes not a byte of what waits for so long is broken, and what waited is
    /// dropped: it would be kept for ever. Default 60 s, since a busy node may be slow.
    pub(crate) stalled_after: Duration,
    /// How long a broken link's [`LinkEvent::Down`] waits for the outcome of dialling again.
    /// Default 250 ms.
    pub(crate) verdict: Duration,
    /// The delay after a failed dial. Default 50 ms to 2 s.
    pub(crate) backoff: Backoff,
}

impl Default for LinkLimits {
    fn default() -> Self {
        Self {
            handshake: Duration::from_secs(2),
            unauthenticated: 128,
            unauthenticated_of_source: 32,
            connections_of_source: 100,
            peers: 2048,
            max_message: (64 << 20) + (64 << 10),
            max_control: 1 << 20,
            waiting: (64 << 20) + (64 << 10),
            waiting_total: 256 << 20,
            control: QueueLimits { messages: 8192, bytes: 16 << 20 },
            mail: QueueLimits { messages: 8192, bytes: 64 << 20 },
            answers: QueueLimits { messages: 32_768, bytes: 256 << 20 },
            bulk: QueueLimits { messages: 8192, bytes: 64 << 20 },
            dead_after: Duration::from_secs(5),
            stalled_after: Duration::from_secs(60),
            verdict: Duration::from_millis(250),
            backoff: Backoff::new(Duration::from_millis(50), Duration::from_secs(2)),
        }
    }
}

/// What links tell the node. Of one session, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LinkEvent {
    /// A handshake is complete: the session lives, and full-sized packets go both ways.
    Up {
        /// With whom.
        session: SessionId,
        /// Where it listens, if that is known: where it was dialled, or where it says, if it connected
        /// from that host or the networks allowed contain it.
        address: Option<SocketAddr>,
    },
    /// A link broke, or was replaced by a newer connection, which is then reported up.
    Down {
        /// With whom.
        session: SessionId,
        /// Connecting again was refused at once, and so was a datagram (Rule 5).
        refused: bool,
    },
    /// A message.
    Frame {
        /// From whom.
        from: SessionId,
        /// What it says.
        payload: Payload,
    },
    /// A dial was refused, or reached another session. Precedes the wait for the refusal of a datagram, and so may
    /// precede [`LinkEvent::Down`].
    DialRefused { session: SessionId },
    /// A later dial, or a first one, was refused, and so was a datagram.
    Refused {
        /// Whom it was meant for.
        session: SessionId,
    },
    /// Another session answers at the address of the one that was dialled.
    WrongPeer {
        /// Who was dialled.
        expected: SessionId,
        /// Who answered; it holds the cluster's key.
        found: SessionId,
        /// Where.
        address: SocketAddr,
    },
}

/// Why links could not be started. Nothing runs.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum LinkError {
    /// The address cannot be listened on.
    #[error(
        "cannot listen for TCP connections on {address}: {source}; choose a free address of this machine"
    )]
    Listen {
        /// Which.
        address: SocketAddr,
        /// Why.
        source: io::Error,
    },
}

#[derive(Debug)]
struct Peers {
    /// False once the links are shut down: nobody is let in any more.
    open: bool,
    map: BTreeMap<SessionId, Link>,
}

/// What the tasks of one [`Links`] have in common.
#[derive(Debug)]
struct Shared {
    local: Local,
    limits: LinkLimits,
    within: Vec<IpNet>,
    clock: SharedClock,
    network: Arc<dyn Network>,
    mail: Arc<dyn Receive>,
    events: mpsc::Sender<LinkEvent>,
    runtime: Handle,
    /// What waits for the node to take it, of all peers.
    budget: ByteBudget,
    /// Numbers this process's dials.
    dials: AtomicU64,
    /// See [`Links::set_lag`].
    lag_ms: AtomicU64,
    peers: Mutex<Peers>,
}

impl Shared {
    /// Each of a handshake's four messages can wait for an overloaded node.
    fn handshake_timeout(&self) -> Duration {
        self.limits.handshake + self.lag() * 4
    }

    fn lag(&self) -> Duration {
        Duration::from_millis(self.lag_ms.load(Ordering::Relaxed))
    }

    fn next_dial(&self) -> u64 {
        self.dials.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// All dials up to this number have begun.
    fn last_dial(&self) -> u64 {
        self.dials.load(Ordering::Relaxed)
    }

    /// Whether a peer that is to be linked listens on this host.
    fn knows(&self, host: IpAddr) -> bool {
        let host = host.to_canonical();
        let peers = self.peers.lock();
        let mut dial_address = peers.map.values().filter_map(Link::address_to_dial);
        dial_address.any(|address| address.ip().to_canonical() == host)
    }

    /// Hands somebody authentic to the task that decides about it.
    fn deliver(self: &Arc<Self>, candidate: Candidate) {
        let mut peers = self.peers.lock();
        if !peers.open || candidate.session == self.local.session {
            return;
        }
        let full = peers.map.len() >= self.limits.peers;
        let peer = match peers.map.entry(candidate.session.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(_) if full => {
                tracing::warn!(
                    target: "handover::link",
                    peer = %candidate.session,
                    limit = self.limits.peers,
                    "rejected a peer: the maximum number of links is reached"
                );
                return;
            }
            Entry::Vacant(entry) => {
                let peer = Link::spawn(self, candidate.session.clone(), None);
                entry.insert(peer)
            }
        };
        peer.deliver(candidate);
    }
}

/// Sends mail from any thread, as long as the links are there.
#[derive(Clone, Debug, Default)]
pub(crate) struct Mailer(Weak<Shared>);

impl Mailer {
    /// Queues a message as [`Links::send`] does; waits while the queue is full. Cancel-safe.
    pub(crate) async fn send(&self, to: &SessionId, message: Bytes) -> Result<(), SendError> {
        let outbox = self.outbox(to).ok_or(SendError::NotLinked)?;
        outbox.push_with_backpressure(Outbox::push, Class::Mail, message).await
    }

    /// Queues a message, unless the queue is full.
    pub(crate) fn try_send(&self, to: &SessionId, message: Bytes) -> Result<(), SendError> {
        self.outbox(to).ok_or(SendError::NotLinked)?.push(Class::Mail, message)
    }

    /// Whether anything can be sent there, now or once there is a link.
    pub(crate) fn knows(&self, to: &SessionId) -> bool {
        self.outbox(to).is_some()
    }

    /// The same of a message whose sender waits for the answer.
    pub(crate) async fn ask(&self, to: &SessionId, message: Bytes) -> Result<(), SendError> {
        let outbox = self.outbox(to).ok_or(SendError::NotLinked)?;
        outbox.push_with_backpressure(Outbox::push_awaited, Class::Mail, message).await
    }

    /// Sends what somebody waits for: an answer, or mail that is passed on. Never waits itself.
    pub(crate) fn answer(
        &self,
        to: &SessionId,
        class: Class,
        message: Bytes,
    ) -> Result<(), SendError> {
        self.outbox(to).ok_or(SendError::NotLinked)?.push_awaited(class, message)
    }

    /// Whether a link to it stands.
    pub(crate) fn is_linked(&self, to: &SessionId) -> bool {
        let shared = self.0.upgrade();
        shared.is_some_and(|shared| shared.peers.lock().map.get(to).is_some_and(Link::is_up))
    }

    fn outbox(&self, to: &SessionId) -> Option<Arc<Outbox>> {
        let shared = self.0.upgrade()?;
        let peers = shared.peers.lock();
        peers.map.get(to).map(|peer| Arc::clone(peer.outbox()))
    }
}

/// All links of this process. A drop closes them at once, whereas [`Links::shutdown`] first sends the queued messages.
#[derive(Debug)]
pub(crate) struct Links {
    shared: Arc<Shared>,
    listener: AbortOnDropHandle<()>,
    address: SocketAddr,
}

impl Links {
    /// Listens, and tells `events` what happens. While nobody takes events, peers are not read. Must be
    /// called on the runtime that is to run the links.
    pub(crate) async fn start(
        config: LinkConfig,
        events: mpsc::Sender<LinkEvent>,
    ) -> Result<Self, LinkError> {
        let failed = |source| LinkError::Listen { address: config.listen, source };
        let listener = config.network.listen(config.listen).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let mut advertise = config.advertise;
        if advertise.port() == 0 {
            advertise.set_port(address.port());
        }
        let runtime = Handle::current();
        let budget = ByteBudget::new(config.limits.waiting_total);
        let shared = Arc::new(Shared {
            local: Local {
                cluster: config.cluster,
                keyring: config.keyring,
                session: config.session,
                address: advertise,
                patience: config.limits.dead_after,
                founding: Arc::default(),
            },
            limits: config.limits,
            within: config.advertised_within,
            clock: config.clock,
            network: config.network,
            mail: config.mail,
            events,
            runtime: runtime.clone(),
            budget,
            lag_ms: AtomicU64::new(0),
            dials: AtomicU64::new(0),
            peers: Mutex::new(Peers { open: true, map: BTreeMap::new() }),
        });
        let listening = runtime.spawn(listener::listen(listener, shared.clone()));
        Ok(Self { shared, listener: AbortOnDropHandle::new(listening), address })
    }

    /// Keeps a link to this session, dialling `address` whenever there is none, until [`Self::unlink`].
    /// Called again, it changes the address.
    pub(crate) fn keep_linked(&self, session: &SessionId, address: SocketAddr) {
        let mut peers = self.shared.peers.lock();
        if !peers.open || *session == self.shared.local.session {
            return;
        }
        match peers.map.entry(session.clone()) {
            Entry::Occupied(entry) => entry.get().dial_address(address),
            Entry::Vacant(entry) => {
                entry.insert(Link::spawn(&self.shared, session.clone(), Some(address)));
            }
        }
    }

    /// Dials a session at once that is reachable again, if a link to it should exist and is down.
    pub(crate) fn hasten(&self, session: &SessionId) {
        if let Some(peer) = self.shared.peers.lock().map.get(session) {
            peer.hasten();
        }
    }

    /// Breaks the link, because of what came over it. It is made again as after any other break.
    pub(crate) fn disconnect(&self, session: &SessionId) {
        if let Some(peer) = self.shared.peers.lock().map.get(session) {
            peer.disconnect();
        }
    }

    /// Closes the link, drops its queued messages, and reports nothing more of this session. Events that are already in
    /// the channel stay there. If the session dials again, that is a new link.
    pub(crate) fn unlink(&self, session: &SessionId) {
        let forgotten = self.shared.peers.lock().map.remove(session);
        drop(forgotten);
        self.shared.mail.lost(session, true);
    }

    /// Gives handshakes and silent links more time while the node is overloaded (Rule 37).
    pub(crate) fn set_lag(&self, lag: Duration) {
        let lag = lag.min(self.shared.limits.handshake);
        self.shared.lag_ms.store(lag.as_millis() as u64, Ordering::Relaxed);
    }

    /// Sets what handshakes tell the nodes that have this one as a seed.
    pub(crate) fn set_founding(&self, founding: Founding) {
        *self.shared.local.founding.lock() = founding;
    }

    pub(crate) fn state(&self, session: &SessionId) -> LinkState {
        let peers = self.shared.peers.lock();
        peers.map.get(session).map_or(LinkState::Down, |peer| peer.packets.link_state(peer.is_up()))
    }

    /// The lowest limit on TCP segments that any open link has.
    pub(crate) fn smallest_segment(&self) -> Option<u16> {
        self.shared.peers.lock().map.values().filter_map(|peer| peer.packets.in_use()).min()
    }

    /// For whoever sends mail.
    pub(crate) fn mailer(&self) -> Mailer {
        Mailer(Arc::downgrade(&self.shared))
    }

    /// Queues a message; never waits. It is taken while the link is up, while a wanted session is
    /// dialled for the first time, and while a broken link is dialled again. If that dial fails it is
    /// dropped, and nothing is taken until the link is up.
    pub(crate) fn send(&self, to: &SessionId, class: Class, bytes: Bytes) -> Result<(), SendError> {
        match self.shared.peers.lock().map.get(to) {
            Some(peer) => peer.outbox().push(class, bytes),
            None => Err(SendError::NotLinked),
        }
    }

    /// Bytes queued for this session, not yet handed to the system.
    #[cfg(test)]
    pub(crate) fn queued_bytes(&self, to: &SessionId) -> usize {
        self.shared.peers.lock().map.get(to).map_or(0, |peer| peer.outbox().bytes())
    }

    /// Whether there is a link now.
    #[cfg(test)]
    pub(crate) fn is_up(&self, session: &SessionId) -> bool {
        self.shared.peers.lock().map.get(session).is_some_and(Link::is_up)
    }

    /// The address listened on.
    pub(crate) const fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Closes the listener at the runtime's next turn: every dial is refused from then on. Links stay.
    pub(crate) fn stop_listening(&self) {
        self.listener.abort();
    }

    /// Sends what is queued, for at most a quarter of a second, and closes everything. The port is
    /// free when this returns.
    pub(crate) async fn shutdown(mut self) {
        self.stop_listening();
        let peers = {
            let mut peers = self.shared.peers.lock();
            peers.open = false;
            std::mem::take(&mut peers.map)
        };
        let sessions: Vec<SessionId> = peers.keys().cloned().collect();
        for peer in peers.values() {
            peer.finish();
        }
        let all = async {
            for peer in peers.into_values() {
                peer.finished().await;
            }
        };
        // Links that have not finished by then are closed by their drop.
        let _ = timeout(SHUTDOWN_FLUSH_TIMEOUT, all).await;
        sessions.iter().for_each(|session| self.shared.mail.lost(session, true));
        // An aborted task keeps its socket until a worker gets round to dropping the task.
        let _ = (&mut self.listener).await;
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        // The tasks hold `shared`, which holds their handles: break the circle.
        let mut peers = self.shared.peers.lock();
        peers.open = false;
        let map = std::mem::take(&mut peers.map);
        drop(peers);
        map.keys().for_each(|session| self.shared.mail.lost(session, true));
        drop(map);
    }
}
