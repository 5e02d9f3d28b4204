//! The program's answers to a user who runs a scenario file of their own.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::process::ExitCode;

use crate::planted::tests::program;

const CLUSTER: &str = "
about = 'My cluster.'
nodes = 3
minutes = 1
finish_minutes = 1
tasks = { count = 6, steps = [200, 200], arrive_s = 5 }
";
const SHORT_PARTITION: &str = "fault = [{ kind = 'cut', at = 20, lasts = 3, a = ['n1'] }]";
const CRASH: &str = "fault = [{ kind = 'crash', at = 20.5, lasts = 5, node = 'n1' }]";
const NO_DUPLICATE: &str = "Did a task run twice? No.";
const NO_LOSS: &str = "Was work lost? No. 6 of 6 tasks finished with the right result.";

fn simulate(scenario: &str, command: &[&str]) -> (String, ExitCode) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("mine.toml");
    fs::write(&path, scenario).unwrap();
    program(&[command, &[path.to_str().unwrap()]].concat())
}

/// Runs [`CLUSTER`] with further settings, and expects each phrase in the output.
#[track_caller]
fn assert_answers(settings: &str, phrases: &[&str], expected: ExitCode) -> String {
    let (output, code) = simulate(&format!("{CLUSTER}{settings}"), &["run", "--seeds", "1..1"]);
    let unaligned = output.split_whitespace().collect::<Vec<_>>().join(" ");
    for phrase in phrases {
        assert!(unaligned.contains(phrase), "no {phrase:?} in\n{output}");
    }
    assert_eq!(code, expected, "{output}");
    output
}

#[test]
fn a_run_without_faults_is_answered_in_a_few_lines() {
    let phrases = [NO_DUPLICATE, NO_LOSS, "Were steps repeated? No.", "Did a task pause? No."];
    let output = assert_answers("", &phrases, ExitCode::SUCCESS);
    assert!(output.lines().count() <= 7, "{output}");
}

#[test]
fn a_harmless_partition_explains_its_exit_code_with_advice_that_works() {
    // `.ci/long` reads the last two phrases.
    let phrases = [
        NO_DUPLICATE,
        NO_LOSS,
        "`nobody_missed = true`",
        ": nothing was violated",
        "exit code 1, because some checks were not exercised in mine",
    ];
    let output = assert_answers(SHORT_PARTITION, &phrases, ExitCode::FAILURE);
    assert!(!output.contains("NEVER CHECKED"), "{output}");
    assert_answers(&format!("nobody_missed = true\n{SHORT_PARTITION}"), &[], ExitCode::SUCCESS);
}

#[test]
fn a_long_partition_runs_tasks_twice_and_loses_nothing() {
    let partition = "fault = [{ kind = 'cut', at = 10, lasts = 25, a = ['n1'] }]";
    let phrases = ["run twice? Yes.", "on two nodes at once, for up to 1", NO_LOSS];
    assert_answers(partition, &phrases, ExitCode::SUCCESS);
}

#[test]
fn steps_that_repeat_after_a_crash_are_not_lost_work() {
    assert_answers(CRASH, &[NO_DUPLICATE, NO_LOSS, "repeated? Yes."], ExitCode::SUCCESS);
}

#[test]
fn a_deploy_only_pauses_tasks() {
    let phrases = [NO_DUPLICATE, NO_LOSS, "repeated? No.", "pause? Yes"];
    assert_answers(&CRASH.replace("crash", "drain"), &phrases, ExitCode::SUCCESS);
}

#[test]
fn a_lost_state_is_lost_work_although_the_task_finishes() {
    let scenario = format!("{CLUSTER}replicas = 0\n{CRASH}");
    let (output, _) = simulate(&scenario, &["replay", "--seed", "1"]);
    let answer = output.lines().nth(2).unwrap();
    for phrase in ["Was work lost?", "Yes.", "lost progress", "6 of 6 tasks finished"] {
        assert!(answer.contains(phrase), "{output}");
    }
}

#[test]
fn tasks_that_vanish_with_all_nodes_are_lost_work() {
    let crashes = ["n1", "n2", "n3"]
        .map(|node| format!("[[fault]]\nkind = 'crash'\nat = 20\nlasts = 5\nnode = '{node}'\n"));
    let phrases = ["Was work lost? Yes. 6 tasks lost progress"];
    assert_answers(&crashes.concat(), &phrases, ExitCode::SUCCESS);
}

#[test]
fn tasks_without_the_right_result_are_lost_work_and_a_failure() {
    let phrases = ["Was work lost? Yes. 0 of 6 tasks finished", "seed 1 FAILED"];
    assert_answers("planted = 'wrong-result'", &phrases, ExitCode::FAILURE);
}

#[test]
fn a_run_without_observed_tasks_claims_nothing() {
    let (output, _) =
        simulate(&CLUSTER.replace("count = 6", "count = 0"), &["run", "--seeds", "1..1"]);
    assert!(output.contains("not measured") && !output.contains("No."), "{output}");
}
