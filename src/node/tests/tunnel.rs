//! A network that lets short datagrams pass and loses long ones.

use super::fencing::Cable;
use super::*;
use crate::net::NetworkLimits;

/// A node with more to tell than fits through the tunnel at once, and one that joins it.
async fn two(limits: NetworkLimits) -> (Node, Node) {
    log();
    let node = |id, seeds| {
        let tunnel = Arc::new(Cable { longest: Some(700), ..Cable::default() });
        builder(id, seeds, Arc::default()).network(tunnel).network_limits(limits.clone()).start()
    };
    let first = node("a", Seeds::None).await.unwrap();
    timeout(SOON, first.wait_ready()).await.unwrap().unwrap();
    for number in 0..50 {
        first.run::<Asked>(format!("job/{number}"), ()).await.unwrap();
    }
    let second = node("b", first.address().into()).await.unwrap();
    (first, second)
}

#[tokio::test(start_paused = true)]
async fn a_joiner_that_gets_only_short_datagrams_names_the_setting() {
    let (first, second) = two(NetworkLimits::default()).await;
    let names_it = async |event| format!("{event:?}").contains("NetworkLimits::max_datagram");
    assert!(timeout(SOON * 4, second.events().any(names_it)).await.unwrap());
    tokio::join!(first.close(), second.close());
}

#[tokio::test(start_paused = true)]
async fn shorter_datagrams_get_through() {
    let (first, second) =
        two(NetworkLimits { max_datagram: 700, ..NetworkLimits::default() }).await;
    let knows_peer = || second.peers().iter().any(|peer| peer.running == 50);
    until("gossip has brought the record and the load", || knows_peer() && second.is_ready()).await;
    tokio::join!(first.close(), second.close());
}
