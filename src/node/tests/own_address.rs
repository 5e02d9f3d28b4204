//! Which address a node advertises on a host with several, and what it does if no peer reaches it there.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use async_trait::async_trait;

use super::*;
use crate::key::Key;
use crate::mutex::Mutex;
use crate::net::{Datagrams, Listener, Network, Stream};
use crate::node::shared::routes::Routes;
use crate::store::proxy::Proxy;
use crate::store::{MemoryStore, StoreError};

/// Longer than `alone_after`.
const LONG: Duration = Duration::from_secs(20);

/// A host on the network 198.0.0.0/8. Its default route and a Docker bridge lead to no other host.
#[derive(Clone, Debug)]
struct Host {
    number: u8,
    /// Another host, which this one reaches over a VPN.
    vpn_peer: Option<IpAddr>,
    /// The addresses of the seeds' name.
    seeds: Arc<Mutex<Vec<SocketAddr>>>,
    /// The addresses that it has dialled in vain. A starting node asks each seed once for its release.
    dialled: Arc<Mutex<BTreeSet<SocketAddr>>>,
}

fn is_shared(address: SocketAddr) -> bool {
    matches!(address.ip(), IpAddr::V4(ip) if ip.octets()[0] == 198)
}

impl Host {
    fn new(number: u8) -> Self {
        Self { number, vpn_peer: None, seeds: Arc::default(), dialled: Arc::default() }
    }

    fn shared_ip(&self) -> IpAddr {
        [198, 51, 100, self.number].into()
    }

    fn default_ip(&self) -> IpAddr {
        [192, 0, 2, self.number].into()
    }

    /// The address at which other hosts do reach the node.
    fn address_of(&self, node: &Node) -> SocketAddr {
        SocketAddr::new(self.shared_ip(), node.address().port())
    }

    fn node(&self) -> NodeBuilder {
        log();
        let seeds = Seeds::Dns("shop:7946".into());
        let node = builder(&format!("n{}", self.number), seeds, Arc::default());
        let mut node = node.network(Arc::new(self.clone())).listen("0.0.0.0:0");
        node.0.routes = Some(Arc::new(self.clone()));
        node.key(Key::new([1; 32]))
    }
}

impl Routes for Host {
    fn source_towards(&self, peer: SocketAddr) -> Option<IpAddr> {
        Some(match peer {
            _ if peer.ip().is_loopback() => Ipv4Addr::LOCALHOST.into(),
            _ if Some(peer.ip()) == self.vpn_peer => [100, 64, 0, self.number].into(),
            _ if is_shared(peer) => self.shared_ip(),
            _ => self.default_ip(),
        })
    }

    fn addresses(&self) -> Vec<IpAddr> {
        let others = [[127, 0, 0, 1], [172, 17, 0, 1]].map(IpAddr::from);
        [[self.default_ip(), self.shared_ip()], others].concat()
    }
}

#[async_trait]
impl Network for Host {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        let socket = MemoryNetwork.bind((self.shared_ip(), address.port()).into()).await?;
        Ok(Arc::new(Socket { socket, is_on_loopback: address.ip().is_loopback() }))
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        MemoryNetwork.listen(address).await
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        if !is_shared(address) {
            let is_first = self.dialled.lock().insert(address);
            assert!(is_first, "{address} was dialled again, although nothing answers there");
            return Err(io::ErrorKind::HostUnreachable.into());
        }
        MemoryNetwork::connect_from(self.shared_ip(), address)
    }

    async fn resolve(&self, _: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(self.seeds.lock().clone())
    }

    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool> {
        MemoryNetwork.refuses_datagrams(address).await
    }
}

#[derive(Debug)]
struct Socket {
    socket: Arc<dyn Datagrams>,
    is_on_loopback: bool,
}

#[async_trait]
impl Datagrams for Socket {
    async fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        match is_shared(to) && !self.is_on_loopback {
            true => self.socket.send_to(bytes, to).await,
            false => Ok(()),
        }
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.socket.recv_from(buffer).await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}

/// A store that lists every session that has announced itself.
#[derive(Clone, Debug, Default)]
struct Listing {
    store: MemoryStore,
    sessions: Arc<Mutex<BTreeMap<String, SocketAddr>>>,
}

#[async_trait]
impl Proxy for Listing {
    fn inner(&self) -> &MemoryStore {
        &self.store
    }

    async fn on_announce(
        &self,
        session: &str,
        address: SocketAddr,
    ) -> Result<Vec<Option<SocketAddr>>, StoreError> {
        let mut sessions = self.sessions.lock();
        sessions.insert(session.to_owned(), address);
        Ok(sessions.iter().filter(|(it, _)| *it != session).map(|(_, at)| Some(*at)).collect())
    }
}

async fn until_all_are_reached(hosts: &[Host], nodes: &[Node]) {
    for (host, node) in hosts.iter().zip(nodes) {
        let address = host.address_of(node);
        let knows = |other: &Node| {
            other.session() == node.session()
                || other.peers().iter().any(|it| it.linked && it.address == Some(address))
        };
        until("its peers reach it", || node.is_ready() && nodes.iter().all(knows)).await;
        assert_eq!((node.address(), node.status().await.unwrap().address), (address, address));
    }
}

async fn trouble(node: &Node) -> String {
    let mut troubles = node.overview().await.unwrap().troubles.into_iter();
    let is_it = |it: &crate::inspect::Trouble| {
        it.node.as_ref() == Some(&node.session().node) && it.why.reason == "unreachable_address"
    };
    troubles.find(is_it).expect("it says why").why.text
}

#[tokio::test(start_paused = true)]
async fn the_hosts_own_name_among_the_seeds_does_not_make_it_advertise_loopback() {
    for own in ["127.0.1.1:9", "192.0.2.1:9"] {
        let host = Host::new(1);
        *host.seeds.lock() = vec![own.parse().unwrap(), "198.51.100.2:9".parse().unwrap()];
        assert_eq!(host.node().start().await.unwrap().address().ip(), host.shared_ip());
    }
}

#[tokio::test(start_paused = true)]
async fn a_first_node_that_lists_only_itself_leaves_loopback_for_its_first_peer() {
    let hosts = [1, 2].map(Host::new);
    *hosts[0].seeds.lock() = vec!["127.0.1.1:9".parse().unwrap()];
    let first = hosts[0].node().wait_for_cluster(false).start().await.unwrap();
    first.wait_ready().await.unwrap();
    first.run::<Count>("early", CountTo { end: 1, pause_ms: 100 }).await.unwrap();
    assert!(first.address().ip().is_loopback());
    *hosts[1].seeds.lock() = vec![hosts[0].address_of(&first)];
    let nodes = [first, hosts[1].node().start().await.unwrap()];
    until_all_are_reached(&hosts, &nodes).await;
    until("its task is known", || nodes[1].whereis("early").is_some()).await;
}

/// The second and third node learn of each other only through the first.
#[tokio::test(start_paused = true)]
async fn nodes_whose_seed_resolves_late_leave_the_address_of_the_default_route() {
    let (hosts, mut nodes) = ([1, 2, 3].map(Host::new), Vec::new());
    for host in &hosts {
        nodes.push(host.node().start().await.unwrap());
    }
    assert_eq!(nodes[0].address().ip(), hosts[0].default_ip());
    hosts.iter().for_each(|host| *host.seeds.lock() = vec![hosts[0].address_of(&nodes[0])]);
    until_all_are_reached(&hosts, &nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_in_a_vpn_does_not_keep_two_nodes_from_linking_in_their_own_network() {
    let far = Host::new(3);
    let hosts = [1, 2].map(|number| Host { vpn_peer: Some(far.shared_ip()), ..Host::new(number) });
    let seed = far.node().listen(SocketAddr::new(far.shared_ip(), 0)).start().await.unwrap();
    let mut nodes = Vec::new();
    for host in &hosts {
        *host.seeds.lock() = vec![seed.address()];
        nodes.push(host.node().start().await.unwrap());
    }
    *hosts[1].seeds.lock() = vec![hosts[0].address_of(&nodes[0])];
    let links = |node: &Node| node.peers().iter().filter(|it| it.linked).count();
    until("all are linked", || nodes.iter().all(|it| it.is_ready() && links(it) == 2)).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_meet_through_the_store_although_each_first_announces_a_wrong_address() {
    for waits in [true, false] {
        let (hosts, store, mut nodes) = ([1, 2, 3].map(Host::new), Listing::default(), Vec::new());
        for host in &hosts {
            let node = host.node().store(store.clone()).seeds(Seeds::Store);
            let node = node.wait_for_cluster(waits).start().await.unwrap();
            timeout(LONG * 10, node.wait_ready()).await.unwrap().unwrap();
            assert_eq!(node.peers().len(), nodes.len(), "it is not ready before it has met them");
            nodes.push(node);
            sleep(LONG * 3).await;
        }
        until_all_are_reached(&hosts, &nodes).await;
        assert!(store.sessions.lock().values().copied().all(is_shared));
        for node in nodes {
            node.close().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_is_not_ready_while_the_store_lists_another_at_its_address() {
    let (store, address) = (Listing::default(), "172.17.0.2:7946");
    store.sessions.lock().insert("other".into(), address.parse().unwrap());
    let node = Host::new(1).node().store(store.clone()).seeds(Seeds::Store).advertise(address);
    let node = node.start().await.unwrap();
    sleep(LONG).await;
    assert!(!node.is_ready());
    assert!(trouble(&node).await.contains("the store lists another node at that address"));
    store.sessions.lock().remove("other");
    until("the other was only its predecessor", || node.is_ready()).await;
}

#[tokio::test(start_paused = true)]
async fn of_two_nodes_that_advertise_wrong_addresses_the_later_stays_unready() {
    for wrong in ["127.0.1.1:0", "172.17.0.2:0"] {
        let hosts = [1, 2].map(Host::new);
        let first = hosts[0].node().wait_for_cluster(false).advertise(wrong).start().await.unwrap();
        first.wait_ready().await.unwrap();
        *hosts[1].seeds.lock() = vec![hosts[0].address_of(&first)];
        let second = hosts[1].node().advertise(wrong).start().await.unwrap();
        sleep(LONG).await;
        assert!(!second.is_ready());
        let text = trouble(&second).await;
        assert!(text.contains(&format!("not ready: it advertises {}", second.address())), "{text}");
        assert!(!trouble(&first).await.contains("not ready"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_wrong_address_still_joins_peers_that_it_can_dial() {
    let hosts = [1, 2].map(Host::new);
    let first = hosts[0].node().start().await.unwrap();
    *hosts[1].seeds.lock() = vec![hosts[0].address_of(&first)];
    let second = hosts[1].node().advertise("127.0.0.1:0").start().await.unwrap();
    until("it has joined", || second.is_ready() && second.peers().iter().any(|it| it.linked)).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_on_loopback_does_not_start_alone_beside_seeds_on_other_hosts() {
    let host = Host::new(1);
    *host.seeds.lock() = vec!["198.51.100.2:9".parse().unwrap()];
    let node = host.node().listen("127.0.1.1:0").start().await.unwrap();
    sleep(LONG).await;
    assert!(!node.is_ready());
    assert!(trouble(&node).await.contains("its seed 198.51.100.2:9 is on another host"));
}
