//! A network that loses the large packets of the streams that it dials.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex, split};

use crate::net::{Datagrams, Listener, Network, Stream};

const BUFFER: usize = 64 << 10;

#[derive(Clone, Debug)]
pub(crate) struct Tunnel {
    inner: Arc<dyn Network>,
    /// The longest segment that passes from the initiator, and the longest that passes to it.
    widths: Arc<[AtomicUsize; 2]>,
}

impl Tunnel {
    pub(crate) fn new(inner: impl Network, widths: [usize; 2]) -> Self {
        Self { inner: Arc::new(inner), widths: Arc::new(widths.map(AtomicUsize::new)) }
    }

    /// Changes both directions, also for the open streams.
    pub(crate) fn set_width(&self, width: usize) {
        self.widths.iter().for_each(|it| it.store(width, Ordering::Relaxed));
    }
}

/// Copies until a segment is too long. As in TCP, nothing behind that segment arrives, not even the end of the stream.
async fn carry(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    segment: u16,
    width: &AtomicUsize,
) {
    let mut buffer = vec![0; BUFFER];
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        if len.min(segment.into()) > width.load(Ordering::Relaxed) {
            return pending().await;
        }
        if to.write_all(&buffer[..len]).await.is_err() {
            break;
        }
    }
    let _ = to.shutdown().await;
}

#[async_trait]
impl Network for Tunnel {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        self.inner.bind(address).await
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        self.inner.listen(address).await
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        self.connect_with_max_segment(address, u16::MAX).await
    }

    async fn connect_with_max_segment(
        &self,
        address: SocketAddr,
        bytes: u16,
    ) -> io::Result<Box<dyn Stream>> {
        let (from_far, to_far) = split(self.inner.connect(address).await?);
        let ((stream, near), widths) = (duplex(BUFFER), self.widths.clone());
        let (from_near, to_near) = split(near);
        tokio::spawn(async move {
            let [out, back] = &*widths;
            tokio::join!(
                carry(from_near, to_far, bytes, out),
                carry(from_far, to_near, bytes, back)
            );
        });
        Ok(Box::new(stream))
    }

    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool> {
        self.inner.refuses_datagrams(address).await
    }
}
