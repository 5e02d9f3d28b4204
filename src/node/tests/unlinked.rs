//! Datagrams pass where streams do not: a firewall that knows of UDP alone, an address that is wrong.

use std::io;
use std::net::SocketAddr;

use super::*;
use crate::errors::MailError;
use crate::net::{Datagrams, Listener, Network, Stream};

/// No stream is opened before it is told to let them pass.
#[derive(Clone, Debug, Default)]
struct Firewall {
    open: Arc<AtomicBool>,
    /// These it always lets pass.
    to: Vec<SocketAddr>,
}

#[async_trait::async_trait]
impl Network for Firewall {
    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        MemoryNetwork.bind(address).await
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        MemoryNetwork.listen(address).await
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        if !self.open.load(Ordering::Relaxed) && !self.to.contains(&address) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        MemoryNetwork.connect(address).await
    }

    async fn refuses_datagrams(&self, address: SocketAddr) -> Option<bool> {
        MemoryNetwork.refuses_datagrams(address).await
    }
}

async fn told_unlinked(events: &mut Events) -> (SessionId, SocketAddr) {
    let told = async {
        loop {
            if let NodeEvent::Unlinked { peer, address } = events.next().await.expect("it goes on")
            {
                return (peer, address);
            }
        }
    };
    timeout(SOON, told).await.expect("it is told")
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_datagrams_reach_and_streams_do_not_is_told_of_on_both_sides() {
    log();
    let firewall = Firewall::default();
    let behind = |id: &str, seeds: Seeds| {
        let mut quick = timing();
        quick.silence_floor = Duration::from_secs(1);
        builder(id, seeds, Arc::default()).timing(quick).network(Arc::new(firewall.clone()))
    };
    let a = behind("a", Seeds::None).start().await.unwrap();
    let mut by_a = a.events();
    let b = behind("b", a.address().into()).start().await.unwrap();
    let mut by_b = b.events();
    assert_eq!(told_unlinked(&mut by_a).await, (b.session().clone(), b.address()));
    assert_eq!(told_unlinked(&mut by_b).await, (a.session().clone(), a.address()));
    assert!(a.peers().iter().all(|peer| !peer.linked));

    firewall.open.store(true, Ordering::Relaxed);
    until("a link stands", || a.peers().iter().any(|peer| peer.linked)).await;
    a.close().await;
    b.close().await;
}

/// What it says of itself leads nowhere, and it finds nobody either.
#[tokio::test(start_paused = true)]
async fn a_wrong_address_is_told_of_by_those_who_cannot_reach_it() {
    log();
    let quick = || {
        let mut timing = timing();
        timing.silence_floor = Duration::from_secs(1);
        timing
    };
    // A port that nobody answers at.
    let nobody = MemoryNetwork.bind(([127, 0, 0, 1], 0).into()).await.unwrap();
    let wrong = nobody.local_addr().unwrap();
    let firewall = Firewall::default();
    let a = builder("a", Seeds::None, Arc::default()).timing(quick()).start().await.unwrap();
    let mut by_a = a.events();
    let b = builder("b", a.address().into(), Arc::default()).timing(quick()).advertise(wrong);
    let b = b.network(Arc::new(firewall)).start().await.unwrap();
    assert_eq!(told_unlinked(&mut by_a).await, (b.session().clone(), wrong));
    a.close().await;
    b.close().await;
}

/// Nobody acknowledges what no stream brings: it waits a second for that, and says so.
#[tokio::test(start_paused = true)]
async fn whoever_leaves_learns_that_a_peer_has_not_acknowledged_the_goodbye() {
    log();
    let firewall = Arc::new(Firewall::default());
    let a = builder("a", Seeds::None, Arc::default()).network(firewall.clone());
    let a = a.start().await.unwrap();
    timeout(SOON, a.wait_ready()).await.unwrap().unwrap();
    let b = builder("b", a.address().into(), Arc::default()).network(firewall);
    let b = b.start().await.unwrap();
    until("it is known", || a.peers().iter().any(|peer| peer.session == *b.session())).await;
    timeout(SOON, a.drain()).await.unwrap();
    let begun = Instant::now();
    let error = timeout(SOON, a.leave()).await.unwrap().unwrap_err();
    assert_eq!(error, LeaveError::Unheard { heard: 0, told: 1 });
    assert!(error.to_string().starts_with("only 0 of 1 peers acknowledged"), "{error}");
    assert!(begun.elapsed() >= Duration::from_secs(1), "{:?}", begun.elapsed());
    assert_eq!(a.status().await.unwrap_err(), NodeClosed, "it has left all the same");
    assert_eq!(timeout(SOON, a.leave()).await.unwrap().unwrap_err(), error, "whoever asks again");
    b.close().await;
}

/// Streams join both to a third node, and one of them to a fourth.
#[tokio::test(start_paused = true)]
async fn two_that_no_link_joins_call_each_other_and_wait_for_no_name() {
    log();
    let behind = async |id: &str, seeds: Seeds, to: &[&Node]| {
        let to = to.iter().map(|node| node.address()).collect();
        let firewall = Firewall { to, ..Firewall::default() };
        let node = builder(id, seeds, Arc::default()).network(Arc::new(firewall));
        node.start().await.unwrap()
    };
    let bridge = start("bridge", None).await;
    let seed = || Seeds::from(bridge.address());
    let dead_end = behind("dead-end", seed(), &[&bridge]).await;
    let a = behind("a", seed(), &[&bridge, &dead_end]).await;
    let b = behind("b", seed(), &[&bridge]).await;
    for node in [&dead_end, &a, &b] {
        timeout(SOON, node.wait_ready()).await.unwrap().unwrap();
    }
    let links = |node: &Node| node.peers().iter().filter(|peer| peer.linked).count();
    until("all links stand", || [&bridge, &dead_end, &a, &b].map(links) == [3, 2, 2, 1]).await;

    let mut sum = 0u64;
    let add = move |by: u64| {
        sum += by;
        std::future::ready(sum)
    };
    let _adder = b.names().process("adder", &(), add).await.unwrap();
    until("a knows of it", || a.names().lookup("adder").is_some()).await;
    let first = async {
        loop {
            match a.names().call::<u64, u64>("adder", 1).await {
                // It has not heard yet who has a link there.
                Err(MailError::Unreachable { .. }) => sleep(Duration::from_millis(10)).await,
                answer => return answer,
            }
        }
    };
    assert_eq!(timeout(SOON, first).await.unwrap().unwrap(), 1, "once");
    // More than wait for a place.
    for _ in 0..1_000 {
        a.names().cast("adder", 1u64).await.unwrap();
    }
    assert_eq!(a.names().call::<u64, u64>("adder", 1).await.unwrap(), 1_002, "all, in order");

    let begun = Instant::now();
    for number in 0..3 {
        let _name = a.names().register(format!("name/{number}"), &()).await.unwrap();
    }
    let taken = begun.elapsed();
    assert!(taken < timing().convergence() * 2, "{taken:?}: each waited for its turn to end");
    for node in [a, b, dead_end, bridge] {
        node.close().await;
    }
}
