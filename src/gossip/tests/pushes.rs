//! Changes reach all peers without a round of gossip.

use proptest::prelude::*;
use tokio::time::{Instant, sleep};

use super::super::push;
use super::*;

/// Nodes that know each other, just after a round. The next round is seconds away.
async fn between_rounds(count: u16) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for number in 0..count {
        let (faults, seeds) = (Faulty::default(), nodes.iter().map(|it| it.gossip.local_addr()));
        let mut config = config(session(number), seeds.collect(), faults.clone());
        config.timing.gossip_interval = Duration::from_secs(5);
        nodes.push(Node::with(config, faults).await);
    }
    sleep(Duration::from_millis(30_500)).await;
    nodes
}

#[tokio::test(start_paused = true)]
async fn a_change_costs_one_datagram_for_each_peer() {
    let nodes = between_rounds(12).await;
    let sent = || nodes.iter().map(|it| it.faults.sent.load(Ordering::Relaxed)).sum::<u64>();
    let (before, began) = (sent(), Instant::now());
    nodes[0].put(&name(1), Some("one"));
    for node in &nodes[1..] {
        node.until_record(&nodes[0], &name(1), Some("one")).await;
    }
    assert!(began.elapsed() < Duration::from_millis(10));
    assert_eq!(sent() - before, 11);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_has_missed_a_push_catches_up_after_the_next() {
    let nodes = between_rounds(2).await;
    let (a, b, began) = (&nodes[0], &nodes[1], Instant::now());
    a.faults.cut.store(true, Ordering::Relaxed);
    a.put(&name(1), Some("lost"));
    sleep(Duration::from_millis(50)).await;
    a.faults.cut.store(false, Ordering::Relaxed);
    a.put(&name(2), Some("next"));
    b.until_record(a, &name(1), Some("lost")).await;
    b.until_record(a, &name(2), Some("next")).await;
    assert!(began.elapsed() < Duration::from_millis(200));
}

#[tokio::test(start_paused = true)]
async fn push_of_several_messages_needs_no_answer() {
    let nodes = between_rounds(2).await;
    let answers = || nodes[1].faults.sent.load(Ordering::Relaxed);
    (0..400).for_each(|number| nodes[0].put(&name(number), Some(&noise(500))));
    let before = answers();
    nodes[1].until("all are here", |told| told.records.len() == 400).await;
    assert_eq!(answers(), before);
}

#[tokio::test(start_paused = true)]
async fn exchanges_carry_the_changes_that_do_not_fit_into_a_push() {
    let kinds: [fn() -> String; 2] = [|| noise(1000), || "x".repeat(2000)];
    for record in kinds {
        let nodes = between_rounds(2).await;
        let began = Instant::now();
        (0..1000).for_each(|number| nodes[0].put(&name(number), Some(&record())));
        nodes[1].until("all are here", |told| told.records.len() == 1000).await;
        assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_busy_node_of_a_large_cluster_waits_long_between_pushes() {
    for (peers, expected) in [(2, [20, 20, 20]), (11, [20, 35, 55]), (199, [20, 80, 100])] {
        let mut pacer = push::Pacer::new(Instant::now());
        let waits = expected.map(|_| {
            let now = pacer.earliest;
            pacer.note_push(now, peers);
            (pacer.earliest - now).as_millis()
        });
        assert_eq!(waits, expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 32,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn chitchat_reads_every_push(lens in prop::collection::vec(0..15_000_usize, 1..20), cut in 0..40_usize) {
        use chitchat::Deserializable;
        let mut state = chitchat::NodeState::for_test();
        let keys: Vec<String> = (0..lens.len()).map(|key| key.to_string()).collect();
        keys.iter().zip(lens).for_each(|(key, len)| state.set(key, noise(len)));
        let push = push::encode(&state, 0, 1, keys.iter().map(String::as_str)).unwrap();
        prop_assert!(push.is_whole);
        for message in push.messages {
            prop_assert!(message.len() <= 65_507);
            prop_assert!(chitchat::ChitchatMessage::deserialize(&mut &message[..]).is_ok());
            prop_assert_eq!(&push::Base::of(&message).unwrap().id, state.chitchat_id());
            prop_assert!(push::Base::of(&message[..cut]).is_none());
        }
    }
}
