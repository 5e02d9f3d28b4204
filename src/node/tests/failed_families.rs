//! The operator sees a failed family once, with a command that makes it finish.

use super::inspecting::{eventually, until_reason};
use super::joins::Backlog;
use super::*;
use crate::Retry;
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx};
use crate::inspect::{BulkCommand, Overview, TaskQuery, Trouble, Why};

const SECOND: Duration = Duration::from_secs(1);

/// Fails until the flag is set.
struct Encode(Arc<AtomicBool>);

impl Task for Encode {
    const KIND: &'static str = "encode";
    type Args = u32;
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, _: &u32, (): &mut ()) -> Result<Step<()>> {
        sleep(SECOND).await;
        match self.0.load(Ordering::Relaxed) {
            true => Ok(Step::Done(())),
            false => Err(Error::fatal("no codec")),
        }
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Shape {
    Children,
    Grandchildren,
    /// Finishes although its child has failed.
    Tolerant,
    /// Has a child whose step runs at most once, and fails.
    Unrepeatable,
    OnlyOnce,
}

struct Upload(Arc<AtomicBool>);

impl Flow for Upload {
    const KIND: &'static str = "upload";
    type Args = Shape;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, shape: &Shape) -> Result<()> {
        match shape {
            Shape::Children => f.children::<Encode>("size", 3, 0..3).await.map(drop),
            Shape::Grandchildren => f.child::<Self>("video", Shape::Children).await,
            Shape::Tolerant => f.children_results::<Encode>("size", 1, [0]).await.map(drop),
            Shape::Unrepeatable => f.child::<Self>("bill", Shape::OnlyOnce).await,
            Shape::OnlyOnce => {
                let bill = f.step("charge", async |_| match self.0.load(Ordering::Relaxed) {
                    true => Ok(()),
                    false => Err(Error::fatal("no card")),
                });
                bill.at_most_once().await
            }
        }
    }
}

/// Keeps trying while its children have failed. Its delay is long enough for a sleep in the store.
struct Album;

impl Task for Album {
    const KIND: &'static str = "album";
    type Args = u32;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, songs: &u32, (): &mut ()) -> Result<Step<()>> {
        cx.fan_out::<Encode>("song", 3, 0..*songs).await.map(|_| Step::Done(()))
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(100).delays(SECOND * 25, SECOND * 25)
    }
}

async fn cluster(backlog: Backlog) -> ([Node; 2], Arc<AtomicBool>) {
    let is_fixed = Arc::<AtomicBool>::default();
    let kinds = |node: NodeBuilder| {
        node.task(Encode(is_fixed.clone())).task(Upload(is_fixed.clone())).task(Album)
    };
    (backlog.cluster(kinds).await, is_fixed)
}

async fn with_failed(node: &Node, tasks: usize) -> Overview {
    let overview = async || node.overview().await.unwrap();
    eventually(overview, |it| it.tasks.get("failed") == Some(&tasks)).await;
    sleep(SECOND).await;
    overview().await
}

fn only_card(overview: &Overview) -> &Trouble {
    let [card] = &overview.troubles[..] else { panic!("{:#?}", overview.troubles) };
    assert_eq!(overview.needs_you, card.alike + 1);
    card
}

async fn obey(node: &Node, command: &str) {
    let mut query = TaskQuery::default();
    match command.split(' ').collect::<Vec<_>>()[..] {
        ["handover", "retry", name] => return node.task(name).retry().await.unwrap(),
        ["handover", "retry", name, "--from", step] => {
            return node.task(name).retry_from(step).await.unwrap();
        }
        ["handover", "retry", "--prefix", prefix] => query.prefix = prefix.to_owned(),
        ["handover", "retry", "--kind", kind] => query.kind = Some(Kind::new(kind).unwrap()),
        _ => panic!("{command}"),
    }
    assert_eq!(node.bulk(BulkCommand::Retry, &query).await.unwrap().failed, 0);
}

fn command(why: &Why) -> &str {
    why.command.as_deref().unwrap()
}

async fn assert_all_is_well(node: &Node) {
    let is_well = |it: &Overview| it.tasks.keys().eq(["finished"]) && it.troubles.is_empty();
    let overview = async || {
        sleep(SECOND).await;
        node.overview().await.unwrap()
    };
    eventually(overview, is_well).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn failed_family_has_one_card_and_one_command() {
    for backlog in Backlog::ALL {
        for (shape, failed) in [(Shape::Children, 4), (Shape::Grandchildren, 5)] {
            let ([a, b], is_fixed) = cluster(backlog).await;
            a.run::<Upload>("upload/1", shape).await.unwrap();
            let overview = with_failed(&b, failed).await;
            let card = only_card(&overview);
            assert_eq!((card.task.as_ref().unwrap().as_str(), card.alike), ("upload/1", 0));
            assert!(card.why.text.contains("no codec"), "{card:?}");
            for task in b.tasks(&TaskQuery::default()).await.unwrap().tasks {
                let why = b.task(task.name.as_str()).why().await.unwrap();
                assert_eq!(command(&why), "handover retry upload/1", "{why:?}");
            }
            is_fixed.store(true, Ordering::Relaxed);
            obey(&b, command(&card.why)).await;
            assert_all_is_well(&b).await;
            tokio::join!(a.close(), b.close());
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn many_failed_families_share_a_card_which_hides_no_other_failure() {
    for backlog in Backlog::ALL {
        let ([a, b], is_fixed) = cluster(backlog).await;
        for number in 0..4 {
            a.run::<Upload>(format!("upload/{number}"), Shape::Grandchildren).await.unwrap();
        }
        a.run::<Upload>("with-gaps", Shape::Tolerant).await.unwrap();
        a.run::<Encode>("without-parent", 0).await.unwrap();
        let Overview { mut troubles, needs_you, .. } = with_failed(&b, 22).await;
        troubles.sort_by_key(|it| it.alike);
        let [others, families] = &troubles[..] else { panic!("{troubles:#?}") };
        assert_eq!((others.alike, families.alike, needs_you), (1, 3, 6));
        let other = others.task.as_ref().unwrap();
        assert_eq!(command(&others.why), format!("handover retry {other}"));
        assert!(other.as_str().starts_with("with"), "{other}");

        is_fixed.store(true, Ordering::Relaxed);
        let for_all = families.why.advice.as_ref().unwrap().rsplit('`').nth(1).unwrap();
        obey(&b, for_all).await;
        for number in 0..4 {
            until_reason(&b, &format!("upload/{number}"), "finished").await;
        }
        tokio::join!(a.close(), b.close());
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn parent_that_still_tries_has_one_card_for_its_failed_children() {
    for backlog in Backlog::ALL {
        for songs in [1, 3] {
            let ([a, b], is_fixed) = cluster(backlog).await;
            a.run::<Album>("album", songs).await.unwrap();
            let overview = with_failed(&b, songs as usize).await;
            let card = only_card(&overview);
            assert_eq!((card.task.as_ref().unwrap().as_str(), card.alike), ("album", 0));
            assert_eq!(b.task("album").why().await.unwrap().command, card.why.command);
            is_fixed.store(true, Ordering::Relaxed);
            obey(&b, command(&card.why)).await;
            assert_all_is_well(&b).await;
            tokio::join!(a.close(), b.close());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn card_of_a_family_advises_no_retry_that_would_be_refused() {
    for backlog in Backlog::ALL {
        let ([a, b], is_fixed) = cluster(backlog).await;
        a.run::<Upload>("upload", Shape::Unrepeatable).await.unwrap();
        let overview = with_failed(&b, 2).await;
        is_fixed.store(true, Ordering::Relaxed);
        obey(&b, command(&only_card(&overview).why)).await;
        // Alone, the parent is a failed flow like any other.
        assert_eq!(command(&only_card(&with_failed(&b, 1).await).why), "handover why upload");
        obey(&b, command(&b.task("upload").why().await.unwrap())).await;
        assert_all_is_well(&b).await;
        tokio::join!(a.close(), b.close());
    }
}
