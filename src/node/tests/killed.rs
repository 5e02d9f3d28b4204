//! How soon a killed process is known dead, and that a process behind a firewall is not (Rule 5).

use std::io;
use std::sync::Mutex;

use tokio::io::{copy_bidirectional, duplex};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::net::{Datagrams, Listener, Network, NetworkLimits, Stream};
use crate::rules::interface::Gone;

const MS: Duration = Duration::from_millis(1);

/// The network between all nodes of a test. The data on streams is not delayed.
#[derive(Clone, Debug, Default)]
struct Path {
    round_trip: Duration,
    has_icmp: bool,
    /// Once it is cancelled, a firewall resets all connections and refuses new ones.
    firewall: CancellationToken,
    /// Behind the firewall, this percentage of datagrams is lost.
    loss: u64,
    random: Arc<Mutex<u64>>,
}

impl Path {
    fn new(round_trip_ms: u32, has_icmp: bool) -> Self {
        Self { round_trip: MS * round_trip_ms, has_icmp, ..Self::default() }
    }

    fn node(&self, id: &str, seed: Option<&Node>) -> NodeBuilder {
        let node = builder(id, seeds_of(seed), Arc::default());
        node.timing(Timing::default()).network(Arc::new(self.clone()))
    }

    async fn cluster(&self, size: usize, limits: &NetworkLimits) -> Vec<Node> {
        let mut nodes = Vec::new();
        for number in 0..size {
            let node = self.node(&format!("n{number}"), nodes.first());
            nodes.push(ready(node.network_limits(limits.clone())).await);
        }
        let links = |node: &Node| node.peers().iter().filter(|peer| peer.linked).count();
        until("all links stand", || nodes.iter().all(|node| links(node) == size - 1)).await;
        nodes
    }

    fn loses(&self) -> bool {
        let mut random = self.random.lock().unwrap();
        *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        self.firewall.is_cancelled() && (*random >> 33) % 100 < self.loss
    }
}

#[derive(Debug)]
struct Socket(Arc<dyn Datagrams>, Path);

#[async_trait::async_trait]
impl Datagrams for Socket {
    async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        if !self.1.loses() {
            // A datagram in transit must not keep its sender's port open.
            let (socket, bytes) = (Arc::downgrade(&self.0), bytes.to_vec());
            let delay = self.1.round_trip / 2;
            tokio::spawn(async move {
                sleep(delay).await;
                socket.upgrade()?.send_to(&bytes, to).await.ok()
            });
        }
        Ok(())
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.0.recv_from(buffer).await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

#[async_trait::async_trait]
impl Network for Path {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        Ok(Arc::new(Socket(MemoryNetwork.bind(address).await?, self.clone())))
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        MemoryNetwork.listen(address).await
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        // The firewall is nearby, so its refusal says nothing about the round trip.
        if self.firewall.is_cancelled() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        sleep(self.round_trip).await;
        let mut far = MemoryNetwork.connect(address).await?;
        let ((near, mut middle), firewall) = (duplex(64 << 10), self.firewall.clone());
        tokio::spawn(async move {
            firewall.run_until_cancelled(copy_bidirectional(&mut middle, &mut far)).await
        });
        Ok(Box::new(near))
    }

    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool> {
        if !self.has_icmp {
            return std::future::pending().await;
        }
        sleep(self.round_trip).await;
        MemoryNetwork.refuses_datagrams(address).await
    }
}

/// Returns how long it takes from now until the node knows of so many deaths.
async fn deaths(events: &mut Events, count: usize) -> Duration {
    let began = Instant::now();
    let is_death = |event: &NodeEvent| matches!(event, NodeEvent::PeerGone { why: Gone::Dead, .. });
    for _ in 0..count {
        let death = async { while !is_death(&events.next().await.unwrap()) {} };
        timeout(SOON, death).await.expect("the death is noticed");
    }
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_killed_process_is_known_dead_soon_also_far_away_and_without_icmp() {
    for (size, killed, round_trip, has_icmp, within) in [
        (3, 1, 0, true, 50),
        (3, 1, 120, true, 300),
        (2, 1, 300, true, 700),
        (3, 1, 0, false, 750),
        (2, 1, 0, false, 750),
        (3, 1, 300, false, 1500),
        (3, 2, 0, false, 750),
        (5, 3, 120, false, 1100),
    ] {
        let path = Path::new(round_trip, has_icmp);
        let mut nodes = path.cluster(size, &NetworkLimits::default()).await;
        let mut events = nodes[0].events();
        for node in nodes.split_off(size - killed) {
            node.close().await;
        }
        let took = deaths(&mut events, killed).await;
        assert!(took < MS * within, "{killed} of {size}, {path:?}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_that_restarts_on_its_port_does_not_hide_the_death() {
    let path = Path::new(120, false);
    let nodes = path.cluster(2, &NetworkLimits::default()).await;
    let (mut events, address) = (nodes[0].events(), nodes[1].address());
    nodes[1].close().await;
    let _next = path.node("n1", Some(&nodes[0])).listen(address).start().await.unwrap();
    let took = deaths(&mut events, 1).await;
    assert!(took < MS * 1200, "{took:?}");
}

/// The kills fall into every stage from the first echo until after the first link.
#[tokio::test(start_paused = true)]
async fn a_peer_that_is_killed_just_after_meeting_is_known_dead() {
    for has_icmp in [true, false] {
        for after in [35, 45, 55, 65, 75, 85, 95, 110, 130, 200, 600] {
            let path = Path::new(20, has_icmp);
            let a = ready(path.node("a", None)).await;
            let b = path.node("b", Some(&a)).start().await.unwrap();
            let mut events = a.events();
            while a.peers().is_empty() {
                sleep(MS).await;
            }
            sleep(MS * (after - 10)).await;
            b.close().await;
            let took = deaths(&mut events, 1).await;
            assert!(took < MS * 1500, "killed after {after} ms, ICMP {has_icmp}: {took:?}");
            a.close().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_firewall_that_rejects_only_tcp_kills_nobody() {
    // The probes must not depend on this budget.
    let limits = NetworkLimits { probes: 10, ..NetworkLimits::default() };
    for (size, round_trip, loss) in
        [(2, 0, 20), (2, 300, 20), (2, 700, 20), (5, 120, 20), (3, 0, 0)]
    {
        let path = Path { loss, ..Path::new(round_trip, false) };
        let nodes = path.cluster(size, &limits).await;
        let mut all: Vec<Events> = nodes.iter().map(Node::events).collect();
        path.firewall.cancel();
        sleep(MS * 6000).await;
        assert!(nodes.iter().flat_map(|node| node.peers().to_vec()).all(|peer| !peer.linked));
        for events in &mut all {
            while let Ok(Some(event)) = timeout(MS, events.next()).await {
                assert!(!matches!(event, NodeEvent::PeerGone { .. }), "{path:?}: {event:?}");
            }
        }
    }
}
