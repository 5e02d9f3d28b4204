//! Careless releases: two builds of one kind of task in one cluster. And runs that have failed, and go on.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Mutex;

use futures_util::FutureExt;
use serde::de::DeserializeOwned;

use super::*;
use crate::error::Error;

/// Where an import stands, as the builds of a service have it.
trait Place: Default + Serialize + DeserializeOwned + Send + Sync + 'static {
    fn line(&mut self) -> &mut u64;
}

/// The first release.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Line {
    file: String,
    line: u64,
}

/// A field was added, and its default forgotten.
#[derive(Default, Serialize, Deserialize)]
struct LineAndColumn {
    line: u64,
    column: u64,
}

/// The field has another name, and a default.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Offset {
    file: String,
    offset: u64,
}

impl Place for Line {
    fn line(&mut self) -> &mut u64 {
        &mut self.line
    }
}

impl Place for LineAndColumn {
    fn line(&mut self) -> &mut u64 {
        &mut self.line
    }
}

impl Place for Offset {
    fn line(&mut self) -> &mut u64 {
        &mut self.offset
    }
}

type Lines = Arc<Mutex<Vec<u64>>>;

/// Imports a file line by line, and notes each.
struct Import<S> {
    lines: Lines,
    state: PhantomData<fn() -> S>,
}

impl<S: Place> Task for Import<S> {
    const KIND: &'static str = "import";
    type Args = ();
    type State = S;
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), at: &mut S) -> crate::error::Result<Step<()>> {
        sleep(Duration::from_millis(5)).await;
        *at.line() += 1;
        self.lines.lock().unwrap().push(*at.line());
        Ok(Step::More)
    }
}

async fn node<S: Place>(id: &str, revision: &str, seed: Option<&Node>, lines: &Lines) -> Node {
    log();
    let seeds = seed.map_or(Seeds::None, |seed| seed.address().into());
    let import = Import::<S> { lines: lines.clone(), state: PhantomData };
    let node = builder(id, seeds, Arc::default()).revision(revision).task(import);
    let node = node.start().await.unwrap();
    timeout(SOON, node.wait_ready()).await.unwrap().unwrap();
    node
}

/// So many others are there to take a task, for all that a node knows.
async fn are_up(node: &Node, others: usize) {
    until("others are up", || {
        let up = |peer: &&PeerStatus| peer.linked && peer.state == NodeState::Up;
        node.peers().iter().filter(up).count() == others
    })
    .await;
}

async fn runs_on(node: &Node, id: &str) {
    until(&format!("it runs on {id}"), || {
        node.whereis("import")
            .is_some_and(|entry| entry.node.as_str() == id && entry.state == TaskState::Running)
    })
    .await;
}

async fn goes_on(lines: &Lines) {
    let before = lines.lock().unwrap().len();
    until("it goes on", || lines.lock().unwrap().len() > before + 5).await;
}

/// Each line once, in order: a payment is not made twice.
fn assert_each_once(lines: &Lines) {
    let lines = lines.lock().unwrap();
    let expected: Vec<u64> = (1..=lines.len() as u64).collect();
    assert_eq!(*lines, expected);
}

async fn replace(old: Node) {
    timeout(SOON, old.drain()).await.unwrap();
    timeout(SOON, old.leave()).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_field_without_a_default_on_one_canary_leaves_tasks_with_the_builds_that_read_them() {
    let lines = Lines::default();
    let a = node::<Line>("a", "r1", None, &lines).await;
    a.run::<Import<Line>>("import", ()).await.unwrap();
    runs_on(&a, "a").await;
    goes_on(&lines).await;
    let b = node::<Line>("b", "r1", Some(&a), &lines).await;
    let canary = node::<LineAndColumn>("canary", "r2", Some(&a), &lines).await;
    let mut events = canary.events();
    are_up(&a, 2).await;
    // As a drain would, which offers it to the newest revision first.
    let moved = timeout(SOON, a.get::<Import<Line>>("import").move_to("canary")).await.unwrap();
    assert!(moved.is_err(), "it does not run there");
    goes_on(&lines).await;
    replace(a).await;
    runs_on(&b, "b").await;
    goes_on(&lines).await;
    assert_each_once(&lines);
    let mut told = Vec::new();
    while let Some(event) = events.next().now_or_never().flatten() {
        told.extend(matches!(event, NodeEvent::Parked { .. }).then(|| format!("{event:?}")));
    }
    assert!(told.len() == 1 && told[0].contains("column") && told[0].contains("r2"), "{told:?}");
    canary.close().await;
    b.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_renamed_field_under_an_unchanged_revision_begins_no_task_anew() {
    let lines = Lines::default();
    let a = node::<Line>("a", "latest", None, &lines).await;
    a.run::<Import<Line>>("import", ()).await.unwrap();
    goes_on(&lines).await;
    let b = node::<Offset>("b", "latest", Some(&a), &lines).await;
    are_up(&a, 1).await;
    replace(a).await;
    until("it waits", || b.whereis("import").is_some_and(|entry| entry.note.contains("`offset`")))
        .await;
    assert_each_once(&lines);
    b.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_renamed_field_strands_no_task_after_the_rollback_and_begins_none_anew() {
    let lines = Lines::default();
    let a = node::<Line>("a", "r1", None, &lines).await;
    a.run::<Import<Line>>("import", ()).await.unwrap();
    runs_on(&a, "a").await;
    goes_on(&lines).await;
    let b = node::<Offset>("b", "r2", Some(&a), &lines).await;
    are_up(&a, 1).await;
    replace(a).await;
    let parked = || b.whereis("import").filter(|entry| entry.state == TaskState::Parked);
    until("it waits", || parked().is_some_and(|entry| entry.node.as_str() == "b")).await;
    let note = parked().unwrap().note;
    assert!(
        ["import", "`line`", "`offset`", "r2"].iter().all(|part| note.contains(part)),
        "{note}"
    );
    let before = lines.lock().unwrap().len();

    let c = node::<Line>("c", "r1", Some(&b), &lines).await;
    runs_on(&c, "c").await;
    goes_on(&lines).await;
    assert!(lines.lock().unwrap().len() > before);
    assert_each_once(&lines);

    // Somebody wants it there all the same.
    are_up(&c, 1).await;
    replace(c).await;
    until("it waits again", || parked().is_some_and(|entry| entry.node.as_str() == "b")).await;
    b.get::<Import<Offset>>("import").resume().await.unwrap();
    runs_on(&b, "b").await;
    goes_on(&lines).await;
    assert!(lines.lock().unwrap().iter().filter(|line| **line == 1).count() == 2, "from the start");
    b.close().await;
}

/// Pays for each line, until one cannot be paid for.
struct Pay {
    broken: Arc<AtomicBool>,
    keys: Arc<Mutex<Vec<(u64, String)>>>,
}

#[derive(Default, Serialize, Deserialize)]
struct Paid {
    lines: u64,
    receipts: String,
}

impl Task for Pay {
    const KIND: &'static str = "pay";
    /// The length of its state.
    type Args = usize;
    type State = Paid;
    type Output = u64;

    async fn step(
        &self,
        cx: &mut Cx,
        len: &usize,
        paid: &mut Paid,
    ) -> crate::error::Result<Step<u64>> {
        sleep(Duration::from_millis(2)).await;
        self.keys.lock().unwrap().push((paid.lines, cx.effect_key("pay", paid.lines)));
        if paid.lines == 20 && self.broken.load(Ordering::Relaxed) {
            return Err(Error::fatal("no such account"));
        }
        paid.lines += 1;
        paid.receipts = "x".repeat(*len);
        cx.checkpoint_now();
        Ok(if paid.lines < 30 { Step::More } else { Step::Done(paid.lines) })
    }
}

/// Also a state that is longer than an output may be, and from a node that had nothing to do with it.
#[tokio::test(start_paused = true)]
async fn a_failed_run_continues_from_its_last_state_with_the_keys_that_it_had() {
    for len in [10, 300_000] {
        log();
        let (broken, keys) = (Arc::new(AtomicBool::new(true)), Arc::default());
        let start = async |id: &str, seed: Option<&Node>| {
            let seeds = seed.map_or(Seeds::None, |seed| seed.address().into());
            let pay = Pay { broken: broken.clone(), keys: Arc::clone(&keys) };
            let node = builder(id, seeds, Arc::default()).task(pay).start().await.unwrap();
            timeout(SOON, node.wait_ready()).await.unwrap().unwrap();
            node
        };
        let a = start("a", None).await;
        let b = start("b", Some(&a)).await;
        are_up(&a, 1).await;
        let pay = a.run::<Pay>("pay", len).await.unwrap();
        let error = timeout(SOON, pay.output()).await.unwrap().unwrap_err();
        assert_eq!(error, OutputError::Failed("no such account".into()));
        let again = b.run::<Pay>("pay", len).await.unwrap();
        assert_eq!(again.run(), pay.run(), "it is joined, and not begun again");

        // The mended build is deployed on new nodes.
        broken.store(false, Ordering::Relaxed);
        let c = start("c", Some(&b)).await;
        are_up(&a, 2).await;
        are_up(&b, 2).await;
        replace(a).await;
        replace(b).await;
        let pay = c.get::<Pay>("pay");
        timeout(SOON, pay.retry()).await.unwrap().unwrap();
        until("it goes on", || pay.state() != Some(TaskState::Failed)).await;
        assert_eq!(timeout(SOON, pay.output()).await.unwrap(), Ok(30));
        assert_eq!(c.whereis("pay").map(|entry| entry.run), again.run());
        let keys: Vec<(u64, String)> = keys.lock().unwrap().clone();
        let lines: Vec<u64> = keys.iter().map(|(line, _)| *line).collect();
        let expected: Vec<u64> = (0..=20).chain(20..30).collect();
        assert_eq!(lines, expected, "state of {len} bytes");
        let by_line: BTreeMap<_, _> = keys.iter().cloned().collect();
        assert_eq!(keys[20], (20, by_line[&20].clone()), "the same payment");

        assert_eq!(pay.retry().await, Err(HandleError::Ended));
        c.close().await;
    }
}

/// Inside `flatten` serde reads no 128-bit integer.
#[derive(Default, Serialize, Deserialize)]
struct Visits {
    #[serde(flatten)]
    from: BTreeMap<String, u128>,
}

struct Visit;

impl Task for Visit {
    const KIND: &'static str = "visit";
    type Args = ();
    type State = Visits;
    type Output = usize;

    async fn step(
        &self,
        _: &mut Cx,
        (): &(),
        at: &mut Visits,
    ) -> crate::error::Result<Step<usize>> {
        sleep(Duration::from_millis(5)).await;
        at.from.insert(format!("v{}", at.from.len()), 1);
        Ok(if at.from.len() < 20 { Step::More } else { Step::Done(at.from.len()) })
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_that_cannot_be_read_again_is_told_of_while_its_task_runs() {
    log();
    let a = builder("a", Seeds::None, Arc::default()).task(Visit).start().await.unwrap();
    timeout(SOON, a.wait_ready()).await.unwrap().unwrap();
    let mut events = a.events();
    let visit = a.run::<Visit>("visit", ()).await.unwrap();
    let warned = async {
        loop {
            if let Some(NodeEvent::Warning { text }) = events.next().await {
                return text;
            }
        }
    };
    let text = timeout(SOON, warned).await.unwrap();
    assert!(text.contains("visit") && text.contains("Visits"), "{text}");
    assert_eq!(timeout(SOON, visit.output()).await.unwrap(), Ok(20));
    a.close().await;
}
