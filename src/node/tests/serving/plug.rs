//! A node's network, which a test can cut or stall.

use std::io;
use std::net::SocketAddr;

use tokio::io::{copy_bidirectional, duplex};
use tokio::sync::{Notify, watch};

use super::*;
use crate::net::{Datagrams, Listener, Network, Stream};
use crate::node::tests::fencing::Cable;

/// Datagrams and streams can be cut separately.
#[derive(Clone, Debug, Default)]
pub(crate) struct Plug {
    pub(in crate::node::tests) datagrams: Cable,
    pub(crate) has_no_streams: watch::Sender<bool>,
    stall: Arc<Notify>,
}

impl Plug {
    pub(crate) fn set_cut(&self, is_cut: bool) {
        self.datagrams.cut.store(is_cut, Ordering::Relaxed);
        self.has_no_streams.send_replace(is_cut);
    }

    /// The open streams carry nothing more, and neither end notices.
    pub(crate) fn stall_streams(&self) {
        self.stall.notify_waiters();
    }

    fn wrap(&self, mut stream: Box<dyn Stream>) -> Box<dyn Stream> {
        let ((near, mut far), mut is_cut) = (duplex(64 << 10), self.has_no_streams.subscribe());
        let stall = self.stall.clone();
        tokio::spawn(async move {
            let carry = async {
                tokio::select! {
                    biased;
                    () = stall.notified() => std::future::pending().await,
                    _ = copy_bidirectional(&mut stream, &mut far) => {}
                }
            };
            tokio::select! {
                biased;
                _ = is_cut.wait_for(|is_cut| *is_cut) => {}
                () = carry => {}
            }
        });
        Box::new(near)
    }
}

#[derive(Debug)]
struct Port(Box<dyn Listener>, Plug);

#[async_trait::async_trait]
impl Listener for Port {
    async fn accept(&mut self) -> io::Result<(Box<dyn Stream>, SocketAddr)> {
        let (stream, from) = self.0.accept().await?;
        Ok((self.1.wrap(stream), from))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

#[async_trait::async_trait]
impl Network for Plug {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        self.datagrams.bind(address).await
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(Port(self.datagrams.listen(address).await?, self.clone())))
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        Ok(self.wrap(self.datagrams.connect(address).await?))
    }

    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool> {
        self.datagrams.refuses_datagrams(address).await
    }
}
