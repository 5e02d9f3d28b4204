//! Peers that do not answer.

use super::*;
use crate::mode::Voters;

#[test]
fn a_silent_peer_is_awaited_once_and_again_after_it_has_answered() {
    let (mut world, nodes) = World::with_views(1, 3);
    let lost = world.nodes.remove(&nodes[2]).unwrap();
    let first = world.register(&nodes[0], ["a"], Consent::Arbitrated);
    world.run(1_900);
    assert!(!world.is_granted(&nodes[0], first));
    world.run(200);
    let calls =
        [first, world.register(&nodes[0], ["b"], Consent::Arbitrated), world.lock(&nodes[0], "c")];
    world.run(30);
    assert!(calls.iter().all(|call| world.is_granted(&nodes[0], *call)));

    world.nodes.insert(nodes[2].clone(), lost);
    world.register(&nodes[0], ["d"], Consent::Arbitrated);
    world.run(50);
    world.nodes.remove(&nodes[2]);
    let call = world.register(&nodes[0], ["e"], Consent::Arbitrated);
    world.run(1_000);
    assert!(!world.is_granted(&nodes[0], call));
}

#[test]
fn a_slow_peer_with_a_link_is_awaited_beyond_the_timeout() {
    let (mut world, nodes) = World::new(1, 3);
    world.set_views(&nodes, |_| ());
    world.far.insert(nodes[2].clone(), MS * 1_500);
    let call = world.lock(&nodes[0], "x");
    world.run(2_900);
    assert!(!world.is_granted(&nodes[0], call));
    world.run(200);
    assert!(world.is_granted(&nodes[0], call));
}

#[test]
fn a_node_without_links_to_its_live_peers_gets_no_name_no_lock_and_is_not_ready() {
    let (mut world, nodes) = World::new(1, 3);
    world.set_views(&nodes, |_| ());
    world.split(&nodes[..1], &nodes[1..]);
    let register = world.register(&nodes[0], ["a"], Consent::Arbitrated);
    let lock = world.lock(&nodes[0], "x");
    let ready = world.call(&nodes[0], |call| Event::AwaitAllNames { call });
    let others = world.lock(&nodes[1], "y");
    world.run(6_000);
    assert_eq!(world.nodes[&nodes[0]].replies[&register].1, [(name("a"), Refusal::Unanswered)]);
    assert!(!world.is_granted(&nodes[0], lock) && world.nodes[&nodes[0]].ended_waits.is_empty());
    assert!(world.is_granted(&nodes[1], others));
    world.heal();
    world.run(600);
    assert!(
        world.is_granted(&nodes[0], lock) && world.nodes[&nodes[0]].ended_waits.contains(&ready)
    );
}

#[test]
fn a_lock_needs_the_answers_that_the_mode_demands() {
    let voters = |nodes: &[SessionId]| nodes.iter().map(|it| it.node.clone()).collect::<Voters>();
    let (_, nodes) = World::new(1, 5);
    let majority = LockConsent::Majority(voters(&nodes));
    for (consent, least) in [(LockConsent::Anybody, 1), (LockConsent::OnePeer, 2), (majority, 3)] {
        for side in 1..=3 {
            let (mut world, nodes) = World::new(1, 5);
            world.set_views(&[], |view| view.lock_consent = consent.clone());
            world.split(&nodes[..side], &nodes[side..]);
            let call = world.lock(&nodes[0], "x");
            world.run_steps(500, MS * 10);
            assert_eq!(world.is_granted(&nodes[0], call), side >= least, "{consent:?}, {side}");
        }
    }
}

#[test]
fn the_lock_of_a_holder_that_receives_nothing_is_freed() {
    let (mut world, nodes) = World::with_views(1, 3);
    world.lock(&nodes[0], "x");
    world.run(50);
    world.split(&nodes[..1], &nodes[1..]);
    let call = world.lock(&nodes[1], "x");
    world.run(3_000);
    assert!(!world.is_granted(&nodes[1], call));
    world.set_views(&nodes[1..], |view| {
        view.peers.get_mut(&nodes[0]).into_iter().for_each(|peer| peer.is_one_way = true);
    });
    world.run(50);
    assert!(world.is_granted(&nodes[1], call));
}

#[test]
fn two_nodes_that_skip_each_other_as_silent_never_both_get_a_name() {
    for seed in 0..30 {
        let (mut world, nodes) = World::with_views(seed, 3);
        world.break_link(&nodes[0], &nodes[2]);
        for at in [0, 2] {
            world.register(&nodes[at], [format!("first{at}")], Consent::Arbitrated);
        }
        world.run_steps(210, MS * 10);
        // The earlier request arrives later.
        world.far.insert(nodes[0].clone(), MS * (seed as u32));
        for at in [0, 2] {
            world.register(&nodes[at], ["x"], Consent::Arbitrated);
            world.run(1);
        }
        for _ in 0..200 {
            world.run(1);
            assert!(world.holding("x").len() <= 1, "seed {seed}");
        }
        assert_eq!(world.holding("x").len(), 1, "seed {seed}");
    }
}

#[test]
fn a_lock_in_a_named_scope_waits_for_a_peer_whose_table_has_never_arrived() {
    let (mut world, nodes) = World::new(1, 1);
    world.lock(&nodes[0], "x");
    world.run(10);
    let new = [1, 2].map(|number| world.join_apart(number, &[&nodes[0]]));
    world.nodes.values_mut().for_each(|node| node.registrar.is_named_scope = true);
    world.set_views(&[], |view| view.lock_consent = LockConsent::OnePeer);
    let call = world.lock(&new[0], "x");
    world.run_steps(500, MS * 10);
    assert!(!world.is_granted(&new[0], call));
    world.declare_unlinked_dead();
    world.run(600);
    assert!(world.is_granted(&new[0], call));
}

#[test]
fn an_answer_to_a_session_that_counts_as_dead_binds_the_node_that_gave_it() {
    for nodes in [2, 3] {
        let (mut world, nodes) = World::with_views(1, nodes);
        // The first node has returned from a fault, and its peers have not noticed yet.
        for other in &nodes[1..] {
            world.handle(other, Event::PeerGone(nodes[0].clone(), Gone::Silent));
        }
        let first = world.lock(&nodes[0], "x");
        world.run(50);
        assert!(world.is_granted(&nodes[0], first));
        world.lock(&nodes[1], "x");
        world.run(1_000);
        assert_eq!(world.holding("x"), [nodes[0].clone()]);
    }
}

#[test]
fn a_third_holder_or_contender_does_not_hide_a_rival_without_a_link() {
    for seed in 0..20 {
        let (mut world, nodes) = World::with_views(seed, 4);
        world.break_link(&nodes[0], &nodes[1]);
        let mut calls: Vec<u64> = nodes.iter().map(|node| world.lock(node, "x")).collect();
        let mut turns = 0;
        for _ in 0..10_000 {
            world.run(1);
            let holders = world.holding("x");
            assert!(holders.len() <= 1, "seed {seed}");
            for (node, call) in nodes.iter().zip(&mut calls) {
                if holders.contains(node) && world.rng.random_ratio(1, 10) {
                    assert!(world.is_granted(node, *call));
                    world.release_all(node);
                    (*call, turns) = (world.lock(node, "x"), turns + 1);
                }
            }
        }
        assert!(turns > 100, "seed {seed}: {turns} turns");
    }
}

#[test]
fn a_stalled_waiter_does_not_take_its_own_silence_for_that_of_its_peers() {
    let (mut world, nodes) = World::with_views(1, 3);
    world.lock(&nodes[0], "x");
    world.run(50);
    let call = world.lock(&nodes[1], "x");
    for node in [&nodes[0], &nodes[2]] {
        world.lock(node, "x");
    }
    world.run(50);
    // The waiter has its turn and asks, but it stalls before the answers arrive.
    world.release_all(&nodes[0]);
    while world.holder(&nodes[1], "x").is_some() {
        world.run(1);
    }
    let stalled = world.nodes.remove(&nodes[1]).unwrap();
    world.split(&nodes[1..2], &[nodes[0].clone(), nodes[2].clone()]);
    world.run(5_000);
    assert_eq!(world.holding("x").len(), 1);
    world.nodes.insert(nodes[1].clone(), stalled);
    world.run(200);
    world.heal();
    world.run(3_000);
    assert!(!world.is_granted(&nodes[1], call));
}

#[test]
fn a_lock_is_witnessed_in_available_too_unless_no_peer_is_alive() {
    let (mut world, nodes) = World::new(1, 3);
    world.set_views(&nodes, |_| ());
    let call = world.lock(&nodes[0], "x");
    while !world.is_granted(&nodes[0], call) {
        world.run(1);
    }
    world.split(&nodes[..1], &nodes[1..]);
    let witnessed = world.call(&nodes[0], |call| Event::AwaitLockWitnesses { call });
    world.run(3_000);
    assert!(!world.nodes[&nodes[0]].ended_waits.contains(&witnessed));
    world.set_views(&[], |_| ());
    world.run(1);
    assert!(world.nodes[&nodes[0]].ended_waits.contains(&witnessed));
}

#[test]
fn a_request_that_gives_up_on_a_slow_peer_does_not_use_its_old_answers() {
    let (mut world, nodes) = World::new(1, 3);
    world.set_views(&nodes, |_| ());
    world.far.insert(nodes[2].clone(), MS * 60_000);
    let call = world.lock(&nodes[0], "x");
    world.run(100);
    // The repeated requests no longer arrive, so the reservation that the second node gave expires.
    world.far.insert(nodes[1].clone(), MS * 60_000);
    world.run(5_000);
    world.break_link(&nodes[0], &nodes[2]);
    world.run(1_000);
    assert!(!world.is_granted(&nodes[0], call));
}
