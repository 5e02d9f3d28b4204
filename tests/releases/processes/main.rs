//! Today's build against the releases, as real processes: what CONTRIBUTING.md promises of a
//! rolling deploy, of stored data, and to operators' scripts.
//!
//! Building the last release takes a few minutes, and the history of this repository. Tests that need
//! it are skipped unless `RELEASES` is `newest`.

#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(unreachable_pub, reason = "a program has no callers")]

mod declared;
mod fifth;
mod first;
mod fixtures;
mod flags;
mod fourth;
mod inspect;
mod operating;
#[path = "../worker/orders.rs"]
mod orders;
#[allow(dead_code, reason = "other tests use the rest of it")]
#[path = "../../../postgres/tests/support/mod.rs"]
mod postgres;
mod promises;
mod release;
mod schema;
mod sixth;
mod stored;
mod superset;
#[allow(dead_code, unreachable_pub, reason = "other tests use the rest of it")]
#[path = "../../support/mod.rs"]
mod support;
mod talk;
mod tasks;
mod third;
mod workers;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use libtest_mimic::{Arguments, Completion, Trial};

use self::postgres::Server;
use self::release::{Builds, NEWEST, Release, today};
use self::support::bounded;
use self::workers::Workers;

fn main() -> ExitCode {
    let mut tests = vec![trial("comparison_of_json_passes_only_additions", async || {
        superset::only_additions_pass();
        Ok(())
    })];
    tests.extend(promises::tests());
    tests.push(trial("recorded_97261d2::data_directory_resumes_every_task", async || {
        first::directory_opens().await;
        Ok(())
    }));
    tests.extend(fixtures::RECORDED.into_iter().flat_map(of_recordings));
    tests.extend(of_the_library(&NEWEST));
    tests.extend(of_all_crates(&NEWEST));
    if std::env::var_os("RECORD").is_some() {
        tests.push(with_release(&NEWEST, "record", record));
    }
    let mut arguments = Arguments::from_args();
    // They mostly wait.
    arguments.test_threads.get_or_insert(8);
    libtest_mimic::run(&arguments, tests).exit_code()
}

/// Tests that need no build of a release.
fn of_recordings(release: &'static str) -> Vec<Trial> {
    let name = |name| format!("recorded_{release}::{name}");
    vec![
        trial(&name("data_directory_resumes_every_task"), async move || {
            stored::directory_opens(release, today("worker")).await;
            Ok(())
        }),
        trial(&name("database_resumes_every_task"), async move || {
            stored::database_opens(release, server().await?, today("worker")).await;
            Ok(())
        }),
        trial(&name("schema_is_frozen_and_its_functions_work"), async move || {
            schema::is_frozen_and_functions_work(release, server().await?).await;
            Ok(())
        }),
        trial(&name("flags_are_all_kept"), async move || {
            flags::all_are_kept(release, &today("handover").program);
            Ok(())
        }),
        trial(&name("session_gets_the_same_codes_json_and_metrics"), async move || {
            operating::replay(release, today("worker"), today("handover").program).await;
            Ok(())
        }),
    ]
}

fn of_the_library(release: &'static Release) -> Vec<Trial> {
    fn both(
        release: &'static Release,
        name: &str,
        program: &'static str,
        test: impl AsyncFnOnce(Builds) + Send + 'static,
    ) -> Trial {
        with_release(release, name, async move |release| {
            test(release.and_today(program)?).await;
            Ok(())
        })
    }
    let (ledger, talker) = ("ledger_node", "talker");
    vec![
        both(release, "deploy_and_rollback_leave_every_ledger_exact", ledger, tasks::deploys),
        both(release, "tasks_of_a_killed_node_resume_at_the_other_build", ledger, tasks::killed),
        both(release, "pause_resume_and_cancel_work_from_the_other_build", ledger, tasks::orders),
        both(release, "names_calls_and_locks_work_between_the_builds", talker, tasks::names),
        both(
            release,
            "later_holder_keeps_a_lock_or_name_in_both_builds",
            talker,
            tasks::later_holder,
        ),
        both(release, "data_directory_survives_deploy_and_rollback", talker, tasks::data_directory),
        both(release, "old_node_is_inspected_and_obeys", talker, inspect::answers),
        with_release(release, "api_program_passes", async |release| Ok(release.test_api()?)),
    ]
}

fn of_all_crates(release: &'static Release) -> Vec<Trial> {
    let mut tests = vec![
        with_release(release, "old_program_works_with_a_new_router", async |release| {
            operating::replay(
                release.commit,
                today("worker"),
                release.program("handover")?.program,
            )
            .await;
            Ok(())
        }),
        with_release(release, "new_program_works_with_an_old_router", async |release| {
            operating::replay(
                release.commit,
                release.program("worker")?,
                today("handover").program,
            )
            .await;
            Ok(())
        }),
        with_release(release, "tombstones_travel_in_both_directions", async |release| {
            let workers = Workers::new(release.commit, None);
            third::tombstones_travel(workers, release.and_today("worker")?).await;
            Ok(())
        }),
    ];
    for (with, has_store) in [("a_queue", false), ("postgres", true)] {
        let workers = async move || -> Result<Workers, Stop> {
            Ok(Workers::new(release.commit, if has_store { Some(server().await?) } else { None }))
        };
        let name = format!("deploy_and_rollback_with_{with}_keep_every_task");
        tests.push(with_release(release, &name, async move |release| {
            workers::deploys(workers().await?, release.and_today("worker")?).await;
            Ok(())
        }));
        let name = format!("declared_tasks_with_{with}_are_adopted_and_survive_a_rollback");
        tests.push(with_release(release, &name, async move |release| {
            declared::adoption_and_rollback(workers().await?, release.and_today("worker")?).await;
            Ok(())
        }));
        let name = format!("takeover_with_{with}_works_in_both_directions");
        tests.push(with_release(release, &name, async move |release| {
            let Builds { old, today } = release.and_today("worker")?;
            workers::takeover(workers().await?, old.clone(), today.clone()).await;
            workers::takeover(workers().await?, today, old).await;
            Ok(())
        }));
    }
    tests
}

/// Writes the recordings of a release that `tests/fixtures/v1` lacks.
async fn record(release: &'static Release) -> Result<(), Stop> {
    let lacking = |name| {
        Some(format!("{}/{name}", release.commit)).filter(|name| !fixtures::path(name).exists())
    };
    let (worker, program) = (release.program("worker")?, release.program("handover")?.program);
    if let Some(name) = lacking("flags") {
        flags::record(&program, &name);
    }
    if let Some(name) = lacking("directory") {
        stored::record(Workers::new(release.commit, None), worker.clone(), &name).await;
    }
    if let Some(name) = lacking("postgres") {
        stored::record(Workers::new(release.commit, Some(server().await?)), worker.clone(), &name)
            .await;
    }
    if let Some(name) = lacking("operating") {
        operating::record(worker, program, &name).await;
    }
    Ok(())
}

/// Why a test did not reach its end.
enum Stop {
    Skipped(&'static str),
    Failed(anyhow::Error),
}

impl From<anyhow::Error> for Stop {
    fn from(error: anyhow::Error) -> Self {
        Self::Failed(error)
    }
}

async fn server() -> Result<Server, Stop> {
    match postgres::programs::should_ignore(&["initdb"]) {
        true => Err(Stop::Skipped("needs Postgres")),
        false => Ok(Server::new().await),
    }
}

fn trial(name: &str, test: impl AsyncFnOnce() -> Result<(), Stop> + Send + 'static) -> Trial {
    trial_after(name, || Ok(()), test)
}

/// A test that needs the build of a release.
fn with_release(
    release: &'static Release,
    name: &str,
    test: impl AsyncFnOnce(&'static Release) -> Result<(), Stop> + Send + 'static,
) -> Trial {
    let prepare = || match release.is_selected()? {
        true => Ok(release.build()?),
        false => Err(Stop::Skipped("builds a release: set RELEASES=newest")),
    };
    trial_after(&format!("{}::{name}", release.commit), prepare, async move || test(release).await)
}

/// The time that `prepare` takes does not count against the test's limit.
fn trial_after(
    name: &str,
    prepare: impl FnOnce() -> Result<(), Stop> + Send + 'static,
    test: impl AsyncFnOnce() -> Result<(), Stop> + Send + 'static,
) -> Trial {
    Trial::ignorable_test(name, move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut outcome = prepare();
        if outcome.is_ok() {
            runtime.block_on(bounded(async { outcome = test().await }));
        }
        match outcome {
            Ok(()) => Ok(Completion::Completed),
            Err(Stop::Skipped(why)) => Ok(Completion::ignored_with(why)),
            Err(Stop::Failed(error)) => Err(format!("{error:#}").into()),
        }
    })
}

/// Waits until the disk has it.
async fn written() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// No node has dropped what another build sent or stored because it could not make sense of it.
fn assert_understood(log: &str) {
    // Not all that is dropped is also logged.
    const FORM: [&str; 9] = [
        "short",
        "version",
        "key",
        "seal",
        "malformed",
        "limit",
        "undecodable",
        "unfit",
        "refused",
    ];
    assert!(log.contains("listening"), "it should log: {log}");
    let is_bad = |line: &&str| {
        let warns = [" WARN ", "ERROR "].iter().any(|level| line.contains(level));
        let of_others =
            ["handover::gossip: ", "handover::link: ", "damage in the data directory", "`tokens`"];
        let counts = line.starts_with("counted: ") && FORM.iter().any(|why| line.ends_with(why));
        warns && of_others.iter().any(|part| line.contains(part)) || counts
    };
    let bad: Vec<&str> = log.lines().filter(is_bad).collect();
    assert!(bad.is_empty(), "{}", bad.join("\n"));
}
