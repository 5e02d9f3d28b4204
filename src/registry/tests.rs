#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use uuid::Uuid;

use super::directory::Directory;
use super::*;
use crate::rules::claim::Phase;
use crate::rules::deaths::Deaths;
use crate::rules::ids::{NodeId, RunId, SessionId};
use crate::rules::io::Gone;
use crate::rules::lease::Epoch;
use crate::rules::mode::TakeoverTerms;
use crate::rules::names::{
    Action, Consent, Event, Message, Registrar, RegistrarTiming, WireRecord, Written,
};
use crate::rules::time::Time;

fn claim(name: &str, node: &str, epoch: u64, phase: Phase) -> Claim {
    Claim {
        name: Name::new(name).unwrap(),
        session: SessionId::new(NodeId::new(node).unwrap(), Uuid::nil()),
        number: 1,
        version: 0,
        run: RunId { number: 1, uuid: Uuid::nil() },
        epoch: Epoch(epoch),
        phase,
        terms: TakeoverTerms::available(Duration::from_secs(10)),
        replicas: Vec::new(),
        floor: None,
        checkpointed: false,
        strikes: 0,
        deaths: Deaths::default(),
        note: String::new(),
        parked_at_version: 0,
        output_expired: false,
        release_reported: false,
        is_waiting: false,
        mostly_waits: false,
        state_lost: false,
        interrupted_step: None,
        unreadable_by: None,
        failed_attempts: None,
        retried_epoch: None,
        is_declared: false,
    }
}

fn set(registry: &Registry, claim: &Claim) {
    registry.set(&claim.name, Some(claim), None);
}

/// Whoever takes over what it kept itself is its holder, and no replica of its own.
#[test]
fn a_holder_is_not_among_its_replicas() {
    let registry = Registry::new(16);
    let mut taken = claim("jobs/1", "b", 2, Phase::Running);
    taken.replicas = vec![NodeId::new("b").unwrap(), NodeId::new("c").unwrap()];
    set(&registry, &taken);
    let entry = registry.get(&taken.name).unwrap();
    assert_eq!(entry.replicas, [NodeId::new("c").unwrap()]);
}

#[tokio::test]
async fn a_task_that_changes_nodes_is_told_once_as_a_move_from_where_it_ran() {
    let registry = Arc::new(Registry::new(16));
    let mut watch = Watch::new(registry.clone(), "jobs/".into());
    set(&registry, &claim("jobs/1", "a", 1, Phase::Claimed));
    set(&registry, &claim("jobs/1", "a", 1, Phase::Running));
    set(&registry, &claim("jobs/1", "a", 1, Phase::Released));
    set(&registry, &claim("jobs/1", "b", 2, Phase::Claimed));
    set(&registry, &claim("jobs/1", "b", 2, Phase::Running));
    set(&registry, &claim("jobs/1", "b", 2, Phase::Finished));
    let name = Name::new("jobs/1").unwrap();
    let (a, b) = (NodeId::new("a").unwrap(), NodeId::new("b").unwrap());
    assert_eq!(
        watch.next().await,
        Some(TaskEvent::Started { name: name.clone(), node: a.clone(), epoch: Epoch(1) })
    );
    assert_eq!(
        watch.next().await,
        Some(TaskEvent::Moved { name: name.clone(), from: a, to: b, epoch: Epoch(2) })
    );
    assert_eq!(watch.next().await, Some(TaskEvent::Finished { name, state: TaskState::Finished }));
}

#[tokio::test]
async fn a_watcher_receives_only_changes_under_its_prefix() {
    let registry = Arc::new(Registry::new(16));
    let mut watch = Watch::new(registry.clone(), "b/".into());
    set(&registry, &claim("a/1", "n", 1, Phase::Running));
    set(&registry, &claim("b/1", "n", 1, Phase::Running));
    match watch.next().await {
        Some(TaskEvent::Started { name, .. }) => assert_eq!(name.as_str(), "b/1"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_slow_watcher_gets_a_fresh_snapshot_instead_of_a_growing_queue() {
    let registry = Arc::new(Registry::new(4));
    let mut watch = Watch::new(registry.clone(), "t/".into());
    for i in 0..20 {
        set(&registry, &claim(&format!("t/{i:02}"), "n", 1, Phase::Running));
    }
    match watch.next().await {
        Some(TaskEvent::Lagged { missed, entries }) => {
            assert_eq!(missed, 16);
            assert_eq!(entries.len(), 20);
            assert!(entries.is_sorted_by(|x, y| x.name.as_str() < y.name.as_str()));
        }
        other => panic!("{other:?}"),
    }
    set(&registry, &claim("t/20", "n", 1, Phase::Running));
    match watch.next().await {
        Some(TaskEvent::Started { name, .. }) => assert_eq!(name.as_str(), "t/20", "the next one"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_unchanged_claim_is_no_event() {
    let registry = Registry::new(4);
    let mut changes = registry.subscribe();
    set(&registry, &claim("t", "n", 1, Phase::Running));
    set(&registry, &claim("t", "n", 1, Phase::Running));
    assert!(changes.try_recv().is_ok());
    assert!(changes.try_recv().is_err());
}

/// The names a watcher is told at once are ahead of what it is told one by one.
#[tokio::test]
async fn a_slow_watcher_of_names_receives_nothing_again_that_its_snapshot_had() {
    let directory = Arc::new(Directory::new(4));
    let me = SessionId::new(NodeId::new("n").unwrap(), Uuid::nil());
    let rounds =
        RegistrarTiming { interval: Duration::from_secs(1), timeout: Duration::from_secs(1) };
    let mut registrar = Registrar::new(me, (Time::ZERO, 0), rounds, 100, directory.index.clone());
    let mut watch = NameWatch::new(directory.clone(), Selection::prefix("t/"));
    let now = Time::ZERO;
    let name = |i: u32| Name::new(format!("t/{i}")).unwrap();
    let names = (0..5).map(|i| (name(i), Default::default())).collect();
    registrar.handle(now, Event::Register { call: 1, names, consent: Consent::Local });
    let tell = |registrar: &mut Registrar| {
        registrar.turn(now);
        let actions = std::iter::from_fn(|| registrar.poll());
        let changes = actions.filter_map(|action| match action {
            Action::Notify(change) => Some(change),
            _ => None,
        });
        directory.tell(changes.collect());
    };
    tell(&mut registrar);
    let born = directory.index.get("t/0").unwrap().registered_at;
    let release = |i| Event::Release { names: vec![(name(i), born)] };
    registrar.handle(now, release(0));
    for there in 0..4 {
        match watch.next().await {
            Some(NameEvent::Registered(new)) => assert_eq!(*new.name(), name(there)),
            other => panic!("{other:?}"),
        }
    }
    match watch.next().await {
        Some(NameEvent::Lagged { missed: 1, names }) => assert_eq!(names.len(), 4),
        other => panic!("{other:?}"),
    }
    registrar.handle(now, release(1));
    tell(&mut registrar);
    registrar.handle(now, release(2));
    tell(&mut registrar);
    for left in [1, 2] {
        match watch.next().await {
            Some(NameEvent::Released(was)) => assert_eq!(*was.name(), name(left)),
            other => panic!("{other:?}"),
        }
    }
}

/// Tokio has a task pause after some events: that does not mean that there are no more.
#[tokio::test]
async fn a_watcher_reads_all_buffered_changes_before_it_is_told_that_it_lags() {
    let directory = Arc::new(Directory::new(400));
    let me = SessionId::new(NodeId::new("n").unwrap(), Uuid::nil());
    let rounds =
        RegistrarTiming { interval: Duration::from_secs(1), timeout: Duration::from_secs(1) };
    let mut registrar = Registrar::new(me, (Time::ZERO, 0), rounds, 1000, directory.index.clone());
    let mut watch = NameWatch::new(directory.clone(), Selection::prefix(""));
    let name = |i: u32| Name::new(i.to_string()).unwrap();
    let names = (0..500).map(|i| (name(i), Default::default())).collect();
    registrar.handle(Time::ZERO, Event::Register { call: 1, names, consent: Consent::Local });
    registrar.turn(Time::ZERO);
    let actions = std::iter::from_fn(|| registrar.poll());
    let changes = actions.filter_map(|action| match action {
        Action::Notify(change) => Some(change),
        _ => None,
    });
    directory.tell(changes.collect());
    for there in 0..400 {
        match watch.next().await {
            Some(NameEvent::Registered(new)) => assert_eq!(*new.name(), name(there)),
            other => panic!("{other:?}"),
        }
    }
    match watch.next().await {
        Some(NameEvent::Lagged { missed: 100, names }) => assert_eq!(names.len(), 500),
        other => panic!("{other:?}"),
    }
}

/// What its holder had is not in the snapshot any more, and still stands before whoever has it next.
#[tokio::test]
async fn a_slow_watcher_of_names_sees_the_successor_of_a_dead_holder() {
    let directory = Arc::new(Directory::new(1));
    let session = |text: &str| SessionId::new(NodeId::new(text).unwrap(), Uuid::nil());
    let rounds =
        RegistrarTiming { interval: Duration::from_secs(1), timeout: Duration::from_secs(1) };
    let (now, clock) = (Time::ZERO, (Time::ZERO, 0));
    let mut registrar = Registrar::new(session("n"), clock, rounds, 100, directory.index.clone());
    let mut watch = NameWatch::new(directory.clone(), Selection::prefix(""));
    let tell = |registrar: &mut Registrar| {
        registrar.turn(now);
        let actions = std::iter::from_fn(|| registrar.poll());
        let changes = actions.filter_map(|action| match action {
            Action::Notify(change) => Some(change),
            _ => None,
        });
        directory.tell(changes.collect());
    };
    let says = |from: &str, after: u64, names: &[&str]| {
        let held = || WireRecord(1, 1, Default::default());
        let changes = names.iter().zip(after + 1..);
        let changes =
            changes.map(|(text, seq)| Written(seq, Name::new(*text).unwrap(), held(), None));
        let (of, upto) = (session(from), after + names.len() as u64);
        let message = Message::Delta {
            of,
            after,
            upto,
            start_head: 0,
            pruned_upto: 0,
            pruned_epoch: 0,
            ack: false,
            more: false,
            changes: changes.collect(),
            kinds: Default::default(),
        };
        Event::Message { from: session(from), message }
    };
    for holder in ["c", "h"] {
        registrar.handle(now, Event::PeerUp(session(holder)));
    }
    registrar.handle(now, says("c", 0, &["a", "b"]));
    registrar.handle(now, says("h", 0, &["x"]));
    tell(&mut registrar);
    registrar.handle(now, Event::PeerGone(session("h"), Gone::Dead));
    assert!(matches!(watch.next().await, Some(NameEvent::Registered(_))));
    match watch.next().await {
        Some(NameEvent::Lagged { names, .. }) => assert_eq!(names.len(), 2),
        other => panic!("{other:?}"),
    }
    registrar.handle(now, says("c", 2, &["x"]));
    tell(&mut registrar);
    match tokio::time::timeout(Duration::from_secs(10), watch.next()).await {
        Ok(Some(NameEvent::Moved { to, .. })) => assert_eq!(*to.session(), session("c")),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_dropped_follower_leaves_nothing_behind() {
    let directory = Arc::new(Directory::new(1));
    let follow = |prefix| Holders::new(directory.clone(), Selection::prefix(prefix));
    drop(["a", "a", "b", "ab"].map(follow));
    assert!(directory.followers.is_empty());
}
