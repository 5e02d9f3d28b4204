//! Registrations that take a name from its holder.

use super::*;

#[test]
fn each_replacement_takes_the_name_with_a_higher_epoch_also_on_the_same_node() {
    let (mut world, nodes) = World::with_views(1, 3);
    world.register(&nodes[0], ["u"], Consent::Arbitrated);
    world.run(50);
    for at in [1, 1, 2, 0] {
        let before = world.nodes[&nodes[at]].index.get("u").unwrap();
        world.replace(&nodes[at], "u");
        let call = world.call(&nodes[at], |call| Event::AwaitLinkedPeers { call });
        while !world.nodes[&nodes[at]].ended_waits.contains(&call) {
            world.run(1);
        }
        assert_eq!(world.holding("u"), [nodes[at].clone()]);
        let after = world.nodes[&nodes[at]].index.get("u").unwrap();
        assert!(after.epoch > before.epoch && after.registered_at > before.registered_at);
        world.run(50);
        world.assert_agreed("replaced");
        world.assert_watchers_agree("replaced");
    }
}

#[test]
fn concurrent_replacements_leave_one_holder() {
    for seed in 0..100 {
        let (mut world, nodes) = World::with_views(seed, 4);
        for at in &nodes {
            world.replace(at, "u");
            let delay = world.rng.random_range(0..4);
            world.run(delay);
        }
        world.run(100);
        assert_eq!(world.holding("u").len(), 1, "seed {seed}");
        world.assert_agreed(&format!("seed {seed}"));
        world.assert_watchers_agree(&format!("seed {seed}"));
    }
}

#[test]
fn a_replacement_of_an_unreachable_holder_is_seen_at_once_and_wins_after_the_heal() {
    for (is_declared_dead, is_released) in [(false, false), (true, false), (true, true)] {
        let (mut world, nodes) = World::with_views(1, 3);
        world.replace(&nodes[0], "u");
        world.run(50);
        world.split(&nodes[..1], &nodes[1..]);
        world.replace(&nodes[1], "u");
        world.run(50);
        assert_eq!(world.holder(&nodes[2], "u").as_ref(), Some(&nodes[1]));
        world.assert_watchers_agree("during the partition");
        if is_declared_dead {
            world.declare_unlinked_dead();
        }
        if is_released {
            world.release_all(&nodes[1]);
        }
        world.run(50);
        world.heal();
        world.run(100);
        let expected = if is_released { &[] } else { &nodes[1..2] };
        assert_eq!(world.holding("u"), expected);
        world.assert_agreed("after the heal");
        world.assert_watchers_agree("after the heal");
    }
}

#[test]
fn a_plain_registration_outlasts_an_earlier_replacement_that_has_ended() {
    let (mut world, nodes) = World::with_views(1, 2);
    world.isolate_first(&nodes);
    world.replace(&nodes[1], "u");
    world.run(10);
    world.release_all(&nodes[1]);
    world.register(&nodes[0], ["u"], Consent::Local);
    world.heal();
    world.run(100);
    assert_eq!(world.holding("u"), [nodes[0].clone()]);
}
