//! Workers without links share the jobs.

use super::*;

/// Enqueues long jobs, and returns how many each worker has soon afterwards.
async fn shares(ids: &[&str], jobs: usize, gap_ms: u64, soon_ms: u64) -> Vec<usize> {
    let (shop, mut workers) = (Shop::new(), Vec::new());
    let web = shop.web().await;
    for id in ids {
        workers.push(shop.worker(id).await);
    }
    let enqueue = async |at: usize| {
        sleep(Duration::from_millis(gap_ms * at as u64)).await;
        let plan = Plan { work_s: 3600, ..Plan::default() };
        web.enqueue::<Planned>(format!("job/{at}"), plan, Enqueue::default()).await.unwrap();
    };
    futures_util::future::join_all((0..jobs).map(enqueue)).await;
    sleep(Duration::from_millis(soon_ms)).await;
    assert_eq!(shop.steps.lock().unwrap().len(), jobs);
    futures_util::future::join_all(workers.iter().map(known)).await
}

#[tokio::test(start_paused = true)]
async fn idle_workers_share_a_burst() {
    let shares = shares(&["a", "b", "c"], 60, 0, 1000).await;
    assert!(shares.iter().all(|it| (15..=25).contains(it)), "{shares:?}");
}

#[tokio::test(start_paused = true)]
async fn three_workers_get_one_of_three_jobs_each() {
    assert_eq!(shares(&["a", "b", "c"], 3, 0, 20).await, [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn single_jobs_go_to_the_least_busy_worker() {
    assert_eq!(shares(&["a", "b", "c"], 12, 310, 100).await, [4, 4, 4]);
}

#[tokio::test(start_paused = true)]
async fn only_worker_takes_a_burst_at_once() {
    assert_eq!(shares(&["a"], 60, 0, 20).await, [60]);
}
