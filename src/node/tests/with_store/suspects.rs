//! Poison tasks among healthy ones, on a node without links.

use tokio::sync::Notify;

use super::*;
use crate::store::MAX_DEATHS;

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Job {
    waits_first: bool,
    work_ms: u64,
    crashes: bool,
}

/// Asks the test to end its node.
struct Render(Arc<Notify>);

impl Task for Render {
    const KIND: &'static str = "render";
    type Args = Job;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, job: &Job, (): &mut ()) -> Result<Step<()>> {
        if job.waits_first {
            let _ = timeout(Duration::from_secs(2), cx.receive::<()>()).await;
        }
        sleep(Duration::from_millis(job.work_ms)).await;
        if job.crashes {
            self.0.notify_one();
            std::future::pending::<()>().await;
        }
        Ok(Step::Done(()))
    }
}

/// Restarts a node until all jobs are finished or quarantined. Returns the number of crashes.
async fn run_batch(jobs: u32, healthy: Job, poison: &[u32], crash_ms: u64) -> u32 {
    let (shop, mut crashes) = (Shop::new(), 0);
    // A takeover, eight turns and one job: far less than the jobs would take in a row.
    let longest_life = SOON + Duration::from_millis(8 * 2 * (crash_ms + 1000) + healthy.work_ms);
    loop {
        let crash = Arc::<Notify>::default();
        let node = builder("a", Seeds::None, Arc::default()).store(shop.store.clone());
        let node = ready(node.task(Render(crash.clone()))).await;
        for at in (0..jobs).filter(|_| crashes == 0) {
            let job = match poison.contains(&at) {
                true => Job { work_ms: crash_ms, crashes: true, ..healthy },
                false => healthy,
            };
            node.enqueue::<Render>(format!("job/{at:02}"), job, Enqueue::default()).await.unwrap();
        }
        let settled = async {
            for at in 0..jobs {
                let status = loop {
                    match shop.status(&format!("job/{at:02}")).await {
                        Some(status @ (Status::Finished | Status::Quarantined)) => break status,
                        _ => sleep(Duration::from_secs(1)).await,
                    }
                };
                assert_eq!(status == Status::Quarantined, poison.contains(&at), "job {at}");
            }
        };
        tokio::select! {
            () = crash.notified() => crashes += 1,
            settled = timeout(longest_life, settled) => {
                return settled.map(|()| crashes).unwrap();
            }
        }
        node.close().await;
        assert!(crashes <= MAX_DEATHS * poison.len() as u32);
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_poison_job_of_a_batch_is_quarantined() {
    let healthy = Job { work_ms: 8000, ..Job::default() };
    assert_eq!(run_batch(6, healthy, &[0], 1500).await, MAX_DEATHS);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn long_jobs_are_cleared_before_the_poison_job_has_its_turn() {
    for crash_ms in [0, 1500, 12_000] {
        let healthy = Job { work_ms: 100_000, ..Job::default() };
        assert_eq!(run_batch(30, healthy, &[27], crash_ms).await, MAX_DEATHS);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn several_poison_jobs_take_no_healthy_job_with_them() {
    run_batch(30, Job { work_ms: 20_000, ..Job::default() }, &[2, 3, 21], 1500).await;
}

#[tokio::test(start_paused = true)]
async fn suspects_take_turns_after_a_wait_too() {
    run_batch(6, Job { waits_first: true, work_ms: 8000, crashes: false }, &[2], 1500).await;
}
