//! How two nodes make sure of each other. Four messages: the initiator names its key in clear and
//! introduces itself, the responder introduces itself, the initiator confirms, the responder accepts.
//!
//! The third proves that the initiator is there now: the first alone could be a recording. The fourth
//! lets the responder decide between two connections before either carries anything.
//!
//! Padding follows the third and the fourth in the same write, so each travels in a full-sized packet, also to a
//! release that only skips the padding. The initiator acknowledges the fourth with a ping (Rule 47).

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::connection::Connection;
use super::encryption::{self, Decryptor, Encryptor, Role, VERSION};
use super::frame;
use crate::key::Keyring;
use crate::mutex::Mutex;
use crate::net::Stream;
use crate::rules::forward_compat::grows;
use crate::rules::ids::SessionId;
use crate::rules::seeds::{Founding, Stance};

/// The longest message of a handshake: a fixed buffer is all that a stranger gets.
const MAX_MESSAGE: usize = 1024;

/// Who this node is to its peers.
#[derive(Clone, Debug)]
pub(super) struct Local {
    pub(super) cluster: String,
    pub(super) keyring: Keyring,
    pub(super) session: SessionId,
    pub(super) address: SocketAddr,
    /// After how long without a word it holds a link for broken.
    pub(super) patience: Duration,
    /// Tells the nodes that have this one as a seed whether it may be part of a cluster (Rule 44).
    pub(super) founding: Arc<Mutex<Founding>>,
}

impl Local {
    fn introduction(&self, stance: Stance) -> Option<Vec<u8>> {
        encode(&Introduction {
            session: self.session.clone(),
            address: self.address,
            patience_ms: Some(u32::try_from(self.patience.as_millis()).unwrap_or(u32::MAX)),
            pads: true,
            is_joining: stance != Stance::MayBeUp,
            waits_for_you: stance == Stance::WaitsForAsker,
        })
    }
}

/// Why dialling gave no link.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("the connection was refused")]
    Refused,
    #[error("the peer closed the connection before the handshake was complete")]
    HungUp,
    #[error("the handshake was not complete in time")]
    TimedOut,
    #[error("the handshake stalled at its first large packet")]
    Stalled,
    #[error("another session, {found}, answered")]
    WrongPeer { found: SessionId, stance: Stance, is_outdated: bool },
    #[error("the peer prefers another connection")]
    Rejected,
    #[error("the peer failed authentication: check its address and the cluster's key")]
    NotAuthentic,
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::Refused,
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::BrokenPipe => Self::HungUp,
            _ => Self::Io(error),
        }
    }
}

/// Why somebody who connected was turned away, unanswered.
#[derive(Debug, thiserror::Error)]
pub(super) enum AnswerError {
    #[error("the peer uses protocol version {0}, not {VERSION}")]
    Version(u8),
    #[error("the peer uses a key that is not in this node's keyring: {0:02x?}")]
    UnknownKey([u8; 4]),
    #[error("the peer failed authentication: check its key and cluster name")]
    NotAuthentic,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The payload of the first two messages.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Introduction {
    #[serde(rename = "s")]
    session: SessionId,
    #[serde(rename = "a")]
    address: SocketAddr,
    /// After how long without a word the sender holds a link for broken.
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    patience_ms: Option<u32>,
    /// Padding follows the sender's verdict. A peer that does not say so is outdated (Rule 44).
    #[serde(rename = "l", default, skip_serializing_if = "std::ops::Not::not")]
    pads: bool,
    /// With the next field, the responder's [`Stance`].
    #[serde(rename = "j", default, skip_serializing_if = "std::ops::Not::not")]
    is_joining: bool,
    #[serde(rename = "w", default, skip_serializing_if = "std::ops::Not::not")]
    waits_for_you: bool,
}

impl Introduction {
    const fn stance(&self) -> Stance {
        match (self.is_joining, self.waits_for_you) {
            (false, _) => Stance::MayBeUp,
            (true, false) => Stance::Joining,
            (true, true) => Stance::WaitsForAsker,
        }
    }

    /// Fails for an outdated peer, which would misread this node's frames.
    fn patience(&self) -> io::Result<Duration> {
        let outdated = || io::Error::other("the peer runs a release of handover before 0.5.0");
        let ms = self.patience_ms.filter(|_| self.pads).ok_or_else(outdated)?;
        Ok(Duration::from_millis(ms.into()))
    }
}

/// What the third and fourth message say: how far the sender has counted its dials.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
enum Acceptance {
    /// To the peer: all dials of mine up to this number are void but this one, or, from a responder,
    /// all of them.
    #[serde(rename = "y")]
    Yes(u64),
    /// The responder prefers another connection.
    #[serde(rename = "n")]
    No,
}

grows!(Acceptance, "n");

fn encode<T: Serialize>(value: &T) -> Option<Vec<u8>> {
    rmp_serde::to_vec_named(value).ok()
}

/// Reads one message with a length before it; longer than the buffer is an error.
async fn read<'b>(
    stream: &mut dyn Stream,
    buffer: &'b mut [u8; MAX_MESSAGE],
) -> io::Result<&'b [u8]> {
    let len = usize::from(stream.read_u16().await?);
    let message = buffer.get_mut(..len).ok_or(io::ErrorKind::InvalidData)?;
    stream.read_exact(message).await?;
    Ok(message)
}

/// Encrypts a verdict and the padding behind it.
fn padded(
    verdict: &Acceptance,
    segment: Option<u16>,
    encryptor: &mut Encryptor,
) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    encryptor.encrypt(&encode(verdict)?, &mut out).ok()?;
    encryptor.encrypt(&frame::padding(segment), &mut out).ok()?;
    Some(out)
}

/// Reads an authenticated peer's padding, and returns the limit on segments that it names.
async fn read_padding(
    stream: &mut dyn Stream,
    decryptor: &mut Decryptor,
) -> io::Result<Option<u16>> {
    let mut encrypted = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut encrypted).await?;
    let plain = decryptor.decrypt(&encrypted).map_err(|_| io::ErrorKind::InvalidData)?;
    Ok(frame::segment_in(plain))
}

/// Our half of the way: the peer has proved that it holds the key, but does not know yet that we are
/// there.
pub(super) struct Dialled {
    stream: Box<dyn Stream>,
    encryptor: Encryptor,
    decryptor: Decryptor,
    patience: Duration,
    /// The limit on the stream's TCP segments.
    pub(super) segment: Option<u16>,
}

/// Sends the first message and reads the second.
pub(super) async fn dial(
    mut stream: Box<dyn Stream>,
    local: &Local,
    expected: &SessionId,
) -> Result<Dialled, DialError> {
    let key = local.keyring.sending();
    let mut noise = encryption::handshake(Role::Initiator, key, &local.cluster)
        .map_err(|_| DialError::NotAuthentic)?;
    let mut buffer = [0; MAX_MESSAGE];
    let introduction = local.introduction(Stance::MayBeUp).ok_or(DialError::NotAuthentic)?;
    let len =
        noise.write_message(&introduction, &mut buffer).map_err(|_| DialError::NotAuthentic)?;
    let mut first = vec![VERSION];
    first.extend(key.id());
    first.extend((len as u16).to_be_bytes());
    first.extend(buffer.iter().take(len));
    stream.write_all(&first).await?;
    stream.flush().await?;

    let mut plain = [0; MAX_MESSAGE];
    let second = read(&mut *stream, &mut buffer).await?;
    let len = noise.read_message(second, &mut plain).map_err(|_| DialError::NotAuthentic)?;
    let peer: Introduction = plain
        .get(..len)
        .and_then(|plain| rmp_serde::from_slice(plain).ok())
        .ok_or(DialError::NotAuthentic)?;
    if peer.session != *expected {
        let (stance, is_outdated) = (peer.stance(), !peer.pads);
        return Err(DialError::WrongPeer { found: peer.session, stance, is_outdated });
    }
    let patience = peer.patience()?;
    let (encryptor, decryptor) = encryption::split(noise).map_err(|_| DialError::NotAuthentic)?;
    Ok(Dialled { stream, encryptor, decryptor, patience, segment: None })
}

impl Dialled {
    /// Confirms dial number `attempt` to `address` and waits to be accepted. Returns with the connection
    /// the number up to which the peer's own dials are void.
    pub(super) async fn confirm(
        mut self,
        attempt: u64,
        address: SocketAddr,
    ) -> Result<(Connection, u64), DialError> {
        let third = padded(&Acceptance::Yes(attempt), self.segment, &mut self.encryptor)
            .ok_or(DialError::NotAuthentic)?;
        self.stream.write_all(&third).await?;
        self.stream.flush().await?;

        let mut buffer = [0; MAX_MESSAGE];
        let fourth = read(&mut *self.stream, &mut buffer).await?;
        let plain = self.decryptor.decrypt(fourth).map_err(|_| DialError::NotAuthentic)?;
        let verdict = rmp_serde::from_slice(plain).map_err(|_| DialError::NotAuthentic)?;
        let Acceptance::Yes(void) = verdict else {
            return Err(DialError::Rejected);
        };
        read_padding(&mut *self.stream, &mut self.decryptor).await?;
        let (mut ping, mut fifth) = (Vec::new(), Vec::new());
        frame::put_ping(&mut ping);
        self.encryptor.encrypt(&ping, &mut fifth).map_err(|_| DialError::NotAuthentic)?;
        self.stream.write_all(&fifth).await?;
        let connection = Connection {
            stream: self.stream,
            encryptor: self.encryptor,
            decryptor: self.decryptor,
            opening: Vec::new(),
            read_ahead: Vec::new(),
            segment: self.segment,
            address: Some(address),
            patience: self.patience,
        };
        Ok((connection, void))
    }
}

/// Somebody who connected, is there now and holds the key. Waits to be accepted.
pub(super) struct Candidate {
    /// Who it is.
    pub(super) session: SessionId,
    /// Where it says it listens.
    address: SocketAddr,
    /// Whether that is to be believed.
    located: bool,
    /// Its number of this dial.
    pub(super) attempt: u64,
    /// Its limit on TCP segments.
    segment: Option<u16>,
    patience: Duration,
    stream: Box<dyn Stream>,
    encryptor: Encryptor,
    decryptor: Decryptor,
}

impl fmt::Debug for Candidate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Candidate")
            .field("session", &self.session)
            .field("attempt", &self.attempt)
            .finish_non_exhaustive()
    }
}

/// Reads the first message, sends the second, reads the third. Says nothing before the first has
/// proved authentic.
pub(super) async fn answer(
    mut stream: Box<dyn Stream>,
    local: &Local,
) -> Result<Candidate, AnswerError> {
    let mut hello = [0; 1 + 4];
    stream.read_exact(&mut hello).await?;
    let [version, id @ ..] = hello;
    if version != VERSION {
        return Err(AnswerError::Version(version));
    }
    let key = local.keyring.by_id(id).ok_or(AnswerError::UnknownKey(id))?;
    let mut buffer = [0; MAX_MESSAGE];
    let mut plain = [0; MAX_MESSAGE];
    let first = read(&mut *stream, &mut buffer).await?;
    let mut noise = encryption::handshake(Role::Responder, key, &local.cluster)
        .map_err(|_| AnswerError::NotAuthentic)?;
    let len = noise.read_message(first, &mut plain).map_err(|_| AnswerError::NotAuthentic)?;
    let peer: Introduction = plain
        .get(..len)
        .and_then(|plain| rmp_serde::from_slice(plain).ok())
        .ok_or(AnswerError::NotAuthentic)?;

    let stance = local.founding.lock().stance_towards(&peer.session);
    let introduction = local.introduction(stance).ok_or(AnswerError::NotAuthentic)?;
    let len =
        noise.write_message(&introduction, &mut buffer).map_err(|_| AnswerError::NotAuthentic)?;
    let mut second = (len as u16).to_be_bytes().to_vec();
    second.extend(buffer.iter().take(len));
    stream.write_all(&second).await?;
    stream.flush().await?;

    let (encryptor, mut decryptor) =
        encryption::split(noise).map_err(|_| AnswerError::NotAuthentic)?;
    let third = read(&mut *stream, &mut buffer).await?;
    let plain = decryptor.decrypt(third).map_err(|_| AnswerError::NotAuthentic)?;
    let Ok(Acceptance::Yes(attempt)) = rmp_serde::from_slice(plain) else {
        return Err(AnswerError::NotAuthentic);
    };
    let patience = peer.patience()?;
    let segment = read_padding(&mut *stream, &mut decryptor).await?;
    Ok(Candidate {
        segment,
        patience,
        session: peer.session,
        address: peer.address,
        located: false,
        attempt,
        stream,
        encryptor,
        decryptor,
    })
}

impl Candidate {
    /// Believes the peer's word of where it listens, if it connected from that host or the address is
    /// within the networks allowed: nobody else's listener is to be tried in its name (Rule 5).
    pub(super) fn locate(&mut self, from: SocketAddr, within: &[IpNet]) {
        let said = self.address.ip();
        self.located = said.to_canonical() == from.ip().to_canonical()
            || within.iter().any(|network| network.contains(&said));
    }

    /// Takes the connection; all own dials to this peer up to number `void` are void.
    pub(super) fn accept(mut self, void: u64) -> Option<Connection> {
        let opening = padded(&Acceptance::Yes(void), None, &mut self.encryptor)?;
        Some(Connection {
            stream: self.stream,
            encryptor: self.encryptor,
            decryptor: self.decryptor,
            opening,
            read_ahead: Vec::new(),
            segment: self.segment,
            address: self.located.then_some(self.address),
            patience: self.patience,
        })
    }

    /// Tells the peer that another connection is preferred. The padding lets it try large packets without a new link.
    pub(super) fn reject(mut self) {
        if let Some(last) = padded(&Acceptance::No, None, &mut self.encryptor) {
            // A fresh stream takes at least the verdict at once, and if not, closing says the same.
            let _ = self.stream.write_all(&last).now_or_never();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::checkpoint::testing;
    use crate::key::Key;
    use crate::released::{check_wire, recorded};

    fn introduction() -> Introduction {
        Introduction {
            session: testing::session("a"),
            address: ([127, 0, 0, 1], 7000).into(),
            patience_ms: None,
            pads: false,
            is_joining: false,
            waits_for_you: false,
        }
    }

    #[test]
    fn introductions_of_the_first_release_are_read_and_written_alike() {
        check_wire("introductions", [("of_a", introduction())]);
        let later = Introduction { patience_ms: Some(5000), ..introduction() };
        check_wire("introductions_with_later_fields", [("of_a", later)]);
        let joining =
            Introduction { pads: true, is_joining: true, waits_for_you: true, ..introduction() };
        check_wire("9ed75392/introductions", [("joining", joining)]);
        check_wire("verdicts", [("yes", Acceptance::Yes(3)), ("no", Acceptance::No)]);
    }

    #[test]
    fn the_first_message_of_a_link_of_the_first_release_is_understood() {
        let noise = |role| encryption::handshake(role, &Key::new([1; 32]), "blue").unwrap();
        let mut buffer = [0; MAX_MESSAGE];
        let write = || {
            let plain = encode(&introduction()).unwrap();
            let len = noise(Role::Initiator).write_message(&plain, &mut buffer).unwrap();
            vec![("of_a".to_owned(), buffer[..len].to_vec())]
        };
        for (_, first) in recorded("first_messages", write) {
            let mut plain = [0; MAX_MESSAGE];
            let len = noise(Role::Responder).read_message(&first, &mut plain).unwrap();
            let read: Introduction = rmp_serde::from_slice(&plain[..len]).unwrap();
            assert_eq!(read, introduction());
        }
    }
}
