//! Memory of a store whose pages are written again and again: see [`PAGES`].

use super::*;

/// The most memory that a store holds while it takes so many commits of 200 pages, in bytes.
fn peak(commits: u64, reopen_after: usize) -> u64 {
    let directory = tempfile::tempdir().unwrap();
    // Each row fills one page.
    let tasks: Vec<String> = (0..200).map(|number| format!("task-{number}")).collect();
    let state = state(1, LEN);
    let used = allocation_counter::measure(|| {
        let store = DurableStore::open(&directory.path().join("store")).unwrap();
        store.inner.lock().reopen_after = reopen_after;
        for seq in 1..=commits {
            let writes = tasks.iter().map(|task| put(task, 1, seq, &state)).collect();
            assert!(store.apply(writes).iter().all(Result::is_ok));
        }
    });
    used.bytes_max
}

#[test]
#[ignore = "takes six minutes: TMPDIR=/dev/shm cargo test --release --lib an_hour_of_commits -- --ignored --nocapture"]
fn an_hour_of_commits_takes_no_more_memory_than_ten_minutes() {
    const MINUTE: u64 = 600;
    let [early, late] = [10, 60].map(|minutes| peak(minutes * MINUTE, PAGES));
    let unbounded = peak(60 * MINUTE, usize::MAX);
    let mib = |bytes| bytes as f64 / f64::from(1 << 20);
    println!("{:.1} MiB in ten minutes, {:.1} MiB in an hour", mib(early), mib(late));
    println!("{:.1} MiB in an hour if the file stays open", mib(unbounded));
    assert!(late <= early + early / 10);
    assert!(unbounded > late + late / 10, "redb is mended: the file may stay open");
}
