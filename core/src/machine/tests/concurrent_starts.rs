//! All nodes start one name at once, while its home node (the first in rendezvous order) dies or leaves. The task runs
//! once, and every caller gets that run.

use std::collections::BTreeSet;
use std::time::Duration;

use super::world::{MS, World, name};
use crate::ids::SessionId;
use crate::placement::rendezvous;

const S: Duration = Duration::from_secs(1);
const TASK: &str = "a";

/// The fault strikes up to this many half milliseconds after the starts, which covers the time from before the first
/// message arrives until long after the task runs.
const MOMENTS: u32 = 40;

fn home(nodes: &[SessionId]) -> SessionId {
    rendezvous(&name(TASK), nodes)[0].clone()
}

/// Starts the name on all nodes, applies `fault` to the home node, and lets time pass. Returns how many of the other
/// nodes' calls were answered before the fault.
fn starts_while(moment: u32, fault: impl Fn(&mut World, &SessionId)) -> usize {
    let (mut world, nodes) = World::cluster(u64::from(moment), 4);
    let home = home(&nodes);
    let calls: Vec<_> = nodes.iter().map(|n| (n.clone(), world.start(n, TASK))).collect();
    world.run_for(MS / 2 * moment);
    let others = || calls.iter().filter(|(node, _)| *node != home);
    let before = others().filter(|(n, c)| world.nodes[n].replies.contains_key(c)).count();
    fault(&mut world, &home);
    world.run_for(S * 20);
    world.assert_no_overlap();
    assert_eq!(world.running(TASK).len(), 1, "{moment}");
    let runner = world.runner(TASK);
    let running = world.owner(&runner, TASK).unwrap().run;
    for (node, call) in others() {
        let reply = world.nodes[node].replies.get(call).cloned();
        assert_eq!(reply, Some(Ok(running)), "{moment}: {node}");
    }
    let runs: BTreeSet<_> = world.stretches.iter().map(|stretch| stretch.run).collect();
    assert_eq!(runs.len(), 1, "{moment}: {runs:?}");
    before
}

/// Checks that the fault came before any answer for one moment, and after all answers for another.
fn assert_swept(answered: &[usize]) {
    assert!(answered.contains(&0) && answered.contains(&3), "{answered:?}");
}

#[test]
fn a_home_node_that_dies_during_concurrent_starts_causes_no_second_run() {
    let die = |world: &mut World, home: &SessionId| world.crash(home);
    let answered: Vec<usize> = (0..MOMENTS).map(|moment| starts_while(moment, die)).collect();
    assert_swept(&answered);
}

#[test]
#[ignore = "slow"]
fn a_home_node_that_drains_during_concurrent_starts_causes_no_second_run() {
    for budget in [Duration::ZERO, S * 5] {
        let drain = |world: &mut World, home: &SessionId| world.drain(home, budget);
        let answered: Vec<usize> = (0..MOMENTS).map(|moment| starts_while(moment, drain)).collect();
        assert_swept(&answered);
    }
}
