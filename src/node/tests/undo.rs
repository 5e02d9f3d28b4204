//! Flows that undo their work, with a store, with the nodes' queue, and with neither.

use std::sync::Mutex;

use super::inspecting::until_reason;
use super::*;
use crate::controls::Target;
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx, StepCx};
use crate::inspect::{BulkCommand, TaskQuery};
use crate::node::{HandleError, OutputError};
use crate::store::{Enqueue, MemoryStore};
use crate::task::Retry;
use crate::tasks::Signal;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
const GO: Signal<u32> = Signal::new("go");

/// The effects in their order, such as `book t`.
#[derive(Clone, Default)]
struct Effects {
    log: Arc<Mutex<Vec<String>>>,
    is_release_broken: Arc<AtomicBool>,
}

impl Effects {
    /// Each effect takes a second, and shows at its end.
    async fn make(&self, what: &str, s: StepCx) -> Result<()> {
        sleep(SECOND).await;
        if what == "release" && self.is_release_broken.load(Ordering::Relaxed) {
            return Err(Error::retry("the hotel is down"));
        }
        let key = s.name().rsplit('/').next().unwrap();
        self.log.lock().unwrap().push(format!("{what} {key}"));
        Ok(())
    }

    fn all(&self) -> Vec<String> {
        self.log.lock().unwrap().clone()
    }

    async fn until(&self, effect: &str) {
        until(effect, || self.all().iter().any(|it| it == effect)).await;
    }
}

/// What a trip does after its booking.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Then {
    Finish,
    Sleep,
    Listen,
    BackOff,
    Fail,
    FailForGood,
    Decline,
    /// Starts a middle task with these children, and a detached child. Continues after 20 s.
    Family(Vec<(String, Then)>, Box<Then>),
}

struct Trip(Effects, Option<Duration>);

impl Flow for Trip {
    const KIND: &'static str = "trip";
    type Args = Then;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, mut then: &Then) -> Result<()> {
        f.step("book", |s| self.0.make("book", s)).undo(|s, _| self.0.make("release", s)).await?;
        if let Then::Family(legs, after) = then {
            let start = async |s: StepCx| {
                s.detached_child::<Self>("apart", Then::Sleep).await?;
                s.child::<Middle>("middle", legs.clone()).await.map(drop)
            };
            let tell =
                async |s: StepCx, _| s.wait(&s.child::<Self>("mail", Then::Finish).await?).await;
            f.step("start", start).undo(tell).await?;
            f.sleep("legs", 20 * SECOND).await?;
            then = after;
        }
        match then {
            Then::Finish | Then::Family(..) => Ok(()),
            Then::Sleep => f.sleep("wait", HOUR).await,
            Then::Listen => f.signal("go", GO).await.map(drop),
            Then::BackOff => f.step("pay", async |_| Err(Error::retry_after(HOUR))).await,
            Then::Decline => f.undo_and_finish(()).await,
            Then::Fail => Err(Error::fatal("a bug")),
            Then::FailForGood => Err(Error::fatal("declined")),
        }
    }

    fn is_final(&self, error: &Error) -> bool {
        error.to_string().contains("declined")
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(2)
    }

    fn run_timeout(&self) -> Option<Duration> {
        self.1
    }
}

/// A task without undos, which only starts trips.
struct Middle;

impl Task for Middle {
    const KIND: &'static str = "middle";
    type Args = Vec<(String, Then)>;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, legs: &Self::Args, (): &mut ()) -> Result<Step<()>> {
        for (key, then) in legs {
            cx.child::<Trip>(key, then.clone()).await?;
        }
        Ok(Step::Wait(HOUR))
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Keeps {
    Store,
    Queue,
    Nothing,
}

const ALL: [Keeps; 3] = [Keeps::Store, Keeps::Queue, Keeps::Nothing];

struct Agency {
    keeps: Keeps,
    store: MemoryStore,
    effects: Effects,
    run_timeout: Option<Duration>,
    nodes: Vec<Node>,
}

impl Agency {
    async fn new(keeps: Keeps, run_timeout: Option<Duration>) -> Self {
        eprintln!("with {keeps:?}");
        let store = MemoryStore::with_clock(Arc::new(TokioClock));
        let mut agency =
            Self { keeps, store, effects: Effects::default(), run_timeout, nodes: vec![] };
        for id in ["a", "b", "c"] {
            agency.add(id).await;
        }
        agency.nodes[0].wait_for(3).await.unwrap();
        agency
    }

    async fn add(&mut self, id: &str) {
        let node = builder(id, seeds_of(self.nodes.first()), Arc::default());
        let node = node.task(Trip(self.effects.clone(), self.run_timeout)).task(Middle);
        let node = match self.keeps {
            Keeps::Store => node.store(self.store.clone()),
            Keeps::Queue => node.queue(),
            Keeps::Nothing => node,
        };
        self.nodes.push(ready(node).await);
    }

    fn trip(&self) -> Handle<Trip> {
        self.nodes[0].get("t")
    }

    async fn start(&self, then: Then) {
        self.nodes[0].run::<Trip>("t", then).await.unwrap();
    }

    /// Starts the trip, and waits until it rests after its booking.
    async fn book(&self, then: Then) {
        self.start(then).await;
        sleep(5 * SECOND).await;
    }

    async fn end(&self) -> Result<(), OutputError> {
        timeout(4 * SOON, self.trip().output()).await.expect("the run ends")
    }

    async fn assert_undone(&self, case: impl fmt::Debug) {
        let end = self.end().await;
        assert!(matches!(end, Err(OutputError::Cancelled)), "{case:?}: {end:?}");
        let mut effects = self.effects.all();
        effects.dedup();
        assert_eq!(effects, ["book t", "release t"], "{case:?}");
    }

    /// Takes the trip's node out of the list.
    fn take_owner(&mut self) -> Node {
        let owner = self.nodes[0].whereis("t").unwrap().node;
        let at = self.nodes.iter().position(|it| it.local().session.node == owner);
        self.nodes.remove(at.unwrap())
    }
}

#[tokio::test(start_paused = true)]
async fn a_declined_run_undoes_its_work_and_finishes_also_after_a_crash() {
    for keeps in ALL {
        let mut agency = Agency::new(keeps, None).await;
        agency.start(Then::Decline).await;
        sleep(SECOND * 3 / 2).await;
        agency.take_owner().close().await;
        agency.end().await.unwrap();
        assert_eq!(agency.effects.all(), ["book t", "release t"]);
        assert!(!until_reason(&agency.nodes[1], "t", "finished").await.why.needs_you);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_cancel_undoes_a_run_however_it_rests() {
    for keeps in ALL {
        for (then, pause) in [
            (Then::Sleep, ""),
            (Then::Sleep, "task"),
            (Then::Sleep, "kind"),
            (Then::BackOff, ""),
            (Then::Fail, ""),
            (Then::Fail, "kind"),
        ] {
            let agency = Agency::new(keeps, None).await;
            agency.book(then.clone()).await;
            match pause {
                "task" => agency.trip().pause().await.unwrap(),
                "kind" => {
                    agency.nodes[1].pause_all(Target::kind("trip").unwrap(), "").await.unwrap();
                }
                _ => {}
            }
            sleep(2 * SECOND).await;
            agency.trip().cancel().await.unwrap();
            until_reason(&agency.nodes[2], "t", "cancelling").await;
            assert!(matches!(agency.trip().pause().await, Err(HandleError::Cancelled)));
            agency.assert_undone((then, pause)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_cancel_at_any_moment_leaves_the_run_finished_or_nothing_booked() {
    for keeps in ALL {
        for then in [Then::Finish, Then::Fail, Then::Sleep] {
            for ms in [0, 1, 2, 500, 999, 1000, 1001, 1002, 1005] {
                let agency = Agency::new(keeps, None).await;
                agency.start(then.clone()).await;
                sleep(Duration::from_millis(ms)).await;
                let answer = agency.trip().cancel().await;
                sleep(5 * SECOND).await;
                let (end, effects) = (agency.end().await, agency.effects.all().join(", "));
                match (&end, effects.as_str()) {
                    // The step ends after about a second.
                    (Ok(()), "book t") if ms > 500 => {}
                    (Err(OutputError::Cancelled), "" | "release t" | "book t, release t") => {}
                    _ => panic!("{then:?} after {ms} ms: {answer:?}, {end:?}, {effects}"),
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_undo_outlasts_a_crash_and_a_drain() {
    for keeps in ALL {
        for case in ["crash first", "crash", "drain"] {
            let mut agency = Agency::new(keeps, None).await;
            agency.start(Then::Sleep).await;
            sleep(SECOND / 2).await;
            if case != "crash first" {
                agency.trip().cancel().await.unwrap();
                sleep(SECOND).await;
            }
            let owner = agency.take_owner();
            if case == "drain" {
                owner.drain().await;
                owner.leave().await.unwrap();
            } else {
                owner.close().await;
                agency.trip().cancel().await.unwrap();
            }
            assert!(matches!(agency.end().await, Err(OutputError::Cancelled)), "{case}");
            assert_eq!(agency.effects.all().last().unwrap(), "release t", "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_timeout_and_a_final_failure_end_the_run_as_failed_once_it_is_undone() {
    for keeps in ALL {
        for (then, cause) in [(Then::Sleep, "timed out"), (Then::FailForGood, "declined")] {
            let agency = Agency::new(keeps, Some(30 * SECOND)).await;
            agency.start(then).await;
            let Err(OutputError::Failed(error)) = agency.end().await else { panic!("{cause}") };
            assert!(error.contains(cause) && !error.contains("not undone"), "{error}");
            assert_eq!(agency.effects.all(), ["book t", "release t"]);
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_undo_that_gives_up_waits_for_the_operator() {
    for keeps in ALL {
        for remedy in ["resume", "retry", "skip"] {
            let mut agency = Agency::new(keeps, None).await;
            agency.effects.is_release_broken.store(true, Ordering::Relaxed);
            agency.book(Then::Sleep).await;
            agency.trip().cancel().await.unwrap();
            let why = until_reason(&agency.nodes[0], "t", "undo_failed").await.why;
            assert!(why.needs_you && why.text.contains("book (undo)"), "{why:?}");
            assert!(why.text.contains("the hotel is down"), "{why:?}");
            agency.effects.is_release_broken.store(false, Ordering::Relaxed);
            let owner = agency.take_owner();
            owner.drain().await;
            owner.leave().await.unwrap();
            // The store hands a run without a holder out again once a minute.
            sleep(if keeps == Keeps::Store && remedy == "resume" {
                70 * SECOND
            } else {
                5 * SECOND
            })
            .await;
            until_reason(&agency.nodes[0], "t", "undo_failed").await;
            match remedy {
                "resume" => agency.trip().resume().await.unwrap(),
                "retry" => agency.nodes[0].task("t").retry().await.unwrap(),
                _ => agency.trip().cancel_without_undo().await.unwrap(),
            }
            assert!(matches!(agency.end().await, Err(OutputError::Cancelled)), "{remedy}");
            assert_eq!(agency.effects.all().len(), if remedy == "skip" { 1 } else { 2 });
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_failure_with_undos_stays_until_a_cancel_by_filter_or_without_undo() {
    for keeps in ALL {
        for undoes in [true, false] {
            let agency = Agency::new(keeps, None).await;
            agency.book(Then::Fail).await;
            sleep(70 * SECOND).await;
            let why = until_reason(&agency.nodes[1], "t", "failed").await.why;
            assert!(why.text.contains("not undone") && why.advice.unwrap().contains("cancel"));
            assert!(matches!(agency.trip().dismiss().await, Err(HandleError::Refused(_))));
            if undoes {
                let query = TaskQuery { prefix: "t".to_owned(), ..TaskQuery::default() };
                let done = agency.nodes[1].bulk(BulkCommand::Cancel, &query).await.unwrap();
                assert_eq!(done.changed, 1);
                sleep(5 * SECOND).await;
                agency.assert_undone("by filter").await;
            } else {
                agency.trip().cancel_without_undo().await.unwrap();
                until_reason(&agency.nodes[1], "t", "cancelled").await;
                assert_eq!(agency.effects.all(), ["book t"]);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_new_run_follows_the_undos_of_a_cancelled_or_failed_run() {
    for keeps in ALL {
        for (then, is_enqueued) in
            [Then::Sleep, Then::Fail].into_iter().flat_map(|it| [(it.clone(), false), (it, true)])
        {
            if is_enqueued && keeps == Keeps::Nothing {
                continue;
            }
            let agency = Agency::new(keeps, None).await;
            agency.book(then.clone()).await;
            if matches!(then, Then::Sleep) {
                agency.trip().cancel().await.unwrap();
            }
            let node = &agency.nodes[0];
            let next = match is_enqueued {
                true => node.enqueue::<Trip>("t", Then::Finish, Enqueue::default().again()).await,
                false => node.rerun::<Trip>("t", Then::Finish).await,
            };
            let end = timeout(SOON, next.unwrap().output()).await;
            assert!(matches!(end, Ok(Ok(()))), "{then:?} {is_enqueued}: {end:?}");
            assert_eq!(agency.effects.all(), ["book t", "release t", "book t"]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_follow_up_outlasts_the_undos_of_a_run_that_fails_after_it_was_enqueued() {
    for keeps in [Keeps::Store, Keeps::Queue] {
        let agency = Agency::new(keeps, None).await;
        agency.start(Then::Fail).await;
        sleep(SECOND / 2).await;
        let how = Enqueue::default().follow_up();
        let next = agency.nodes[0].enqueue::<Trip>("t", Then::Finish, how).await.unwrap();
        let end = timeout(SOON, next.output()).await;
        assert!(matches!(end, Ok(Ok(()))), "{end:?}");
        assert_eq!(agency.effects.all(), ["book t", "release t", "book t"]);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_signal_reaches_the_run_that_waits_in_the_queue_behind_the_undos_of_a_failure() {
    let agency = Agency::new(Keeps::Queue, None).await;
    agency.book(Then::Fail).await;
    let kind = || Target::kind("trip").unwrap();
    agency.nodes[0].pause_all(kind(), "").await.unwrap();
    agency.trip().signal(GO, 1).or_follow_up(Then::Listen).await.unwrap();
    sleep(5 * SECOND).await;
    agency.nodes[0].resume_all(kind()).await.unwrap();
    sleep(20 * SECOND).await;
    agency.end().await.unwrap();
    assert_eq!(agency.effects.all(), ["book t", "release t", "book t"]);
}

fn legs() -> Vec<(String, Then)> {
    vec![("asleep".to_owned(), Then::Sleep), ("failed".to_owned(), Then::Fail)]
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn descendants_undo_their_work_before_their_parent_does() {
    for keeps in ALL {
        for cause in ["cancel", "timeout", "failure"] {
            let agency = Agency::new(keeps, (cause == "timeout").then_some(30 * SECOND)).await;
            let after = if cause == "failure" { Then::FailForGood } else { Then::Sleep };
            agency.book(Then::Family(legs(), Box::new(after))).await;
            if cause == "cancel" {
                agency.trip().cancel().await.unwrap();
            }
            agency.end().await.unwrap_err();
            let mut effects = agency.effects.all();
            // The detached child has the same time limit.
            effects.retain(|it| cause != "timeout" || it != "release apart");
            let mut late = effects.split_off(4);
            late[..2].sort();
            assert_eq!(
                late,
                ["release asleep", "release failed", "book mail", "release t"],
                "{cause}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_cancel_of_a_task_without_undos_has_its_children_undone() {
    for keeps in ALL {
        let agency = Agency::new(keeps, None).await;
        let middle = agency.nodes[0].run::<Middle>("m", legs()).await.unwrap();
        sleep(10 * SECOND).await;
        middle.cancel().await.unwrap();
        agency.effects.until("release asleep").await;
        agency.effects.until("release failed").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_ends_with_the_final_failure_of_the_other_side_of_a_partition() {
    use crate::node::control::Control;
    use crate::rules::claim::{DesiredState, RunCommand};
    use crate::rules::interface::Event;

    let agency = Agency::new(Keeps::Nothing, None).await;
    agency.book(Then::Sleep).await;
    let (node, entry) = (agency.nodes[0].local(), agency.nodes[0].whereis("t").unwrap());
    let command = DesiredState {
        name: entry.name,
        run: entry.run,
        version: 1,
        writer: node.session.clone(),
        command: RunCommand::Undo,
        log: Default::default(),
        pauses: Default::default(),
        failure: Some("declined".to_owned().into()),
    };
    for node in &agency.nodes {
        let heard = Event::DesiredStates { states: vec![command.clone()] };
        node.local().read(|it| Control::behind(it).unwrap().feed(heard)).await.unwrap();
    }
    let end = agency.end().await;
    assert!(matches!(&end, Err(OutputError::Failed(error)) if error == "declined"), "{end:?}");
    assert_eq!(agency.effects.all(), ["book t", "release t"]);
}

#[tokio::test(start_paused = true)]
async fn a_new_run_follows_a_cancel_without_undo_in_the_middle_of_a_step() {
    for keeps in ALL {
        let agency = Agency::new(keeps, None).await;
        agency.start(Then::Sleep).await;
        sleep(SECOND / 2).await;
        agency.trip().cancel_without_undo().await.unwrap();
        let next = agency.nodes[0].rerun::<Trip>("t", Then::Finish).await.unwrap();
        timeout(SOON, next.output()).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_timeline_shows_a_cancel_without_undo() {
    for keeps in ALL {
        let agency = Agency::new(keeps, None).await;
        agency.book(Then::Sleep).await;
        agency.trip().cancel_without_undo().await.unwrap();
        agency.end().await.unwrap_err();
        let timeline = agency.nodes[0].task("t").info().await.unwrap().timeline.unwrap();
        assert_eq!(timeline.entries.last().unwrap().name, "cancel without undo", "{keeps:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn flow_gives_up_its_slot_while_a_large_cluster_spreads_its_childrens_starts() {
    let effects = Effects::default();
    let worker = builder("a", Seeds::None, Arc::default()).task(Trip(effects.clone(), None));
    let worker = ready(worker.max_running(1)).await;
    let mut peers = Vec::new();
    for number in 0..=crate::rules::limits::ASK_ALL_UP_TO {
        peers.push(start(&format!("n{number}"), Some(&worker)).await);
    }
    let names = ["t0", "t1", "t2", "t3"];
    for name in names {
        worker.run::<Trip>(name, Then::Listen).await.unwrap();
        sleep(3 * SECOND).await;
    }
    let began = Instant::now();
    for name in names {
        worker.task(name).cancel().await.unwrap();
    }
    for name in names {
        effects.until(&format!("release {name}")).await;
    }
    // The undos run in turn, and the waits for gossip overlap.
    let waited = began.elapsed() - 4 * SECOND;
    assert!(waited < 2 * worker.local().convergence, "{waited:?}");
}
