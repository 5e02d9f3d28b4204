//! Every invariant notices the fault that breaks it, and the program says so.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::process::ExitCode;
use std::thread;

use clap::Parser;

use super::Planted;
use crate::scenario::Scenario;
use crate::verdict::Invariant;
use crate::{Arguments, start, world};

/// A minute of three nodes, quicker than by default.
const BASE: &str = "
about = 'a minute'
nodes = 3
minutes = 1
finish_minutes = 1
[tasks]
count = 6
steps = [100, 100]
arrive_s = 2
[timing]
silence_floor_ms = 5000
";

const CUT: &str = "
[[fault]]
kind = 'cut'
at = 8
a = ['n1']
lasts = 40
";

const CRASH: &str = "
[[fault]]
kind = 'crash'
at = 8
node = 'n1'
";

const DRAIN: &str = "
[[fault]]
kind = 'drain'
at = 8
node = 'n1'
";

const NEIGHBOUR: &str = "
[[fault]]
kind = 'deploy'
at = 0
node = 'x1'
process = { cluster = 'other' }
[[fault]]
kind = 'start'
at = 5
node = 'x1'
";

const FORGERY: &str = "
[[fault]]
kind = 'forge'
at = 8
node = 'n1'
lasts = 20
rate = 100
";

/// A lock's holder stalls between its read and its write, for longer than the failure timeout.
pub(super) const STALLED_HOLDER: &str = "
[locks]
count = 1
long_percent = 50
long_ms = [3000, 6000]
[network]
latency_ms = [5, 20]
[[fault]]
kind = 'pause'
at = 10
jitter = 2
every = 25
lasts = 15
node = 'holder'
";

/// Declared consumers. Two of three nodes get a build with other names and arguments, and the third is cut off.
pub(super) const TWO_BUILDS: &str = "
about = 'two builds'
nodes = 3
minutes = 2
finish_minutes = 8
replicas = 2
[consumers]
count = 6
stop_s = 10
[tasks]
count = 0
[network]
tick_ms = 20
[[fault]]
kind = 'deploy'
at = 20
process = { revision = 'new', declares = { from = 1, args = 'new' } }
[[fault]]
kind = 'drain'
at = 21
lasts = 2
node = 'n2'
[[fault]]
kind = 'drain'
at = 31
lasts = 2
node = 'n3'
[[fault]]
kind = 'cut'
at = 50
lasts = 50
a = ['n1']
";

/// Three minutes of a workload that fills its cluster.
pub(super) const WORKLOAD: &str = "
about = 'all features'
nodes = 3
minutes = 3
finish_minutes = 10
replicas = 2
[workload]
jobs = 40
max_running = 1
[tasks]
count = 0
[network]
tick_ms = 20
[timing]
gossip_interval_ms = 1000
";

/// What the run under seed 1 violates, each once.
fn violated(text: &str, planted: Option<Planted>) -> Vec<Invariant> {
    let mut scenario = Scenario::parse("planted", text).unwrap();
    scenario.planted = planted;
    let verdict = world::run(&scenario, 1).verdict;
    let broken = |what: &Invariant| {
        let label = what.to_string();
        verdict.violations.iter().any(|violation| violation.starts_with(&label))
    };
    let found: Vec<Invariant> = Invariant::ALL.into_iter().filter(broken).collect();
    assert_eq!(found.is_empty(), verdict.violations.is_empty(), "{:?}", verdict.violations);
    found
}

#[test]
#[ignore = "slow unless optimised: .ci/full simulations"]
fn every_invariant_notices_the_fault_that_breaks_it() {
    use Invariant::{
        D1, D2, D3, D5, F6, G1, H3, H4Repeats, H4Skips, L4, L7, N1, N4, N5, N6, R7, S3, S4, V1End,
        V1Output, V1Start, V2, V5Drain, V5Start, X4, X5, X7,
    };
    let with = |faults: &str| format!("{BASE}{faults}");
    // A copy that is still at work when the cut ends.
    let long = with(CUT).replace("[100, 100]", "[300, 300]");
    let away = "[[fault]]\nkind = 'store-away'\nat = 8\nnode = 'n1'\nlasts = 40";
    let apart = format!("mode = 'external'\n{long}{away}");
    // Alone, it has nobody to hand over to.
    let nobody = with(DRAIN)
        .replace("nodes = 3", "nodes = 1")
        .replace("[timing]", "[timing]\nalone_after_ms = 5000");
    let cases = [
        (with(CUT), Some(Planted::SecretCut), vec![L4, S3, R7]),
        (format!("nobody_missed = true\n{BASE}{CUT}"), None, vec![S3]),
        (long.clone(), Some(Planted::LateHeal), vec![L7]),
        (long, Some(Planted::NoHeal), vec![V2]),
        (with(CRASH), Some(Planted::SecretCrash), vec![H4Repeats, S4]),
        (with(DRAIN), Some(Planted::LeftOutStep), vec![H4Skips]),
        (with(""), Some(Planted::RepeatedStep), vec![H3]),
        (with(""), Some(Planted::EndlessTask), vec![V1End]),
        (with(""), Some(Planted::WrongResult), vec![V1Output]),
        (with("[names]\ncount = 2"), Some(Planted::WrongName), vec![N1]),
        (with("[names]\ncount = 2"), Some(Planted::LossIgnored), vec![N6]),
        (with(STALLED_HOLDER), Some(Planted::LossIgnored), vec![N4]),
        (with("[locks]\ncount = 1"), Some(Planted::LockKept), vec![N5]),
        (TWO_BUILDS.into(), Some(Planted::NewNamesUndeclared), vec![D1]),
        (TWO_BUILDS.into(), Some(Planted::OldNamesDeclared), vec![D2]),
        (TWO_BUILDS.into(), Some(Planted::OffsetsForgotten), vec![D3]),
        (TWO_BUILDS.into(), Some(Planted::CommandsDropped), vec![D5]),
        (with(""), Some(Planted::DeafNodes), vec![V1Start]),
        (with(""), Some(Planted::SharedAddress), vec![V5Start]),
        (apart, Some(Planted::UnfencedWrites), vec![F6]),
        (with(CUT) + "[[promise]]\nmodes = []\ncells = {}\nduplicate_s = [0, 0]", None, vec![G1]),
        (nobody, None, vec![V5Drain]),
        (with(NEIGHBOUR), Some(Planted::OneCluster), vec![X4]),
        (with(""), Some(Planted::SilentPanic), vec![X5]),
        (with(FORGERY), Some(Planted::Chatter), vec![X7]),
        // The control: without a planted fault nothing is broken.
        (with(DRAIN), None, vec![]),
        (TWO_BUILDS.into(), None, vec![]),
        (with(NEIGHBOUR), None, vec![]),
        (with(FORGERY), None, vec![]),
    ];
    let found: Vec<Vec<Invariant>> = thread::scope(|scope| {
        let run = |(text, planted, _): &(String, Option<Planted>, _)| violated(text, *planted);
        let runs: Vec<_> = cases.iter().map(|case| scope.spawn(move || run(case))).collect();
        runs.into_iter().map(|run| run.join().unwrap()).collect()
    });
    let mut noticed: Vec<Invariant> = Vec::new();
    for ((_, planted, expected), found) in cases.into_iter().zip(found) {
        println!("{planted:?}: {found:?}");
        assert_eq!(expected.is_empty(), found.is_empty(), "{planted:?}: {found:?}");
        for invariant in expected {
            assert!(found.contains(&invariant), "{planted:?} breaks {invariant}: {found:?}");
            noticed.push(invariant);
        }
    }
    // The others notice bugs of the nodes themselves, which a release build cannot have.
    #[cfg(debug_assertions)]
    {
        noticed.extend(super::bugs::caught_by());
        noticed.extend(WORKLOAD_CASES.map(|(_, invariant, _)| invariant));
        noticed.extend(ROOM_CASES.map(|(_, invariant, _)| invariant));
        noticed.sort();
        noticed.dedup();
        assert_eq!(noticed, Invariant::ALL, "one was never put to the test");
    }
}

/// A fault in the workload's harness, an invariant that it breaks, and words of the violation.
type Case = (Planted, Invariant, &'static str);

const WORKLOAD_CASES: [Case; 23] = [
    (Planted::WrongResult, Invariant::W1, "has the output"),
    (Planted::NoSchedule, Invariant::W1, "has not ended"),
    (Planted::NoSchedule, Invariant::W2, "has waited for its start"),
    (Planted::DelaysAdded, Invariant::W2, "has waited for its start"),
    (Planted::DelaysAdded, Invariant::W5, "waits_for_time"),
    (Planted::DelaysDropped, Invariant::W3, "starts before its time"),
    (Planted::LimitsDropped, Invariant::W3, "whose limit is"),
    (Planted::PrioritiesReversed, Invariant::W3, "overtook it"),
    (Planted::UnboundedFanOut, Invariant::W3, "whose bound is"),
    (Planted::FollowUpsDropped, Invariant::W2, "has waited for its follow-up"),
    (Planted::FollowUpsDropped, Invariant::W1, "has not read the event Some"),
    (Planted::SignalKeysDropped, Invariant::W8, "has read a signal twice"),
    (Planted::SignalKeysDropped, Invariant::W8, "has read the event"),
    (Planted::UndosDropped, Invariant::W9, "booked, and has ended"),
    (Planted::UndosSwapped, Invariant::W9, "before the later step"),
    (Planted::ExtraSlots, Invariant::W3, "other steps"),
    (Planted::NoTimeouts, Invariant::W7, "its step's timeout"),
    (Planted::NoTimeouts, Invariant::W7, "its run timed out"),
    (Planted::CommandsDropped, Invariant::W8, "begins a step after"),
    (Planted::CommandsDropped, Invariant::W8, "was accepted at"),
    (Planted::CommandsDropped, Invariant::W8, "ends without the signal"),
    (Planted::CommandsDropped, Invariant::W5, "is Paused"),
    (Planted::CommandsDropped, Invariant::W8, "after its cancel"),
];

const ROOM_CASES: [Case; 8] = [
    (Planted::AnswersUnsaved, Invariant::W10, "has lost the write"),
    (Planted::CallKeysDropped, Invariant::W10, "twice in its state"),
    (Planted::CallsDropped, Invariant::W2, "has not served the write"),
    (Planted::PositionsDropped, Invariant::W11, "events the entry"),
    (Planted::EventsDropped, Invariant::W2, "has left the follower"),
    (Planted::EventsDropped, Invariant::W11, "has missed the event"),
    (Planted::RollbacksIgnored, Invariant::W11, "of all events the entry"),
    (Planted::UnsavedEventsRead, Invariant::W11, "of saved events a rollback"),
];

#[test]
#[ignore = "slow unless optimised: .ci/full simulations"]
fn each_rule_of_the_workload_notices_the_fault_that_breaks_it() {
    assert_noticed(&WORKLOAD_CASES, |planted| {
        // Without timeouts, steps that hang would soon hold all slots.
        let slots = if planted == Some(Planted::NoTimeouts) { 10 } else { 1 };
        let text = WORKLOAD.replace("max_running = 1", &format!("max_running = {slots}"));
        // Priorities matter only in a long queue.
        let jobs = if planted == Some(Planted::PrioritiesReversed) { 120 } else { 40 };
        text.replace("jobs = 40", &format!("jobs = {jobs}"))
    });
}

/// Two minutes of rooms, without a fault.
const ROOMS: &str = "
about = 'rooms'
nodes = 3
minutes = 2
finish_minutes = 3
replicas = 2
[workload]
jobs = 0
max_running = 100
[tasks]
count = 0
[network]
tick_ms = 20
[timing]
gossip_interval_ms = 1000
";

#[test]
#[ignore = "slow unless optimised: .ci/full simulations"]
fn each_rule_for_rooms_notices_the_fault_that_breaks_it() {
    const CRASHES: &str = "[[fault]]\nkind = 'crash'\nat = 60\nevery = 15\nlasts = 2\nnode = 'any'";
    assert_noticed(&ROOM_CASES, |planted| {
        format!("{ROOMS}{}", if planted == Some(Planted::AnswersUnsaved) { CRASHES } else { "" })
    });
}

/// Each case is noticed within three seeds of its scenario, and without a fault those seeds pass.
fn assert_noticed(cases: &[Case], scenario: fn(Option<Planted>) -> String) {
    let violations = |planted, seed| {
        let mut scenario = Scenario::parse("planted", &scenario(planted)).unwrap();
        scenario.planted = planted;
        world::run(&scenario, seed).verdict.violations
    };
    thread::scope(|scope| {
        for cases in cases.chunk_by(|one, other| one.0 == other.0) {
            scope.spawn(move || {
                let mut missed = cases.to_vec();
                for seed in 1..=3 {
                    let Some((planted, ..)) = missed.first() else { break };
                    let found = violations(Some(*planted), seed);
                    missed.retain(|(_, invariant, words)| {
                        let label = invariant.to_string();
                        !found.iter().any(|it| it.starts_with(&label) && it.contains(words))
                    });
                }
                assert!(missed.is_empty(), "not noticed: {missed:?}");
            });
        }
        for seed in 1..=3 {
            scope.spawn(move || assert_eq!(violations(None, seed), [""; 0], "seed {seed}"));
        }
    });
}

/// Runs the program, and returns what it prints and exits with.
pub(crate) fn program(arguments: &[&str]) -> (String, ExitCode) {
    let mut out = Vec::new();
    let arguments = ["simulations"].iter().chain(arguments);
    let code = start(Arguments::parse_from(arguments), &mut out);
    (String::from_utf8(out).unwrap(), code)
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: runs a simulation")]
fn a_run_that_finds_something_exits_with_1_and_says_how_to_replay_it() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("secret.toml");
    let text = format!("planted = 'secret-cut'\n{BASE}{CUT}");
    std::fs::write(&path, &text).unwrap();
    let path = path.to_str().unwrap();

    let (said, code) = program(&["run", path, "--seeds", "3..4", "--jobs", "2"]);
    assert_eq!(code, ExitCode::FAILURE, "{said}");
    let again = "cargo run --profile checked -p simulations -- ";
    for seed in ["3", "4"] {
        let replay = format!("{again}replay {path} --seed {seed} --trace");
        assert!(said.lines().any(|line| line.trim() == replay), "{replay} is not in\n{said}");
    }
    assert!(said.contains("L4 one copy at a time: task-"), "{said}");

    // What it says can be said to it.
    let (said, code) = program(&["replay", path, "--seed", "3"]);
    assert_eq!(code, ExitCode::FAILURE, "{said}");

    let short = text.replace("planted = 'secret-cut'\n", "").replace("lasts = 40", "lasts = 4");
    std::fs::write(path, short).unwrap();
    let (said, code) = program(&["run", path, "--seeds", "3..3", "--details"]);
    assert!(!said.contains("FAILED"), "{said}");
    // The cut is over before anybody is missed.
    assert!(said.contains("NEVER CHECKED: L7"), "{said}");
    assert_eq!(code, ExitCode::FAILURE, "what was never checked was not shown to hold");
    let (said, code) = program(&["replay", path, "--seed", "3"]);
    assert_eq!(code, ExitCode::SUCCESS, "one seed need not show everything: {said}");
}
