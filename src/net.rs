//! A node's network interface, and the rate limits for its traffic. Simulations supply their own
//! [`Network`]; services keep [`SystemNetwork`].

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::rules::backoff::Backoff;

/// Opens a node's sockets.
#[async_trait]
#[doc(hidden)]
pub trait Network: fmt::Debug + Send + Sync + 'static {
    /// Binds a datagram socket.
    ///
    /// # Errors
    /// Returns the operating system's error.
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>>;

    /// Listens for incoming connections.
    ///
    /// # Errors
    /// Returns the operating system's error.
    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>>;

    /// Opens a connection.
    ///
    /// # Errors
    /// Returns the operating system's error. A node treats `ConnectionRefused` as evidence that no
    /// process listens at the address.
    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>>;

    /// Opens a connection whose TCP segments carry at most `bytes` bytes, in both directions. A node
    /// calls this after large packets to `address` were lost. The default ignores the limit.
    ///
    /// # Errors
    /// The same as for [`Network::connect`].
    async fn connect_with_max_segment(
        &self,
        address: SocketAddr,
        bytes: u16,
    ) -> io::Result<Box<dyn Stream>> {
        let _ = bytes;
        self.connect(address).await
    }

    /// Resolves a name of the form `HOST:PORT` to its addresses.
    ///
    /// # Errors
    /// Returns the resolver's error.
    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(tokio::net::lookup_host(name).await?.collect())
    }

    /// Returns whether datagrams to `address` are refused, which never happens while a process
    /// listens there. Returns `None` if the platform does not report refusals.
    ///
    /// A node cancels the call after 100 ms and two round trips. Without a refusal, it relies on
    /// its own probes, which take longer.
    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool>;
}

/// A bound datagram socket.
#[async_trait]
#[doc(hidden)]
pub trait Datagrams: fmt::Debug + Send + Sync + 'static {
    /// Sends one datagram, without waiting for the peer.
    ///
    /// # Errors
    /// Returns the operating system's error.
    async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()>;

    /// Receives one datagram. Cancel-safe.
    ///
    /// # Errors
    /// Returns the operating system's error. A refusal reported for an earlier send does not mean
    /// that the socket has failed.
    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)>;

    /// Returns the bound address.
    ///
    /// # Errors
    /// Returns the operating system's error.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// A listening socket.
#[async_trait]
#[doc(hidden)]
pub trait Listener: fmt::Debug + Send + Sync + 'static {
    /// Accepts one connection. Cancel-safe.
    ///
    /// # Errors
    /// Returns the operating system's error.
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)>;

    /// Returns the bound address.
    ///
    /// # Errors
    /// Returns the operating system's error.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// A bidirectional byte stream. It must send written bytes without waiting for a flush.
#[doc(hidden)]
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// Rate limits for a node's network traffic, including traffic from unauthenticated senders.
///
/// A node checks each limit before it decrypts or allocates anything. Traffic over a limit is
/// counted, and dropped without a reply. A verified peer is one that has proved its address by
/// echoing this node. Every other sender is unverified, including each new peer during its first
/// round trip. A source is an IPv4 address or an IPv6 /64 network.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetworkLimits {
    /// Authentic datagrams per second from the address of one verified peer. Source addresses can
    /// be forged, so the node tries to decrypt up to eight times this number from the address.
    /// Default: 20,000.
    pub peer_datagrams: u32,
    /// Bytes per second from the address of one verified peer. Default: 64 MiB.
    pub peer_bytes: u32,
    /// Datagrams per second from one unverified source. Default: 1,000.
    pub stranger_datagrams: u32,
    /// Bytes per second from one unverified source. Default: 1 MiB.
    pub stranger_bytes: u32,
    /// Datagrams per second from all unverified sources together, at up to 1,400 bytes each. This
    /// limit bounds the cost of spoofed sources, and does not affect verified peers. Default:
    /// 20,000.
    pub strangers_datagrams: u32,
    /// New connections per second from one source. Default: 100.
    pub source_connections: u32,
    /// Incomplete handshakes from one source at a time. Default: 32.
    pub source_handshakes: usize,
    /// Incomplete handshakes from all sources at a time. The hosts of known peers have additional
    /// slots, as many as `source_handshakes`. Default: 128.
    pub handshakes: usize,
    /// Probes per second that the node sends to unresponsive peers. Each probe is a datagram of
    /// about 200 bytes. The short burst to a peer that begins to refuse connections is exempt.
    /// Default: 50.
    pub probes: u32,
    /// The size of the largest datagram that this node sends, without UDP and IP headers: 600 to
    /// 9,000 bytes. A larger size splits messages into fewer fragments, but the datagrams are lost
    /// if any network between the nodes cannot carry them. Default: 1,200, which fits through
    /// tunnels and overlay networks. While a link needs smaller packets, the node lowers this size too.
    pub max_datagram: usize,
}

impl NetworkLimits {
    pub(crate) const DATAGRAM: usize = 1200;
    /// No network carries longer datagrams whole.
    pub(crate) const MOST: usize = 9000;
}

impl Default for NetworkLimits {
    fn default() -> Self {
        Self {
            peer_datagrams: 20_000,
            peer_bytes: 64 << 20,
            stranger_datagrams: 1000,
            stranger_bytes: 1 << 20,
            strangers_datagrams: 20_000,
            source_connections: 100,
            source_handshakes: 32,
            handshakes: 128,
            probes: 50,
            max_datagram: Self::DATAGRAM,
        }
    }
}

/// A network limit is outside the range in which a node can communicate with its peers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the network limit {what} is {value}: choose {} {least}, or the node cannot communicate with its peers", if .value < .least { "at least" } else { "at most" })]
#[non_exhaustive]
pub struct InvalidLimit {
    /// The name of the field in [`NetworkLimits`].
    pub what: &'static str,
    /// The configured value.
    pub value: u64,
    /// The minimum if the value is too low, or the maximum if the value is too high.
    pub least: u64,
}

impl NetworkLimits {
    /// Checks that the limits allow nodes to form a cluster.
    ///
    /// # Errors
    /// The error names the first limit that is out of range.
    pub fn check(&self) -> Result<(), InvalidLimit> {
        let count = |limit: usize| u64::try_from(limit).unwrap_or(u64::MAX);
        // A peer's largest message is 64 KiB: about 50 datagrams, which must fit in one second's worth.
        for (what, value, least) in [
            ("peer_datagrams", self.peer_datagrams.into(), 100),
            ("peer_bytes", self.peer_bytes.into(), 128 << 10),
            ("stranger_datagrams", self.stranger_datagrams.into(), 10),
            ("stranger_bytes", self.stranger_bytes.into(), 16 << 10),
            ("strangers_datagrams", self.strangers_datagrams.into(), 10),
            ("source_connections", self.source_connections.into(), 1),
            ("source_handshakes", count(self.source_handshakes), 1),
            ("handshakes", count(self.handshakes), 1),
            ("probes", self.probes.into(), 10),
            ("max_datagram", count(self.max_datagram), 600),
        ] {
            if value < least {
                return Err(InvalidLimit { what, value, least });
            }
        }
        if self.max_datagram > Self::MOST {
            let (value, least) = (count(self.max_datagram), count(Self::MOST));
            return Err(InvalidLimit { what: "max_datagram", value, least });
        }
        Ok(())
    }
}

/// The operating system's UDP and TCP sockets.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct SystemNetwork;

/// Gossip bursts would overflow the usual 208 KiB; the system may grant less.
const RECEIVE_BUFFER: usize = 4 << 20;

/// The waits for a datagram's refusal, 2.5 s in all. They grow, because Linux sends a host only six
/// refusals at once, and then one a second.
const REFUSAL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::MAX);
const REFUSAL_PROBES: u32 = 8;

#[async_trait]
impl Network for SystemNetwork {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        let socket = UdpSocket::bind(address).await?;
        // Best effort: without it a burst loses datagrams, which are asked for again.
        let _ = socket2::SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER);
        Ok(Arc::new(socket))
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TcpListener::bind(address).await?))
    }

    async fn connect_with_max_segment(
        &self,
        address: SocketAddr,
        bytes: u16,
    ) -> io::Result<Box<dyn Stream>> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        // Best effort: the handshake shows whether the packets arrive.
        let _ = socket2::SockRef::from(&socket).set_tcp_mss(bytes.into());
        let stream = socket.connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }

    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool> {
        let any: SocketAddr = match address {
            SocketAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
            SocketAddr::V6(_) => ([0u16; 8], 0).into(),
        };
        let socket = UdpSocket::bind(any).await.ok()?;
        socket.connect(address).await.ok()?;
        let refused = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        // A process that ends closes one socket after the other.
        for attempt in 0..REFUSAL_PROBES {
            // One byte: too short to be anything, so a living peer drops it unread.
            if let Err(error) = socket.send(&[0]).await {
                return Some(refused(&error));
            }
            let wait = REFUSAL_BACKOFF.nth_delay(attempt);
            if let Ok(said) = timeout(wait, socket.recv(&mut [0])).await {
                return Some(said.is_err_and(|error| refused(&error)));
            }
        }
        Some(false)
    }
}

#[async_trait]
impl Datagrams for UdpSocket {
    async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        match self.try_send_to(bytes, to) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Self::send_to(self, bytes, to).await.map(|_| ())
            }
            result => result.map(|_| ()),
        }
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (len, from) = Self::recv_from(self, buffer).await?;
        // A socket of both families names those of the older one by addresses that nobody advertises.
        let from = match from.ip().to_canonical() {
            ip @ IpAddr::V4(_) => SocketAddr::new(ip, from.port()),
            // With its scope.
            IpAddr::V6(_) => from,
        };
        Ok((len, from))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Self::local_addr(self)
    }
}

#[async_trait]
impl Listener for TcpListener {
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)> {
        let (stream, from) = Self::accept(self).await?;
        stream.set_nodelay(true)?;
        Ok((Box::new(stream), from))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Self::local_addr(self)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Where the kernel has IPv6: elsewhere there is no such socket.
    #[tokio::test]
    async fn an_ipv4_peer_of_a_socket_of_both_families_is_known_by_its_own_address() {
        let Ok(both) = UdpSocket::bind("[::]:0").await else {
            return;
        };
        let old = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let port = both.local_addr().unwrap().port();
        old.send_to(b"hello", ("127.0.0.1", port)).await.unwrap();
        let (_, from) = Datagrams::recv_from(&both, &mut [0; 16]).await.unwrap();
        assert_eq!(from, old.local_addr().unwrap());
        Datagrams::send_to(&both, b"and back", from).await.unwrap();
        assert_eq!(old.recv(&mut [0; 16]).await.unwrap(), 8);
    }

    #[test]
    fn limits_that_would_isolate_a_node_are_refused() {
        assert_eq!(NetworkLimits::default().check(), Ok(()));
        let limits = NetworkLimits { handshakes: 0, ..NetworkLimits::default() };
        let error = InvalidLimit { what: "handshakes", value: 0, least: 1 };
        assert_eq!(limits.check(), Err(error));
        let limits = NetworkLimits { peer_bytes: 1000, ..NetworkLimits::default() };
        assert!(limits.check().is_err());
    }
}
