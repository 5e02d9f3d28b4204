//! Signals at the end of a run: with a store, with the nodes' queue, and with neither.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Mutex;

use metrics_exporter_prometheus::PrometheusBuilder;

use super::inspecting::until_reason;
use super::logging::log_of_this_thread;
use super::*;
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx};
use crate::store::{MAX_SIGNALS, MemoryStore};
use crate::tasks::Signal;

const SECOND: Duration = Duration::from_secs(1);
const EVENT: Signal<u32> = Signal::new("event");
const OTHER: Signal<u32> = Signal::new("other");

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Plan {
    /// Collects events until a quiet second, and then mails them for four seconds.
    Mail,
    /// The same, but the mail fails.
    Fail,
    /// Reads one event, in the task loop's last step.
    One,
    /// Reads nothing.
    Deaf,
}

/// A run's key, and its events.
type Mail = (String, Vec<u32>);

#[derive(Clone, Default)]
struct Digest(Arc<Mutex<Vec<Mail>>>);

impl Digest {
    fn note(&self, key: String, events: &[u32]) {
        let mut mails = self.0.lock().unwrap();
        if !mails.contains(&(key.clone(), events.to_vec())) {
            mails.push((key, events.to_vec()));
        }
    }

    fn mails(&self) -> Vec<Vec<u32>> {
        self.0.lock().unwrap().iter().map(|(_, events)| events.clone()).collect()
    }
}

impl Flow for Digest {
    const KIND: &'static str = "digest";
    type Args = Plan;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, plan: &Plan) -> Result<()> {
        let key = f.run_id().uuid.to_string();
        if matches!(plan, Plan::Deaf) {
            self.note(key, &[]);
            return Ok(());
        }
        let first = f.signal("first", EVENT).await?;
        if matches!(plan, Plan::One) {
            self.note(key, &[first]);
            return Ok(());
        }
        let rounds = f.repeat("events", vec![first]).run(async |mut f, mut events| {
            let next = f.signal("next", EVENT).within(SECOND).or_none().await?;
            events.extend(next);
            Ok(if next.is_some() { Continue(events) } else { Break(events) })
        });
        let events = rounds.await?;
        let mail = f.step("mail", async |_| {
            sleep(4 * SECOND).await;
            self.note(key.clone(), &events);
            if matches!(plan, Plan::Fail) { Err(Error::fatal("no mail")) } else { Ok(()) }
        });
        mail.await
    }
}

struct Site {
    store: Option<MemoryStore>,
    has_queue: bool,
    digest: Digest,
}

impl Site {
    fn all() -> [Self; 3] {
        let store = MemoryStore::with_clock(Arc::new(TokioClock));
        [(Some(store), false), (None, true), (None, false)].map(|(store, has_queue)| Self {
            store,
            has_queue,
            digest: Digest::default(),
        })
    }

    async fn node(&self, id: &str, seed: Option<&Node>) -> Node {
        println!("node {id}, store: {}, queue: {}", self.store.is_some(), self.has_queue);
        let node = builder(id, seeds_of(seed), Arc::default()).task(self.digest.clone());
        let node = if self.has_queue { node.queue() } else { node };
        ready(self.store.iter().cloned().fold(node.revision(id), NodeBuilder::store)).await
    }
}

fn send(node: &Node, event: u32, plan: Plan) -> Sending<Digest> {
    node.get::<Digest>("t").signal(EVENT, event).key(event.to_string()).or_follow_up(plan)
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn signal_in_the_last_step_or_after_the_end_starts_the_next_run_and_keys_hold() {
    for (site, plan) in
        [Plan::Mail, Plan::Fail].into_iter().flat_map(|it| Site::all().map(|site| (site, it)))
    {
        let a = site.node("a", None).await;
        send(&a, 1, plan).await.unwrap();
        send(&a, 2, plan).await.unwrap();
        sleep(3 * SECOND).await;
        for event in [2, 4, 3, 4] {
            send(&a, event, plan).await.unwrap();
        }
        sleep(20 * SECOND).await;
        for events in [[1, 3], [4, 5], [1, 5]] {
            for event in events {
                send(&a, event, plan).await.unwrap();
            }
            sleep(20 * SECOND).await;
        }
        assert_eq!(site.digest.mails(), [vec![1, 2], vec![4, 3], vec![5]]);
        let info = a.task("t").info().await.unwrap();
        assert!(info.state.is_ended() && info.unread_signals == 0, "{info:?}");
        assert!(a.list("handover.forwarder").iter().all(|it| it.state.is_ended()));
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn each_signal_is_read_once_and_in_order_through_ends_moves_and_crashes() {
    for site in Site::all() {
        let (mut old, mut sent) = (site.node("n", None).await, 0);
        for round in 0..6 {
            let new = site.node(&format!("n{round}"), Some(&old)).await;
            sleep(15 * SECOND).await;
            // The pauses aim at the quiet second's end, the mail, and the run's end.
            for pause_ms in [0, 999, 1001, 3990 + 4 * round, 5000 + round, 900 * round] {
                while send(if sent % 2 == 0 { &old } else { &new }, sent, Plan::Mail).await.is_err()
                {
                }
                sent += 1;
                sleep(Duration::from_millis(pause_ms)).await;
            }
            let old = std::mem::replace(&mut old, new);
            if round % 2 == 0 { old.close().await } else { old.leave().await.unwrap() }
        }
        sleep(90 * SECOND).await;
        assert_eq!(site.digest.mails().concat(), Vec::from_iter(0..sent));
        old.close().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn signal_that_the_last_step_has_read_does_not_reach_the_next_run() {
    for site in Site::all() {
        let a = site.node("a", None).await;
        let _b = site.node("b", Some(&a)).await;
        for event in 0..20 {
            send(&a, event, Plan::One).await.unwrap();
        }
        sleep(60 * SECOND).await;
        assert_eq!(site.digest.mails(), Vec::from_iter((0..20).map(|event| vec![event])));
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn run_that_reads_nothing_does_not_restart_and_shows_its_signal() {
    for site in Site::all() {
        let (log, _listening) = log_of_this_thread();
        let a = site.node("a", None).await;
        send(&a, 1, Plan::Deaf).await.unwrap();
        sleep(30 * SECOND).await;
        assert_eq!(site.digest.mails().len(), 1);
        let why = a.task("t").why().await.unwrap();
        assert!(why.text.ends_with("; it has not read 1 signal"), "{why:?}");
        send(&a, 2, Plan::Mail).await.unwrap();
        sleep(20 * SECOND).await;
        assert_eq!(site.digest.mails()[1..], [[1, 2]]);
        let log = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(log.matches("ended with unread signals").count(), 1, "{log}");
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn cancel_drops_and_reports_earlier_signals_and_a_later_one_starts_the_next_run() {
    for site in Site::all() {
        let (log, _listening) = log_of_this_thread();
        let a = site.node("a", None).await;
        send(&a, 1, Plan::Mail).await.unwrap();
        sleep(SECOND / 2).await;
        a.task("t").pause().await.unwrap();
        until_reason(&a, "t", "paused").await;
        send(&a, 2, Plan::Mail).await.unwrap();
        a.task("t").cancel().await.unwrap();
        send(&a, 3, Plan::Mail).await.unwrap();
        sleep(20 * SECOND).await;
        assert_eq!(site.digest.mails(), [[3]]);
        let log = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(log.matches("kind=\"digest\" signals=1").count(), 1, "{log}");
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn ordinary_signal_in_the_last_step_is_reported_and_reaches_no_next_run() {
    for site in Site::all() {
        let (log, _listening) = log_of_this_thread();
        let recorder = PrometheusBuilder::new().build_recorder();
        let _recording = metrics::set_default_local_recorder(&recorder);
        let (a, plain) = (site.node("a", None).await, Plan::Mail);
        let task = a.get::<Digest>("t");
        task.signal(EVENT, 1).or_start(plain).await.unwrap();
        sleep(3 * SECOND).await;
        task.signal(EVENT, 2).or_start(plain).await.unwrap();
        sleep(20 * SECOND).await;
        assert_eq!(a.task("t").info().await.unwrap().unread_signals, 1);
        assert!(matches!(task.signal(EVENT, 3).or_start(plain).await, Err(SignalError::Ended)));
        send(&a, 4, Plan::One).await.unwrap();
        sleep(20 * SECOND).await;
        assert_eq!(site.digest.mails(), [[1], [4]]);
        let log = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(log.matches("ended with unread signals").count(), 1, "{log}");
        assert!(log.contains("kind=\"digest\" signals=1"), "{log}");
        let rendered = recorder.handle().render();
        let counted = "handover_unread_signals_total{kind=\"digest\"} 1";
        assert!(rendered.lines().any(|line| line == counted), "{rendered}");
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn name_with_a_live_run_of_another_kind_refuses_the_signal() {
    for site in Site::all() {
        let a = site.node("a", None).await;
        a.run::<Count>("t", CountTo { end: 5, pause_ms: 100 }).await.unwrap();
        let refused = send(&a, 1, Plan::One).await;
        assert!(
            matches!(refused, Err(SignalError::Task(HandleError::OtherKind { .. }))),
            "{refused:?}"
        );
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn inbox_that_other_signals_fill_needs_the_operator_and_takes_the_awaited_signal() {
    for site in Site::all() {
        let a = site.node("a", None).await;
        let task = a.run::<Digest>("t", Plan::One).await.unwrap();
        let noise = (0..MAX_SIGNALS).map(|_| task.signal(OTHER, 0).into_future());
        futures_util::future::try_join_all(noise).await.unwrap();
        assert!(matches!(task.signal(OTHER, 0).await, Err(SignalError::Full)));
        sleep(10 * SECOND).await;
        assert!(until_reason(&a, "t", "inbox_full").await.why.needs_you);
        task.signal(EVENT, 7).await.unwrap();
        timeout(SOON, task.output()).await.unwrap().unwrap();
        assert_eq!(a.task("t").info().await.unwrap().unread_signals, MAX_SIGNALS);
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_node_loses_nothing_with_the_signals_of_an_ended_run() {
    for site in Site::all() {
        for plan in [Plan::One, Plan::Fail] {
            let node = site.node("a", None).await;
            let digest = node.get::<Digest>("t");
            send(&node, 1, plan).await.unwrap();
            if digest.output().await.is_err() {
                digest.dismiss().await.unwrap();
            }
            assert_eq!(node.leave().await, Ok(()));
        }
    }
}
