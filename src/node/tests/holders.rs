//! The stream of the present holders and of their changes.

use std::collections::BTreeMap;

use futures_util::FutureExt;

use super::serving::plug::Plug;
use super::*;
use crate::names::{Consent, Holders, Names, Registered, Registration};

/// For each name, its node and its metadata.
type List = BTreeMap<String, (String, u32)>;

fn entry(holder: &Registered) -> (String, (String, u32)) {
    (holder.name().to_string(), (holder.node().to_string(), holder.meta().unwrap()))
}

fn list(holders: Vec<Registered>) -> List {
    holders.iter().map(entry).collect()
}

/// Applies items until the stream is quiet, and returns their number.
async fn read(holders: &mut Holders, seen: &mut List) -> usize {
    let mut items = 0;
    while let Ok(item) = timeout(Duration::from_millis(200), holders.next()).await {
        match item.expect("the stream continues") {
            (_, Some(holder)) => seen.extend([entry(&holder)]),
            (name, None) => assert!(seen.remove(name.as_str()).is_some(), "{name} was not known"),
        }
        items += 1;
    }
    items
}

async fn register(names: &Names, prefix: &str, count: u32) -> Vec<Registration> {
    let all = (0..count).map(|number| (format!("{prefix}{number}"), 0));
    names.register_all(all, Consent::Local).await.unwrap().0
}

#[tokio::test(start_paused = true)]
async fn a_follower_gets_the_present_holders_and_then_each_change() {
    let a = start("a", None).await;
    let b = start("b", Some(&a)).await;
    let mut held = register(&a.names(), "user/", 3).await;
    let _others = register(&a.names(), "usé", 3).await;
    let (mut users, mut seen) = (b.names().follow("user/"), List::new());
    assert_eq!(read(&mut users, &mut seen).await, 3);

    held[0].update(&1).await.unwrap();
    let moved = held.pop().unwrap().name().clone();
    assert_eq!(read(&mut users, &mut seen).await, 2);
    let _moved = b.names().register(moved.as_str(), &2).await.unwrap();
    assert_eq!(read(&mut users, &mut seen).await, 1);
    assert_eq!((seen.len(), &seen), (3, &list(b.names().list("user/"))));

    a.close().await;
    until("the holder is dead", || b.names().count() == 1).await;
    assert_eq!(read(&mut users, &mut seen).await, 2);
    assert_eq!(seen, list(b.names().list("")));
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_lags_gets_only_the_difference_and_keeps_no_ghosts() {
    let a = start("a", None).await;
    let b = ready(builder("b", seeds_of(Some(&a)), Arc::default()).event_backlog(4)).await;
    let _leaving = register(&a.names(), "user/a", 50).await;
    let staying = register(&b.names(), "user/b", 20).await;
    let (mut users, mut seen) = (b.names().follow("user/"), List::new());
    assert_eq!(read(&mut users, &mut seen).await, 70);

    drop(register(&b.names(), "user/brief", 500).await);
    let _new = register(&b.names(), "user/new", 5).await;
    staying[0].update(&1).await.unwrap();
    a.leave().await.unwrap();
    until("the node has left", || b.names().count() == 25).await;
    assert_eq!(read(&mut users, &mut seen).await, 50 + 5 + 1);
    assert_eq!(seen, list(b.names().list("")));
}

#[tokio::test(start_paused = true)]
async fn a_follower_continues_from_its_snapshot() {
    let names = start("a", None).await.names();
    let mut users = names.follow("user/");
    assert!(users.snapshot().is_empty());
    let mut held = register(&names, "user/", 3).await;
    let mut seen = list(users.snapshot());
    assert_eq!((seen.len(), read(&mut users, &mut seen).await), (3, 0));
    held.pop();
    assert_eq!((read(&mut users, &mut seen).await, seen.len()), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn the_stream_of_a_group_omits_groups_with_longer_names() {
    let names = start("a", None).await.names();
    let mut room = names.follow_group("room");
    let (mut seen, mut members) = (List::new(), Vec::new());
    // The first round is found by the scan, and the second is reported as changes.
    for _ in 0..2 {
        for group in ["room2", "room/", "room/~", "room/~x", "room"] {
            members.push(names.join(group, &0).await.unwrap());
        }
        assert_eq!(read(&mut room, &mut seen).await, 1);
        assert_eq!(seen, list(names.members("room")));
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_ends_with_its_scope_or_node_and_reports_nothing_as_free() {
    let node = start("a", None).await;
    let (names, scope) = (node.names(), node.names().scope("eu").await.unwrap());
    let _held = (register(&names, "user/", 1).await, register(&scope, "user/", 2).await);
    let (mut common, mut scoped) = (names.follow(""), scope.follow(""));
    assert_eq!(read(&mut common, &mut List::new()).await, 1);
    assert_eq!(read(&mut scoped, &mut List::new()).await, 2);
    let [common, scoped] = [common, scoped].map(|it| tokio::spawn(it.count()));

    scope.clone().quit().await.unwrap();
    assert_eq!(timeout(SOON, scoped).await.unwrap().unwrap(), 0);
    assert!(!common.is_finished());
    node.leave().await.unwrap();
    assert_eq!(timeout(SOON, common).await.unwrap().unwrap(), 0);
    assert!(matches!(names.follow("").next().now_or_never(), Some(None)));
}

/// The losing node cannot concede, so the conflict lasts until that node is declared dead.
#[tokio::test(start_paused = true)]
async fn a_follower_agrees_with_lookups_while_a_conflict_lasts() {
    let (a, plugs) = (start("a", None).await, [Plug::default(), Plug::default()]);
    let node = |id, plug: &Plug| {
        ready(builder(id, seeds_of(Some(&a)), Arc::default()).network(Arc::new(plug.clone())))
    };
    let (b, c) = tokio::join!(node("b", &plugs[0]), node("c", &plugs[1]));
    let (mut users, mut seen) = (a.names().follow("user/"), List::new());
    plugs[0].set_cut(true);
    sleep(Duration::from_millis(10)).await;
    let _earlier = register(&b.names(), "user/", 1).await;
    sleep(Duration::from_millis(10)).await;
    let _later = register(&c.names(), "user/", 1).await;
    read(&mut users, &mut seen).await;
    assert_eq!(seen["user/0"].0, "c");

    plugs[1].set_cut(true);
    plugs[0].set_cut(false);
    let has_winner = || a.names().whereis("user/0").is_some_and(|it| it.as_str() == "b");
    until("lookups return the earlier holder", has_winner).await;
    read(&mut users, &mut seen).await;
    assert_eq!(seen["user/0"].0, "b");
}

#[tokio::test(start_paused = true)]
async fn a_follower_reports_the_replacement_of_an_unreachable_holder() {
    let plug = Plug::default();
    let a = start("a", None).await;
    let b = builder("b", seeds_of(Some(&a)), Arc::default()).network(Arc::new(plug.clone()));
    let (b, _c) = tokio::join!(ready(b), start("c", Some(&a)));
    sleep(Duration::from_secs(1)).await;
    let _old = b.names().register("user/7", &1).await.unwrap();
    let (mut users, mut seen) = (a.names().follow("user/"), List::new());
    assert_eq!(read(&mut users, &mut seen).await, 1);

    plug.datagrams.cut.store(true, Ordering::Relaxed);
    plug.stall_streams();
    let new = a.names().replacing().register_as("user/7", &2, Consent::Local).await.unwrap();
    for meta in [2, 3] {
        new.update(&meta).await.unwrap();
        read(&mut users, &mut seen).await;
        assert_eq!(seen["user/7"], ("a".to_owned(), meta));
    }
    drop(new);
    read(&mut users, &mut seen).await;
    assert_eq!(seen, list(a.names().list("")));
}

#[tokio::test(start_paused = true)]
async fn a_follower_reports_the_winner_of_a_conflict() {
    let a = start("a", None).await;
    let b = start("b", Some(&a)).await;
    let names = [a.names(), b.names()];
    let mut followers = names.clone().map(|names| (names.follow(""), List::new()));
    let held = tokio::join!(register(&names[0], "user/", 5), register(&names[1], "user/", 5));
    assert_eq!((held.0.len(), held.1.len()), (5, 5));
    for (holders, seen) in &mut followers {
        *seen = list(holders.snapshot());
    }
    assert_ne!(followers[0].1, followers[1].1);
    for (holders, seen) in &mut followers {
        read(holders, seen).await;
        assert_eq!(*seen, list(names[0].list("")));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_follower_of_many_names_lets_other_tasks_run() {
    const NAMES: u32 = 100_000;
    let names = start("a", None).await.names();
    let held = register(&names, "user/", NAMES).await;
    let other = tokio::spawn(async {});
    let mut users = names.follow("user/");
    assert_eq!(users.by_ref().take(NAMES as usize).count().await, NAMES as usize);
    assert!(other.is_finished());
    drop(held);
    let free = users.take(NAMES as usize).all(async |(_, holder)| holder.is_none());
    assert!(free.await && names.count() == 0);
}
