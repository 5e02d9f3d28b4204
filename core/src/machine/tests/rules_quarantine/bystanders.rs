//! Healthy tasks in processes that crash for other reasons, and poison tasks among many suspects.

use super::*;
use crate::machine::Blocker;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// A cluster with `more` tasks besides the neighbours, all in steps of this length.
fn crowded(n: usize, durable: bool, step: Duration, back: Duration, more: usize) -> Supervised {
    let setup = Setup { durable, ..Setup::default() };
    let mut cluster = Supervised::new(7, n, &setup, step, back);
    (cluster.world.throttle, cluster.world.push_delay) = (Some(S), MS * 100);
    for i in 0..more {
        cluster.world.start(&cluster.nodes[i % n].clone(), &neighbour(NEIGHBOURS + i));
    }
    cluster.run_for(S * 2);
    cluster
}

impl Supervised {
    fn crash_with(&mut self, task: &str) {
        self.world.crash(&self.world.runner(task));
    }

    /// The first `count` neighbours that do not run.
    fn stalled(&self, count: usize) -> Vec<String> {
        (0..count).map(neighbour).filter(|task| self.world.running(task).is_empty()).collect()
    }

    /// Makes a running task report that it waits, or that it wants to wake.
    fn report(&mut self, task: &str, is_waiting: bool) {
        for at in self.world.running(task) {
            let epoch = self.world.claim_of(&at, task).unwrap().epoch;
            self.world.give(&at, Event::BlamedWait { name: name(task), epoch, is_waiting });
        }
    }

    /// Lets time pass in which these tasks begin to wait soon after each start.
    fn wait_for(&mut self, time: Duration, tasks: &[String]) {
        let end = self.world.now + time;
        while self.world.now < end {
            self.run_for(MS * 50);
            tasks.iter().for_each(|task| self.report(task, true));
        }
    }
}

#[test]
fn healthy_tasks_in_long_steps_run_within_30_s_of_a_second_crash() {
    for (n, durable, back) in [(1, true, S), (2, true, S), (3, false, S), (3, true, DAY)] {
        for apart in [MS * 500, S * 3, S * 10, S * 15, S * 90] {
            let what = format!("{n} nodes, durable: {durable}, back: {back:?}, {apart:?} apart");
            let mut cluster = crowded(n, durable, DAY, back, 85);
            cluster.crash_with("n00");
            while cluster.world.running("n00").is_empty() {
                cluster.run_for(MS * 10);
            }
            cluster.run_for(apart);
            cluster.crash_with("n00");
            // If the last process died, a node first has to start and to look for peers.
            let boot = if cluster.living().is_empty() { back + S * 5 } else { Duration::ZERO };
            cluster.run_for(S * 30 + boot);
            assert_eq!(cluster.stalled(100), [""; 0], "{what}");
            assert_eq!(cluster.quarantined(), [""; 0], "{what}");
        }
    }
}

#[test]
fn crashes_far_apart_park_no_task() {
    let mut cluster = crowded(3, false, DAY, S, 0);
    for _ in 0..3 {
        cluster.run_for(S * 60);
        cluster.crash_with("n00");
        cluster.run_for(S);
        assert_eq!(cluster.stalled(NEIGHBOURS), [""; 0]);
    }
}

#[test]
fn the_last_node_resumes_tasks_whose_crashes_do_not_look_alike() {
    let mut cluster = crowded(3, false, DAY, DAY, 0);
    for pause in [S * 20, S * 2] {
        cluster.run_for(pause);
        cluster.crash_with("n00");
    }
    cluster.run_for(S * 30);
    assert_eq!(cluster.stalled(NEIGHBOURS), [""; 0]);
}

#[test]
fn the_last_node_asks_for_another_node_before_it_runs_a_likely_poison_task() {
    for after in [MS * 100, S * 20] {
        let mut cluster = crowded(3, false, DAY, DAY, 0);
        cluster.run_for(S * 60);
        cluster.poison(&["p"], after);
        cluster.run_for(after * 2 + S * 90);
        let living = cluster.living();
        let holdup = cluster.world.nodes[&living[0]].machine.blocker(&name("p"));
        assert!(
            matches!(holdup, Some(Blocker::AwaitsIsolatedRetry { needs_node: true, .. })),
            "{holdup:?}"
        );
        assert_eq!(cluster.stalled(NEIGHBOURS), [""; 0], "after {after:?}");
    }
}

#[test]
fn a_suspect_that_has_resumed_is_not_parked_again_by_a_deploy() {
    let mut cluster = crowded(3, false, DAY, S, 15);
    for _ in 0..2 {
        cluster.crash_with("n00");
        cluster.run_for(S * 5);
    }
    cluster.run_for(S * 30);
    cluster.world.drain(&cluster.world.runner("n00"), S);
    cluster.run_for(S * 3);
    assert_eq!(cluster.stalled(30), [""; 0]);
}

/// The task's steps end only when it moves, like those of a task that serves messages in a loop.
#[test]
fn a_step_that_ends_in_a_handover_clears_the_deaths_of_its_task() {
    let mut cluster = crowded(3, false, S * 10, S, 0);
    cluster.crash_with("n00");
    cluster.run_for(S * 5);
    let strikes = |cluster: &Supervised| {
        cluster.world.claim_of(&cluster.world.runner("n00"), "n00").unwrap().strikes
    };
    assert_eq!(strikes(&cluster), 1);
    cluster.world.drain(&cluster.world.runner("n00"), S * 15);
    cluster.run_for(S * 7);
    assert_eq!(strikes(&cluster), 0);
}

#[test]
fn tasks_that_wait_are_no_suspects_after_any_number_of_crashes() {
    let all: Vec<String> = (0..NEIGHBOURS).map(neighbour).collect();
    for (n, durable, apart) in [(3, false, S * 2), (3, true, S * 5), (1, true, S * 8)] {
        let mut cluster = crowded(n, durable, DAY, S, 0);
        for crash in 1..=7 {
            cluster.crash_with("n00");
            cluster.wait_for(apart, &all);
            assert_eq!(cluster.stalled(NEIGHBOURS), [""; 0], "{n} nodes, crash {crash}");
            let claim = cluster.world.claim_of(&cluster.world.runner("n00"), "n00").unwrap();
            assert_eq!(claim.strikes, 1, "{n} nodes, crash {crash}");
        }
    }
}

#[test]
fn a_task_without_a_crash_publishes_no_wait_and_wakes_at_once() {
    let mut cluster = crowded(3, false, DAY, S, 0);
    let claim = |cluster: &Supervised| {
        cluster.world.claim_of(&cluster.world.runner("n00"), "n00").unwrap().clone()
    };
    let before = claim(&cluster);
    cluster.report("n00", true);
    cluster.report("n00", false);
    assert_eq!((claim(&cluster), cluster.world.wakes[&name("n00")]), (before, 1));
}

/// The crash comes before gossip could say that the task woke.
#[test]
fn a_task_that_a_message_crashes_costs_three_processes() {
    let all: Vec<String> = (0..NEIGHBOURS).map(neighbour).chain(["p".to_owned()]).collect();
    for (n, durable) in [(3, false), (5, true), (1, true)] {
        let mut cluster = crowded(n, durable, DAY, S, 0);
        cluster.world.crash_on_wake.insert(name("p"));
        cluster.world.start(&cluster.nodes[0].clone(), "p");
        for _ in 0..6 {
            cluster.wait_for(S * 20, &all);
            cluster.report("p", false);
        }
        assert_eq!((cluster.deaths.len(), cluster.quarantined()), (3, vec!["p".into()]), "{n}");
        assert_eq!(cluster.stalled(NEIGHBOURS), [""; 0], "{n} nodes");
    }
}

/// A kill from outside comes first, so nothing distinguishes the poison task from the other suspects.
#[test]
fn a_task_that_crashes_within_a_second_among_50_suspects_costs_three_processes() {
    // With three nodes, a sixth of all tasks is in both processes.
    for (n, durable, all) in [(1, true, 50), (3, false, 300)] {
        for (after, percent) in [(S, 100), (S, 40), (MS * 500, 100), (MS * 10, 100)] {
            let what = format!("{n} nodes, after {after:?}, after {percent}% of the suspects");
            let mut cluster = crowded(n, durable, DAY, S, all - NEIGHBOURS);
            let first = cluster.nodes[0].clone();
            let is_there = |task: &String| cluster.world.runner(task) == first;
            let mut there: Vec<String> = (0..all).map(neighbour).filter(is_there).collect();
            there.sort_by_key(|task| name(task));
            let poison = &there[(there.len() - 1) * percent / 100];
            cluster.world.poison.insert(name(poison));
            cluster.world.steps.insert(name(poison), after);
            cluster.world.crash(&first);
            cluster.run_for(S * 55);
            assert_eq!(cluster.quarantined(), std::slice::from_ref(poison), "{what}");
            assert_eq!(cluster.deaths.len(), 3, "{what}");
            assert_eq!(cluster.stalled(all), std::slice::from_ref(poison), "{what}");
        }
    }
}

#[test]
fn a_slow_poison_task_costs_five_processes_at_most() {
    for (n, durable, more) in [(1, true, 0), (3, false, 0), (3, false, 60)] {
        for after in [S * 3, S * 10, S * 40] {
            let what = format!("{n} nodes, {more} more tasks, after {after:?}");
            let mut cluster = crowded(n, durable, DAY, S, more);
            cluster.poison(&["p"], after);
            cluster.run_for(after * 8 + S * 90);
            assert_eq!(cluster.phase("p"), Some(Phase::Quarantined), "{what}");
            assert!(cluster.deaths.len() <= 5, "{what}: {:?}", cluster.deaths);
            assert_eq!(cluster.stalled(NEIGHBOURS + more), [""; 0], "{what}");
        }
    }
}

/// A new node learns of earlier crashes from gossip, all at the same moment.
#[test]
fn old_crashes_that_a_new_node_learns_of_make_no_waiting_task_a_suspect() {
    let mut cluster = crowded(2, false, DAY, DAY, 0);
    let tasks: Vec<String> = (0..NEIGHBOURS).map(neighbour).collect();
    let (witness, mut worker) = (cluster.nodes[0].clone(), cluster.nodes[1].clone());
    cluster.world.give(&witness, Event::Cordon(true));
    for (round, pause) in [S, S * 12, S * 12, S * 12].into_iter().enumerate() {
        cluster.wait_for(pause, &tasks);
        let next =
            cluster.world.boot(&format!("new{round}"), cluster.setup.clone(), Disk::default());
        cluster.wait_for(S * 3, &tasks);
        cluster.world.crash(&std::mem::replace(&mut worker, next));
        cluster.run_for(S);
        assert_eq!(cluster.stalled(NEIGHBOURS), [""; 0], "crash {round}");
    }
}
