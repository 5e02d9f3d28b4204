//! Every bug that is planted in the protocol is caught by the invariant that it breaks, within a few seeds.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use handover::planted::Bug;

use super::tests::{STALLED_HOLDER, TWO_BUILDS, WORKLOAD};
use crate::scenario::Scenario;
use crate::verdict::Invariant;
use crate::world;

/// Three nodes, quicker than by default.
const BASE: &str = "
about = 'a minute'
nodes = 3
minutes = 1
finish_minutes = 2
[timing]
silence_floor_ms = 5000
";

const TASKS: &str = "
[tasks]
count = 6
steps = [150, 250]
arrive_s = 2
";

const CUT: &str = "
[[fault]]
kind = 'cut'
at = 10
jitter = 2
a = ['n1']
lasts = 15
";

/// For four nodes. n1 reconnects to n2 and n4, which have no newer heartbeat of n3 than n1 has.
const HALF_HEALED: &str = "
[[fault]]
kind = 'cut'
at = 9
a = ['n3']
lasts = 30
[[fault]]
kind = 'cut'
at = 10
a = ['n1']
lasts = 12
";

/// Clients on all nodes. The isolated node takes the accounts over after 10 s.
const ACCOUNTS: &str = "
alone_after_ms = 10000
[tasks]
count = 0
steps = [1, 1]
arrive_s = 2
[accounts]
count = 6
[[fault]]
kind = 'cut'
at = 10
jitter = 2
a = ['n1']
lasts = 30
";

const DRAIN: &str = "
[[fault]]
kind = 'drain'
at = 10
jitter = 2
node = 'n1'
";

const CRASH: &str = "
[[fault]]
kind = 'crash'
at = 10
jitter = 2
node = 'n1'
lasts = 10
";

/// Who took over from the one that was cut off is no more when that one comes back.
const CORPSE: &str = "
[[fault]]
kind = 'cut'
at = 8
a = ['n1']
lasts = 10
[[fault]]
kind = 'power-off'
at = 16
node = 'n2'
";

/// What a machine said is sent again when it has no power.
const REPLAY: &str = "
[[fault]]
kind = 'replay'
at = 20
ago = 10
lasts = 35
[[fault]]
kind = 'power-off'
at = 22
jitter = 2
node = 'n1'
lasts = 30
";

/// Everybody hears a node that hears nobody.
const DEAF: &str = "
[[fault]]
kind = 'cut-one-way'
at = 25
jitter = 2
a = ['n2', 'n3']
b = ['n1']
lasts = 30
";

const MASS_RESTART: &str = "
[[fault]]
kind = 'crash'
at = 10
node = 'n1'
lasts = 3
[[fault]]
kind = 'crash'
at = 10
node = 'n2'
lasts = 4
[[fault]]
kind = 'crash'
at = 10
node = 'n3'
lasts = 5
";

/// A task ends its process, and each that it is started in later.
const KILLER: &str = "
killers = { count = 1, steps = [10, 40], back_s = 2 }
";

/// Two nodes crash in turn. The second has all the tasks of the first by then.
const TWO_CRASHES: &str = "
about = 'two unrelated crashes'
nodes = 2
minutes = 2
finish_minutes = 15
replicas = 1
[workload]
jobs = 100
max_running = 100
[tasks]
count = 0
[network]
tick_ms = 20
[timing]
gossip_interval_ms = 1000
[[fault]]
kind = 'crash'
at = 70
lasts = 2
node = 'n1'
[[fault]]
kind = 'crash'
at = 85
lasts = 2
node = 'n2'
";

/// A release that has renamed a field is rolled out, and rolled back where there is time.
const RENAMED: &str = "
[[fault]]
kind = 'deploy'
at = 5
process = { revision = 'careless', fields = 'renamed' }
[[fault]]
kind = 'drain'
at = 10
every = 25
lasts = 3
node = 'n1'
[[fault]]
kind = 'drain'
at = 18
every = 25
lasts = 3
node = 'n2'
[[fault]]
kind = 'deploy'
at = 30
process = { revision = 'simulated', fields = 'first' }
";

/// A bug, the invariant that catches it, within how many seeds, and what happens meanwhile.
type Case = (Bug, Invariant, u64, String);

fn cases() -> Vec<Case> {
    let with = |faults: &str| format!("{BASE}{TASKS}{faults}");
    let brief = |faults: &str| with(faults).replace("[150, 250]", "[100, 120]");
    let patient = with(CUT).replace("silence_floor_ms = 5000", "silence_floor_ms = 10000");
    let half_healed = with(HALF_HEALED).replace("nodes = 3", "nodes = 4");
    let at_once = with("").replace("arrive_s = 2", "arrive_s = 1\ncallers = 2");
    let long = with(DRAIN).replace("[150, 250]", "[5, 5]\nstep_ms = 9000");
    let noticed_late = format!("{BASE}{ACCOUNTS}")
        .replace("silence_floor_ms = 5000", "silence_floor_ms = 10000")
        .replace("lasts = 30", "lasts = 8\nevery = 16");
    let quorum = |text: &str| {
        let mode = "mode = 'quorum'\nvoters = 3\n[timing]";
        text.replace("[timing]\nsilence_floor_ms = 5000", mode)
    };
    let on_disks = format!("disks = true\n{}", with(MASS_RESTART));
    let dark = with(CRASH).replace("'crash'", "'power-off'");
    let away = dark.replace("lasts = 10", "lasts = 40");
    let many = with(CORPSE).replace("count = 6", "count = 12");
    let stored = format!("mode = 'external'\n{WORKLOAD}");
    let killer = format!("replicas = 2\n{BASE}{TASKS}{KILLER}");
    let one_build = TWO_BUILDS.replace("revision = 'new', declares = { from = 1,", "declares = {");
    vec![
        (Bug::TakeoverUnheard, Invariant::S2, 3, with(CUT)),
        (Bug::SilenceWhileIsolated, Invariant::S2, 3, half_healed),
        (Bug::NeverSilent, Invariant::L5, 3, dark),
        (Bug::NeverSilent, Invariant::H5, 3, away),
        (Bug::PhiAlone, Invariant::S3, 3, patient),
        (Bug::MuteDrain, Invariant::S3, 3, long),
        (Bug::ReplayAccepted, Invariant::X2, 3, with(REPLAY)),
        (Bug::NeverFenced, Invariant::F2, 3, quorum(&with(&CUT.replace("at = 10", "at = 25")))),
        (Bug::HeartbeatWhileFenced, Invariant::F4, 3, quorum(&with(DEAF))),
        (Bug::TwoVotes, Invariant::F1, 3, quorum(&at_once)),
        (Bug::Unsettled, Invariant::L4, 3, at_once),
        (Bug::MovedBeforeStopped, Invariant::H1, 3, with(DRAIN)),
        (Bug::Unsealed, Invariant::H4Repeats, 3, with(DRAIN)),
        (Bug::TransferredIgnored, Invariant::H2, 3, with(DRAIN)),
        (Bug::LowerEpochWins, Invariant::V6, 3, brief(CRASH)),
        (Bug::EpochReused, Invariant::L2, 3, with(CRASH)),
        (Bug::EpochNotFloored, Invariant::L3, 3, with(MASS_RESTART)),
        (Bug::LoserNotStopped, Invariant::L7, 3, with(CUT)),
        (Bug::BothStop, Invariant::V6, 3, brief(CUT)),
        (Bug::CorpseStops, Invariant::S7, 10, many),
        (Bug::BranchDropped, Invariant::V3, 3, with(CUT)),
        (Bug::OlderCheckpoint, Invariant::V3, 3, with(CRASH)),
        (Bug::EndForgotten, Invariant::R7, 3, on_disks.replace("at = 10", "at = 45")),
        (Bug::FilesOfOthersIgnored, Invariant::V3, 3, on_disks),
        (Bug::DeathsUncounted, Invariant::V7Processes, 3, killer.clone()),
        (Bug::AllBlamed, Invariant::V7Work, 3, killer),
        (Bug::FieldsDropped, Invariant::V7Work, 3, with(RENAMED)),
        (Bug::LockTokenRises, Invariant::N2, 3, with(STALLED_HOLDER)),
        (Bug::LockTokenRises, Invariant::N3, 3, with(STALLED_HOLDER)),
        (Bug::MinorityConfirms, Invariant::M1, 3, format!("{BASE}{ACCOUNTS}")),
        (Bug::StartUnanswered, Invariant::M2, 3, noticed_late),
        (Bug::FirstArguments, Invariant::D2, 3, TWO_BUILDS.to_owned()),
        (Bug::BranchDropped, Invariant::D3, 3, TWO_BUILDS.to_owned()),
        (Bug::NeverSpread, Invariant::D4, 3, one_build.clone()),
        (Bug::SpreadNeverRests, Invariant::D4, 3, one_build.replace("count = 6", "count = 7")),
        (Bug::KeyFromStep, Invariant::W4, 3, WORKLOAD.to_owned()),
        (Bug::TimeoutBeforeClaim, Invariant::W6, 3, stored),
        (Bug::TimeoutFromEnqueue, Invariant::W7, 3, WORKLOAD.to_owned()),
        (Bug::BystandersWait, Invariant::W2, 3, TWO_CRASHES.to_owned()),
    ]
}

/// What is violated under a seed, in order.
fn violated(text: &str, bug: Option<Bug>, seed: u64) -> Vec<String> {
    let mut scenario = Scenario::parse("bugs", text).unwrap();
    scenario.bug = bug;
    world::run(&scenario, seed).verdict.violations
}

/// The invariants that catch one.
pub(super) fn caught_by() -> Vec<Invariant> {
    cases().into_iter().map(|(_, by, ..)| by).collect()
}

/// Does the work for each item, on all cores.
fn on_all_cores<T: Sync>(items: &[T], work: impl Fn(&T) + Sync) {
    let next = AtomicUsize::new(0);
    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                    work(item);
                }
            });
        }
    });
}

#[test]
#[ignore = "slow unless optimised: .ci/full simulations"]
fn every_bug_is_caught_and_without_one_nothing_is() {
    let cases = cases();
    let (missed, tried) = (Mutex::new(Vec::new()), Mutex::new(BTreeSet::new()));
    on_all_cores(&cases, |(bug, by, seeds, text)| {
        let is_caught = |seed: &u64| {
            tried.lock().unwrap().insert((text.clone(), *seed));
            let found = violated(text, Some(*bug), *seed);
            found.iter().any(|violation| violation.starts_with(&by.to_string()))
        };
        match (1..=*seeds).find(is_caught) {
            Some(seed) => println!("{bug:?} is caught by {by} under seed {seed}"),
            None => missed.lock().unwrap().push(*bug),
        }
    });
    let controls: Vec<(String, u64)> = tried.into_inner().unwrap().into_iter().collect();
    on_all_cores(&controls, |(text, seed)| {
        let found = violated(text, None, *seed);
        assert!(found.is_empty(), "seed {seed} of {text}: {found:?}");
    });
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "nobody noticed {missed:?}");
}

/// Each side takes the other for killed, and so for no member. `minority-rejected` passes, with `known_dead` off.
#[test]
#[ignore = "slow unless optimised: .ci/full simulations"]
fn a_firewall_that_rejects_everything_lets_both_sides_confirm() {
    let text = include_str!("../../scenarios/minority-rejected.toml");
    let found = violated(&text.replace("known_dead = false", ""), None, 1);
    assert!(found.iter().any(|it| it.starts_with(&Invariant::M1.to_string())), "{found:?}");
}

#[test]
fn the_readme_has_the_same_table() {
    let readme = include_str!("../../README.md");
    let rows = readme.lines().filter(|line| line.starts_with("| `"));
    let said: Vec<(&str, &str)> = rows
        .filter_map(|row| {
            let (bug, rest) = row.trim_start_matches("| `").split_once("`: ")?;
            Some((bug, rest.split_once(" | ")?.1))
        })
        .collect();
    let is: Vec<(String, String)> = cases()
        .into_iter()
        .map(|(bug, by, seeds, _)| (format!("{bug:?}"), format!("{by} | {seeds} |")))
        .collect();
    let is: Vec<(&str, &str)> = is.iter().map(|(bug, by)| (bug.as_str(), by.as_str())).collect();
    assert_eq!(said, is);
}
