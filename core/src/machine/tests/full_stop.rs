//! An operator stops every node, and the nodes return in another order or not at all (Rule 14).

use std::time::Duration;

use super::world::{Disk, MS, Setup, World, name};
use crate::claim::{Phase, RunCommand};
use crate::ids::SessionId;
use crate::interface::{CallError, Event, Notice};
use crate::machine::{Blocker, OnLostState};
use crate::mode::Mode;
use crate::record::NodeState;
use crate::time::Time;

const S: Duration = Duration::from_secs(1);

fn durable() -> Setup {
    Setup { durable: true, ..Setup::default() }
}

/// A cluster that runs the task "a". `nodes` has each node's last session.
struct Cluster {
    world: World,
    nodes: Vec<SessionId>,
    setup: Setup,
    stopped: Time,
}

impl Cluster {
    fn new(seed: u64, size: usize, setup: Setup) -> Self {
        let (mut world, nodes) = World::cluster_of(seed, size, &setup);
        world.goal = 100_000;
        world.start(&nodes[0], "a");
        world.run_for(S * 2);
        Self { world, nodes, setup, stopped: Time::ZERO }
    }

    /// Three nodes that have stopped in the order of their numbers.
    fn stopped_in_turn(setup: Setup) -> Self {
        let mut it = Self::new(1, 3, setup);
        (0..3).for_each(|node| it.stop(&[node]));
        it
    }

    /// Each node leaves as soon as its own drain is over.
    fn stop(&mut self, which: &[usize]) {
        let mut left: Vec<_> = which.iter().map(|at| self.nodes[*at].clone()).collect();
        left.iter().for_each(|node| self.world.drain(node, S * 25));
        let deadline = self.world.now + S * 10;
        while !left.is_empty() {
            assert!(self.world.now < deadline, "{left:?} do not leave");
            self.world.run_for(MS * 5);
            for node in &left {
                if self.world.nodes[node].left.is_some() {
                    self.world.crash(node);
                } else if self.world.nodes[node].drained.is_some() {
                    self.world.give(node, Event::Leave);
                }
            }
            left.retain(|node| self.world.nodes[node].alive);
        }
        self.stopped = self.world.now;
        self.world.run_for(S * 2);
    }

    fn boot(&mut self, at: usize) {
        let (old, setup) = (&self.nodes[at], Setup { seeds: false, ..self.setup.clone() });
        self.nodes[at] = self.world.boot(old.node.as_str(), setup, self.world.disk_of(old));
    }

    fn start(&mut self, which: &[usize]) {
        which.iter().for_each(|at| self.boot(*at));
        let is_up =
            |w: &World, at: usize| w.nodes[&self.nodes[at]].machine.state() == NodeState::Up;
        self.world.run_until(S * 90, "up", |w| which.iter().all(|at| is_up(w, *at)));
        self.world.run_for(S * 15);
    }

    fn command(&mut self, at: usize, want: RunCommand) -> Result<(), CallError> {
        let node = &self.nodes[at];
        let call = self.world.command(node, "a", want);
        self.world.run_until(S * 40, "answered", |w| w.nodes[node].replies.contains_key(&call));
        self.world.nodes[node].replies[&call].clone().map(drop)
    }

    fn awaited(&self, at: usize) -> Vec<String> {
        let machine = &self.world.nodes[&self.nodes[at]].machine;
        machine.awaited_nodes().iter().map(ToString::to_string).collect()
    }

    fn count_notices(&self, test: fn(&Notice) -> bool) -> usize {
        self.nodes.iter().map(|node| self.world.count_notices(node, test)).sum()
    }

    #[track_caller]
    fn assert_waits_for(&self, at: usize, missing: &[&str]) {
        assert_eq!(self.awaited(at), missing);
        assert_eq!(self.world.nodes[&self.nodes[at]].machine.state(), NodeState::Up);
        assert!(self.world.since("a", self.stopped).is_empty());
    }

    #[track_caller]
    fn assert_no_step_repeats(&self, task: &str) {
        assert_eq!(self.world.running(task).len(), 1, "waits for {:?}", self.awaited(0));
        for pair in self.world.since(task, Time::ZERO).windows(2) {
            assert_eq!((pair[0].run, pair[0].to_seq), (pair[1].run, pair[1].from_seq), "{pair:?}");
        }
    }
}

#[test]
fn task_waits_for_the_last_node_in_every_order_of_return() {
    for order in [[0, 1, 2], [1, 0, 2], [0, 2, 1], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let mut it = Cluster::stopped_in_turn(durable());
        for (turn, node) in order.into_iter().enumerate() {
            it.start(&[node]);
            assert_eq!(it.awaited(node).is_empty(), order[..=turn].contains(&2), "{order:?}");
        }
        it.assert_no_step_repeats("a");
        assert_eq!(it.count_notices(|it| matches!(it, Notice::Reconciled { .. })), 0);
    }
}

#[test]
fn wait_survives_another_stop_and_a_crash() {
    let mut it = Cluster::stopped_in_turn(durable());
    it.start(&[0, 1]);
    let holdup = it.world.nodes[&it.nodes[1]].machine.blocker(&name("a"));
    assert_eq!(holdup, Some(Blocker::AwaitsLastNodes(vec![it.nodes[2].node.clone()])));
    it.stop(&[1]);
    it.world.crash(&it.nodes[0]);
    it.start(&[0, 1]);
    it.assert_waits_for(0, &["n2"]);
    it.start(&[2]);
    it.assert_no_step_repeats("a");
}

#[test]
fn empty_nodes_neither_end_the_wait_nor_start_a_saved_name_afresh() {
    for has_disk in [false, true] {
        let mut it = Cluster::new(2, 3, durable());
        it.stop(&[0, 1]);
        it.world.start(&it.nodes[2], "late");
        it.world.run_for(S * 2);
        it.stop(&[2]);
        let setup = Setup { durable: has_disk, seeds: false, ..durable() };
        let empty = it.world.boot("new", setup, Disk::default());
        it.world.run_for(S * 80);
        it.start(&[0, 1]);
        for node in [&empty, &it.nodes[0]] {
            for call in
                [it.world.start(node, "late"), it.world.command(node, "a", RunCommand::Pause)]
            {
                let reply = &it.world.nodes[node].replies[&call];
                assert!(matches!(reply, Err(CallError::AwaitsNodes { .. })), "{reply:?}");
            }
        }
        it.assert_waits_for(0, &["n2"]);
        it.start(&[2]);
        it.assert_no_step_repeats("late");
    }
}

#[test]
fn commands_that_only_the_last_node_has_apply() {
    for (want, phase) in
        [(RunCommand::Pause, Phase::Paused), (RunCommand::Cancel, Phase::Cancelled)]
    {
        let mut it = Cluster::new(3, 2, durable());
        it.stop(&[0]);
        it.world.command(&it.nodes[1], "a", want);
        it.world.run_for(S);
        it.stop(&[1]);
        it.start(&[0]);
        it.start(&[1]);
        assert!(it.world.since("a", it.stopped).is_empty());
        assert_eq!(it.world.owner(&it.nodes[0], "a").unwrap().phase, phase);
    }
}

#[test]
fn any_node_of_a_joint_drain_resumes_from_the_final_state() {
    for seed in 0..6 {
        let mut it = Cluster::new(seed, 3, durable());
        it.stop(&[0, 1, 2]);
        it.start(&[seed as usize % 3]);
        it.assert_no_step_repeats("a");
    }
}

#[test]
fn new_names_wait_while_all_copies_of_a_task_may_be_absent() {
    let mut it = Cluster::new(4, 5, durable());
    it.stop(&[0, 1, 2, 3, 4]);
    it.start(&[0, 1]);
    assert_eq!(it.awaited(0), ["n2", "n3", "n4"]);
    it.start(&[2]);
    assert!(it.awaited(0).is_empty());
    it.assert_no_step_repeats("a");
}

#[test]
fn a_node_that_returns_to_a_running_cluster_waits_for_no_peer() {
    let mut it = Cluster::new(5, 2, durable());
    it.stop(&[0]);
    it.nodes.push(it.world.boot("new", durable(), Disk::default()));
    it.world.run_for(S * 3);
    it.stop(&[1]);
    it.start(&[0]);
    assert!(it.awaited(0).is_empty());
    it.stop(&[2]);
    it.world.crash(&it.nodes[0]);
    it.start(&[0]);
    it.world.run_for(S * 60);
    it.world.runner("a");
}

#[test]
fn a_successor_that_crashed_does_not_end_the_wait_for_the_last_node() {
    let mut it = Cluster::new(6, 3, durable());
    it.stop(&[0]);
    it.world.crash(&it.nodes[1]);
    it.world.run_for(S * 15);
    it.stop(&[2]);
    it.start(&[0, 1]);
    it.assert_waits_for(1, &["n2"]);
}

#[test]
fn continuing_without_the_last_node_is_reported_and_reconciled_later() {
    for on_lost_state in [OnLostState::Park, OnLostState::UseOlder, OnLostState::Restart] {
        let mut it = Cluster::new(7, 3, Setup { on_lost_state, ..durable() });
        it.stop(&[0]);
        it.stop(&[1]);
        it.world.run_for(S * 60);
        it.stop(&[2]);
        let newest = it.world.since("a", Time::ZERO).last().unwrap().to_seq;
        it.start(&[0, 1]);
        if on_lost_state == OnLostState::Park {
            it.assert_waits_for(0, &["n2"]);
            it.world.give(&it.nodes[0], Event::StopWaiting);
            it.world.run_for(S * 5);
        }
        assert!((1..newest).contains(&it.world.since("a", it.stopped)[0].from_seq));
        assert_eq!(it.count_notices(|it| matches!(it, Notice::StateLost { .. })), 1);
        it.start(&[2]);
        assert_eq!(it.count_notices(|it| matches!(it, Notice::Reconciled { .. })), 1);
        assert!(it.world.since("a", it.stopped).last().unwrap().from_seq >= newest);
    }
}

#[test]
fn late_state_of_a_name_that_started_afresh_is_reported() {
    let mut it = Cluster::new(8, 2, durable());
    it.stop(&[0]);
    it.world.start(&it.nodes[1], "late");
    it.world.run_for(S * 2);
    it.stop(&[1]);
    it.start(&[0]);
    it.world.give(&it.nodes[0], Event::StopWaiting);
    it.world.start(&it.nodes[0], "late");
    it.world.run_for(S * 2);
    it.start(&[1]);
    assert_eq!(
        it.count_notices(
            |it| matches!(it, Notice::StateLost { name, .. } if name.as_str() == "late")
        ),
        1
    );
}

#[test]
#[ignore = "slow"]
fn tasks_are_spread_over_the_nodes_that_return() {
    for order in [[0, 1, 2], [2, 1, 0]] {
        let mut it = Cluster::new(9, 3, durable());
        let tasks: Vec<_> = (0..17).map(|number| format!("t{number}")).collect();
        tasks.iter().for_each(|task| _ = it.world.start(&it.nodes[0], task));
        it.world.run_for(S);
        (0..3).for_each(|node| it.stop(&[node]));
        order.into_iter().for_each(|node| it.start(&[node]));
        let count = |node| tasks.iter().filter(|task| &it.world.runner(task) == node).count();
        let counts: Vec<_> = it.nodes.iter().map(count).collect();
        assert!(counts.iter().all(|count| (4..=8).contains(count)), "{counts:?}");
        tasks.iter().for_each(|task| it.assert_no_step_repeats(task));
    }
}

#[test]
fn crash_of_the_last_node_just_after_its_return_loses_nothing() {
    let has_ended_wait = |it: &Cluster| it.awaited(0).is_empty() && it.awaited(1).is_empty();
    let has_resumed = |it: &Cluster| !it.world.running("a").is_empty();
    for crashes_when in [has_ended_wait, has_resumed] {
        for absence in [MS * 100, S * 60] {
            let mut it = Cluster::stopped_in_turn(durable());
            it.start(&[0, 1]);
            let reached = it.world.since("a", Time::ZERO).last().unwrap().to_seq;
            it.boot(2);
            while !crashes_when(&it) {
                assert!(it.world.now < it.stopped + S * 120);
                it.world.run_for(MS);
            }
            it.world.crash(&it.nodes[2]);
            it.world.run_for(absence);
            it.start(&[2]);
            assert_eq!(it.world.running("a").len(), 1);
            for stretch in it.world.since("a", it.stopped) {
                assert!(stretch.from_seq >= reached, "{stretch:?} is before {reached}");
            }
        }
    }
}

#[test]
fn files_of_an_earlier_run_do_not_displace_the_run_on_the_last_node() {
    for order in [&[&[0, 1][..], &[2]][..], &[&[0, 1, 2]], &[&[2], &[0, 1]]] {
        let mut setup = durable();
        setup.timing.dead_node_grace = S * 20;
        setup.timing.retention = S * 10;
        setup.timing.tombstone_retention = S * 20;
        let mut it = Cluster::new(10, 3, setup);
        for node in [0, 1] {
            it.stop(&[node]);
            it.world.command(&it.nodes[2], "a", RunCommand::Cancel);
            it.world.run_for(S * 2);
            it.world.start_kind(&it.nodes[2], "a", "count", true);
            it.world.run_for(S * 2);
        }
        // The earlier ends expire. A run that sleeps in a store leaves no end at all.
        it.world.run_for(S * 60);
        it.stop(&[2]);
        let last = it.world.since("a", Time::ZERO).pop().unwrap().clone();
        assert_eq!(last.run.number, 3);
        order.iter().for_each(|nodes| it.start(nodes));
        let resumed = it.world.since("a", it.stopped);
        assert_eq!(resumed.first().map(|it| it.from_seq), Some(last.to_seq), "{order:?}");
        assert!(resumed.iter().all(|it| it.run == last.run), "{resumed:?}");
    }
}

#[test]
fn a_start_that_yields_to_a_run_found_on_disk_is_never_shown_as_its_end() {
    let mut it = Cluster::new(11, 3, durable());
    it.stop(&[0, 1, 2]);
    // The third node stays away, so these wait before they claim their files.
    [0, 1].into_iter().for_each(|node| it.boot(node));
    let empty = it.world.boot("new", durable(), Disk::default());
    it.world.run_until(S * 10, "up", |w| w.nodes[&empty].machine.state() == NodeState::Up);
    it.world.start(&empty, "a");
    for _ in 0..2000 {
        it.world.run_for(MS * 10);
        for node in &it.nodes[..2] {
            assert!(it.world.owner(node, "a").is_none_or(|it| it.checkpointed), "{node}");
        }
    }
    it.assert_no_step_repeats("a");
}

#[test]
fn pause_applies_to_a_run_that_the_store_hands_out_while_a_disk_has_it() {
    let setup = Setup { has_store: true, mode: Mode::External, ..durable() };
    let mut it = Cluster::new(12, 2, setup.clone());
    let owner = it.world.runner("a");
    let machine = &mut it.world.nodes.get_mut(&owner).unwrap().machine;
    let spec = machine.update(&name("a"), |task, _| task.spec.clone().unwrap());
    it.world.command(&owner, "a", RunCommand::Pause);
    it.world.run_for(S);
    it.stop(&[0, 1]);
    it.boot(0);
    let empty = it.world.boot("new", setup, Disk::default());
    it.world.run_for(S * 3);
    let run = spec.run.uuid;
    it.world.give(&empty, Event::Run { call: 1000, spec, is_rerun: true });
    // Each poll repeats the row's command.
    for _ in 0..4000 {
        let pause =
            Event::RowCommand { name: name("a"), run, command: RunCommand::Pause, version: 1 };
        it.world.give(&empty, pause);
        it.world.run_for(MS / 10);
    }
    it.world.run_for(S * 30);
    let owner = it.world.owner(&empty, "a").unwrap();
    assert_eq!((owner.run.number, &owner.phase), (2, &Phase::Paused));
}

#[test]
fn resume_wins_over_the_pause_before_it_while_the_run_is_only_on_disks() {
    for (first, second) in [(0, 1), (1, 0)] {
        let mut it = Cluster::new(13, 4, durable());
        it.stop(&[0, 1, 2, 3]);
        // The fourth node stays away, so these wait before they claim their files.
        (0..3).for_each(|node| it.boot(node));
        it.world.run_for(S * 3);
        it.world.isolate(&it.nodes[second]);
        it.command(first, RunCommand::Pause).unwrap();
        it.world.heal();
        it.command(second, RunCommand::Run).unwrap();
        it.world.run_for(S * 30);
        assert_eq!(it.world.running("a").len(), 1, "n{second} resumed");
    }
}

#[test]
fn resume_on_a_node_that_is_still_joining_wins_over_commands_that_it_has_missed() {
    let mut it = Cluster::new(14, 2, durable());
    it.world.crash(&it.nodes[0]);
    it.world.run_for(S * 20);
    for want in [RunCommand::Pause, RunCommand::Run, RunCommand::Pause] {
        it.command(1, want).unwrap();
    }
    it.boot(0);
    it.command(0, RunCommand::Run).unwrap();
    it.world.run_for(S * 30);
    assert_eq!(it.world.running("a").len(), 1);
}

#[test]
fn last_node_without_its_directory_ends_no_wait() {
    for starts_first in [false, true] {
        let mut it = Cluster::stopped_in_turn(durable());
        if !starts_first {
            it.start(&[0, 1]);
        }
        it.nodes[2] = it.world.boot("n2", Setup { seeds: false, ..durable() }, Disk::default());
        it.world.run_for(S * 80);
        if starts_first {
            it.start(&[0, 1]);
        }
        (0..3).for_each(|node| it.assert_waits_for(node, &["n2"]));
        it.world.give(&it.nodes[usize::from(starts_first)], Event::StopWaiting);
        it.world.run_for(S * 15);
        assert_eq!(it.world.running("a").len(), 1);
        assert_eq!(it.count_notices(|it| matches!(it, Notice::StateLost { .. })), 1);
        assert!((0..3).all(|node| it.awaited(node).is_empty()));
    }
}

#[test]
fn late_state_of_a_run_that_has_ended_meanwhile_is_reported() {
    let mut it = Cluster::stopped_in_turn(durable());
    it.start(&[0, 1]);
    it.world.give(&it.nodes[0], Event::StopWaiting);
    it.world.run_for(S * 5);
    it.command(0, RunCommand::Cancel).unwrap();
    it.start(&[2]);
    let unmerged = it.world.nodes[&it.nodes[2]].machine.unmerged_states().unwrap();
    assert_eq!((unmerged.count, &unmerged.names[..]), (1, &[name("a")][..]));
}

#[test]
fn new_name_waits_only_until_a_peer_has_reached_its_former_members() {
    let mut it = Cluster::new(1, 2, durable());
    it.nodes.iter().for_each(|node| it.world.crash(node));
    it.world.run_for(S * 2);
    it.boot(0);
    // The new node has no former peers to wait for.
    let new = it.world.boot("new", it.setup.clone(), Disk::default());
    it.world.give(&it.nodes[0], Event::Cordon(true));
    it.world.run_until(S * 5, "up", |w| w.nodes[&new].machine.state() == NodeState::Up);
    it.world.start(&new, "b");
    it.world.run_for(S * 3);
    assert!(it.world.claim_of(&new, "b").is_some() && it.world.running("b").is_empty());
    it.boot(1);
    it.world.run_until(S * 4, "b runs", |w| w.running("b").len() == 1);
}
