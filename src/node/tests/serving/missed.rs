//! A node that is cut off while a room wakes and falls asleep.

use std::io;
use std::net::SocketAddr;

use tokio::io::{copy_bidirectional, duplex};
use tokio::sync::watch;

use super::*;
use crate::net::{Datagrams, Listener, Network, Stream};
use crate::node::tests::fencing::Cable;

/// A node's network, whose datagrams and streams can be cut separately.
#[derive(Clone, Debug, Default)]
struct Plug {
    datagrams: Cable,
    has_no_streams: watch::Sender<bool>,
}

impl Plug {
    fn wrap(&self, mut stream: Box<dyn Stream>) -> Box<dyn Stream> {
        let ((near, mut far), mut is_cut) = (duplex(64 << 10), self.has_no_streams.subscribe());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = is_cut.wait_for(|is_cut| *is_cut) => {}
                _ = copy_bidirectional(&mut stream, &mut far) => {}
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

#[tokio::test(start_paused = true)]
async fn a_node_that_has_missed_a_sleep_gets_the_later_events_and_drops_the_claim() {
    let (hotel, plug) = (Hotel::new(true).await, Plug::default());
    let node = Hotel::node("cut-off", Some(&hotel.web), hotel.store.as_ref());
    let node = ready(node.network(Arc::new(plug.clone()))).await;
    let mut events = node.get::<Room>("room").subscribe().saved_only().await.unwrap();
    let room = hotel.open(false).await;
    sleep(IDLE * 2).await;

    // The claim of this wake arrives only over a link.
    plug.datagrams.cut.store(true, Ordering::Relaxed);
    write(&room, Ask::Write(1)).await;
    assert_eq!(take(&mut events, 1).await.0, [1]);
    let first_host = room.entry().unwrap().session;
    plug.has_no_streams.send_replace(true);
    sleep(IDLE * 2).await;
    let first_host = hotel.hosts.iter().find(|host| *host.session() == first_host);
    first_host.unwrap().cordon().await.unwrap();
    write(&room, Ask::Write(2)).await;
    sleep(IDLE * 2).await;

    plug.datagrams.cut.store(false, Ordering::Relaxed);
    plug.has_no_streams.send_replace(false);
    assert_eq!(take(&mut events, 1).await.0, [2]);
    sleep(Duration::from_secs(15)).await;
    assert_ne!(node.get::<Room>("room").state(), Some(TaskState::Running));
}
