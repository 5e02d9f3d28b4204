//! `run` of a name that has a run already.

use std::collections::{HashMap, HashSet};
use std::fs;

use super::inspecting::{ENDLESS, until_reason};
use super::logging::log_of_this_thread;
use super::stopping::cluster;
use super::*;
use crate::codec::json;
use crate::error::{Error, Result};
use crate::node::backend::starts::{EncodedArgs, NewRun};
use crate::store::{Enqueue, MemoryStore};

const HOUR: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Backlog {
    Store,
    Queue,
    Neither,
}

impl Backlog {
    pub(super) const ALL: [Self; 3] = [Self::Store, Self::Queue, Self::Neither];
    pub(super) const QUEUES: [Self; 2] = [Self::Store, Self::Queue];

    pub(super) async fn cluster<const N: usize>(
        self,
        change: impl Fn(NodeBuilder) -> NodeBuilder,
    ) -> [Node; N] {
        eprintln!("with {self:?}");
        let store = MemoryStore::with_clock(Arc::new(TokioClock));
        let change = |node: NodeBuilder| change(node.task(Echo));
        cluster(|node| match self {
            Self::Store => change(node).store(store.clone()),
            Self::Queue => change(node).queue(),
            Self::Neither => change(node),
        })
        .await
    }
}

/// Returns its argument at once.
pub(super) struct Echo;

impl Task for Echo {
    const KIND: &'static str = "echo";
    type Args = u32;
    type State = ();
    type Output = u32;

    async fn step(&self, _: &mut Cx, number: &u32, (): &mut ()) -> Result<Step<u32>> {
        Ok(Step::Done(*number))
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Source {
    token: String,
    id: Uuid,
    topics: HashSet<u32>,
    offsets: HashMap<u32, u32>,
    order: Vec<u32>,
}

/// Each call gives the hashed collections another order.
fn source(token: &str) -> Source {
    let (topics, offsets) = ((0..20).collect(), (0..20).map(|it| (it, it)).collect());
    Source { token: token.into(), id: Uuid::from_u128(7), topics, offsets, order: vec![1, 2] }
}

struct Feed;

impl Task for Feed {
    const KIND: &'static str = "feed";
    type Args = Source;
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, source: &Source, (): &mut ()) -> Result<Step<()>> {
        if source.token == "expired" { Err(Error::fatal("refused")) } else { Ok(Step::Wait(HOUR)) }
    }
}

/// One of the library's own kinds, which calls `run` as a schedule does.
struct Starter;

impl Task for Starter {
    const KIND: &'static str = "handover.starter";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        cx.node()?.run::<Feed>("feed", source("secret-3")).await?;
        Ok(Step::Done(()))
    }
}

fn warnings(file: &tempfile::NamedTempFile) -> Vec<String> {
    let text = fs::read_to_string(file.path()).unwrap();
    assert!(!text.contains("secret-"), "{text}");
    let is_warning = |line: &&str| line.contains(" WARN ") && line.contains("`run` has joined");
    text.lines().filter(is_warning).map(str::to_owned).collect()
}

#[tokio::test(start_paused = true)]
async fn run_joins_a_queued_task_which_keeps_its_arguments_and_its_limit() {
    for backlog in Backlog::QUEUES {
        let [a, b] = backlog.cluster(|node| node).await;
        let limited = || Enqueue::default().limit("customer", 1).unwrap();
        a.enqueue::<Count>("first", ENDLESS, limited()).await.unwrap();
        a.run::<Echo>("ended", 5).await.unwrap().output().await.unwrap();
        let mut joined = Vec::new();
        for name in ["new", "ended"] {
            a.enqueue::<Echo>(name, 3, limited().again()).await.unwrap();
            joined.push(b.run::<Echo>(name, 5).await.unwrap());
            joined.push(b.rerun::<Echo>(name, 5).await.unwrap());
            let other = b.run::<Asked>(name, ()).await;
            assert!(matches!(other, Err(RunError::OtherKind { .. })), "{other:?}");
            sleep(Duration::from_secs(1)).await;
            until_reason(&a, name, "waits_for_limit").await;
        }
        b.task("first").cancel().await.unwrap();
        for handle in joined {
            assert_eq!(timeout(SOON, handle.output()).await.unwrap().unwrap(), 3);
        }
        tokio::join!(a.close(), b.close());
    }
}

#[tokio::test(start_paused = true)]
async fn run_warns_once_when_it_joins_a_failed_run() {
    for backlog in Backlog::ALL {
        let (file, _listening) = log_of_this_thread();
        let [a, b] = backlog.cluster(|node| node.task(Feed)).await;
        a.run::<Feed>("feed", source("expired")).await.unwrap().output().await.unwrap_err();
        until_reason(&b, "feed", "failed").await;
        for _ in 0..3 {
            b.run::<Feed>("feed", source("secret-1")).await.unwrap();
        }
        let [warning] = &warnings(&file)[..] else { panic!("{:?}", warnings(&file)) };
        for part in ["a failed run", "handover retry feed", "NodeBuilder::declare"] {
            assert!(warning.contains(part), "{warning}");
        }
        tokio::join!(a.close(), b.close());
    }
}

#[tokio::test(start_paused = true)]
async fn run_warns_once_of_other_arguments_and_never_of_another_encoding() {
    for backlog in Backlog::ALL {
        let (file, _listening) = log_of_this_thread();
        let [a, b] = backlog.cluster(|node| node.task(Feed).task(Starter)).await;
        a.run::<Feed>("feed", source("secret-1")).await.unwrap();
        let text = serde_json::to_string(&source("secret-1")).unwrap();
        let args = EncodedArgs(json::from_text(&text));
        a.backend().run(NewRun::new("json", "feed", &args), false, Nodes::all()).await.unwrap();
        let mut names = vec!["feed", "json"];
        if backlog != Backlog::Neither {
            let later = Enqueue::default().after(HOUR * 24 * 365 * 100);
            a.enqueue::<Feed>("queued", source("secret-1"), later).await.unwrap();
            names.push("queued");
        }
        sleep(Duration::from_secs(2)).await;
        for name in &names {
            b.run::<Feed>(name, source("secret-1")).await.unwrap();
        }
        b.run::<Starter>("starter", ()).await.unwrap().output().await.unwrap();
        assert_eq!(warnings(&file), [""; 0]);

        for (name, warned) in names.iter().zip(1..) {
            b.run::<Feed>(name, Source { order: vec![2, 1], ..source("secret-1") }).await.unwrap();
            assert_eq!(warnings(&file).len(), warned, "{name}");
            b.run::<Feed>(name, source("secret-2")).await.unwrap();
        }
        let warnings = warnings(&file);
        assert_eq!(warnings.len(), names.len());
        assert!(warnings[0].contains("other arguments") && warnings[0].contains("task=\"feed\""));
        tokio::join!(a.close(), b.close());
    }
}
