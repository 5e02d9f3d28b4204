//! The first screen names a fault of the network, and only that fault.

use std::collections::BTreeSet;
use std::io;

use super::fencing::Cable;
use super::serving::plug::Plug;
use super::*;
use crate::net::{Datagrams, Listener, Network, Stream};
use crate::nodes::NodeOrder;
use crate::test_support::Tunnel;

/// Longer than the failure timeout and `alone_after` together.
const LONG: Duration = Duration::from_secs(12);

fn behind(id: &str, seeds: Seeds, network: &(impl Network + Clone)) -> NodeBuilder {
    log();
    builder(id, seeds, Arc::default()).network(Arc::new(network.clone()))
}

/// The reasons on a node's first screen, joined by spaces.
async fn reasons(node: &Node) -> String {
    let troubles = node.overview().await.unwrap().troubles;
    let reasons: BTreeSet<String> = troubles.into_iter().map(|it| it.why.reason).collect();
    Vec::from_iter(reasons).join(" ")
}

/// Receives no datagram while it is set.
#[derive(Clone, Debug, Default)]
struct Deaf(Arc<AtomicBool>);

#[derive(Debug)]
struct Socket(Arc<dyn Datagrams>, Deaf);

#[async_trait::async_trait]
impl Datagrams for Socket {
    async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        self.0.send_to(bytes, to).await
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        loop {
            let received = self.0.recv_from(buffer).await;
            if !self.1.0.load(Ordering::Relaxed) {
                return received;
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

#[async_trait::async_trait]
impl Network for Deaf {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        Ok(Arc::new(Socket(MemoryNetwork.bind(address).await?, self.clone())))
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        MemoryNetwork.listen(address).await
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        MemoryNetwork.connect(address).await
    }

    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool> {
        MemoryNetwork.refuses_datagrams(address).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_reaches_its_seed_only_over_tcp_founds_no_cluster() {
    let (b, cable) = (start("b", None).await, Cable::default());
    cable.cut.store(true, Ordering::Relaxed);
    let a = behind("a", b.address().into(), &cable).start().await.unwrap();
    sleep(LONG).await;
    assert!(!a.is_ready());
    assert_eq!(reasons(&a).await, "cluster_not_met udp_blocked");
    let advice = a.overview().await.unwrap().troubles.remove(0).why.advice.unwrap();
    assert!(advice.starts_with(&format!("open port {} for UDP", b.address().port())), "{advice}");

    cable.cut.store(false, Ordering::Relaxed);
    sleep(Duration::from_secs(2)).await;
    assert!(a.is_ready());
    assert_eq!(reasons(&a).await, "");
    tokio::join!(a.close(), b.close());
}

#[tokio::test(start_paused = true)]
async fn of_new_nodes_without_udp_only_one_gets_ready() {
    let (cable, mut seeds, mut nodes) = (Cable::default(), Vec::new(), Vec::new());
    cable.cut.store(true, Ordering::Relaxed);
    for _ in 0..3 {
        let free = MemoryNetwork.listen(([127, 0, 0, 1], 0).into()).await.unwrap();
        seeds.push(free.local_addr().unwrap());
    }
    for (id, address) in ["a", "b", "c"].into_iter().zip(seeds.clone()) {
        let node = behind(id, seeds.clone().into(), &cable).wait_for_cluster(false);
        nodes.push(node.listen(address).start().await.unwrap());
    }
    sleep(LONG * 2).await;
    nodes.sort_by_key(|node| node.session().clone());
    assert_eq!(Vec::from_iter(nodes.iter().map(Node::is_ready)), [true, false, false]);
    assert_eq!(reasons(&nodes[0]).await, "udp_blocked");
    cable.cut.store(false, Ordering::Relaxed);
    until("all are ready", || nodes.iter().all(Node::is_ready)).await;
    for node in nodes {
        node.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_protocol_that_is_blocked_later_is_named() {
    let (a, plug) = (start("a", None).await, Plug::default());
    let b = ready(behind("b", a.address().into(), &plug)).await;
    for (udp, tcp, expected) in [(true, false, "udp_blocked"), (false, true, "unlinked")] {
        plug.set_cut(udp);
        plug.has_no_streams.send_replace(tcp);
        sleep(LONG).await;
        let found = reasons(&a).await;
        assert_eq!(found.trim_start_matches("silent "), expected);
        plug.set_cut(false);
        sleep(Duration::from_secs(4)).await;
        assert_eq!(reasons(&a).await, "", "after {expected}");
    }
    tokio::join!(a.close(), b.close());
}

#[tokio::test(start_paused = true)]
async fn datagrams_that_pass_in_one_direction_are_named() {
    let (a, deaf) = (start("a", None).await, Deaf::default());
    let b = ready(behind("b", a.address().into(), &deaf)).await;
    deaf.0.store(true, Ordering::Relaxed);
    sleep(LONG).await;
    let troubles = a.overview().await.unwrap().troubles;
    let trouble = troubles.iter().find(|it| it.why.reason == "one_direction").expect("it is named");
    let advice = format!("let UDP pass from this node to {}", b.address());
    assert_eq!(trouble.node.as_ref(), Some(&a.session().node));
    assert_eq!(trouble.why.advice, Some(advice));
    tokio::join!(a.close(), b.close());
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_loses_large_packets_works_and_says_so() {
    let tunnel = Tunnel::new(Cable { longest: Some(700), ..Cable::default() }, [700; 2]);
    let a = ready(behind("a", Seeds::None, &tunnel)).await;
    for number in 0..20 {
        a.run::<Asked>(format!("job/{number}"), ()).await.unwrap();
    }
    let b = ready(behind("b", a.address().into(), &tunnel)).await;
    until("gossip brings the claims", || b.whereis("job/19").is_some()).await;
    sleep(LONG).await;
    assert_eq!(reasons(&a).await, "small_packets_only");
    assert_eq!(timeout(SOON, a.drain()).await.unwrap().moved, 20);
    tokio::join!(a.close(), b.close());
}

#[tokio::test(start_paused = true)]
async fn a_partition_is_reported_after_its_peers_are_forgotten_until_they_are_dismissed() {
    let (a, plug) = (start("a", None).await, Plug::default());
    let b = start("b", Some(&a)).await;
    let c = ready(behind("c", a.address().into(), &plug)).await;
    let (left, killed) = (start("left", Some(&a)).await, start("killed", Some(&a)).await);
    sleep(Duration::from_secs(1)).await;
    left.leave().await.unwrap();
    killed.close().await;
    for _ in 0..6 {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(reasons(&a).await, "", "a goodbye or a crash is no fault of the network");
    }
    plug.set_cut(true);
    sleep(timing().dead_node_grace + Duration::from_secs(18)).await;
    assert_eq!(reasons(&b).await, "lost_peers");
    let why = b.overview().await.unwrap().troubles.remove(0).why;
    assert!(why.text.starts_with("has had no sign of c for"), "{}", why.text);
    assert_eq!(why.command.as_deref(), Some("handover stop-waiting c"));

    a.order("killed", NodeOrder::StopWaiting).await.unwrap_err();
    a.order("c", NodeOrder::StopWaiting).await.unwrap();
    assert_eq!(reasons(&b).await, "");
    tokio::join!(a.close(), b.close(), c.close());
}
