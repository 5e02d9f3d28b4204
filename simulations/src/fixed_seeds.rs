//! The scenarios under fixed seeds, so that a failure is the change's own.
//!
//! No seed stands for a particular bug: after most changes, the same seed draws another run.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::env;
use std::io::{self, Write};
use std::process::{Command, ExitCode};

use crate::planted::tests::program;
use crate::report;
use crate::verdict::{Excuse, Excused};

/// Runs a command of the program that must succeed, and returns its output.
fn assert_passes(command: &str) -> String {
    let (output, code) = program(&command.split(' ').collect::<Vec<_>>());
    assert!(code == ExitCode::SUCCESS, "{output}`simulations {command}` failed");
    print_excuses(&output);
    output
}

/// Writes past the test harness, which hides what a test prints if it passes.
fn print_excuses(output: &str) {
    let (mut stdout, mut scenario) = (io::stdout().lock(), "");
    for line in output.lines() {
        if line.starts_with("  excused") {
            writeln!(stdout, "{scenario}{line}").unwrap();
        } else if !line.starts_with(' ') {
            scenario = line.split(' ').next().unwrap();
        }
    }
}

/// One test for each scenario that is short enough to run without optimisation.
macro_rules! short_runs {
    ($($name:ident: $arguments:literal,)*) => {$(
        #[test]
        #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: runs a simulation")]
        fn $name() {
            assert_passes(concat!("run ", $arguments, " --seeds 1..1 --details"));
        }
    )*};
}

short_runs! {
    short_partition_passes: "guarantee-split:available",
    short_partition_with_a_quorum_passes: "guarantee-isolated:quorum",
    short_partition_from_the_store_passes: "guarantee-isolated-without-store",
    short_crash_passes: "guarantee-killed:available",
    short_crash_with_a_store_passes: "guarantee-killed:external",
    short_power_loss_passes: "guarantee-host-lost:lonely",
    short_stall_passes: "guarantee-suspended:available",
    short_deploy_passes: "guarantee-sigterm:available",
    short_restart_from_disks_passes: "mass-restart --minutes 1",
}

#[test]
#[ignore = "slow unless optimised: .ci/full simulations"]
fn every_scenario_passes() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("report.json");
    assert_passes(&format!("run --seeds 1..2 --details --json {}", path.display()));
    let excused = report::load(&path).unwrap().into_iter().flat_map(|report| report.excused);
    assert_eq!(over_cap(excused), [], "excuses that cover more than `Excuse::cap`");
}

/// Adds up the cases of each excuse, and returns the totals that exceed their cap.
fn over_cap(excused: impl IntoIterator<Item = (Excuse, Excused)>) -> Vec<(Excuse, Excused)> {
    let mut totals = BTreeMap::<Excuse, Excused>::new();
    for (excuse, cases) in excused {
        *totals.entry(excuse).or_default() += cases;
    }
    totals.retain(|excuse, total| {
        total.cases > excuse.cap().cases || total.broken > excuse.cap().broken
    });
    totals.into_iter().collect()
}

#[test]
fn an_excuse_exceeds_its_cap_by_its_cases_or_by_the_broken_ones_among_them() {
    let (excuse, cap) = (Excuse::NodeFull, Excuse::NodeFull.cap());
    assert_eq!(over_cap([(excuse, cap), (Excuse::NotCalm, cap)]), []);
    let one_more = Excused { cases: 1, broken: 0 };
    assert_eq!(over_cap([(excuse, cap), (excuse, one_more)]).len(), 1);
    let all_broken = Excused { cases: cap.cases, broken: cap.cases };
    assert_eq!(over_cap([(excuse, all_broken)]), [(excuse, all_broken)]);
}

#[test]
#[ignore = "slow unless optimised: .ci/full simulations"]
fn random_faults_pass_under_more_seeds() {
    assert_passes("run minutes --seeds 3..10 --details");
}

#[test]
#[ignore = "slow unless optimised: .ci/full simulations"]
fn workload_passes_with_enough_nodes_for_starts_to_ask_only_their_witnesses() {
    assert_passes("run workload --nodes 9 --seeds 1..1 --details");
}

/// A second process has other addresses and other static values, which must not change a run.
#[test]
#[ignore = "slow unless optimised: .ci/full simulations"]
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
