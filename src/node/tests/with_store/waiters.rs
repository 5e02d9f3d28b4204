//! Callers of `output` learn of an end within about a second, however long they have waited.

use tokio::task::JoinHandle;

use super::*;
use crate::store::{Action, Filter};

const SECOND: Duration = Duration::from_secs(1);

type Waiter = JoinHandle<Result<String, OutputError>>;

fn wait_for(task: Handle<Planned>) -> Waiter {
    tokio::spawn(async move { task.output().await })
}

async fn result_soon(waiter: Waiter) -> Result<String, OutputError> {
    timeout(SECOND * 3 / 2, waiter).await.expect("the waiter learns of the end").unwrap()
}

/// A node that does not run the kind.
async fn web(shop: &Shop, seed: Option<&Node>) -> Node {
    ready(builder("web", seeds_of(seed), Arc::default()).store(shop.store.clone())).await
}

#[tokio::test(start_paused = true)]
async fn waiters_with_and_without_a_link_learn_of_each_kind_of_cancellation() {
    let shop = Shop::new();
    let (a, web) = (shop.node("a", None).await, web(&shop, None).await);
    let mut waiters = Vec::new();
    a.enqueue::<Planned>("queued", sleeper(0), Enqueue::default().after(HOUR)).await.unwrap();
    for name in ["asleep", "by filter"] {
        a.run::<Planned>(name, sleeper(3600)).await.unwrap();
        shop.until_asleep(name).await;
    }
    for name in ["queued", "asleep", "by filter"] {
        waiters.push((name, [&a, &web].map(|node| wait_for(node.get(name)))));
    }
    sleep(SECOND * 20).await;
    for (name, waiters) in waiters {
        if name == "by filter" {
            let all = Filter { limit: 9, ..Filter::default() };
            shop.store.command_all(&all, &Action::Cancel { retention: HOUR }).await.unwrap();
        } else {
            web.task(name).cancel().await.unwrap();
        }
        for waiter in waiters {
            assert!(matches!(result_soon(waiter).await, Err(OutputError::Cancelled)), "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_learns_that_its_follow_up_was_dropped() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    a.run::<Planned>("t", sleeper(3600)).await.unwrap();
    shop.until_asleep("t").await;
    let next = a.enqueue::<Planned>("t", sleeper(0), Enqueue::default().follow_up()).await.unwrap();
    let waiter = wait_for(next.clone());
    sleep(SECOND * 20).await;
    assert!(!waiter.is_finished());
    next.cancel().await.unwrap();
    assert!(matches!(result_soon(waiter).await, Err(OutputError::Cancelled)));
}

#[tokio::test(start_paused = true)]
async fn waiter_is_answered_after_a_failover_has_lost_its_watch() {
    let shop = Shop::new();
    let (_a, web) = (shop.node("a", None).await, web(&shop, None).await);
    let task = web.enqueue::<Planned>("t", sleeper(20), Enqueue::default()).await.unwrap();
    shop.until_asleep("t").await;
    let (standby, waiter) = (shop.store.standby(), wait_for(task));
    sleep(SECOND * 10).await;
    shop.store.fail_over(&standby);
    shop.until("t", Status::is_ended).await;
    result_soon(waiter).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn waiter_is_answered_although_its_gossip_still_shows_the_task_on_a_lost_node() {
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    let web = web(&shop, Some(&a)).await;
    a.run::<Planned>("t", Plan { work_s: 5, ..Plan::default() }).await.unwrap();
    until("gossip brings the task", || web.whereis("t").is_some()).await;
    let waiter = wait_for(web.get("t"));
    sleep(SECOND).await;
    a.close().await;
    let _unlinked = shop.node("b", None).await;
    until("the task resumes", || shop.begun("t").len() == 2).await;
    shop.until("t", Status::is_ended).await;
    result_soon(waiter).await.unwrap();
}
