//! Tasks, names and data directories between a release and today's build.

use std::time::Duration;

use rustix::process::Signal;

use crate::release::Builds;
use crate::support::ledger::Ledger;
use crate::support::meter::Cause;
use crate::support::protocol::{Command, Event};
use crate::support::{Build, Cluster, Setup};
use crate::talk::{Place, Talker, What};
use crate::{assert_understood, written};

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

pub async fn deploys(Builds { old: released, today }: Builds) {
    const NODES: [&str; 3] = ["n1", "n2", "n3"];
    const LAST: u64 = 600;
    let mut cluster = Cluster::empty(Setup::default());
    for id in NODES {
        cluster.deploy(id, &released);
    }
    cluster.start_all(&NODES).await;
    cluster.run_alike(9, |cluster, name| cluster.ledger(name, LAST, 20)).await;
    cluster.written(20).await;
    for build in [&today, &released] {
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

pub async fn killed(Builds { old: released, today }: Builds) {
    let mut cluster = Cluster::empty(Setup::default());
    cluster.deploy("old", &released);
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

pub async fn orders(Builds { old: released, today }: Builds) {
    const LAST: u64 = 300;
    let mut cluster = Cluster::empty(Setup::default());
    for (id, build) in [("old", &released), ("new", &today)] {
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

pub async fn names(Builds { old: released, today }: Builds) {
    let place = Place::new();
    let mut old = Talker::start(&place, "old", &released, &[]).await;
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

/// A holder of either build stalls, and a node of the other acquires its lock. Then each replaces the other's name.
pub async fn later_holder(Builds { old: released, today }: Builds) {
    let place = Place::new();
    let mut old = Talker::start(&place, "old", &released, &[]).await;
    let mut new = Talker::start(&place, "new", &today, &[&old]).await;
    let mut third = Talker::start(&place, "third", &today, &[&old, &new]).await;
    let mut contend = async |earlier: (&str, &mut Talker), later: (&str, &mut Talker)| {
        let ((first, earlier), (second, later)) = (earlier, later);
        let (lock, user) = (format!("lock-of-{first}"), format!("user-of-{first}"));
        earlier.ask(What::Lock(lock.clone())).await.unwrap();
        later.until(What::Find(lock.clone()), first).await;
        earlier.signal(Signal::STOP);
        later.ask(What::Lock(lock.clone())).await.unwrap();
        earlier.signal(Signal::CONT);
        earlier.until(What::Find(lock.clone()), second).await;

        earlier.ask(What::Serve(user.clone())).await.unwrap();
        later.until(What::Find(user.clone()), first).await;
        later.ask(What::Replace(user.clone())).await.unwrap();
        for node in [earlier, later, &mut third] {
            for name in [&lock, &user] {
                node.until(What::Find(name.clone()), second).await;
            }
        }
    };
    contend(("new", &mut new), ("old", &mut old)).await;
    contend(("old", &mut old), ("new", &mut new)).await;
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

pub async fn data_directory(Builds { old: released, today }: Builds) {
    let place = Place::new();
    let mut node = Talker::start(&place, "n1", &released, &[]).await;
    fill(&mut node, "first").await;
    node.kill().await;

    let mut node = Talker::start(&place, "n1", &today, &[]).await;
    assert_whole(&mut node, "first", "3").await;
    fill(&mut node, "today").await;
    node.kill().await;

    let mut node = Talker::start(&place, "n1", &released, &[]).await;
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
        leave(node, &format!("{state}-{of}"), state).await;
    }
    written().await;
}

/// Starts a task, and leaves it in that state after two messages.
async fn leave(node: &mut Talker, name: &str, state: &str) {
    let tell = |text: &str| What::Tell(name.into(), text.into());
    node.ask(What::Run(name.into())).await.unwrap();
    for (count, text) in [("1", "count"), ("2", "grow")] {
        node.until(tell(text), count).await;
    }
    match state {
        "paused" => drop(node.ask(What::Pause(name.into())).await.unwrap()),
        "finished" => drop(node.ask(tell("end")).await.unwrap()),
        "failed" => drop(node.ask(tell("fail")).await.unwrap_err()),
        _ => {}
    }
    node.until(What::State(name.into()), state).await;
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
