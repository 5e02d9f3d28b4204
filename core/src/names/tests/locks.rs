//! A lock's token, its loss, and the order of its waiters.

use super::*;

fn epoch(world: &World, at: &SessionId) -> Option<Epoch> {
    world.nodes[at].index.get_own("x", at).map(|record| record.epoch)
}

/// The first node holds the lock "x" and is declared dead. The second has acquired the lock since.
fn with_successor(seed: u64) -> (World, Vec<SessionId>) {
    let (mut world, nodes) = World::with_views(seed, 3);
    world.lock(&nodes[0], "x");
    world.run(50);
    world.isolate_first(&nodes);
    world.lock(&nodes[1], "x");
    world.run(50);
    assert_eq!(world.holding("x").len(), 2);
    (world, nodes)
}

/// Heals the partition, and asserts that the first node's token never changes before the node loses the lock.
fn assert_first_loses(world: &mut World, nodes: &[SessionId]) {
    let token = epoch(world, &nodes[0]);
    world.heal();
    for _ in 0..100 {
        world.run(1);
        assert!([token, None].contains(&epoch(world, &nodes[0])), "the token has changed");
    }
    assert_eq!(epoch(world, &nodes[0]), None);
    assert_eq!(world.nodes[&nodes[0]].taken_by, [nodes[1].clone()]);
    world.assert_agreed("after the heal");
    world.assert_watchers_agree("after the heal");
}

#[test]
fn a_returning_holder_loses_to_its_successor_whatever_a_resolver_says() {
    for seed in 0..20 {
        let (mut world, nodes) = with_successor(seed);
        for node in world.nodes.values_mut() {
            node.registrar.resolver = Some(Resolver(Arc::new(|_, _| false)));
        }
        let token = epoch(&world, &nodes[1]);
        assert_first_loses(&mut world, &nodes);
        assert_eq!(epoch(&world, &nodes[1]), token);
    }
}

#[test]
fn a_returning_holder_loses_although_its_successor_has_released_the_lock() {
    let (mut world, nodes) = with_successor(1);
    world.release_all(&nodes[1]);
    world.run(50);
    assert_first_loses(&mut world, &nodes);
}

#[test]
fn a_returning_holder_loses_although_all_nodes_that_saw_its_successor_were_replaced() {
    let (mut world, nodes) = with_successor(1);
    world.release_all(&nodes[1]);
    world.run(50);
    let new = world.join_apart(3, &[&nodes[0]]);
    world.set_views(&[], |_| ());
    world.run(50);
    world.die(&nodes[1]);
    world.die(&nodes[2]);
    world.broken_links.retain(|(one, other)| *one == new || *other == new);
    assert_first_loses(&mut world, &nodes);
}

#[test]
fn a_returning_holder_keeps_its_lock_and_token_if_nobody_took_it() {
    let (mut world, nodes) = World::with_views(1, 4);
    world.lock(&nodes[0], "x");
    world.run(50);
    let token = epoch(&world, &nodes[0]);
    world.isolate_first(&nodes);
    // The names of a departed node make the returning one raise the epochs of its plain names.
    world.register(&nodes[3], ["other"], Consent::Local);
    world.run(50);
    world.die(&nodes[3]);
    world.broken_links.retain(|(one, other)| *one != nodes[3] && *other != nodes[3]);
    world.run(10);
    world.heal();
    world.run(100);
    assert!(token.is_some() && epoch(&world, &nodes[0]) == token);
    world.assert_agreed("after the heal");
}

#[test]
fn a_confirmation_ends_only_after_the_holder_has_learned_of_its_successor() {
    let (mut world, nodes) = World::with_views(1, 3);
    world.lock(&nodes[0], "x");
    world.run(50);
    // The others declare it dead, but it has noticed nothing.
    world.split(&nodes[..1], &nodes[1..]);
    for other in &nodes[1..] {
        world.handle(other, Event::PeerGone(nodes[0].clone(), Gone::Silent));
    }
    world.lock(&nodes[1], "x");
    world.run(50);
    let call = world.call(&nodes[0], |call| Event::Confirm { call, name: name("x") });
    world.run(5_000);
    assert!(!world.nodes[&nodes[0]].ended_waits.contains(&call));
    world.heal();
    while !world.nodes[&nodes[0]].ended_waits.contains(&call) {
        world.run(1);
    }
    assert_eq!(world.holding("x"), [nodes[1].clone()]);
}

/// Each worker holds "x" for 20 ms, and queues again at once. Returns the calls in the order of their grants.
fn contend(world: &mut World, workers: &[SessionId], millis: u64) -> Vec<u64> {
    let mut waiting: Vec<_> = workers.iter().map(|at| (at.clone(), world.lock(at, "x"))).collect();
    let (mut granted, end) = (Vec::new(), world.now + MS * u32::try_from(millis).unwrap());
    while world.now < end {
        world.run(1);
        assert!(world.holding("x").len() <= 1, "never two");
        if let Some(index) = waiting.iter().position(|(at, call)| world.is_granted(at, *call)) {
            let (at, call) = waiting.remove(index);
            granted.push(call);
            world.run(20);
            world.release_all(&at);
            waiting.push((at.clone(), world.lock(&at, "x")));
        }
    }
    granted
}

#[test]
fn a_far_node_does_not_keep_a_contended_lock_free() {
    for (seed, contenders) in [(1, 3), (2, 3), (3, 4)] {
        let (mut world, nodes) = World::with_views(seed, 4);
        world.far.insert(nodes[3].clone(), MS * 50);
        let granted = contend(&mut world, &nodes[..contenders], 4_000);
        assert!(granted.len() >= 20, "seed {seed}: {granted:?}");
    }
}

#[test]
fn a_crowd_is_served_in_order_of_arrival() {
    let (mut world, nodes) = World::with_views(1, 3);
    let workers: Vec<SessionId> = nodes.iter().cycle().take(30).cloned().collect();
    let granted = contend(&mut world, &workers, 4_000);
    assert!(granted.len() >= 90, "{granted:?}");
    // The first thirty arrive at the same instant.
    assert!(granted[30..].is_sorted(), "{granted:?}");
    let waiters = world.nodes[&nodes[0]].registrar.waiters();
    assert!(waiters.map(|(_, waiters)| waiters.count).sum::<u32>() >= 28);
}

#[test]
fn the_next_waiter_gets_the_lock_if_the_first_gives_up_dies_or_stalls() {
    for (fault, within) in [("gives up", 50), ("dies", 50), ("stalls", 2_600)] {
        let (mut world, nodes) = World::with_views(1, 3);
        let calls: Vec<u64> = (nodes.iter())
            .map(|at| {
                let call = world.lock(at, "x");
                world.run(50);
                call
            })
            .collect();
        match fault {
            "gives up" => {
                world.handle(&nodes[1], Event::StopWaiting { call: calls[1], name: name("x") });
            }
            "dies" => world.die(&nodes[1]),
            _ => drop(world.nodes.remove(&nodes[1])),
        }
        world.release_all(&nodes[0]);
        world.run(within);
        assert!(world.is_granted(&nodes[2], calls[2]), "{fault}");
    }
}

#[test]
fn a_fenced_node_releases_its_locks_keeps_its_names_and_gets_no_lock() {
    let (mut world, nodes) = World::with_views(1, 2);
    world.lock(&nodes[0], "x");
    world.register(&nodes[0], ["plain"], Consent::Local);
    world.run(50);
    world.set_views(&[], |view| view.bars_locks = true);
    let call = world.lock(&nodes[0], "x");
    world.run(1_000);
    assert_eq!((world.holding("x").len(), world.holding("plain").len()), (0, 1));
    world.set_views(&[], |_| ());
    world.run(50);
    assert!(world.is_granted(&nodes[0], call));
}

/// Mixes all kinds of registration on a few names, with partitions.
#[test]
fn all_nodes_agree_on_holders_of_all_kinds_and_no_locks_token_changes() {
    for seed in 0..25 {
        let (mut world, nodes) = World::with_views(seed, 4);
        let mut tokens = BTreeMap::new();
        for _ in 0..100 {
            let at = nodes[world.rng.random_range(0..4)].clone();
            let text = format!("t{}", world.rng.random_range(0..3));
            match world.rng.random_range(0..16) {
                0..4 => drop(world.lock(&at, &text)),
                4..6 => drop(world.replace(&at, &text)),
                6 => drop(world.register(&at, [text], Consent::Local)),
                7 => drop(world.register(&at, [text], Consent::Arbitrated)),
                8..13 => world.release_all(&at),
                13 => {
                    world.split(&nodes[..2], &nodes[2..]);
                    world.declare_unlinked_dead();
                }
                _ => world.heal(),
            }
            let pause = world.rng.random_range(0..30);
            world.run(pause);
            let all = world.nodes.values().flat_map(|node| node.index.collect(|_| true));
            for lock in all.filter(|record| record.kind == Kind::Lock) {
                let id = (lock.name.clone(), lock.holder.session.clone(), lock.registered_at);
                assert_eq!(*tokens.entry(id).or_insert(lock.epoch), lock.epoch, "seed {seed}");
            }
        }
        world.heal();
        world.set_views(&[], |_| ());
        world.run_steps(1_200, MS * 5);
        world.assert_agreed(&format!("seed {seed}"));
        world.assert_watchers_agree(&format!("seed {seed}"));
    }
}

#[test]
fn a_waiter_with_a_stale_view_does_not_keep_the_lock_free() {
    let (mut world, nodes) = World::with_views(1, 3);
    world.lock(&nodes[0], "x");
    world.run(50);
    world.lock(&nodes[1], "x");
    world.run(50);
    let last = world.lock(&nodes[2], "x");
    // The holder takes the first waiter for dead while their link is up, so that waiter misses the release.
    world.handle(&nodes[0], Event::PeerGone(nodes[1].clone(), Gone::Silent));
    world.release_all(&nodes[0]);
    world.run(3_000);
    assert!(!world.is_granted(&nodes[2], last));
    world.run(2_000);
    assert!(world.is_granted(&nodes[2], last));
}
