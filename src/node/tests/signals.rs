//! Signals and flows in a cluster, with and without a store.

use std::ops::ControlFlow::{Break, Continue};

use super::inspecting::until_reason;
use super::*;
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx};
use crate::store::{Enqueue, MAX_SIGNALS, MemoryStore};
use crate::tasks::Signal;

const SECOND: Duration = Duration::from_secs(1);
const WORD: Signal<String> = Signal::new("word");

/// Collects words until it has as many as its args say. Some words make its step slow or fail.
#[derive(Clone, Copy, Default)]
struct Collect {
    is_fixed: bool,
    is_renamed: bool,
}

impl Flow for Collect {
    const KIND: &'static str = "collect";
    type Args = usize;
    type Output = Vec<String>;

    async fn run(&self, f: &mut FlowCx, count: &usize) -> Result<Vec<String>> {
        f.step(if self.is_renamed { "begin" } else { "open" }, async |_| Ok(())).await?;
        let turns = f.repeat("turns", Vec::new()).run(async |mut f, mut words: Vec<String>| {
            let word = f.signal("next", WORD).await?;
            let digest = f.step("digest", async |_| {
                match word.as_str() {
                    "slow" => sleep(20 * SECOND).await,
                    "bad" if !self.is_fixed => return Err(Error::fatal("a bug")),
                    _ => {}
                }
                Ok(word.chars().take(8).collect())
            });
            words.push(digest.await?);
            Ok(if words.len() == *count { Break(words) } else { Continue(words) })
        });
        turns.await
    }
}

struct Site(Option<MemoryStore>);

impl Site {
    fn both() -> [Self; 2] {
        [Self(None), Self(Some(MemoryStore::with_clock(Arc::new(TokioClock))))]
    }

    fn builder(&self, id: &str, seed: Option<&Node>, flow: Collect) -> NodeBuilder {
        let node = builder(id, seeds_of(seed), Arc::default()).task(flow).max_running(1);
        match &self.0 {
            Some(store) => node.store(store.clone()),
            None => node.queue(),
        }
    }

    async fn node(&self, id: &str, seed: Option<&Node>) -> Node {
        ready(self.builder(id, seed, Collect::default())).await
    }
}

fn say(node: &Node, word: &str) -> Sending<Collect> {
    node.get::<Collect>("t").signal(WORD, word.to_owned()).key(word)
}

async fn output(node: &Node) -> Vec<String> {
    timeout(SOON * 2, node.get::<Collect>("t").output()).await.unwrap().unwrap()
}

async fn steps(node: &Node) -> Vec<(String, bool)> {
    let steps = node.task("t").info().await.unwrap().activity.unwrap().steps;
    steps.into_iter().map(|step| (step.name, step.failed)).collect()
}

#[tokio::test(start_paused = true)]
async fn signal_waits_for_a_task_that_is_queued_busy_paused_or_failed() {
    for site in Site::both() {
        let a = site.node("a", None).await;
        let limited = Enqueue::default().limit("one", 1).unwrap();
        let first = a.enqueue::<Collect>("first", 1, limited.clone()).await.unwrap();
        let task = a.enqueue::<Collect>("t", 5, limited).await.unwrap();
        say(&a, "slow").await.unwrap();
        first.signal(WORD, "end".to_owned()).await.unwrap();
        sleep(3 * SECOND).await;
        assert!(a.task("t").why().await.unwrap().text.contains("in step \"turns#1/digest\""));
        timeout(SECOND, say(&a, "busy")).await.unwrap().unwrap();
        sleep(30 * SECOND).await;
        task.pause().await.unwrap();
        until_reason(&a, "t", "paused").await;
        assert_eq!(steps(&a).await.last().unwrap().0, "turns#3/next");
        say(&a, "paused").await.unwrap();
        say(&a, "bad").await.unwrap();
        task.resume().await.unwrap();
        until_reason(&a, "t", "failed").await;
        assert_eq!(steps(&a).await.pop().unwrap(), ("turns#4/digest".to_owned(), true));
        say(&a, "failed").await.unwrap();
        let b =
            ready(site.builder("b", Some(&a), Collect { is_fixed: true, ..Collect::default() }))
                .await;
        a.leave().await.unwrap();
        b.task("t").retry().await.unwrap();
        assert_eq!(output(&b).await, ["slow", "busy", "paused", "bad", "failed"]);
        b.close().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn acknowledged_signals_survive_crashes_and_repeated_keys_are_ignored() {
    for site in Site::both() {
        let mut node = site.node("n", None).await;
        let unknown = say(&node, "0").await;
        assert!(matches!(unknown, Err(SignalError::Task(HandleError::Unknown))), "{unknown:?}");
        for number in 0..4 {
            // Under one revision, a flow whose process dies after each signal is a poison task.
            let id = format!("n{number}");
            let next =
                ready(site.builder(&id, Some(&node), Collect::default()).revision(&id)).await;
            sleep(15 * SECOND).await;
            for word in 0..=number {
                say(&node, &word.to_string()).or_start(4).await.unwrap();
            }
            std::mem::replace(&mut node, next).close().await;
        }
        assert_eq!(output(&node).await, ["0", "1", "2", "3"]);
        say(&node, "3").or_start(4).await.unwrap();
        assert!(matches!(say(&node, "4").await, Err(SignalError::Ended)));
        assert!(node.list("handover.inbox").iter().all(|inbox| inbox.state.is_ended()));
        node.close().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn full_inbox_refuses_until_the_task_has_read() {
    for site in Site::both() {
        let a = site.node("a", None).await;
        let task = a.run::<Collect>("t", MAX_SIGNALS + 1).await.unwrap();
        until_reason(&a, "t", "waits_for_signal").await;
        task.pause().await.unwrap();
        until_reason(&a, "t", "paused").await;
        let sends = (0..MAX_SIGNALS).map(|number| say(&a, &format!("{number:<100}")).into_future());
        futures_util::future::try_join_all(sends).await.unwrap();
        assert!(matches!(say(&a, "last").await, Err(SignalError::Full)));
        assert!(matches!(say(&a, &"x".repeat(48 << 10)).await, Err(SignalError::Invalid(_))));
        assert!(matches!(say(&a, "").await, Err(SignalError::Invalid(_))));
        task.resume().await.unwrap();
        sleep(5 * SECOND).await;
        say(&a, "last").await.unwrap();
        assert_eq!(std::collections::BTreeSet::from_iter(output(&a).await).len(), MAX_SIGNALS + 1);
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn largest_signals_pass_between_nodes() {
    let site = Site(None);
    let a = site.node("a", None).await;
    let task = a.run::<Collect>("t", 4).await.unwrap();
    say(&a, "first").await.unwrap();
    let b = site.node("b", Some(&a)).await;
    a.wait_for(2).await.unwrap();
    task.move_to("b").await.unwrap();
    task.pause().await.unwrap();
    until_reason(&a, "t", "paused").await;
    for letter in ["x", "y", "z"] {
        say(&b, &letter.repeat((48 << 10) - 3)).await.unwrap();
    }
    task.resume().await.unwrap();
    assert_eq!(output(&b).await, ["first", "xxxxxxxx", "yyyyyyyy", "zzzzzzzz"]);
}

#[tokio::test(start_paused = true)]
async fn waiting_flow_holds_no_slot_and_why_names_its_step_and_signal() {
    for site in Site::both() {
        let a = site.node("a", None).await;
        for name in ["t", "u", "v"] {
            a.run::<Collect>(name, 1).await.unwrap();
            sleep(5 * SECOND).await;
        }
        let info = a.task("t").info().await.unwrap();
        assert_eq!(
            info.why.text,
            "waits for the signal \"word\"; the flow is at step \"turns#1/next\""
        );
        assert_eq!(info.state == TaskState::Waiting, site.0.is_some());
        a.task("t").signal("word", 7, None).await.unwrap();
        sleep(10 * SECOND).await;
        until_reason(&a, "t", "unreadable_signal").await;
        assert_eq!(a.overview().await.unwrap().needs_you, 1);
        say(&a, "right").await.unwrap();
        assert_eq!(timeout(SECOND / 10, output(&a)).await.unwrap(), ["right"]);
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn flow_that_a_build_does_not_fit_goes_to_a_build_that_does() {
    for site in Site::both() {
        let a = site.node("a", None).await;
        say(&a, "one").or_start(2).await.unwrap();
        let careless = Collect { is_renamed: true, ..Collect::default() };
        sleep(SECOND).await;
        let b = ready(site.builder("b", Some(&a), careless).revision("r2")).await;
        a.leave().await.unwrap();
        say(&b, "two").await.unwrap();
        until_reason(&b, "t", "unreadable").await;
        assert!(b.task("t").why().await.unwrap().text.contains("has stored the step \"open\""));
        let c = site.node("c", Some(&b)).await;
        assert_eq!(output(&c).await, ["one", "two"]);
        tokio::join!(b.close(), c.close());
    }
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn unread_signal_survives_a_restart_from_the_data_directory() {
    let directory = tempfile::tempdir().unwrap();
    let boot =
        || ready(Site(None).builder("a", None, Collect::default()).data_dir(directory.path()));
    let a = boot().await;
    say(&a, "slow").or_start(2).await.unwrap();
    say(&a, "unread").await.unwrap();
    a.close().await;
    assert_eq!(output(&boot().await).await, ["slow", "unread"]);
}
