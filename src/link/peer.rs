//! One peer: dialling it, choosing among connections, keeping one of them, saying how it ended.
//!
//! Where both nodes dial at once, the dial of the smaller session wins, once it is confirmed. A
//! confirmed connection never meets one that was given up before it: dials are numbered, and accepting
//! or confirming one tells the other end which numbers are void.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Sleep, error::Elapsed, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::budget::ByteBudget;
use super::connection::{Broken, Connection};
use super::handshake::{Candidate, DialError};
use super::outbox::Outbox;
use super::packets::{self, PacketSize};
use super::report::Reports;
use super::{LinkEvent, Shared};
use crate::rules::backoff::Backoff;
use crate::rules::ids::SessionId;

/// Connections of one peer that wait to be decided about.
const CANDIDATES: usize = 4;
/// A link that lasted this long does not count as flapping.
const MIN_STABLE_TIME: Duration = Duration::from_secs(1);
/// The listener of a dying process still accepts connections, so it is dialled again soon.
const HUNG_UP_BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::MAX);
/// How often a peer may prefer a connection of its own that never comes.
const MAX_REJECTIONS: u32 = 5;
/// How long to wait for the refusal of a datagram, in addition to two round trips.
const DATAGRAM_REFUSAL_TIMEOUT: Duration = Duration::from_millis(100);

/// The handle of the link to one peer. Dropping it closes the link.
#[derive(Debug)]
pub(super) struct Link {
    outbox: Arc<Outbox>,
    up: Arc<AtomicBool>,
    pub(super) packets: Arc<PacketSize>,
    dial_address: watch::Sender<Option<SocketAddr>>,
    candidates: mpsc::Sender<Candidate>,
    disconnect: Arc<Notify>,
    task: AbortOnDropHandle<()>,
}

/// Closes the queues, so that senders stop waiting for capacity.
impl Drop for Link {
    fn drop(&mut self) {
        self.outbox.finish();
        self.outbox.close();
    }
}

impl Link {
    /// Starts its task; `dial_address` is where to dial it, if it is to be dialled.
    pub(super) fn spawn(
        shared: &Arc<Shared>,
        session: SessionId,
        dial_address: Option<SocketAddr>,
    ) -> Self {
        let outbox = Arc::new(Outbox::new(&shared.limits));
        let up = Arc::new(AtomicBool::new(false));
        let packets = Arc::new(PacketSize::default());
        let (dial_address, address_rx) = watch::channel(dial_address);
        let (candidates, arriving) = mpsc::channel(CANDIDATES);
        let disconnect = Arc::new(Notify::new());
        let link_task = LinkTask {
            shared: shared.clone(),
            session,
            outbox: outbox.clone(),
            up: up.clone(),
            packets: packets.clone(),
            dial_address: address_rx,
            candidates: arriving,
            disconnect: disconnect.clone(),
            budget: ByteBudget::new(shared.limits.waiting),
            reports: Reports::new(shared.events.clone()),
            void: 0,
            advertised: None,
            failures: 0,
            verdict: None,
        };
        let task = AbortOnDropHandle::new(shared.runtime.spawn(link_task.run()));
        Self { outbox, up, packets, dial_address, candidates, disconnect, task }
    }

    pub(super) const fn outbox(&self) -> &Arc<Outbox> {
        &self.outbox
    }

    pub(super) fn is_up(&self) -> bool {
        self.up.load(Ordering::Relaxed)
    }

    /// Where it is to be dialled.
    pub(super) fn address_to_dial(&self) -> Option<SocketAddr> {
        *self.dial_address.borrow()
    }

    /// Keeps a link by dialling `address`.
    pub(super) fn dial_address(&self, address: SocketAddr) {
        let changed = self.dial_address.send_if_modified(|dial_address| {
            let changed = *dial_address != Some(address);
            *dial_address = Some(address);
            changed
        });
        if changed {
            self.outbox.open();
        }
    }

    /// Dials again now, if it is to be dialled, rather than when the pause after the last failure is
    /// over, or the present attempt: what that sent may have been lost.
    pub(super) fn hasten(&self) {
        if !self.is_up() {
            self.dial_address.send_if_modified(|address| address.is_some());
        }
    }

    /// Hands over a connection that the peer has made. One too many is dropped: the peer dials again.
    pub(super) fn deliver(&self, candidate: Candidate) {
        let _ = self.candidates.try_send(candidate);
    }

    /// Breaks the connection that stands.
    pub(super) fn disconnect(&self) {
        self.disconnect.notify_waiters();
    }

    /// Takes nothing more, and ends when what is queued is sent.
    pub(super) fn finish(&self) {
        self.outbox.finish();
    }

    /// Returns when a finishing peer has ended.
    pub(super) async fn finished(mut self) {
        if self.is_up() {
            let _ = (&mut self.task).await;
        }
    }
}

/// How a wait ended.
enum WaitOutcome<T> {
    /// By what was waited for.
    Done(T),
    /// The peer has made a connection, not void.
    Candidate(Candidate),
    /// The address has changed.
    Address,
}

/// The task that owns a peer's link.
struct LinkTask {
    shared: Arc<Shared>,
    session: SessionId,
    outbox: Arc<Outbox>,
    up: Arc<AtomicBool>,
    packets: Arc<PacketSize>,
    dial_address: watch::Receiver<Option<SocketAddr>>,
    candidates: mpsc::Receiver<Candidate>,
    disconnect: Arc<Notify>,
    /// For what has come from it and waits for the node.
    budget: ByteBudget,
    reports: Reports,
    /// The peer's dials up to this number are void.
    void: u64,
    /// Where the peer says it listens.
    advertised: Option<SocketAddr>,
    /// Dials that have failed in a row.
    failures: u32,
    /// A break is not reported yet: runs until it must be.
    verdict: Option<Pin<Box<Sleep>>>,
}

impl LinkTask {
    async fn run(mut self) {
        let mut next = None;
        loop {
            let connection = match next.take() {
                Some(connection) => Some(connection),
                None => self.connect().await,
            };
            match connection {
                Some(accepted) if !accepted.opening.is_empty() => next = self.open(accepted).await,
                Some(connection) => match self.keep(connection).await {
                    Ok(replacement) => next = replacement,
                    Err(Broken::Finished | Broken::EventsClosed) => return,
                    Err(_) if self.outbox.is_finishing() => return,
                    Err(_) => {}
                },
                None => {
                    if !self.reports.drain().await || self.retire() {
                        return;
                    }
                }
            }
        }
    }

    /// Makes a connection, or takes one. None if the peer is not wanted and does not come.
    async fn connect(&mut self) -> Option<Connection> {
        let mut hung_up = HUNG_UP_BACKOFF;
        let mut rejections = 0;
        // The first break is looked into at once; a link that keeps breaking is not.
        let pause = self.backoff();
        if self.verdict.is_some() {
            self.failures = self.failures.max(1);
        }
        if let Some(connection) = self.pause(pause).await {
            return Some(connection);
        }
        loop {
            if self.dial_address.has_changed().unwrap_or(false) {
                self.outbox.open();
            }
            let dial_address = *self.dial_address.borrow_and_update();
            // Without being wanted it is dialled once, to learn whether the process is gone.
            let broken = self.verdict.as_ref().and(self.advertised);
            let Some(address) = dial_address.or(broken) else {
                self.outbox.close();
                self.shared.mail.lost(&self.session, false);
                let arrived = self.arrived();
                if arrived.is_none() {
                    // Where to ask is not known.
                    self.report_down(false);
                }
                return arrived;
            };
            let began = self.shared.clock.boot();
            let error = match self.dial(address).await {
                WaitOutcome::Done(Ok(connection)) => return Some(connection),
                WaitOutcome::Done(Err(error)) => error,
                WaitOutcome::Candidate(candidate) => {
                    match candidate.accept(self.shared.last_dial()) {
                        Some(connection) => return Some(connection),
                        None => continue,
                    }
                }
                WaitOutcome::Address => continue,
            };
            tracing::debug!(target: "handover::link", peer = %self.session, %address, %error, "no link");
            let pause = match error {
                DialError::HungUp if self.verdict.is_some() => hung_up.next_delay(),
                DialError::Stalled if self.packets.shrink() => Duration::ZERO,
                DialError::Rejected if rejections < MAX_REJECTIONS => {
                    // Its own dial is on the way: what is queued goes out over that.
                    rejections += 1;
                    self.shared.limits.backoff.first()
                }
                error => {
                    self.fail(error, address, self.shared.clock.boot().since(began)).await;
                    if dial_address.is_none() {
                        continue;
                    }
                    self.backoff()
                }
            };
            if let Some(connection) = self.pause(pause).await {
                return Some(connection);
            }
        }
    }

    /// One dial. Until it is confirmed a connection that the peer made is as good; then the dial of the
    /// smaller session wins.
    async fn dial(&mut self, address: SocketAddr) -> WaitOutcome<Result<Connection, DialError>> {
        let shared = self.shared.clone();
        let session = self.session.clone();
        let number = shared.next_dial();
        let limit = shared.handshake_timeout();
        let segment = self.packets.for_next_dial();
        let dial = pin!(timeout(limit, packets::greet(&shared, &session, address, segment)));
        let dialled = match self.turn(dial).await {
            WaitOutcome::Done(result) => match in_time(result) {
                Ok(dialled) => dialled,
                Err(error) => {
                    self.packets.reset(None);
                    return WaitOutcome::Done(Err(error));
                }
            },
            WaitOutcome::Candidate(candidate) => return WaitOutcome::Candidate(candidate),
            WaitOutcome::Address => return WaitOutcome::Address,
        };
        let mut confirm = pin!(packets::confirm(&shared, dialled, number, address));
        loop {
            match self.turn(confirm.as_mut()).await {
                WaitOutcome::Done(result) => {
                    return WaitOutcome::Done(result.map(|(connection, void)| {
                        self.void = self.void.max(void);
                        connection
                    }));
                }
                WaitOutcome::Candidate(candidate) if shared.local.session < session => {
                    candidate.reject();
                }
                WaitOutcome::Candidate(candidate) => return WaitOutcome::Candidate(candidate),
                WaitOutcome::Address => {}
            }
        }
    }

    /// Completes the handshake of a connection that the peer has made. Returns that connection, or a newer one.
    async fn open(&mut self, mut connection: Connection) -> Option<Connection> {
        let shared = self.shared.clone();
        let opened = {
            let mut opening = pin!(packets::watch_for_stall(&shared, connection.open()));
            loop {
                match self.turn(opening.as_mut()).await {
                    WaitOutcome::Done(opened) => break opened,
                    WaitOutcome::Candidate(candidate) => {
                        return candidate.accept(shared.last_dial());
                    }
                    WaitOutcome::Address => {}
                }
            }
        };
        if matches!(opened, Err(DialError::Stalled)) {
            // The path loses large packets, so spare this node's own next dial the same stall.
            self.packets.shrink();
        }
        opened.is_ok().then_some(connection)
    }

    /// A dial has failed for good after `took`: drops what was queued for it and says what is known.
    async fn fail(&mut self, error: DialError, address: SocketAddr, took: Duration) {
        self.failures = self.failures.saturating_add(1);
        self.outbox.close();
        self.shared.mail.lost(&self.session, false);
        if matches!(error, DialError::Refused | DialError::WrongPeer { .. }) {
            self.reports.push(LinkEvent::DialRefused { session: self.session.clone() });
        }
        let refused =
            matches!(error, DialError::Refused) && self.refuses_datagrams(address, took).await;
        if !self.report_down(refused) && refused {
            self.reports.push(LinkEvent::Refused { session: self.session.clone() });
        }
        if let DialError::WrongPeer { found, .. } = error {
            self.reports.push(LinkEvent::WrongPeer {
                expected: self.session.clone(),
                found,
                address,
            });
        }
    }

    /// Whether a datagram is refused too. Meanwhile delivers the reports, so that the node can begin its probes.
    async fn refuses_datagrams(&mut self, address: SocketAddr, round_trip: Duration) -> bool {
        let limit = DATAGRAM_REFUSAL_TIMEOUT + round_trip * 2;
        let mut refusal = pin!(timeout(limit, self.shared.network.refuses_datagrams(address)));
        let answer = tokio::select! {
            biased;
            answer = &mut refusal => answer,
            _ = self.reports.drain() => refusal.await,
        };
        answer == Ok(Some(true))
    }

    /// Keeps a connection until it breaks or another replaces it.
    async fn keep(&mut self, connection: Connection) -> Result<Option<Connection>, Broken> {
        let address = connection.address;
        self.report_down(false);
        self.reports.push(LinkEvent::Up { session: self.session.clone(), address });
        tracing::debug!(target: "handover::link", peer = %self.session, ?address, "link up");
        self.advertised = address;
        self.failures = self.failures.min(1);
        self.outbox.open();
        self.outbox.rewind();
        self.packets.reset(connection.segment);
        // Only the initiator has limited the segments, and only it is known to reach the other's port.
        let limited = address.filter(|_| connection.segment.is_some() && connection.is_initiator());
        self.up.store(true, Ordering::Relaxed);
        let since = self.shared.clock.boot();

        let ended = {
            let mut link = pin!(connection.run(
                &self.session,
                &self.outbox,
                &mut self.reports,
                &self.budget,
                &self.shared,
            ));
            let mut recheck = pin!(self.packets.recheck(&self.shared, &self.session, limited));
            let mut disconnect = pin!(self.disconnect.notified());
            loop {
                tokio::select! {
                    biased;
                    // The peer dials only when it holds its end for broken.
                    Some(candidate) = self.candidates.recv() => {
                        if candidate.attempt <= self.void {
                            candidate.reject();
                            continue;
                        }
                        self.void = candidate.attempt;
                        break Ok(candidate.accept(self.shared.last_dial()));
                    }
                    () = &mut disconnect => break Err(Broken::Foul),
                    broken = &mut link => break Err(broken),
                    never = &mut recheck => never,
                }
            }
        };

        self.up.store(false, Ordering::Relaxed);
        self.packets.reset(None);
        self.shared.mail.lost(&self.session, false);
        if self.shared.clock.boot().since(since) >= MIN_STABLE_TIME {
            self.failures = 0;
        }
        self.verdict = Some(Box::pin(sleep(self.shared.limits.verdict)));
        match &ended {
            Ok(_) => {
                tracing::debug!(target: "handover::link", peer = %self.session, "link replaced");
            }
            Err(why) => {
                if matches!(why, Broken::Stalled) {
                    self.outbox.drop_waiting();
                    self.shared.mail.lost(&self.session, false);
                }
                tracing::debug!(target: "handover::link", peer = %self.session, %why, "link down");
            }
        }
        ended
    }

    /// Waits for `work`, and meanwhile tells the node what waits to be told.
    async fn turn<T>(&mut self, mut work: Pin<&mut impl Future<Output = T>>) -> WaitOutcome<T> {
        loop {
            tokio::select! {
                biased;
                Some(candidate) = self.candidates.recv() => {
                    if candidate.attempt <= self.void {
                        candidate.reject();
                        continue;
                    }
                    self.void = candidate.attempt;
                    return WaitOutcome::Candidate(candidate);
                }
                done = &mut work => return WaitOutcome::Done(done),
                Ok(()) = self.dial_address.changed() => {
                    self.outbox.open();
                    return WaitOutcome::Address;
                }
                () = lapse(&mut self.verdict), if self.verdict.is_some() => {
                    self.report_down(false);
                }
                _ = self.reports.drain(), if !self.reports.is_empty() => {}
            }
        }
    }

    /// Waits for `pause`. Returns early if the peer connects, or if its address changes.
    async fn pause(&mut self, pause: Duration) -> Option<Connection> {
        if pause.is_zero() {
            return None;
        }
        match self.turn(pin!(sleep(pause))).await {
            WaitOutcome::Candidate(candidate) => candidate.accept(self.shared.last_dial()),
            WaitOutcome::Done(()) | WaitOutcome::Address => None,
        }
    }

    /// A connection that the peer has made already.
    fn arrived(&mut self) -> Option<Connection> {
        while let Ok(candidate) = self.candidates.try_recv() {
            if candidate.attempt > self.void {
                self.void = candidate.attempt;
                return candidate.accept(self.shared.last_dial());
            }
            candidate.reject();
        }
        None
    }

    /// Reports a break if one is not reported yet.
    fn report_down(&mut self, refused: bool) -> bool {
        let unreported = self.verdict.take().is_some();
        if unreported {
            self.reports.push(LinkEvent::Down { session: self.session.clone(), refused });
        }
        unreported
    }

    /// How long to wait before the next dial.
    fn backoff(&self) -> Duration {
        match self.failures {
            0 => Duration::ZERO,
            failures => self.shared.limits.backoff.nth_delay(failures - 1),
        }
    }

    /// Takes the peer off the map, unless it became wanted or has connected meanwhile.
    fn retire(&self) -> bool {
        let mut peers = self.shared.peers.lock();
        if self.dial_address.borrow().is_some() || !self.candidates.is_empty() {
            return false;
        }
        let mine = peers
            .map
            .get(&self.session)
            .is_some_and(|peer| Arc::ptr_eq(peer.outbox(), &self.outbox));
        if mine {
            peers.map.remove(&self.session);
        }
        true
    }
}

fn in_time<T>(result: Result<Result<T, DialError>, Elapsed>) -> Result<T, DialError> {
    result.unwrap_or(Err(DialError::TimedOut))
}

async fn lapse(timer: &mut Option<Pin<Box<Sleep>>>) {
    if let Some(timer) = timer {
        timer.await;
    }
}
