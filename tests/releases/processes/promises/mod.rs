//! Whether `Ok` means done, in the manner of Jepsen. Clients send requests to real processes while
//! those are deployed and killed and lose their database. A checker then reads the log.
//!
//! Each test runs one round, of about a minute. `PROMISES_SEED` sets the first round's seed, and with
//! `PROMISES_SECONDS` further rounds begin until that time has passed. A seed fixes the clients'
//! choices and the faults, but not the timing of the processes. The tests of planned changes take
//! longer, and run only if `PROMISES_SECONDS` is set.

mod changes;
mod check;
mod clients;
mod cluster;
mod dice;
mod faults;
mod history;
mod payments;
#[path = "../../subject/protocol.rs"]
mod protocol;
mod rooms;
mod round;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use libtest_mimic::{Completion, Trial};
use tokio::task::LocalSet;

use self::changes::Change;
use self::check::{Verdict, check};
use self::history::{Entry, What};
use self::protocol::Answer;
use crate::postgres::programs::should_ignore;
use crate::release::{NEWEST, Release, today};
use crate::support::Build;

/// The number of tasks whose histories a failure shows.
const SHOWN: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    /// Three linked nodes without a store.
    Queue,
    /// Three linked nodes with Postgres.
    Postgres,
    /// Two workers and a web node that share only Postgres.
    OnlyPostgres,
    /// Three linked nodes that begin without a store, and go through a planned change.
    Changing(Change),
}

impl Topology {
    const fn needs_postgres(self) -> bool {
        !matches!(self, Self::Queue | Self::Changing(Change::FullRestart))
    }
}

pub fn tests() -> Vec<Trial> {
    let rejects = check::tests::ALL.map(|(name, test)| {
        Trial::test(format!("promises::checker_rejects::{name}"), move || {
            test();
            Ok(())
        })
    });
    let kept = |name, topology| {
        test(name, topology, None, move || are_kept(topology, &[today("subject")]))
    };
    let mut tests = vec![
        kept("promises::are_kept_without_a_store", Topology::Queue),
        kept("promises::are_kept_with_postgres", Topology::Postgres),
        kept("promises::are_kept_with_only_postgres", Topology::OnlyPostgres),
        kept("promises::are_kept_in_full_restarts", Topology::Changing(Change::FullRestart)),
        kept("promises::are_kept_in_a_rolling_switch", Topology::Changing(Change::RollingSwitch)),
        kept(
            "promises::are_kept_in_a_switch_after_a_stop",
            Topology::Changing(Change::SwitchAfterStop),
        ),
    ];
    let with_release = |name| format!("{}::{name}", NEWEST.commit);
    for (name, topology) in [
        ("promises_are_kept_in_an_upgrade_without_a_store", Topology::Queue),
        ("promises_are_kept_in_an_upgrade_with_postgres", Topology::Postgres),
    ] {
        tests.push(test(&with_release(name), topology, Some(&NEWEST), move || {
            are_kept(topology, &[NEWEST.program("subject")?, today("subject")])
        }));
    }
    tests.push(test(
        &with_release("dead_letters_outlast_a_rollback"),
        Topology::Queue,
        Some(&NEWEST),
        || {
            let (old, folder) = (NEWEST.program("subject")?, tempfile::tempdir()?);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let new = today("subject");
            let history =
                LocalSet::new().block_on(&runtime, payments::roll_back(&old, &new, folder.path()));
            let violations = check(&history).violations;
            ensure!(violations.is_empty(), "{violations:?}");
            Ok(())
        },
    ));
    tests.extend(rejects);
    tests
}

fn test(
    name: &str,
    topology: Topology,
    release: Option<&'static Release>,
    test: impl FnOnce() -> Result<()> + Send + 'static,
) -> Trial {
    Trial::ignorable_test(name, move || {
        if !release.map_or(Ok(true), Release::is_selected)? {
            return Ok(Completion::ignored_with("builds a release: set RELEASES=newest"));
        }
        if matches!(topology, Topology::Changing(_))
            && std::env::var_os("PROMISES_SECONDS").is_none()
        {
            return Ok(Completion::ignored_with("slow: set PROMISES_SECONDS=0 for one round"));
        }
        if topology.needs_postgres() && should_ignore(&["initdb"]) {
            return Ok(Completion::ignored_with("needs Postgres"));
        }
        test().map(|()| Completion::Completed).map_err(|error| format!("{error:#}").into())
    })
}

fn number(variable: &str, default: u64) -> Result<u64> {
    let Ok(text) = std::env::var(variable) else { return Ok(default) };
    text.parse().map_err(|_| anyhow!("{variable} is {text:?}: give a number"))
}

fn are_kept(topology: Topology, builds: &[Build]) -> Result<()> {
    let until = Instant::now() + Duration::from_secs(number("PROMISES_SECONDS", 0)?);
    for seed in number("PROMISES_SEED", 1)?.. {
        // A panic keeps the folder too.
        let folder = tempfile::Builder::new().prefix("promises-").tempdir()?.keep();
        let history = record(topology, builds, seed, &folder)?;
        let (Verdict { violations, cases }, mut shown) = (check(&history), String::new());
        for (number, it) in violations.iter().enumerate() {
            shown += &format!("\n{}: {:?}: {}\n", it.task, it.fault, it.text);
            if number < SHOWN {
                shown += &history::of_task(&history, &it.task);
            }
        }
        ensure!(
            violations.is_empty(),
            "PROMISES_SEED={seed}, logs in {}\n{shown}",
            folder.display()
        );
        std::fs::remove_dir_all(folder)?;
        let is_accepted = |it: &&Entry| matches!(it.what, What::Answer(_, Answer::Accepted));
        ensure!(
            history.iter().filter(is_accepted).count() >= 200,
            "too few requests were accepted"
        );
        ensure!(cases.checked() >= 200, "too few cases were checked without an excuse");
        if Instant::now() >= until {
            break;
        }
    }
    Ok(())
}

/// Runs one round, and prints its numbers.
fn record(
    topology: Topology,
    builds: &[Build],
    seed: u64,
    folder: &std::path::Path,
) -> Result<Vec<Entry>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let history = LocalSet::new().block_on(&runtime, round::run(topology, builds, seed, folder));
    let mut numbers = BTreeMap::<String, usize>::new();
    let answers = history.iter().filter_map(|entry| match &entry.what {
        What::Answer(_, Answer::Accepted) => Some("accepted".to_owned()),
        What::Answer(_, Answer::Refused(_)) => Some("refused".to_owned()),
        What::Answer(_, Answer::Unknown(_)) => Some("unknown".to_owned()),
        What::Answer(_, Answer::Said(_)) => Some("saved calls".to_owned()),
        _ => None,
    });
    let Verdict { violations, cases } = check(&history);
    for word in answers.chain(violations.iter().map(|it| format!("{:?}", it.fault))) {
        *numbers.entry(word).or_default() += 1;
    }
    let revisions = Vec::from_iter(builds.iter().map(|build| build.revision)).join(" and ");
    print!("{topology:?}, {revisions}, seed {seed}: {numbers:?}\n{cases}");
    Ok(history)
}
