//! Today's build and the first release in one cluster, as real processes: what CONTRIBUTING.md promises of a rolling deploy.
//!
//! To build the first release takes a minute, and the history of this repository: without `RELEASES=required` the tests say
//! that they are skipped.

#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(unreachable_pub, reason = "a program has no callers")]

mod first;
mod inspect;
#[allow(dead_code, unreachable_pub, reason = "other tests use the rest of it")]
#[path = "../support/mod.rs"]
mod support;
mod talk;

use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

use libtest_mimic::{Arguments, Completion, Trial};

use self::first::Builds;
use self::support::ledger::Ledger;
use self::support::meter::Cause;
use self::support::protocol::{Command, Event};
use self::support::{Build, Cluster, Setup, bounded};
use self::talk::{Place, Talker, What};

fn main() -> ExitCode {
    let mut tests = vec![
        trial("a_deploy_and_its_rollback_leave_every_ledger_exact", "ledger_node", deploys),
        trial("what_a_killed_node_ran_goes_on_at_the_other_build", "ledger_node", killed),
        trial("pause_resume_and_cancel_work_from_the_other_build", "ledger_node", orders),
        trial("names_calls_and_locks_work_between_the_builds", "talker", names),
        trial("a_data_directory_goes_to_today_s_build_and_back", "talker", data_directory),
        trial("the_first_release_is_shown_as_unable_to_answer", "talker", inspect::first_release),
        needing_first("the_program_in_api_is_one_for_the_first_release", first::test_api),
    ];
    if std::env::var_os("RECORD").is_some() {
        tests.push(needing_first("record_a_data_directory", || {
            wait_for(record(first::program("talker")?))
        }));
    }
    let mut arguments = Arguments::from_args();
    // They mostly wait.
    arguments.test_threads.get_or_insert(tests.len());
    libtest_mimic::run(&arguments, tests).exit_code()
}

/// A test of both builds of a program.
fn trial<F: Future<Output = ()>>(
    name: &str,
    program: &'static str,
    test: impl FnOnce(Builds) -> F + Send + 'static,
) -> Trial {
    needing_first(name, move || wait_for(test(Builds::of(program)?)))
}

fn wait_for(test: impl Future<Output = ()>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(bounded(test));
    Ok(())
}

/// A test that builds the first release.
fn needing_first(name: &str, test: impl FnOnce() -> anyhow::Result<()> + Send + 'static) -> Trial {
    Trial::ignorable_test(name, move || {
        if !is_required() {
            let why = "SKIPPED: run it with RELEASES=required, as .ci/run does";
            return Ok(Completion::ignored_with(why));
        }
        if let Some(why) = lacking() {
            return Err(why.into());
        }
        test().map_err(|error| error.to_string())?;
        Ok(Completion::Completed)
    })
}

fn is_required() -> bool {
    std::env::var("RELEASES").is_ok_and(|value| value == "required")
}

fn lacking() -> Option<&'static str> {
    static LACKING: OnceLock<Option<String>> = OnceLock::new();
    LACKING.get_or_init(first::lacking).as_deref()
}

/// How many steps lie between two forced checkpoints.
const FORCED: u64 = 10;

fn forced(cluster: &Cluster, name: &str) -> Ledger {
    Ledger { force_every: FORCED, ..cluster.ledger(name, 500, 20) }
}

/// Replaces a node's process by one of another build.
async fn replace(cluster: &mut Cluster, id: &str, build: &Build) {
    let stopped = cluster.stop(id).await;
    assert_eq!(stopped.status.code(), Some(0), "{stopped:?}");
    cluster.deploy(id, build);
    cluster.start(id).await;
}

async fn deploys(Builds { first, today }: Builds) {
    const NODES: [&str; 3] = ["n1", "n2", "n3"];
    const LAST: u64 = 600;
    let mut cluster = Cluster::empty(Setup::default());
    for id in NODES {
        cluster.deploy(id, &first);
    }
    cluster.start_all(&NODES).await;
    cluster.run_alike(9, |cluster, name| cluster.ledger(name, LAST, 20)).await;
    cluster.written(20).await;
    for build in [&today, &first] {
        for id in NODES {
            replace(&mut cluster, id, build).await;
        }
        assert!(cluster.lines("l00").len() < LAST as usize, "they should outlast the deploys");
    }
    cluster.finish("n1").await;
    cluster.assert_exact();
    let measured = cluster.measure();
    assert!(measured.moves_per_task().values().all(|moves| *moves >= 2), "{measured:?}");
    for id in NODES {
        assert_understood(&cluster.logged(id));
    }
}

async fn killed(Builds { first, today }: Builds) {
    let mut cluster = Cluster::empty(Setup::default());
    cluster.deploy("old", &first);
    cluster.deploy("new", &today);
    cluster.start_all(&["old", "new"]).await;
    cluster.run_alike(6, forced).await;
    cluster.written(30).await;
    // New tasks start at the newest revision.
    for (killed, other) in [("new", "old"), ("old", "new")] {
        cluster.must_run_on(other, killed).await;
        cluster.kill(killed).await;
        cluster.start(killed).await;
        // Until this one has checkpoints of all, too.
        cluster.grown(3 * FORCED as usize).await;
    }
    cluster.finish("new").await;
    cluster.assert_complete(FORCED + 1);
    let measured = cluster.measure();
    assert!(measured.caused_by(Cause::Sigkill).count() >= 12, "{measured:?}");
    for id in ["old", "new"] {
        assert_understood(&cluster.logged(id));
    }
}

async fn orders(Builds { first, today }: Builds) {
    const LAST: u64 = 300;
    let mut cluster = Cluster::empty(Setup::default());
    for (id, build) in [("old", &first), ("new", &today)] {
        cluster.deploy(id, build);
        cluster.start(id).await;
        for (what, last) in [("paused", LAST), ("cancelled", u64::MAX)] {
            let name = format!("{what}-{id}");
            let ledger = cluster.ledger(&name, last, 20);
            cluster.run_on(id, &name, ledger).await;
            // Both nodes choose the newest revision, which is that of the node that came last.
            assert_eq!(cluster.place(id, &name).await.node.as_deref(), Some(id));
        }
    }
    cluster.written(10).await;
    const SIDES: [(&str, &str); 2] = [("old", "new"), ("new", "old")];
    for (id, other) in SIDES {
        order(&mut cluster, other, Command::Pause { name: format!("paused-{id}") }).await;
        order(&mut cluster, other, Command::Cancel { name: format!("cancelled-{id}") }).await;
    }
    for (id, other) in SIDES {
        assert!(cluster.output(other, &format!("cancelled-{id}")).await.is_err());
        let name = format!("paused-{id}");
        while cluster.place(other, &name).await.state.as_deref() != Some("paused") {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let standing = cluster.lines(&name);
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(cluster.lines(&name), standing);
        order(&mut cluster, other, Command::Resume { name: name.clone() }).await;
        assert_eq!(cluster.output(other, &name).await, Ok(LAST));
        assert!(cluster.lines(&name).into_iter().eq(1..=LAST));
    }
    cluster.measure();
    for id in ["old", "new"] {
        assert_understood(&cluster.logged(id));
    }
}

/// Gives an order about a task through a node.
async fn order(cluster: &mut Cluster, node: &str, order: Command) {
    cluster.tell(node, &order).await;
    let noted = |event| match event {
        Event::Noted { .. } => Some(Ok(())),
        Event::Refused { why, .. } => Some(Err(why)),
        _ => None,
    };
    assert_eq!(cluster.hear(node, "that it was noted", noted).await, Ok(()), "{order:?}");
}

async fn names(Builds { first, today }: Builds) {
    let place = Place::new();
    let mut old = Talker::start(&place, "old", &first, &[]).await;
    let mut new = Talker::start(&place, "new", &today, &[&old]).await;
    speak("old", &mut old, &mut new).await;
    speak("new", &mut new, &mut old).await;

    for talker in [&mut old, &mut new] {
        talker.ask(What::Join("room".into())).await.unwrap();
    }
    for talker in [&mut old, &mut new] {
        talker.until(What::Members("room".into()), "2").await;
        talker.ask(What::Publish("room".into(), "all".into())).await.unwrap();
    }
    for talker in [&mut old, &mut new] {
        talker.until(What::Heard, "called cast all all").await;
    }

    let lock = || What::Lock("lock".into());
    let mut token = 0;
    let mut rises = |next: Result<String, String>| {
        let next: u64 = next.unwrap().parse().unwrap();
        assert!(next > token, "{next} after {token}");
        token = next;
    };
    rises(old.ask(lock()).await);
    let waits = new.order(lock()).await;
    new.is_silent().await;
    old.ask(What::Release("lock".into())).await.unwrap();
    rises(new.answer(waits).await);
    let waits = old.order(lock()).await;
    old.is_silent().await;
    new.kill().await;
    rises(old.answer(waits).await);
    let mut new = Talker::start(&place, "new", &today, &[&old]).await;
    let waits = new.order(lock()).await;
    new.is_silent().await;
    old.kill().await;
    rises(new.answer(waits).await);
    assert_eq!(new.stop().await, Some(0));
    for id in ["old", "new"] {
        assert_understood(&place.logged(id));
    }
}

/// One of them serves a name and runs a task, and the other one finds and uses both.
async fn speak(id: &str, here: &mut Talker, there: &mut Talker) {
    let name = || format!("name-at-{id}");
    here.ask(What::Serve(name())).await.unwrap();
    there.until(What::Find(name()), id).await;
    let answer = there.ask(What::Call(name(), "called".into())).await;
    assert_eq!(answer, Ok(format!("{id}: called")));
    there.ask(What::Cast(name(), "cast".into())).await.unwrap();
    here.until(What::Heard, "called cast").await;

    here.ask(What::Run(name())).await.unwrap();
    for count in ["1", "2", "3"] {
        there.until(What::Tell(name(), "count".into()), count).await;
    }
    there.ask(What::Tell(name(), "end".into())).await.unwrap();
    assert_eq!(here.ask(What::Output(name())).await.as_deref(), Ok("4"));
}

async fn data_directory(Builds { first, today }: Builds) {
    let place = Place::new();
    let mut node = Talker::start(&place, "n1", &first, &[]).await;
    fill(&mut node, "first").await;
    node.kill().await;

    let mut node = Talker::start(&place, "n1", &today, &[]).await;
    assert_whole(&mut node, "first", "3").await;
    fill(&mut node, "today").await;
    node.kill().await;

    let mut node = Talker::start(&place, "n1", &first, &[]).await;
    let mut other = Talker::start(&place, "n2", &today, &[&node]).await;
    for of in ["first", "today"] {
        assert_whole(&mut node, of, if of == "first" { "4" } else { "3" }).await;
        let paused = || format!("paused-{of}");
        node.ask(What::Resume(paused())).await.unwrap();
        node.until(What::Tell(paused(), "count".into()), "3").await;
    }
    for of in ["first", "today"] {
        other.until(What::State(format!("failed-{of}")), "failed").await;
    }
    assert_eq!(node.stop().await, Some(0));
    other.kill().await;
    for id in ["n1", "n2"] {
        assert_understood(&place.logged(id));
    }
}

/// Leaves a task in each state.
async fn fill(node: &mut Talker, of: &str) {
    for state in ["running", "paused", "finished", "failed"] {
        leave(node, &format!("{state}-{of}"), state, "grow").await;
    }
    written().await;
}

/// Starts a task, and leaves it in that state after two messages.
async fn leave(node: &mut Talker, name: &str, state: &str, second: &str) {
    let tell = |text: &str| What::Tell(name.into(), text.into());
    node.ask(What::Run(name.into())).await.unwrap();
    for (count, text) in [("1", "count"), ("2", second)] {
        node.until(tell(text), count).await;
    }
    match state {
        "paused" => drop(node.ask(What::Pause(name.into())).await.unwrap()),
        "parked" => drop(node.ask(tell("burst")).await.unwrap()),
        "finished" => drop(node.ask(tell("end")).await.unwrap()),
        "failed" => drop(node.ask(tell("fail")).await.unwrap_err()),
        _ => {}
    }
    node.until(What::State(name.into()), state).await;
}

/// Waits until the disk has it.
async fn written() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Writes the data directory that `api/stored.rs` opens.
async fn record(first: Build) {
    let place = Place::new();
    let mut node = Talker::start(&place, "n1", &first, &[]).await;
    for state in ["running", "paused", "parked", "finished", "failed"] {
        leave(&mut node, state, state, "count").await;
    }
    written().await;
    node.kill().await;
    first::keep(&place.path().join("n1")).unwrap();
}

/// All of that is still there, and the one that runs goes on with its next message.
async fn assert_whole(node: &mut Talker, of: &str, next: &str) {
    for state in ["paused", "finished", "failed", "running"] {
        node.until(What::State(format!("{state}-{of}")), state).await;
    }
    let output = |state| What::Output(format!("{state}-{of}"));
    assert_eq!(node.ask(output("finished")).await.as_deref(), Ok("3"));
    let why = node.ask(output("failed")).await.unwrap_err();
    assert!(why.contains("it was told to fail"), "{why}");
    node.until(What::Tell(format!("running-{of}"), "count".into()), next).await;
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
        let of_others = ["handover::gossip: ", "handover::link: ", "damage in the data directory"];
        let counts = line.starts_with("counted: ") && FORM.iter().any(|why| line.ends_with(why));
        warns && of_others.iter().any(|part| line.contains(part)) || counts
    };
    let bad: Vec<&str> = log.lines().filter(is_bad).collect();
    assert!(bad.is_empty(), "{}", bad.join("\n"));
}
