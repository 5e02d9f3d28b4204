//! Names that stand for the first nodes of a cluster.

use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;

use super::*;
use crate::net::{Datagrams, Listener, Network, Stream};
use crate::rules::mode::Mode;

/// The network in memory, with a name service of its own.
#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    addresses: Arc<Mutex<Vec<SocketAddr>>>,
}

impl Names {
    pub(super) fn add(&self, address: SocketAddr) {
        self.addresses.lock().unwrap().push(address);
    }

    pub(super) fn stand_for(&self, addresses: &[SocketAddr]) {
        *self.addresses.lock().unwrap() = addresses.to_vec();
    }
}

#[async_trait::async_trait]
impl Network for Names {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        MemoryNetwork.bind(address).await
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        MemoryNetwork.listen(address).await
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        // The network in memory looks only at ports. Here, no node listens on this address.
        if address.ip() == std::net::Ipv4Addr::new(127, 0, 1, 1) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        MemoryNetwork.connect(address).await
    }

    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if name == "hangs:7946" {
            return std::future::pending().await;
        }
        if name == "gone:7946" {
            return Err(io::Error::other("no such name"));
        }
        assert_eq!(name, "shop-headless:7946");
        match self.addresses.lock().unwrap().as_slice() {
            [] => Err(io::Error::other("no address is associated with the name")),
            addresses => Ok(addresses.to_vec()),
        }
    }

    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool> {
        MemoryNetwork.refuses_datagrams(address).await
    }
}

fn named(id: &str, names: &Names) -> NodeBuilder {
    // As people list several.
    let seeds = Seeds::Dns("gone:7946, shop-headless:7946,".into());
    let may_end = Arc::new(AtomicBool::new(true));
    builder(id, seeds, may_end).network(Arc::new(names.clone()))
}

/// Without `wait_for_cluster`, and not before `alone_after`: others may have been there first.
async fn assert_comes_up_alone(node: &Node, begun: Instant) {
    timeout(SOON, node.wait_ready()).await.unwrap().unwrap();
    let after = begun.elapsed();
    assert!(after >= timing().alone_after, "it is up after {after:?}");
    let task = node.run::<Count>("job", CountTo { end: 3, pause_ms: 5 }).await.unwrap();
    assert_eq!(timeout(SOON, task.output()).await.unwrap().unwrap().at, 3);
}

#[tokio::test(start_paused = true)]
async fn the_first_node_of_a_name_that_stands_for_nothing_comes_up_alone_and_is_joined() {
    log();
    let names = Names::default();
    let begun = Instant::now();
    let first = named("a", &names).wait_for_cluster(false).start().await.unwrap();
    let mut events = first.events();
    let told = async {
        while let Some(event) = events.next().await {
            if let NodeEvent::SeedsUnreachable { tried } = event {
                return tried;
            }
        }
        panic!("the node ended");
    };
    let tried = timeout(SOON, told).await.unwrap();
    assert!(tried.contains("shop-headless:7946"), "{tried}");
    assert_comes_up_alone(&first, begun).await;

    // The name stands for it by now; whoever comes next joins at once.
    names.stand_for(&[first.address()]);
    let begun = Instant::now();
    let second = named("b", &names).start().await.unwrap();
    timeout(SOON, second.wait_ready()).await.unwrap().unwrap();
    assert!(begun.elapsed() < timing().alone_after, "{:?}", begun.elapsed());
    until("it knows the task", || second.whereis("job").is_some()).await;
    first.leave().await.unwrap();
    second.leave().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_first_node_of_a_name_that_stands_for_it_alone_comes_up_alone() {
    log();
    let names = Names::default();
    let address = {
        let before = named("a", &names).start().await.unwrap();
        let address = before.address();
        before.close().await;
        address
    };
    names.stand_for(&[address]);
    let begun = Instant::now();
    let first = named("a", &names).wait_for_cluster(false).listen(address).start().await.unwrap();
    assert_comes_up_alone(&first, begun).await;
    first.leave().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_name_that_stands_for_somebody_only_after_the_start_is_resolved_again() {
    log();
    let names = Names::default();
    let there = start("a", None).await;
    let begun = Instant::now();
    let late = named("b", &names).start().await.unwrap();
    names.stand_for(&[there.address()]);
    timeout(SOON, late.wait_ready()).await.unwrap().unwrap();
    assert!(begun.elapsed() < timing().alone_after, "{:?}", begun.elapsed());
    until("they know each other", || there.peers().iter().any(|peer| peer.linked)).await;
    there.leave().await.unwrap();
    late.leave().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_name_server_that_hangs_does_not_hold_the_other_seeds_up() {
    let (names, there) = (Names::default(), ["127.0.0.1:9".parse().unwrap()]);
    names.stand_for(&there);
    let seeds = Seeds::Dns("hangs:7946, gone:7946, shop-headless:7946".into());
    let found = timeout(Duration::from_secs(2), seeds.resolve(&names)).await;
    assert_eq!(found.unwrap().unwrap(), there);
}

/// Where nobody is known yet, the address that others reach is the one the default route has.
#[tokio::test(start_paused = true)]
async fn a_first_node_that_listens_everywhere_needs_a_route_out_or_an_address_to_advertise() {
    let names = Names::default();
    let everywhere = || {
        named("a", &names)
            .listen("0.0.0.0:0")
            .key(crate::key::Key::from_secret("a secret of the tests").unwrap())
    };
    match everywhere().start().await {
        Ok(node) => {
            assert!(!node.address().ip().is_unspecified() && node.address().port() != 0);
            node.close().await;
        }
        Err(error) => {
            assert!(matches!(error, StartError::NoAdvertisedAddress(_)), "{error}");
            assert!(error.to_string().contains("advertise"), "{error}");
        }
    }
    let told = everywhere().advertise("127.0.0.1:0").start().await.unwrap();
    assert_eq!(told.address().ip(), std::net::Ipv4Addr::LOCALHOST);
    told.close().await;
}

#[tokio::test(start_paused = true)]
async fn who_listens_on_ipv4_advertises_no_address_of_ipv6() {
    let names = Names::default();
    names.stand_for(&["[::1]:9".parse().unwrap(), "127.0.0.1:9".parse().unwrap()]);
    let node = named("a", &names)
        .listen("0.0.0.0:0")
        .key(crate::key::Key::from_secret("a secret of the tests").unwrap())
        .start()
        .await
        .unwrap();
    assert_eq!(node.address().ip(), std::net::Ipv4Addr::LOCALHOST);
    node.close().await;
}

/// As a StatefulSet creates its pods: each once the one before it is ready, by the probe that the manifest names.
#[tokio::test(start_paused = true)]
async fn voters_that_are_started_one_after_another_all_come_up() {
    log();
    let names = Names::default();
    let (mut nodes, mut addresses) = (Vec::<Node>::new(), Vec::new());
    for id in ["a", "b", "c"] {
        let node = named(id, &names).mode(Mode::Quorum).voters(["a", "b", "c"]);
        let node = node.timing(voters()).start().await.unwrap();
        assert!(!node.may_next_start(), "{id}: nobody knows yet who else is there");
        addresses.push(node.address());
        names.stand_for(&addresses);
        until("the next may start", || node.may_next_start()).await;
        assert_eq!(node.is_ready(), id != "a", "{id}: there is no majority without a second one");
        nodes.push(node);
    }
    for node in &nodes {
        timeout(SOON, node.wait_ready()).await.unwrap().unwrap();
    }
    // One that is replaced finds the others, and is no reason to go on before it is ready.
    let last = nodes.pop().unwrap();
    last.leave().await.unwrap();
    let begun = Instant::now();
    let again = named("c", &names).mode(Mode::Quorum).voters(["a", "b", "c"]);
    let again = again.timing(voters()).start().await.unwrap();
    until("it is ready, or says so", || again.may_next_start()).await;
    assert!(again.is_ready());
    // With `podManagementPolicy: Parallel` nothing but the probe keeps the next voter from restarting.
    assert!(begun.elapsed() >= voters().silence_floor, "it gives no votes yet");
    for node in nodes.into_iter().chain([again]) {
        node.close().await;
    }
}

fn voters() -> Timing {
    let mut timing = timing();
    timing.silence_floor = Duration::from_secs(3);
    timing.fence_after = Duration::from_secs(1);
    timing.stop_grace = Duration::from_millis(500);
    timing
}
