//! An operator's view of names, locks and groups.

use super::super::logging::log_of_this_thread;
use super::super::serving::plug::Plug;
use super::*;
use crate::inspect::{Happened, HistoryQuery, NameKind, NamePage, NameQuery};
use crate::names::Consent;

/// The nodes a, b and c, and the network of a.
async fn cluster() -> (Plug, [Node; 3]) {
    let plug = Plug::default();
    let a = ready(builder("a", Seeds::None, Arc::default()).network(Arc::new(plug.clone()))).await;
    let (b, c) = tokio::join!(start("b", Some(&a)), start("c", Some(&a)));
    (plug, [a, b, c])
}

async fn list(node: &Node, change: impl FnOnce(&mut NameQuery)) -> NamePage {
    let mut query = NameQuery::default();
    change(&mut query);
    node.list_names(&query).await.unwrap()
}

fn rows(page: &NamePage) -> Vec<(&str, NameKind)> {
    page.names.iter().map(|info| (info.name.as_str(), info.kind)).collect()
}

async fn until_why(node: &Node, name: &str, part: &str) -> crate::inspect::Why {
    let says =
        |why: &Result<crate::inspect::Why, _>| why.as_ref().is_ok_and(|it| it.text.contains(part));
    eventually(async || node.task(name).why().await, says).await.unwrap()
}

fn wait_for_lock(node: &Node, name: &'static str) -> tokio::task::JoinHandle<Registration> {
    let names = node.names();
    tokio::spawn(async move { names.lock(name).await.unwrap() })
}

#[tokio::test(start_paused = true)]
async fn names_locks_and_groups_are_listed_by_prefix_kind_and_scope() {
    let (_, [a, b, c]) = cluster().await;
    let eu = c.names().scope("eu").await.unwrap();
    let _held = [
        a.names().register("room/1", &"a secret").await.unwrap(),
        a.names().join("room/1", &()).await.unwrap(),
        b.names().join("room/1", &()).await.unwrap(),
        b.names().join("room/1", &()).await.unwrap(),
        b.names().lock("report").await.unwrap(),
        eu.register("room/1", &()).await.unwrap(),
    ];
    until("c knows all", || c.names().count() == 5).await;

    let all = list(&c, |_| {}).await;
    let (name, group) = (("room/1", NameKind::Name), ("room/1", NameKind::Group));
    assert_eq!(rows(&all), [("report", NameKind::Lock), name, group, name]);
    assert_eq!((all.total, all.locks, all.groups, &all.next), (4, 1, 1, &None));
    assert_eq!(all.names[2].why.text, "is a group, with 3 members on a, b");
    assert!(all.names[3].why.text.starts_with("is a name in the scope eu, held by c for"));
    assert!(!serde_json::to_string(&all).unwrap().contains("secret"));

    assert_eq!(list(&c, |it| it.prefix = "ro".into()).await.total, 3);
    assert_eq!(list(&c, |it| it.prefix = "room/1/".into()).await.total, 0);
    assert_eq!(rows(&list(&c, |it| it.kind = Some(NameKind::Group)).await), [group]);
    assert_eq!(rows(&list(&c, |it| it.scope = Name::new("eu").ok()).await), [name]);
    let elsewhere = list(&a, |it| it.scope = Name::new("eu").ok()).await;
    assert_eq!((elsewhere.total, elsewhere.scopes.len(), all.scopes.len()), (0, 0, 1));

    let of_group = (Name::new("room/1").ok(), Some(NameKind::Member));
    let members = list(&c, |it| (it.name, it.kind) = of_group).await;
    assert_eq!((members.total, members.names.len()), (3, 3));
    until_why(&c, &members.names[0].name, "is a member of a group, held by").await;
}

#[tokio::test(start_paused = true)]
async fn pages_of_many_names_have_each_entry_once_and_whole_groups() {
    let node = start("a", None).await;
    let names = node.names();
    let users = (0..2100).map(|n| (format!("x/{n}"), ()));
    let mut held = names.register_all(users, Consent::Local).await.unwrap().0;
    // Each group has the name of a user, so that pages also end between the two.
    for n in 0..600 {
        held.push(names.join(format!("x/{}", n % 200), &()).await.unwrap());
    }
    let (mut all, mut after) = (Vec::new(), None);
    loop {
        let page = list(&node, |it| (it.after, it.limit) = (after, 333)).await;
        assert_eq!((page.total, page.groups), (2300, 200));
        all.extend(page.names);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    let keys = Vec::from_iter(all.iter().map(|it| (&it.name, it.kind == NameKind::Group)));
    assert!(keys.len() == 2300 && keys.is_sorted_by(|a, b| a < b));
    assert!(
        all.iter().all(|it| it.holders[0].count == if it.kind == NameKind::Group { 3 } else { 1 })
    );
    assert_eq!(list(&node, |it| it.limit = usize::MAX).await.names.len(), NameQuery::MAX_LIMIT);
    let totals = list(&node, |it| it.limit = 0).await;
    assert_eq!((totals.total, totals.names.len(), totals.next), (2300, 0, None));
}

#[tokio::test(start_paused = true)]
async fn why_names_the_holder_and_the_waiters_of_a_lock_on_every_node() {
    let (plug, [a, b, c]) = cluster().await;
    assert!(matches!(b.task("report").why().await, Err(HandleError::Unknown)));
    let _lock = a.names().lock("report").await.unwrap();
    let first = wait_for_lock(&c, "report");
    sleep(5 * SECOND).await;
    let _others = [wait_for_lock(&b, "report"), wait_for_lock(&b, "report")];
    for node in [&a, &b, &c] {
        let why = until_why(node, "report", "3 callers on c, b have waited for up to 5").await;
        assert!(why.text.starts_with("is a lock, held by a for 5"), "{why:?}");
        assert_eq!(why.reason, "lock_held");
    }
    first.abort();
    until_why(&a, "report", "2 callers on b have").await;

    plug.set_cut(true);
    let why = until_why(&b, "report", "last known state, as b cannot reach a").await;
    assert_eq!(why.reason, "holder_unreachable");
    assert_eq!(list(&b, |_| {}).await.unreachable, [a.session().node.clone()]);
}

#[tokio::test(start_paused = true)]
async fn why_prefers_a_task_to_a_lock_of_the_same_name() {
    let node = start_with("a", None, Arc::default()).await;
    let _lock = node.names().lock("report").await.unwrap();
    node.run::<Count>("report", CountTo { end: 1, pause_ms: 50 }).await.unwrap();
    until_why(&node, "report", "is running").await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_may_not_take_a_free_lock_shows_its_waiter() {
    let plug = Plug::default();
    let lonely = |id, seeds| {
        builder(id, seeds, Arc::default()).mode(crate::Mode::Lonely).timing({
            let mut timing = timing();
            timing.fence_after = 2 * SECOND;
            timing
        })
    };
    let a = lonely("a", Seeds::None).network(Arc::new(plug.clone())).start().await.unwrap();
    let _b = ready(lonely("b", a.address().into())).await;
    a.wait_ready().await.unwrap();
    plug.set_cut(true);
    sleep(3 * SECOND).await;
    let _waiter = wait_for_lock(&a, "report");
    let why = until_why(&a, "report", "held by no node; 1 caller on a has waited").await;
    assert_eq!(why.reason, "lock_free");
}

#[tokio::test(start_paused = true)]
async fn two_holders_of_a_lock_appear_under_twice_on_every_node_and_once_in_the_log() {
    let (file, _listening) = log_of_this_thread();
    let (plug, [a, b, c]) = cluster().await;
    let locks = [a.names().lock("x/1").await.unwrap(), a.names().lock("x/2").await.unwrap()];
    a.names().visible_to(2).await.unwrap();
    plug.set_cut(true);
    let _taken = [b.names().lock("x/1").await.unwrap(), b.names().lock("x/2").await.unwrap()];
    sleep(3 * SECOND).await;
    plug.set_cut(false);
    timeout(SOON, locks[0].lost()).await.unwrap();

    let query =
        HistoryQuery { conflicts: true, task: Name::new("x/1").ok(), ..HistoryQuery::default() };
    for node in [&a, &b, &c] {
        let history = async || node.history(&query).await.unwrap();
        let history = eventually(history, |it| it.totals.twice == 2).await;
        let [entry] = &history.entries[..] else { panic!("{history:#?}") };
        assert!(entry.text.ends_with("b acquired the lock while a still held it"), "{entry:?}");
        assert!(
            matches!(entry.what, Happened::Conflict { lock: true, overlap_ms: 3000.., .. }),
            "{entry:?}"
        );
        let totals = node.overview().await.unwrap().last_hour;
        assert!(
            totals.text.contains("RUN TWICE: 2, of which 2 locks had two holders"),
            "{totals:?}"
        );
    }
    let log = std::fs::read_to_string(file.path()).unwrap();
    let warnings = Vec::from_iter(log.lines().filter(|line| line.contains("had two holders")));
    assert!(matches!(warnings[..], [line] if line.contains("lock=x/")), "{log}");
}
