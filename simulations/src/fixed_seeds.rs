//! The simulations that each change must pass. The seeds are fixed, so a failure is the change's own.
//!
//! As tests, they share one optimised build with the planted bugs.

#![allow(clippy::unwrap_used)]

use std::env;
use std::process::{Command, ExitCode};

use crate::planted::tests::program;

const SEEDS_THAT_FAILED: &[(&str, &[u64])] = &[
    ("guarantee-firewall-one-node", &[222]),
    ("guarantee-firewall:external", &[227]),
    ("throttled-one", &[214]),
    ("rooms", &[77005]),
    ("rooms-store", &[90019, 650002, 731007]),
    ("workload-store", &[9029, 9037, 90007, 90009, 991001, 991002]),
    ("workload-partitions", &[8002, 8066, 8075, 8085, 9004, 88002, 88009, 90001, 90020]),
    (
        "workload-store-partitions",
        &[
            8002, 8040, 8048, 8072, 8089, 8091, 63004, 88003, 89007, 89018, 89028, 270110, 991001,
            991011,
        ],
    ),
];

/// Runs a command of the program that must succeed, and returns its output.
fn assert_passes(command: &str) -> String {
    let (output, code) = program(&command.split(' ').collect::<Vec<_>>());
    assert!(code == ExitCode::SUCCESS, "{output}`simulations {command}` failed");
    output
}

#[test]
#[ignore = "slow unless optimised: cargo test --profile checked --bin simulations -- --ignored"]
fn every_scenario_passes() {
    assert_passes("run --seeds 1..2");
}

#[test]
#[ignore = "slow unless optimised: cargo test --profile checked --bin simulations -- --ignored"]
fn random_faults_pass_under_more_seeds() {
    assert_passes("run minutes --seeds 3..10");
}

#[test]
#[ignore = "slow unless optimised: cargo test --profile checked --bin simulations -- --ignored"]
fn workload_passes_with_enough_nodes_for_starts_to_ask_only_their_witnesses() {
    assert_passes("run workload --nodes 9 --seeds 1..1");
}

#[test]
#[ignore = "slow unless optimised: cargo test --profile checked --bin simulations -- --ignored"]
fn seeds_that_once_failed_pass() {
    for (scenario, seeds) in SEEDS_THAT_FAILED {
        for seed in *seeds {
            assert_passes(&format!("replay {scenario} --seed {seed}"));
        }
    }
}

/// A second process has other addresses and other static values, which must not change a run.
#[test]
#[ignore = "slow unless optimised: cargo test --profile checked --bin simulations -- --ignored"]
fn another_process_replays_the_same_events() {
    const IS_CHILD: &str = "SIMULATIONS_REPLAY_CHILD";
    // These have disks, drains, suspended machines, wrong clocks and forged packets.
    let fingerprints = ["everything", "damaged", "rolling", "workload-store"].map(|scenario| {
        let output = assert_passes(&format!("replay {scenario} --seed 1"));
        let line = output.lines().find(|line| line.starts_with("fingerprint")).unwrap();
        format!("{scenario}: {line}\n")
    });
    let fingerprints = fingerprints.concat();
    print!("{fingerprints}");
    if env::var_os(IS_CHILD).is_none() {
        let child = Command::new(env::current_exe().unwrap())
            .args(["another_process_replays_the_same_events", "--ignored", "--nocapture"])
            .env(IS_CHILD, "1")
            .output()
            .unwrap();
        let output = [child.stdout, child.stderr].concat();
        let output = String::from_utf8_lossy(&output);
        assert!(output.contains(&fingerprints), "the other process printed:\n{output}");
    }
}
