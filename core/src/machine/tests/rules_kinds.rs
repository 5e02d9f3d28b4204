//! One name, several kinds of task.

use std::time::Duration;

use bytes::Bytes;

use super::world::{MS, Setup, World, name};
use crate::claim::{Phase, Spec};
use crate::ids::{Kind, RunId, SessionId};
use crate::interface::{CallError, Event};
use crate::message::{Message, Refusal};
use crate::record::Load;

const S: Duration = Duration::from_secs(1);

/// Joining would return a handle of the wrong type, and drop the arguments.
#[test]
fn a_name_is_not_joined_as_a_task_of_another_kind() {
    let setup = Setup { kinds: vec![("count", 1), ("other", 1)], ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(31, 3, &setup);
    world.goal = 100;
    let answer =
        |world: &World, at: &SessionId, call: u64| world.nodes[at].replies.get(&call).cloned();
    let refused = || Some(Err(CallError::OtherKind(Kind::new("count").unwrap())));
    let first = world.start(&nodes[0], "a");
    // The first run is still settling, on this node or on the chosen one.
    let second = world.start_kind(&nodes[0], "a", "other", false);
    world.run_for(S);
    assert_eq!(answer(&world, &nodes[0], second), refused());
    let run = answer(&world, &nodes[0], first).unwrap().unwrap();
    for again in [false, true] {
        for at in &nodes {
            let call = world.start_kind(at, "a", "other", again);
            let same = world.start(at, "a");
            world.run_for(MS * 100);
            assert_eq!(answer(&world, at, call), refused(), "{at}");
            assert_eq!(answer(&world, at, same), Some(Ok(run)), "{at}");
        }
    }
    // A start that was forwarded before the run was known.
    let owner = world.runner("a");
    let from = nodes.iter().find(|node| **node != owner).unwrap().clone();
    let kind = Kind::new("other").unwrap();
    let spec = Spec { name: name("a"), run, kind, args: Bytes::new(), nodes: None, context: None };
    world.record_messages = true;
    world.give(&owner, Event::Message { from, message: Message::Start { call: 9, spec } });
    let told = |result: &Result<RunId, Refusal>| {
        *result == Err(Refusal::OtherKind(Kind::new("count").unwrap()))
    };
    assert!(
        world.sent.iter().any(
            |(_, _, _, m)| matches!(m, Message::StartReply { call: 9, result } if told(result))
        )
    );

    world.run_for(S * 10);
    assert_eq!(world.owner(&nodes[0], "a").unwrap().phase, Phase::Finished);
    let joins = world.start_kind(&nodes[1], "a", "other", false);
    let anew = world.start_kind(&nodes[2], "a", "other", true);
    world.run_for(S);
    assert_eq!(answer(&world, &nodes[1], joins), refused(), "it is retained");
    let anew = answer(&world, &nodes[2], anew).unwrap().unwrap();
    assert!(anew.number > run.number, "an ended name is free for `rerun`");
}

/// These tasks end before a load report counts them. Each node still gets its share.
#[test]
fn short_tasks_are_spread_over_the_nodes() {
    for pause in [MS * 10, MS * 200] {
        let (mut world, nodes) = World::cluster(7, 4);
        world.goal = 1;
        for i in 0..120 {
            world.start(&nodes[0], &format!("short{i}"));
            world.run_for(pause);
        }
        world.run_for(S);
        for node in &nodes {
            let ran = world.stretches.iter().filter(|stretch| stretch.session == *node).count();
            assert!((20..=45).contains(&ran), "{ran} of 120 on {node}");
        }
    }
}

#[test]
fn a_burst_is_spread_evenly_although_load_reports_predate_most_of_it() {
    let (mut world, nodes) = World::cluster(7, 3);
    world.goal = 1000;
    for i in 0..240 {
        if i == 150 {
            for peer in &nodes[1..] {
                let load = Load { running: 1, full: false, ..Load::default() };
                world.give(&nodes[0], Event::PeerLoad { of: peer.clone(), load });
            }
        }
        world.start(&nodes[0], &format!("long{i}"));
    }
    world.run_for(S);
    for node in &nodes {
        let ran = world.stretches.iter().filter(|stretch| stretch.session == *node).count();
        assert!((70..=90).contains(&ran), "{ran} of 240 on {node}");
    }
}
