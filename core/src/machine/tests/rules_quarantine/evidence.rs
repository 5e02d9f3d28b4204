//! Isolated retries with poor evidence: the new owner saw no death, gossip is late, or the time until the crash varies.

use super::*;

fn setup(durable: bool) -> Setup {
    Setup { durable, ..Setup::default() }
}

/// Each new owner is a process that started after the death.
#[test]
#[ignore = "slow"]
fn a_poison_task_that_only_one_node_can_run_costs_three_processes() {
    for durable in [false, true] {
        for (after, back) in
            [(MS / 20, S), (MS * 10, S), (S, S), (S, Duration::ZERO), (S * 5, S * 20)]
        {
            let what = format!("durable: {durable}, after {after:?}, back after {back:?}");
            let mut cluster = Supervised::new(7, 1, &setup(durable), MS * 300, back);
            for node in ["m1", "m2"] {
                let other = Setup { kinds: vec![("other", 1)], ..setup(durable) };
                cluster.world.boot(node, other, Disk::default());
            }
            (cluster.setup.seeds, cluster.world.push_delay) = (true, MS * 100);
            cluster.run_for(S * 5);
            cluster.poison(&["p"], after);
            cluster.run_for((after + back) * 4 + S * 90);
            assert_eq!(cluster.deaths.len(), 3, "{what}");
            assert!(cluster.quarantined().iter().all(|task| task == "p"), "{what}");
            assert_eq!(cluster.phase("p"), Some(Phase::Quarantined), "{what}");
            cluster.assert_neighbours(&what);
        }
    }
}

/// Makes "p" crash its successive processes after these times, in milliseconds. The last time repeats.
fn dies_after(cluster: &mut Supervised, times: &[u32]) {
    cluster.world.steps.insert(name("p"), S * 1000);
    cluster.world.start(&cluster.nodes[0].clone(), "p");
    for _ in 0..8000 {
        cluster.run_for(MS * 10);
        let tries = cluster.world.since("p", Time::ZERO);
        let Some(last) = tries.last().filter(|last| last.end.is_none()) else { continue };
        if cluster.world.now.since(last.start) >= MS * times[tries.len().min(times.len()) - 1] {
            cluster.world.crash(&last.session.clone());
        }
    }
}

#[test]
fn a_poison_task_that_was_quicker_the_second_time_costs_three_processes() {
    for step in [MS * 300, S * 30] {
        let mut cluster = Supervised::new(7, 5, &setup(false), step, S);
        dies_after(&mut cluster, &[900, 200, 1100]);
        assert_eq!((cluster.deaths.len(), cluster.quarantined()), (3, vec!["p".to_owned()]));
        cluster.assert_neighbours(&format!("steps of {step:?}"));
    }
}

/// The poison task crashes its process during a neighbour's isolated retry.
#[test]
#[ignore = "slow"]
fn a_poison_task_that_outlives_its_isolated_retry_costs_at_most_two_more_processes() {
    for (n, durable) in [(1, true), (3, true), (3, false)] {
        for (seed, step) in [(1, MS * 300), (2, S * 30), (3, S * 30)] {
            let what = format!("{n} nodes, durable: {durable}, seed {seed}");
            let mut cluster = Supervised::new(seed, n, &setup(durable), step, S);
            dies_after(&mut cluster, &[10, 10, 600]);
            cluster.run_for(S * 20);
            assert!(cluster.deaths.len() <= 5, "{what}");
            assert_eq!(cluster.phase("p"), Some(Phase::Quarantined), "{what}");
            cluster.assert_neighbours(&what);
        }
    }
}

#[test]
fn a_resumed_poison_task_that_is_quicker_than_gossip_costs_one_more_process() {
    let mut cluster = Supervised::new(5, 3, &setup(false), MS * 300, S);
    cluster.world.push_delay = MS * 100;
    cluster.poison(&["p"], MS);
    for died in 3..7 {
        cluster.run_for(S * 20);
        assert_eq!((cluster.phase("p"), cluster.deaths.len()), (Some(Phase::Quarantined), died));
        cluster.world.command(&cluster.living()[0], "p", RunCommand::Run);
    }
}

#[test]
fn neighbours_without_disks_skip_their_isolated_retries_once_a_slow_poison_task_is_found() {
    let mut cluster = Supervised::new(7, 3, &setup(false), S * 300, S);
    cluster.poison(&["p"], S * 10);
    cluster.run_for(S * 40);
    assert_eq!(cluster.quarantined(), ["p"]);
    cluster.assert_neighbours("ten seconds after it was found");
}

/// Gossip still says that the process looks for the state when the first step ends it.
#[test]
fn a_death_counts_although_the_task_was_last_seen_recovering() {
    let (mut world, owner, others) = World::owned(1, 3, &setup(false));
    let mut claim = world.claim_of(&owner, "a").unwrap().clone();
    (claim.phase, claim.version) = (Phase::Recovering, claim.version + 1);
    for node in &others {
        let changes = vec![(name("a"), Some(claim.clone()))];
        world.give(node, Event::Claims { of: owner.clone(), changes });
    }
    world.crash(&owner);
    world.run_for(S);
    assert_eq!(world.claim_of(&world.runner("a"), "a").unwrap().deaths.total(), 1);
}

/// "q" first crashes a process during another task's isolated retry, so that task looks guilty at first.
#[test]
#[ignore = "slow"]
fn no_neighbour_stays_quarantined_for_a_second_poison_task_beside_its_isolated_retry() {
    let mut misjudged = 0;
    for (n, later) in [4, 5].into_iter().flat_map(|n| [300, 450, 650, 900].map(|ms| (n, MS * ms))) {
        let what = format!("{n} nodes, q {later:?} after p");
        let mut cluster = Supervised::new(1, n, &setup(true), MS * 200, S * 5);
        cluster.world.start(&cluster.nodes[1].clone(), "q");
        cluster.run_for(S);
        cluster.poison(&["p"], MS * 300);
        cluster.run_for(later);
        cluster.world.poison.insert(name("q"));
        cluster.run_for(S * 40);
        cluster.assert_neighbours(&what);
        for poison_task in ["p", "q"] {
            assert_eq!(
                cluster.phase(poison_task),
                Some(Phase::Quarantined),
                "{what}: {poison_task}"
            );
        }
        assert!(cluster.deaths.len() <= 6, "{what}: {:?}", cluster.deaths);
        misjudged += usize::from(cluster.quarantined().iter().any(|task| task.starts_with('n')));
    }
    assert!(misjudged > 0, "no neighbour was ever on trial beside q");
}

/// Kills from outside have made suspects of tasks in long steps.
#[test]
fn a_suspect_does_not_stay_quarantined_for_a_poison_task_that_started_beside_it() {
    for durable in [false, true] {
        let mut cluster = Supervised::new(7, 5, &setup(durable), S * 1000, S);
        for _ in 0..2 {
            cluster.world.crash(&cluster.world.runner("n00"));
            cluster.run_for(S * 5);
        }
        let is_tried = |task: &String| {
            let owner = cluster.world.owner(&cluster.living()[0], task);
            owner.is_some_and(|owner| owner.deaths.is_in_isolated_retry())
        };
        let tried = (0..NEIGHBOURS).map(neighbour).find(is_tried).unwrap();
        let at = cluster.world.runner(&tried);
        let lands_there = |task: &String| {
            cluster.world.steps.insert(name(task), MS * 100);
            cluster.world.start(&at, task);
            cluster.world.run_for(MS * 10);
            cluster.world.runner(task) == at
        };
        let poison_task = (0..50).map(|i| format!("p{i}")).find(lands_there).unwrap();
        cluster.world.poison.insert(name(&poison_task));
        cluster.run_for(S * 60);
        assert!(cluster.quarantined().contains(&tried), "durable: {durable}");
        assert_eq!(
            (cluster.phase(&poison_task), cluster.deaths.len()),
            (Some(Phase::Quarantined), 2 + 3)
        );
        cluster.assert_neighbours(&format!("durable: {durable}"));
    }
}

#[test]
fn old_deaths_do_not_count_against_a_task_that_was_fixed_and_resumed() {
    for durable in [false, true] {
        let mut cluster = Supervised::new(7, 3, &setup(durable), MS * 300, S);
        cluster.poison(&["p"], MS * 100);
        cluster.run_for(S * 20);
        cluster.world.poison.clear();
        cluster.world.steps.insert(name("p"), S * 1000);
        cluster.world.command(&cluster.living()[0], "p", RunCommand::Run);
        for strikes in [0, 1] {
            cluster.run_for(S * 5);
            let runner = cluster.world.runner("p");
            let claim = cluster.world.claim_of(&runner, "p").unwrap();
            assert_eq!((claim.strikes, claim.deaths.is_in_isolated_retry()), (strikes, false));
            cluster.world.crash(&runner);
        }
    }
}

/// Otherwise the neighbours' retries would run one after the other, each for twice the time until the resume.
#[test]
fn resuming_a_poison_task_makes_no_neighbour_in_a_long_step_wait_for_an_isolated_retry() {
    for durable in [false, true] {
        let mut cluster = Supervised::new(7, 3, &setup(durable), S * 1000, S);
        cluster.poison(&["p"], MS * 100);
        for died in 3..6 {
            cluster.run_for(S * 12);
            if died > 3 {
                cluster.assert_neighbours(&format!("durable: {durable}, {died} deaths"));
            }
            cluster.run_for(S * 30);
            assert_eq!(
                (cluster.phase("p"), cluster.deaths.len()),
                (Some(Phase::Quarantined), died)
            );
            cluster.world.command(&cluster.living()[0], "p", RunCommand::Run);
        }
    }
}

/// Returns a cluster in which the quarantined "p" was resumed while its owner, or `all` nodes, were cordoned.
fn resumed_behind_a_cordon(durable: bool, all: bool) -> Supervised {
    let mut cluster = Supervised::new(7, 3, &setup(durable), MS * 300, S);
    cluster.poison(&["p"], MS * 100);
    cluster.run_for(S * 20);
    assert_eq!((cluster.phase("p"), cluster.deaths.len()), (Some(Phase::Quarantined), 3));
    let owner = cluster.world.owner(&cluster.nodes[0], "p").unwrap().session.clone();
    for node in cluster.living().iter().filter(|node| all || **node == owner) {
        cluster.world.give(node, Event::Cordon(true));
    }
    cluster.run_for(S);
    cluster.world.command(&owner, "p", RunCommand::Run);
    cluster
}

#[test]
fn a_resumed_poison_task_that_its_owner_cannot_run_costs_one_more_process() {
    for durable in [false, true] {
        let mut cluster = resumed_behind_a_cordon(durable, false);
        cluster.run_for(S * 40);
        assert_eq!((cluster.phase("p"), cluster.deaths.len()), (Some(Phase::Quarantined), 3 + 1));
        cluster.assert_neighbours(&format!("durable: {durable}"));
        let note = &cluster.world.owner(&cluster.nodes[0], "p").unwrap().note;
        assert!(note.starts_with("1 more process died while"), "{note}");
    }
}

/// The task neither stays quarantined nor restarts its count from zero.
#[test]
fn a_pending_isolated_retry_survives_a_restart_of_all_nodes() {
    let mut cluster = resumed_behind_a_cordon(true, true);
    cluster.run_for(S);
    for node in cluster.nodes.clone() {
        cluster.world.crash(&node);
    }
    cluster.run_for(S * 60);
    assert_eq!((cluster.phase("p"), cluster.deaths.len()), (Some(Phase::Quarantined), 3 + 3 + 1));
    cluster.assert_neighbours("after the restart");
}

/// Operators resume again when nothing seems to happen.
#[test]
fn a_resumed_poison_task_reports_that_it_needs_a_node_and_a_second_resume_forgives_nothing() {
    for durable in [false, true] {
        let mut cluster = resumed_behind_a_cordon(durable, true);
        for _ in 0..2 {
            cluster.run_for(S * 2);
            let owner = cluster.world.owner(&cluster.nodes[0], "p").unwrap().session.clone();
            let needs = cluster.world.nodes[&owner].machine.needs(&name("p")).unwrap();
            assert_eq!(needs.reason(), "no_node");
            cluster.world.command(&owner, "p", RunCommand::Run);
        }
        for node in cluster.living() {
            cluster.world.give(&node, Event::Cordon(false));
        }
        cluster.run_for(S * 40);
        assert_eq!((cluster.phase("p"), cluster.deaths.len()), (Some(Phase::Quarantined), 3 + 1));
    }
}

#[test]
fn a_task_that_was_fixed_and_resumed_is_no_suspect_after_a_restart_of_all_nodes() {
    let mut cluster = Supervised::new(7, 3, &setup(true), MS * 300, S);
    cluster.poison(&["p"], MS * 100);
    cluster.run_for(S * 20);
    cluster.world.poison.clear();
    cluster.world.command(&cluster.living()[0], "p", RunCommand::Run);
    cluster.run_for(S * 20);
    // The restart counts against no task that is paused.
    cluster.world.command(&cluster.living()[0], "p", RunCommand::Pause);
    cluster.run_for(S);
    for node in cluster.nodes.clone() {
        cluster.world.crash(&node);
    }
    cluster.run_for(S * 25);
    let owner = cluster.world.owner(&cluster.nodes[0], "p").unwrap();
    assert_eq!((&owner.phase, owner.strikes), (&Phase::Paused, 0), "{:?}", owner.deaths);
}
