//! Crashes of the whole cluster, which only the store can count.

use super::*;
use crate::store::MAX_DEATHS;

/// Crashes the only node several times, and lets each successor take the tasks from the store.
async fn crash(shop: &Shop, mut node: Node, times: u32) -> Node {
    for _ in 0..times {
        sleep(Duration::from_secs(10)).await;
        node.close().await;
        node = shop.node("a", None).await;
    }
    sleep(Duration::from_secs(10)).await;
    node
}

pub(super) async fn with_quarantined_task(shop: &Shop) -> Node {
    let a = shop.node("a", None).await;
    a.run::<Planned>("t", Plan { work_s: 3600, ..Plan::default() }).await.unwrap();
    let a = crash(shop, a, MAX_DEATHS).await;
    until_reason(&a, "t", "quarantined").await;
    a
}

#[tokio::test(start_paused = true)]
async fn new_build_ends_the_stores_quarantine_after_a_restart_or_in_a_rollout() {
    let mut shop = Shop::new();
    let a = with_quarantined_task(&shop).await;
    a.leave().await.unwrap();
    let a = shop.node("a", None).await;
    until_reason(&a, "t", "quarantined").await;
    assert_eq!(shop.begun("t").len(), 5, "the same build does not run it");

    a.leave().await.unwrap();
    shop.revision = "r2";
    let a = shop.node("a", None).await;
    until("the new build runs it", || shop.begun("t").len() == 6).await;

    let a = crash(&shop, a, MAX_DEATHS).await;
    until_reason(&a, "t", "quarantined").await;
    shop.revision = "r3";
    let _b = shop.node("b", Some(&a)).await;
    until("the next build runs it", || shop.begun("t").len() == 11).await;
    assert_eq!(shop.status("t").await, Some(Status::Active));
}

#[tokio::test(start_paused = true)]
async fn new_build_leaves_a_quarantined_task_paused_if_a_user_paused_it() {
    let mut shop = Shop::new();
    let a = with_quarantined_task(&shop).await;
    a.task("t").pause().await.unwrap();
    a.leave().await.unwrap();
    shop.revision = "r2";
    let a = shop.node("a", None).await;
    until_reason(&a, "t", "paused").await;
    assert_eq!(shop.begun("t").len(), 5);
    a.task("t").resume().await.unwrap();
    until("it runs", || shop.begun("t").len() == 6).await;
}

#[tokio::test(start_paused = true)]
async fn parent_that_only_waits_for_its_child_is_not_quarantined() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    a.run::<Planned>("parent", Plan { children: 1, ..sleeper(120) }).await.unwrap();
    let a = crash(&shop, a, MAX_DEATHS + 2).await;
    timeout(HOUR, a.get::<Planned>("parent").output()).await.unwrap().unwrap();
}

/// Waits for a message for two seconds, and then works.
struct WaitsFirst;

impl Task for WaitsFirst {
    const KIND: &'static str = "waits-first";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        let _ = timeout(Duration::from_secs(2), cx.receive::<()>()).await;
        std::future::pending().await
    }
}

#[tokio::test(start_paused = true)]
async fn task_that_crashes_after_a_wait_is_quarantined() {
    let shop = Shop::new();
    for life in 0..=MAX_DEATHS {
        let a = builder("a", Seeds::None, Arc::default());
        let a = ready(a.store(shop.store.clone()).task(WaitsFirst)).await;
        if life == 0 {
            a.run::<WaitsFirst>("t", ()).await.unwrap();
        }
        sleep(Duration::from_secs(15)).await;
        a.close().await;
    }
    assert_eq!(shop.status("t").await, Some(Status::Quarantined));
}
