//! A firewall around this process that a file switches, so that a cut needs no root.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use handover::net::{Datagrams, Listener, Network, Stream, SystemNetwork};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// The time between two looks at the file.
const LOOK: Duration = Duration::from_millis(50);

/// Drops the protocols that its file names, `tcp` and `udp`, in both directions. Without the file everything passes.
#[derive(Debug, Default)]
struct Rules {
    file: PathBuf,
    no_tcp: AtomicBool,
    no_udp: AtomicBool,
}

impl Rules {
    fn read(&self) {
        let text = std::fs::read_to_string(&self.file).unwrap_or_default();
        self.no_tcp.store(text.contains("tcp"), Ordering::Relaxed);
        self.no_udp.store(text.contains("udp"), Ordering::Relaxed);
    }

    fn drops_tcp(&self) -> bool {
        self.no_tcp.load(Ordering::Relaxed)
    }

    fn drops_udp(&self) -> bool {
        self.no_udp.load(Ordering::Relaxed)
    }
}

/// A network or a socket behind the firewall.
#[derive(Debug)]
struct Behind<T>(T, Arc<Rules>);

/// The system's network, behind the rules in `file`.
pub(crate) fn network(file: PathBuf) -> Arc<dyn Network> {
    let rules = Arc::new(Rules { file, ..Rules::default() });
    rules.read();
    let network = Arc::new(Behind(SystemNetwork, Arc::clone(&rules)));
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(LOOK);
            rules.read();
        }
    });
    network
}

#[async_trait]
impl Network for Behind<SystemNetwork> {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        Ok(Arc::new(Behind(self.0.bind(address).await?, Arc::clone(&self.1))))
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(Behind(self.0.listen(address).await?, Arc::clone(&self.1))))
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        // A new stream obeys a new rule at once.
        self.1.read();
        if self.1.drops_tcp() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(Stalling::boxed(self.0.connect(address).await?, &self.1))
    }

    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool> {
        if self.1.drops_udp() { Some(false) } else { self.0.refuses_datagrams(address).await }
    }
}

#[async_trait]
impl Datagrams for Behind<Arc<dyn Datagrams>> {
    async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        if self.1.drops_udp() { Ok(()) } else { self.0.send_to(bytes, to).await }
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        loop {
            let received = self.0.recv_from(buffer).await;
            if !self.1.drops_udp() {
                return received;
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

#[async_trait]
impl Listener for Behind<Box<dyn Listener>> {
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)> {
        let (stream, from) = self.0.accept().await?;
        self.1.read();
        Ok((Stalling::boxed(stream, &self.1), from))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// A stream that stands still while TCP is dropped, as a real one does.
struct Stalling {
    stream: Box<dyn Stream>,
    rules: Arc<Rules>,
    /// One for reading and one for writing: different tasks may wait for them.
    timers: [Pin<Box<Sleep>>; 2],
}

impl Stalling {
    fn boxed(stream: Box<dyn Stream>, rules: &Arc<Rules>) -> Box<dyn Stream> {
        let timers = [Box::pin(sleep(LOOK)), Box::pin(sleep(LOOK))];
        Box::new(Self { stream, rules: Arc::clone(rules), timers })
    }

    fn poll_open(&mut self, cx: &mut Context<'_>, writes: bool) -> Poll<()> {
        let timer = &mut self.timers[usize::from(writes)];
        while self.rules.drops_tcp() {
            ready!(timer.as_mut().poll(cx));
            timer.as_mut().reset(Instant::now() + LOOK);
        }
        Poll::Ready(())
    }
}

impl AsyncRead for Stalling {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx, false));
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Stalling {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx, true));
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
