//! One authenticated connection while it lasts: reading, writing, and noticing that it is dead.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use super::budget::ByteBudget;
use super::encryption::{CipherError, Decryptor, Encryptor, MAX_ENCRYPTED};
use super::frame::{Assembler, FrameError};
use super::handshake::DialError;
use super::outbox::Outbox;
use super::report::Reports;
use super::transmitter::Transmitter;
use super::{Class, LinkEvent, Payload, Receive, Shared};
use crate::net::Stream;
use crate::rules::ids::SessionId;

/// How much is read at a time.
const READ: usize = 64 * 1024;
/// After a write has failed, the peer's last messages are still read for this long.
const LAST_READ_TIMEOUT: Duration = Duration::from_millis(50);
/// A link sends a full-sized packet at this interval. If that is lost, TCP holds back the pings behind it, and the peer
/// closes the link (Rule 47).
const PADDING_INTERVAL: Duration = Duration::from_secs(30);

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum Broken {
    #[error("the peer closed the connection")]
    Closed,
    #[error("timed out waiting for data from the peer")]
    Silent,
    #[error("timed out sending data to the peer")]
    Stalled,
    #[error("this node closed the connection because of what the peer sent")]
    Foul,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Cipher(#[from] CipherError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("all messages are sent and the node is closing")]
    Finished,
    #[error("the node has stopped receiving link events")]
    EventsClosed,
}

/// A connection whose handshake is complete.
pub(super) struct Connection {
    pub(super) stream: Box<dyn Stream>,
    pub(super) encryptor: Encryptor,
    pub(super) decryptor: Decryptor,
    /// The responder's last handshake message, until [`Self::open`] has sent it. Empty for the initiator.
    pub(super) opening: Vec<u8>,
    /// The bytes of the first frame that [`Self::open`] has read.
    pub(super) read_ahead: Vec<u8>,
    /// The initiator's limit on TCP segments.
    pub(super) segment: Option<u16>,
    /// Where the peer listens, if that is known.
    pub(super) address: Option<SocketAddr>,
    /// After how long without a word the peer holds the link for broken.
    pub(super) patience: Duration,
}

/// The interval of pings for a peer with this timeout. Even if each ping is one interval late, the peer receives
/// something five times before it gives up, and a host that is gone is noticed soon.
fn ping_every(patience: Duration) -> Duration {
    (patience / 5).clamp(Duration::from_millis(50), Duration::from_secs(1))
}

impl Connection {
    /// Sends the responder's last handshake message, and waits for the initiator's first byte after it. That byte
    /// proves that a full-sized packet has reached the initiator.
    pub(super) async fn open(&mut self) -> Result<(), DialError> {
        self.stream.write_all(&std::mem::take(&mut self.opening)).await?;
        self.read_ahead.push(self.stream.read_u8().await?);
        Ok(())
    }

    pub(super) const fn is_initiator(&self) -> bool {
        self.opening.is_empty() && self.read_ahead.is_empty()
    }

    /// Carries messages until it breaks. `own` bounds the peer's messages that wait for the node.
    pub(super) async fn run(
        self,
        session: &SessionId,
        outbox: &Outbox,
        reports: &mut Reports,
        own: &ByteBudget,
        shared: &Shared,
    ) -> Broken {
        let (budgets, mail, limits) = ((own, &shared.budget), &*shared.mail, &shared.limits);
        let pulse = ReceiveActivity::default();
        let (reader, writer) = tokio::io::split(self.stream);
        let reader = io::Cursor::new(self.read_ahead).chain(reader);
        let assembler = Assembler::new(limits.max_control, limits.max_message);
        let mut receiving = pin!(ended(receive(
            (reader, self.decryptor, assembler),
            session,
            reports,
            budgets,
            mail,
            &pulse
        )));
        let transmitter = Transmitter::new(writer, self.encryptor);
        let sending =
            ended(transmit(transmitter, outbox, (ping_every(self.patience), limits.stalled_after)));
        tokio::select! {
            broken = &mut receiving => broken,
            broken = sending => match broken {
                Broken::Io(_) => timeout(LAST_READ_TIMEOUT, receiving).await.unwrap_or(broken),
                Broken::Finished => {
                    // Closing with something unread would reset what the peer has not read yet.
                    receiving.await;
                    broken
                }
                broken => broken,
            },
            () = pulse.stops(limits.dead_after, || !shared.lag().is_zero()) => Broken::Silent,
        }
    }
}

async fn ended(work: impl Future<Output = Result<Broken, Broken>>) -> Broken {
    match work.await {
        Ok(broken) | Err(broken) => broken,
    }
}

/// Whether anything was received from the peer since the last tick.
#[derive(Debug, Default)]
struct ReceiveActivity {
    has_received: AtomicBool,
    /// A message waits for the node to take it, so the socket is not read.
    delivering: AtomicBool,
}

impl ReceiveActivity {
    /// Returns when nothing was received for `dead_after`, or up to a fifth less. Counts its own ticks rather than
    /// reading a clock: while this process does not run, its peers are not silent. An overloaded node waits twice as
    /// long, because a new link would cost it more (Rule 37).
    async fn stops(&self, dead_after: Duration, is_overloaded: impl Fn() -> bool) {
        const TICKS: u32 = 10;
        let mut tick = interval((dead_after / TICKS).max(Duration::from_millis(1)));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut silent = 0;
        // Data that arrives right after a tick is noticed one tick late.
        while silent < if is_overloaded() { TICKS * 2 } else { TICKS } - 1 {
            tick.tick().await;
            let has_received = self.has_received.swap(false, Ordering::Relaxed);
            if has_received || self.delivering.load(Ordering::Relaxed) {
                silent = 0;
            } else {
                silent += 1;
            }
        }
    }
}

async fn receive(
    (reader, mut decryptor, mut assembler): (impl AsyncRead + Unpin, Decryptor, Assembler),
    session: &SessionId,
    reports: &mut Reports,
    (own, all): (&ByteBudget, &ByteBudget),
    mail: &dyn Receive,
    pulse: &ReceiveActivity,
) -> Result<Broken, Broken> {
    let codec = LengthDelimitedCodec::builder()
        .length_field_type::<u16>()
        .max_frame_length(MAX_ENCRYPTED)
        .new_codec();
    let mut frames = FramedRead::with_capacity(reader, codec, READ);
    let mut complete = Vec::new();
    pulse.delivering.store(true, Ordering::Relaxed);
    // That the link is up comes before what it brings.
    reports.drain().await;
    pulse.delivering.store(false, Ordering::Relaxed);
    while let Some(encrypted) = frames.next().await {
        assembler.feed(decryptor.decrypt(&encrypted?)?, &mut complete)?;
        pulse.has_received.store(true, Ordering::Relaxed);
        if complete.is_empty() {
            continue;
        }
        pulse.delivering.store(true, Ordering::Relaxed);
        for (class, bytes) in complete.drain(..) {
            if matches!(class, Class::Mail | Class::Answer) {
                mail.receive(session, bytes);
                continue;
            }
            let payload = Payload::new(bytes, own, all).await;
            let event = LinkEvent::Frame { from: session.clone(), payload };
            if !reports.send(event).await {
                return Err(Broken::EventsClosed);
            }
        }
        pulse.delivering.store(false, Ordering::Relaxed);
    }
    Ok(Broken::Closed)
}

async fn transmit(
    mut transmitter: Transmitter,
    outbox: &Outbox,
    (ping_every, stalled_after): (Duration, Duration),
) -> Result<Broken, Broken> {
    let mut tick = interval(ping_every.max(Duration::from_millis(1)));
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut padded_at = Instant::now();
    loop {
        transmitter.write(outbox, stalled_after).await?;
        if outbox.is_finished() {
            transmitter.finish().await?;
            return Ok(Broken::Finished);
        }
        let lent = outbox.lend(transmitter);
        let is_idle = tokio::select! {
            biased;
            () = outbox.filled() => false,
            _ = tick.tick() => true,
        };
        transmitter = lent.back().ok_or(Broken::Closed)?;
        if is_idle && padded_at.elapsed() >= PADDING_INTERVAL {
            padded_at = Instant::now();
            transmitter.pad()?;
        } else if is_idle {
            transmitter.keep_alive()?;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::time::sleep;

    use super::*;
    use crate::key::Key;
    use crate::link::LinkLimits;
    use crate::link::encryption::{Role, handshake, split};

    /// Both ends of one direction.
    fn cipher_pair() -> (Encryptor, Decryptor) {
        let key = Key::new([7; 32]);
        let mut dialling = handshake(Role::Initiator, &key, "test").unwrap();
        let mut answering = handshake(Role::Responder, &key, "test").unwrap();
        let (mut message, mut plain) = ([0; 256], [0; 256]);
        let len = dialling.write_message(&[], &mut message).unwrap();
        answering.read_message(&message[..len], &mut plain).unwrap();
        let len = answering.write_message(&[], &mut message).unwrap();
        dialling.read_message(&message[..len], &mut plain).unwrap();
        (split(dialling).unwrap().0, split(answering).unwrap().1)
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_little_keeps_its_link_and_who_takes_nothing_loses_it() {
        const BYTES: usize = 100 << 10;
        let limits = LinkLimits { stalled_after: Duration::from_secs(5), ..LinkLimits::default() };
        let outbox = Outbox::new(&limits);
        outbox.push(Class::Bulk, vec![7; BYTES].into()).unwrap();
        let (near, mut far) = tokio::io::duplex(1 << 10);
        let transmitter = Transmitter::new(near, cipher_pair().0);
        let started = Instant::now();
        let mut sending = pin!(ended(transmit(
            transmitter,
            &outbox,
            (Duration::from_millis(500), limits.stalled_after)
        )));
        let mut buffer = [0; 512];
        let mut taken = 0;
        while taken < BYTES {
            tokio::select! {
                broken = &mut sending => panic!("{broken} after {:?}", started.elapsed()),
                () = sleep(Duration::from_secs(1)) => taken += far.read(&mut buffer).await.unwrap(),
            }
        }
        assert!(started.elapsed() > Duration::from_secs(100));
        outbox.push(Class::Bulk, vec![7; BYTES].into()).unwrap();
        let stopped = Instant::now();
        assert!(matches!(sending.await, Broken::Stalled));
        assert!(stopped.elapsed() <= Duration::from_secs(6));
    }

    /// Each link costs both ends that much, and a node has one to every other.
    #[tokio::test(start_paused = true)]
    async fn an_idle_link_is_as_quiet_as_its_peer_is_patient() {
        for (patience, expected) in [(200, 1200), (500, 600), (5_000, 60), (60_000, 60)] {
            let patience = Duration::from_millis(patience);
            let outbox = Outbox::new(&LinkLimits::default());
            let (near, mut far) = tokio::io::duplex(1 << 20);
            let transmitter = Transmitter::new(near, cipher_pair().0);
            let every = ping_every(patience);
            assert!(every * 2 < patience * 9 / 10, "{patience:?}: it would give up");
            let sending = ended(transmit(transmitter, &outbox, (every, Duration::from_secs(60))));
            let minute = Duration::from_secs(60);
            assert!(timeout(minute, sending).await.is_err(), "{patience:?}");
            let (mut bytes, mut pings) = (Vec::new(), 0);
            far.read_to_end(&mut bytes).await.unwrap();
            let mut rest = bytes.as_slice();
            while let Some((len, after)) = rest.split_first_chunk() {
                rest = &after[usize::from(u16::from_be_bytes(*len))..];
                pings += 1;
            }
            assert!((expected - 1..=expected + 1).contains(&pings), "{patience:?}: {pings}");
        }
    }

    #[tokio::test]
    async fn what_is_awaited_is_written_by_its_sender_and_stays_in_order() {
        let limits = LinkLimits::default();
        let outbox = Outbox::new(&limits);
        let (near, mut far) = tokio::io::duplex(64);
        let (encryptor, mut decryptor) = cipher_pair();
        let transmitter = Transmitter::new(near, encryptor);
        let mut sending = pin!(ended(transmit(
            transmitter,
            &outbox,
            (Duration::from_millis(500), limits.stalled_after)
        )));
        // From now on nothing waits, and the link's task sleeps.
        assert!(futures_util::poll!(sending.as_mut()).is_pending());
        outbox.push_awaited(Class::Answer, "first".into()).unwrap();
        let mut frame = [0; 64];
        let len = far.read(&mut frame).await.unwrap();
        let (mut assembler, mut complete) = (Assembler::new(1 << 20, 1 << 20), Vec::new());
        assembler.feed(decryptor.decrypt(&frame[2..len]).unwrap(), &mut complete).unwrap();
        // This one is more than the peer takes at once: the task writes the rest, and what comes after it.
        outbox.push_awaited(Class::Answer, vec![b'2'; 100].into()).unwrap();
        outbox.push_awaited(Class::Answer, "third".into()).unwrap();
        while complete.len() < 3 {
            let mut encrypted = [0; 2];
            tokio::select! {
                broken = &mut sending => panic!("{broken}"),
                read = far.read_exact(&mut encrypted) => read.unwrap(),
            };
            let mut encrypted = vec![0; usize::from(u16::from_be_bytes(encrypted))];
            tokio::select! {
                broken = &mut sending => panic!("{broken}"),
                read = far.read_exact(&mut encrypted) => read.unwrap(),
            };
            assembler.feed(decryptor.decrypt(&encrypted).unwrap(), &mut complete).unwrap();
        }
        let lengths: Vec<usize> = complete.iter().map(|(_, message)| message.len()).collect();
        assert_eq!(lengths, [5, 100, 5]);
    }
}
