//! Clusters of dozens of nodes in one process, with the timing of users. They take minutes, and optimised code:
//!
//! ```text
//! cargo test --release --lib tests::large -- --ignored --nocapture --test-threads 1
//! ```

use std::collections::VecDeque;

use futures_util::future::join_all;

use super::fencing::Cable;
use super::*;

/// A node, and how long it took to be ready.
async fn ready(number: usize, seeds: Vec<SocketAddr>, network: &Cable) -> (Node, Duration) {
    let node = Node::builder(cluster_name()).node_id(format!("pod-{number}")).revision("r1");
    let node = node.seeds(Seeds::Addresses(seeds)).network(Arc::new(network.clone()));
    let node = node.start().await.unwrap();
    let begun = Instant::now();
    let ready = timeout(Duration::from_secs(60), node.wait_ready()).await;
    ready.unwrap_or_else(|_| panic!("pod-{number} is not ready")).unwrap();
    (node, begun.elapsed())
}

fn knows(node: &Node, others: usize) -> bool {
    node.peers().iter().filter(|peer| peer.gone.is_none()).count() == others
}

/// Gossip has room for some 500 processes, the dead of the last minutes among them. All share the cores of one machine: with
/// a hundred nodes, each that is replaced takes three seconds of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes ten minutes: .ci/long many-nodes"]
async fn forty_nodes_are_all_replaced_ten_times() {
    const NODES: usize = 40;
    const AT_ONCE: usize = 8;
    let network = Cable::real();
    let mut nodes = VecDeque::from([ready(0, Vec::new(), &network).await.0]);
    let (mut begun, mut longest, mut replaced) = (Instant::now(), Duration::ZERO, 0);
    let mut next = 1;
    while replaced < NODES * 10 {
        if nodes.len() < NODES {
            (begun, longest) = (Instant::now(), Duration::ZERO);
        }
        let seeds: Vec<SocketAddr> = nodes.iter().rev().take(3).map(Node::address).collect();
        let new = (next..next + AT_ONCE).map(|number| ready(number, seeds.clone(), &network));
        for (new, took) in join_all(new).await {
            nodes.push_back(new);
            longest = longest.max(took);
        }
        next += AT_ONCE;
        let surplus = nodes.len().saturating_sub(NODES);
        replaced += surplus;
        join_all(nodes.drain(..surplus).map(async |old| drop(old.leave().await))).await;
    }
    println!("{replaced} nodes replaced in {:?}, each ready within {longest:?}", begun.elapsed());
    // One that joins hears of others that have just left, and waits for them as long as for silent ones.
    assert!(longest < Duration::from_secs(20), "{longest:?}");
    until("all are known", || nodes.iter().all(|node| knows(node, NODES - 1))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes two minutes: .ci/long many-nodes"]
async fn an_idle_node_sends_no_more_than_grows_with_the_cluster() {
    for nodes in [10, 30, 60] {
        let network = Cable::real();
        let mut all = vec![ready(0, Vec::new(), &network).await.0];
        let seeds = vec![all[0].address()];
        let others = (1..nodes).map(|number| ready(number, seeds.clone(), &network));
        all.extend(join_all(others).await.into_iter().map(|(node, _)| node));
        until("all are known", || all.iter().all(|node| knows(node, nodes - 1))).await;
        sleep(Duration::from_secs(10)).await;
        let before = network.sent.load(Ordering::Relaxed);
        sleep(Duration::from_secs(20)).await;
        let each = (network.sent.load(Ordering::Relaxed) - before) / 20 / nodes as u64;
        println!("{nodes} idle nodes: {:.1} KiB/s from each", each as f64 / 1024.0);
        assert!(each <= nodes as u64 * 1536, "{each} bytes a second from each of {nodes}");
        join_all(all.iter().map(Node::close)).await;
    }
}
