//! Locks, and registrations that replace a holder.

use std::error::Error;
use std::sync::atomic::AtomicU64;

use super::*;
use crate::clock::Clock;
use crate::errors::LockError;
use crate::names::Held;
use crate::rules::time::Time;

/// A clock that jumps ahead, as it does for a process that was stopped.
#[derive(Debug, Default)]
struct Stalling(AtomicU64);

impl Stalling {
    fn stall(&self) {
        self.0.fetch_add(2_500, Ordering::Relaxed);
    }
}

impl Clock for Stalling {
    fn boot(&self) -> Time {
        TokioClock.boot() + Duration::from_millis(self.0.load(Ordering::Relaxed))
    }

    fn wall_ms(&self) -> u64 {
        TokioClock.wall_ms()
    }
}

async fn pair() -> (Node, Node) {
    let a = start("a", None).await;
    let b = start("b", Some(&a)).await;
    for node in [&a, &b] {
        node.wait_for(2).await.unwrap();
        node.names().ready().await.unwrap();
    }
    (a, b)
}

#[tokio::test(start_paused = true)]
async fn work_succeeds_after_a_stall_only_if_a_peer_could_confirm_the_lock() {
    let (b, clock) = (start("b", None).await, Arc::new(Stalling::default()));
    let a = ready(builder("a", seeds_of(Some(&b)), Arc::default()).clock(clock.clone())).await;
    let names = a.names();
    let confirmed = names.with_lock("x", async |_| {
        clock.stall();
        sleep(Duration::from_millis(1)).await;
    });
    assert_eq!(timeout(SOON, confirmed).await.unwrap(), Ok(()));
    assert_eq!(names.with_lock("x", async |_| clock.stall()).await, Err(LockError::Lost));
}

#[tokio::test(start_paused = true)]
async fn work_under_a_lock_may_return_a_value_that_is_not_send() {
    let names = start("a", None).await.names();
    let work = |_: Held| async { Ok::<(), Box<dyn Error>>(()) };
    let task = tokio::spawn(async move { names.with_lock("x", work).await.unwrap().is_ok() });
    assert!(task.await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn waiters_of_all_nodes_are_served_in_order_without_those_that_gave_up() {
    let (a, b) = pair().await;
    let held = a.names().lock("x").await.unwrap();
    let (served, mut order) = tokio::sync::mpsc::unbounded_channel();
    let mut waiters = Vec::new();
    for (number, node) in [&b, &a, &a, &b, &b, &a].into_iter().enumerate() {
        let (names, served) = (node.names(), served.clone());
        let work = move |_| async move { served.send(number).unwrap() };
        waiters.push(tokio::spawn(async move { names.with_lock("x", work).await }));
        sleep(Duration::from_millis(20)).await;
    }
    for gives_up in [0, 4] {
        waiters[gives_up].abort();
    }
    sleep(Duration::from_millis(20)).await;
    drop(held);
    for expected in [1, 2, 3, 5] {
        assert_eq!(timeout(Duration::from_millis(50), order.recv()).await, Ok(Some(expected)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_user_who_reconnects_gets_the_name_and_the_old_process_ends() {
    let (a, b) = pair().await;
    let mut old = a.names().process("user/7", &(), async |(): ()| 0).await.unwrap();
    until("b knows the name", || b.names().lookup("user/7").is_some()).await;
    let mut holders = b.names().follow("user/");
    holders.snapshot();
    for (number, node) in (1..).zip([&b, &b, &a]) {
        let answer = move |(): ()| std::future::ready(number);
        let new = node.names().replacing().process("user/7", &(), answer).await.unwrap();
        assert!(old.get().is_none(), "the old holder knows before the call returns");
        assert_eq!(old.lost().await.unwrap().session(), node.session());
        for caller in [&a, &b] {
            assert_eq!(caller.names().call::<_, i32>("user/7", ()).await.unwrap(), number);
        }
        let (_, holder) = holders.next().await.unwrap();
        assert_eq!(holder.expect("the name is never free").session(), node.session());
        until("the old process has ended", || old.has_ended()).await;
        old = new;
    }
}
