//! A step that runs while the last nodes drain can still use its inbox and the queue.

use std::sync::Mutex;

use super::workload::after;
use super::*;
use crate::error::Result;
use crate::tasks::Signal;

const EVENT: Signal<u32> = Signal::new("event");

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Plan {
    ReadFirst,
    ReadLast,
    Enqueue,
}

/// Reads one event in its only step, which takes five seconds and is counted.
#[derive(Clone, Default)]
struct Mail(Arc<Mutex<Vec<String>>>);

impl Task for Mail {
    const KIND: &'static str = "mail";
    type Args = Plan;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, plan: &Plan, (): &mut ()) -> Result<Step<()>> {
        self.0.lock().unwrap().push(cx.name().to_owned());
        if !matches!(plan, Plan::ReadLast) {
            cx.try_signal(EVENT).await?;
        }
        sleep(5 * SECOND).await;
        match plan {
            Plan::ReadFirst => {}
            Plan::ReadLast => drop(cx.try_signal(EVENT).await?),
            Plan::Enqueue => {
                let (name, how) = (format!("{}/later", cx.name()), after(3600 * SECOND));
                cx.node()?.enqueue::<Self>(name, Plan::ReadFirst, how).await?;
            }
        }
        Ok(Step::Done(()))
    }
}

async fn assert_last_steps_finish(ids: &[&str], plan: Plan) {
    let mail = Mail::default();
    let steps = Arc::clone(&mail.0);
    let setup = Setup::disk().with(move |node| node.task(mail.clone()));
    let mut cluster = Cluster::new(ids, &setup).await;
    sleep(SOON).await;
    let node = &cluster.nodes[0];
    // The second event of a name is for its next run. That run is due while the other steps still run.
    for (name, event) in [("twice", 1), ("twice", 2), ("x", 1), ("y", 1)] {
        node.get::<Mail>(name).signal(EVENT, event).or_follow_up(plan).await.unwrap();
        sleep(SECOND / 2).await;
    }
    node.enqueue::<Mail>("queued", Plan::ReadFirst, after(2 * SECOND)).await.unwrap();
    assert_eq!(steps.lock().unwrap().len(), 3);

    let began = Instant::now();
    cluster.stop(ids).await;
    assert!(began.elapsed() < 8 * SECOND, "{:?}", began.elapsed());
    cluster.start(ids, &setup).await;
    sleep(60 * SECOND).await;
    steps.lock().unwrap().sort();
    assert_eq!(*steps.lock().unwrap(), ["queued", "twice", "twice", "x", "y"]);
}

#[tokio::test(start_paused = true)]
async fn a_run_ends_with_the_signal_that_it_read_before_the_drain() {
    assert_last_steps_finish(&["a"], Plan::ReadFirst).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_reads_a_signal_during_the_drain() {
    assert_last_steps_finish(&["a"], Plan::ReadLast).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_enqueues_during_the_drain() {
    assert_last_steps_finish(&["a"], Plan::Enqueue).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn nodes_that_drain_together_serve_the_last_steps_of_their_peers() {
    for plan in [Plan::ReadFirst, Plan::ReadLast, Plan::Enqueue] {
        println!("{plan:?}");
        assert_last_steps_finish(&["a", "b", "c"], plan).await;
    }
}
