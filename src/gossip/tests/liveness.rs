//! Who is there, and who may speak.

use metrics::{
    Counter, Gauge, GaugeFn, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};

use super::*;

#[tokio::test(start_paused = true)]
async fn state_and_watermark_reach_a_peer() {
    let a = Node::start(1, &[]).await;
    let b = Node::start(2, &[&a]).await;
    a.gossip.set_header(NodeState::Draining, 2, 17, vec![21, 19, 3]);
    b.until_event("the header arrives", |event| match event {
        GossipEvent::Datagram {
            from,
            state: NodeState::Draining,
            version: 2,
            watermark: 17,
            released,
            ..
        } => *from == a.session && *released == [19, 21],
        _ => false,
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_fenced_node_is_reachable_but_its_heartbeat_stops() {
    let a = Node::start(1, &[]).await;
    let b = Node::start(2, &[&a]).await;
    let c = Node::start(3, &[&a]).await;
    b.until_caught_up(&a).await;
    c.until_caught_up(&a).await;
    a.gossip.set_header(NodeState::Fenced, 2, 0, Vec::new());
    // What was under way, also from b to c, arrives.
    tokio::time::sleep(Duration::from_millis(500)).await;
    b.drain();
    c.drain();
    tokio::time::sleep(Duration::from_millis(1000)).await;
    for node in [&b, &c] {
        assert_eq!(node.count(beats_of(&a.session)), 0, "a heartbeat went out");
        let fenced = node.count(|event| {
            matches!(event, GossipEvent::Datagram { from, state: NodeState::Fenced, .. } if *from == a.session)
        });
        assert!(fenced >= 3, "heard {fenced} times");
    }
    assert!(b.count(beats_of(&c.session)) > 5);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_comes_back_is_reachable_and_gossiped_with_at_once() {
    let took = come_back().await;
    assert!(took < Duration::from_millis(700), "{took:?}");
}

/// How long it took from the end of a cut until the node was heard and had what it had missed.
async fn come_back() -> Duration {
    let slow = |seeds, faults: Faulty| {
        let mut config = config(session(9), seeds, faults.clone());
        // Rounds alone would take seconds.
        config.timing.gossip_interval = Duration::from_millis(400);
        Node::with(config, faults)
    };
    let a = slow(Vec::new(), Faulty::default()).await;
    let b = slow(vec![a.gossip.local_addr()], Faulty::default()).await;
    b.until_caught_up(&a).await;
    a.until_caught_up(&b).await;
    b.faults.cut.store(true, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_millis(1500)).await;
    a.put(&name(1), Some("meanwhile"));
    tokio::time::sleep(Duration::from_millis(500)).await;
    a.drain();
    b.drain();
    let start = TokioClock.boot();
    b.faults.cut.store(false, Ordering::Relaxed);
    a.until_event("b is heard", heard_of(&b.session)).await;
    b.until_record(&a, &name(1), Some("meanwhile")).await;
    TokioClock.boot().since(start)
}

#[tokio::test(start_paused = true)]
async fn silence_is_suspected_and_life_clears_it() {
    let a = Node::start(1, &[]).await;
    let b = Node::start(2, &[&a]).await;
    b.until_caught_up(&a).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    a.faults.cut.store(true, Ordering::Relaxed);
    let suspicion = |of: SessionId, wanted| move |event: &GossipEvent| matches!(event, GossipEvent::Suspicion { of: about, suspected } if *about == of && *suspected == wanted);
    b.until_event("a is suspected", suspicion(a.session.clone(), true)).await;
    a.faults.cut.store(false, Ordering::Relaxed);
    b.until_event("a is cleared", suspicion(a.session.clone(), false)).await;
}

#[tokio::test]
async fn an_address_in_use_is_a_typed_error() {
    let a = Node::start_with(1, &[], Faulty::real()).await;
    let mut config = config(session(2), Vec::new(), Faulty::real());
    config.listen = a.gossip.local_addr();
    let (sender, _receiver) = mpsc::channel(16);
    match Gossip::start(config, sender).await {
        Err(GossipError::AddressInUse { address }) => assert_eq!(address, a.gossip.local_addr()),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_senseless_limit_is_a_typed_error() {
    let mut config = config(session(2), Vec::new(), Faulty::default());
    config.limits.page_bytes = 1 << 20;
    let (sender, _receiver) = mpsc::channel(16);
    let error = Gossip::start(config, sender).await.unwrap_err();
    assert!(matches!(error, GossipError::Limit { what: "page_bytes", .. }));
}

#[tokio::test]
async fn shutdown_frees_the_address_and_ends_the_events() {
    let (sender, mut receiver) = mpsc::channel(16);
    let first = config(session(1), Vec::new(), Faulty::real());
    let gossip = Gossip::start(first, sender).await.unwrap();
    let address = gossip.local_addr();
    gossip.shutdown().await;
    let drained = async { while receiver.recv().await.is_some() {} };
    tokio::time::timeout(TEST_TIMEOUT, drained).await.unwrap();
    assert!(crate::net::SystemNetwork.bind(address).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn the_persisted_address_book_finds_the_others_without_a_seed() {
    let a = Node::start(1, &[]).await;
    let faults = Faulty::default();
    let mut config = config(session(2), Vec::new(), faults.clone());
    config.known = vec![(a.session.clone(), a.gossip.local_addr())];
    let b = Node::with(config, faults).await;
    a.put(&name(1), Some("one"));
    b.until_record(&a, &name(1), Some("one")).await;
    b.gossip.retire(&a.session);
    assert_eq!(b.gossip.address_book(), []);
}

#[tokio::test(start_paused = true)]
async fn an_echo_never_claims_to_be_sent_later_than_it_was() {
    let a = Node::start(1, &[]).await;
    let b = Node::start(2, &[&a]).await;
    b.until_caught_up(&a).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let (mut now, mut echoes) = (TokioClock.boot(), Vec::<Time>::new());
    // Waits for a fresh echo.
    for _ in 0..20 {
        for event in b.drain() {
            if let GossipEvent::Datagram { echoed, .. } = event {
                echoes.extend(echoed);
            }
        }
        now = TokioClock.boot();
        if echoes.last().is_some_and(|sent| now.since(*sent) < Duration::from_millis(300)) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(echoes.len() > 5);
    assert!(echoes.iter().all(|sent| *sent < now));
    assert!(echoes.is_sorted());
    assert!(now.since(*echoes.last().unwrap()) < Duration::from_millis(300));
}

#[tokio::test(start_paused = true)]
async fn an_idle_pair_sends_little() {
    let a = Node::start(1, &[]).await;
    let b = Node::start(2, &[&a]).await;
    b.until_caught_up(&a).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let (before, begun) = (a.faults.sent.load(Ordering::Relaxed), TokioClock.boot());
    tokio::time::sleep(Duration::from_secs(1)).await;
    let sent = a.faults.sent.load(Ordering::Relaxed) - before;
    let sent = f64::from(u32::try_from(sent).unwrap());
    let rate = sent / TokioClock.boot().since(begun).as_secs_f64();
    // 20 rounds a second each; of a handshake's three datagrams a sends one or two.
    assert!((10.0..=100.0).contains(&rate), "{rate} datagrams a second");
}

/// The values that gauges were set to, by their names and labels.
#[derive(Default)]
struct Gauges(Mutex<BTreeMap<String, Arc<Values>>>);

#[derive(Default)]
struct Values(Mutex<Vec<f64>>);

impl GaugeFn for Values {
    fn increment(&self, _: f64) {}
    fn decrement(&self, _: f64) {}
    fn set(&self, value: f64) {
        self.0.lock().unwrap().push(value);
    }
}

impl Gauges {
    fn take(&self, name: &str) -> Vec<f64> {
        let gauges = self.0.lock().unwrap();
        gauges
            .get(name)
            .map_or_else(Vec::new, |values| std::mem::take(&mut values.0.lock().unwrap()))
    }
}

impl Recorder for Gauges {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }
    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        let labels: Vec<&str> = key.labels().map(metrics::Label::value).collect();
        let name = format!("{} {}", key.name(), labels.join(" "));
        let values = Arc::clone(self.0.lock().unwrap().entry(name).or_default());
        Gauge::from_arc(values)
    }
    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

#[tokio::test(start_paused = true)]
async fn a_path_open_in_one_direction_alone_shows_in_a_gauge() {
    let gauges = Gauges::default();
    let a = Node::start(1, &[]).await;
    let b = Node::start(2, &[&a]).await;
    let c = Node::start(3, &[&a]).await;
    for (node, other) in [(&a, &b), (&a, &c), (&b, &c), (&c, &b)] {
        node.until_caught_up(other).await;
    }
    // All nodes of a test run on its thread, and set the same gauges in turn.
    let _guard = metrics::set_default_local_recorder(&gauges);
    let ways = ["handover_gossip_one_way unheard", "handover_gossip_one_way unechoed"];
    let until = async |what: &str, holds: fn(&[f64]) -> bool| {
        let waiting = async {
            let mut left = BTreeSet::from(ways);
            while !left.is_empty() {
                tokio::time::sleep(Duration::from_millis(300)).await;
                left.retain(|way| !holds(&gauges.take(way)));
            }
        };
        assert!(tokio::time::timeout(TEST_TIMEOUT, waiting).await.is_ok(), "in vain: {what}");
    };
    // It does not hear b, although c does, and so b is not echoed.
    a.faults.deaf_to.lock().unwrap().insert(b.gossip.local_addr());
    until("it is seen", |values| values.contains(&1.0)).await;
    a.faults.deaf_to.lock().unwrap().clear();
    until("it is over", |values| !values.is_empty() && values.iter().all(|v| *v == 0.0)).await;
}

/// Rule 3. After a cut of twelve seconds each silent peer would be probed every 1.2 seconds if it were
/// for its own silence alone; some pairs would meet long after others.
#[tokio::test(start_paused = true)]
async fn when_a_partition_heals_all_nodes_reach_each_other_at_once() {
    let took = cut_and_heal().await;
    assert!(took < Duration::from_millis(500), "{took:?}");
}

/// How long it took from the end of a cut until every pair heard each other.
async fn cut_and_heal() -> Duration {
    let mut nodes = vec![Node::start(0, &[]).await];
    for number in 1..5 {
        let node = Node::start(number, &[&nodes[0]]).await;
        nodes.push(node);
    }
    for node in &nodes {
        for other in nodes.iter().filter(|other| other.session != node.session) {
            node.until_event("it is heard", heard_of(&other.session)).await;
        }
    }
    let (left, right) = nodes.split_at(2);
    let sides = [(left, right), (right, left)];
    for (side, other) in sides {
        for node in side {
            let lost = other.iter().map(|node| node.gossip.local_addr());
            node.faults.deaf_to.lock().unwrap().extend(lost);
        }
    }
    tokio::time::sleep(Duration::from_secs(12)).await;
    for node in &nodes {
        node.drain();
    }
    let start = TokioClock.boot();
    for node in &nodes {
        node.faults.deaf_to.lock().unwrap().clear();
    }
    for (side, other) in sides {
        for node in side {
            for lost in other {
                node.until_event("it is back", |event| {
                    matches!(event, GossipEvent::Datagram { from, returned: true, .. } if *from == lost.session)
                })
                .await;
            }
        }
    }
    TokioClock.boot().since(start)
}
