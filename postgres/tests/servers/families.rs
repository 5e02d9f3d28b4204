//! Children with a limit key, a failed family, and a retry's time limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use handover::controls::{Rate, Target};
use handover::prelude::*;
use tokio::time::{Instant, sleep};

use crate::cluster::{Count, Order, ready, soon};
use crate::support::{Server, until};

const KEY: &str = "customer/7";

struct Upload;

impl Flow for Upload {
    const KIND: &'static str = "upload";
    type Args = Order;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, order: &Order) -> Result<()> {
        f.children::<Count>("size", 3, vec![order.clone(); 3]).limit(KEY, 2).await.map(drop)
    }
}

/// Sleeps in the store until its time is over, or with `true` waits for a slow rate.
struct Waits(Arc<AtomicBool>);

impl Task for Waits {
    const KIND: &'static str = "waits";
    type Args = bool;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, is_throttled: &bool, (): &mut ()) -> Result<Step<()>> {
        if *is_throttled {
            cx.throttle("provider", "1/h".parse::<Rate>().unwrap()).await?;
        }
        self.0.store(true, Ordering::Relaxed);
        Ok(Step::Wait(Duration::from_secs(3600)))
    }

    fn run_timeout(&self) -> Option<Duration> {
        Some(Duration::from_secs(12))
    }
}

async fn node(server: &Server, count: &Count) -> Node {
    ready(count.builder("a", &server.url()).await.task(Upload), None).await
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn children_share_their_parents_key_and_obey_its_pause() {
    let (server, count) = (Server::new().await, Count::default());
    let a = node(&server, &count).await;
    let mut uploads = Vec::new();
    for name in ["one", "two", "three"] {
        let how = Enqueue::default().limit(KEY, 2).unwrap();
        uploads.push(a.enqueue::<Upload>(name, Order::of(40), how).await.unwrap());
    }
    until("a child runs", async || !count.all().is_empty()).await;
    a.pause_all(Target::key(KEY).unwrap(), "unpaid").await.unwrap();
    sleep(Duration::from_secs(2)).await;
    let steps = count.all().len();
    sleep(Duration::from_secs(2)).await;
    assert_eq!(count.all().len(), steps);
    a.resume_all(Target::key(KEY).unwrap()).await.unwrap();
    for upload in uploads {
        soon(upload.output()).await.unwrap();
    }
    let (mut running, mut most) = (0, 0);
    for stepped in count.all() {
        running += i32::from(stepped.step == 1) - i32::from(stepped.step == 40);
        most = most.max(running);
    }
    assert_eq!((count.all().len(), most), (9 * 40, 2));
    a.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn failed_family_has_one_card_whose_command_finishes_it() {
    let (server, count) = (Server::new().await, Count::default());
    let a = node(&server, &count).await;
    let order = Order { fails_at: Some(30), ..Order::of(30) };
    soon(a.run::<Upload>("upload", order).await.unwrap().output()).await.unwrap_err();
    let overview = async || a.overview().await.unwrap();
    until("all have failed", async || overview().await.tasks.get("failed") == Some(&4)).await;
    until("the family has one card", async || {
        let seen = overview().await;
        let commands = Vec::from_iter(seen.troubles.iter().map(|it| it.why.command.as_deref()));
        seen.needs_you == 1 && commands == [Some("handover retry upload")]
    })
    .await;
    a.task("upload").retry().await.unwrap();
    soon(a.get::<Upload>("upload").output()).await.unwrap();
    a.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn throttled_tasks_leave_their_slot_and_a_retry_restarts_the_time_limit() {
    let (server, count, has_stepped) = (Server::new().await, Count::default(), Arc::default());
    let node = count.builder("a", &server.url()).await.task(Waits(Arc::clone(&has_stepped)));
    let a = ready(node.max_running(1), None).await;
    let sleeper = a.enqueue::<Waits>("sleeper", false, Enqueue::default()).await.unwrap();
    until("it has begun", async || has_stepped.load(Ordering::Relaxed)).await;
    for name in ["first", "second"] {
        a.enqueue::<Waits>(name, true, Enqueue::default()).await.unwrap();
    }
    let other = a.enqueue::<Count>("other", Order::of(1), Enqueue::default()).await.unwrap();
    soon(other.output()).await.unwrap();
    assert_eq!(a.task("second").why().await.unwrap().reason, "waits_for_rate");

    soon(sleeper.output()).await.unwrap_err();
    let retried = Instant::now();
    sleeper.retry().await.unwrap();
    let error = soon(sleeper.output()).await.unwrap_err().to_string();
    assert!(error.contains("the run timed out") && retried.elapsed().as_secs() >= 11, "{error}");
    a.close().await;
}
