//! A consumer whose feed sends nothing, so that no checkpoint shows that it has recovered.

use super::*;
use crate::task::{Run, RunCx, Running};

/// The times of all connections.
#[derive(Clone, Default)]
struct Quiet(Arc<Mutex<Vec<Instant>>>);

impl Run for Quiet {
    const KIND: &'static str = "quiet";
    /// The feed refuses five connections, and closes the others after so many seconds.
    type Args = u64;
    type State = u64;
    type Output = ();

    async fn run(&self, cx: &mut RunCx<u64>, open_for: &u64) -> Result<()> {
        self.0.lock().unwrap().push(Instant::now());
        if self.0.lock().unwrap().len() > 5 {
            cx.idle(sleep(Duration::from_secs(*open_for))).await;
        }
        Err(Error::retry("the feed has closed"))
    }
}

async fn node(id: &str, seed: Option<&Node>, feed: &Quiet, open_for: u64) -> Node {
    let node = builder(id, seeds_of(seed), Arc::default());
    ready(node.declare(Running(feed.clone()), [("quiet", open_for)])).await
}

#[tokio::test(start_paused = true)]
async fn reconnects_after_long_connections_are_not_delayed_more_and_more() {
    let feed = Quiet::default();
    let _node = node("a", None, &feed, 13).await;
    sleep(MINUTE).await;
    let times = feed.0.lock().unwrap().clone();
    let delays: Vec<_> = times[5..].windows(2).map(|it| it[1] - it[0]).collect();
    assert!(delays.len() >= 3, "{delays:?}");
    assert!(delays.iter().all(|it| *it < Duration::from_millis(13_200)), "{delays:?}");
}

#[tokio::test(start_paused = true)]
async fn a_move_does_not_bring_an_old_outage_back_to_the_first_screen() {
    let feed = Quiet::default();
    let a = node("a", None, &feed, 3600).await;
    sleep(Duration::from_secs(15)).await;
    let b = node("b", Some(&a), &feed, 3600).await;
    assert!(a.drain().await.is_clean());
    until("it reconnects", || feed.0.lock().unwrap().len() == 7).await;
    let why = b.task("quiet").why().await.unwrap();
    assert_eq!(why.reason, "waits_for_message", "{why:?}");
}
