//! Single steps of a flow.

use super::*;
use crate::flow::{Flow, FlowCx, StepCx};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Shape {
    /// A short step, a protected one that runs at most once, and a short one.
    InTurn,
    /// Three protected items, two at a time.
    Items,
    /// A protected step beside a shorter one that is not.
    Joined,
    /// A protected step in two parts.
    Parts,
}

pub(super) struct Upload(pub(super) Diary);

impl Flow for Upload {
    const KIND: &'static str = "upload";
    type Args = Shape;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, shape: &Shape) -> Result<()> {
        let work = |what: &'static str, seconds| {
            move |s: StepCx| async move {
                self.0.work(&s, what, seconds).await;
                Ok(())
            }
        };
        match shape {
            Shape::InTurn => {
                f.step("probe", work("probe", 1)).await?;
                f.step("film", work("film", LONG)).at_most_once().uninterrupted_for(LIMIT).await?;
            }
            Shape::Items => {
                let item = |s: StepCx, size: u64| async move {
                    self.0.work(&s, size, size).await;
                    Ok(())
                };
                f.all("sizes", 2, [4, LONG, 3], item).uninterrupted_for(LIMIT).await?;
            }
            Shape::Joined => {
                let (film, sound) = (work("film", LONG), work("sound", 5));
                f.join(|j| (j.step("film", film).uninterrupted_for(LIMIT), j.step("sound", sound)))
                    .await?;
            }
            Shape::Parts => {
                let parts = f.step("film", |mut s| async move {
                    for part in s.resumed::<u32>().await.unwrap_or(0) + 1..=2 {
                        self.0.work(&s, part, LONG).await;
                        s.checkpoint(&part).await;
                    }
                    Ok(())
                });
                parts.uninterrupted_for(LIMIT).await?;
            }
        }
        f.step("publish", work("publish", 1)).await
    }
}

/// Drains the flow's node once the diary has a line. Returns the lines before the last step, which runs on "b".
async fn deployed(shape: Shape, after: &str) -> Vec<String> {
    let studio = Studio::new();
    let a = studio.node("a", None).await;
    let b = studio.node("b", Some(&a)).await;
    b.cordon().await.unwrap();
    sleep(secs(1)).await;
    a.run::<Upload>("u", shape).await.unwrap();
    b.uncordon().await.unwrap();
    studio.diary.until(after).await;
    sleep(Duration::from_millis(300)).await;
    let report = drain(&a).await.unwrap();
    assert!(report.is_clean() && report.cut.is_empty(), "{report:?}");
    b.get::<Upload>("u").output().await.unwrap();
    b.close().await;
    let mut lines = studio.diary.lines();
    assert_eq!(lines.split_off(lines.len() - 2), ["b begins publish", "b ends publish"]);
    lines
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_a_single_step() {
    let lines = deployed(Shape::InTurn, "a begins film").await;
    assert_eq!(lines[2..], ["a begins film", "a ends film"]);
}

#[tokio::test(start_paused = true)]
async fn draining_node_begins_no_protected_step() {
    let lines = deployed(Shape::InTurn, "a begins probe").await;
    assert_eq!(lines[2..], ["b begins film", "b ends film"]);
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_the_items_that_have_begun() {
    let lines = deployed(Shape::Items, "a begins 8").await;
    assert_eq!(lines[2..], ["a ends 4", "a ends 8", "b begins 3", "b ends 3"]);
}

#[tokio::test(start_paused = true)]
async fn concurrent_step_continues_beside_a_protected_one() {
    let lines = deployed(Shape::Joined, "a begins film").await;
    assert_eq!(lines[2..], ["a ends sound", "a ends film"]);
}

#[tokio::test(start_paused = true)]
async fn protected_step_moves_at_its_checkpoint() {
    assert_eq!(deployed(Shape::Parts, "a begins 1").await, MOVED_BETWEEN_STEPS);
}

#[tokio::test(start_paused = true)]
async fn last_node_leaves_a_protected_step_to_its_successor() {
    let studio = Studio::new();
    let a = studio.last(secs(10)).await;
    a.run::<Upload>("u", Shape::InTurn).await.unwrap();
    studio.diary.until("a begins probe").await;
    let drained = drain(&a);
    sleep(secs(3)).await;
    let b = studio.node("b", Some(&a)).await;
    assert_eq!(drained.await.unwrap().code(), 0);
    b.get::<Upload>("u").output().await.unwrap();
    assert_eq!(studio.diary.lines()[2..4], ["b begins film", "b ends film"]);
}

#[tokio::test(start_paused = true)]
async fn pause_lets_no_step_follow_the_protected_one() {
    let studio = Studio::new();
    let a = studio.node("a", None).await;
    a.run::<Upload>("u", Shape::InTurn).await.unwrap();
    studio.diary.until("a begins film").await;
    a.task("u").pause().await.unwrap();
    until_reason(&a, "u", "paused").await;
    assert_eq!(studio.diary.lines()[2..], ["a begins film", "a ends film"]);
}

#[tokio::test(start_paused = true)]
async fn interrupted_items_are_reported_with_their_whole_time() {
    let studio = Studio::new();
    let a = studio.node("a", None).await;
    a.run::<Upload>("u", Shape::Items).await.unwrap();
    studio.diary.until("a begins 8").await;
    let signals = vec![(Duration::ZERO, Signal::Terminate), (secs(6), Signal::Terminate)];
    let report = a.drain_on(Script(signals)).await;
    assert_eq!(report.cut_protected.len(), 1, "{report:?}");
    assert!(report.cut[0].lost >= secs(6), "{report:?}");
}
