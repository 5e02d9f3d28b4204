//! The processor time of this process, which has all workers, and of the server. Needs Linux.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use handover_postgres::tokio_postgres::Client;

/// The time of each thread. One that ends between two readings counts nothing.
type Threads = BTreeMap<PathBuf, Duration>;

pub(crate) struct Times {
    workers: Threads,
    /// Empty if the server's processes are not visible here.
    server: Threads,
}

impl Times {
    pub(crate) async fn read(db: &Client) -> Result<Self> {
        let others = "select pid from pg_stat_activity where pid <> pg_backend_pid()";
        let pids = db.query(others, &[]).await?.into_iter().map(|row| row.get::<_, i32>(0));
        let is_server = |process: &PathBuf| {
            fs::read_to_string(process.join("comm")).is_ok_and(|name| name.trim() == "postgres")
        };
        let server = pids.map(|pid| PathBuf::from(format!("/proc/{pid}"))).filter(is_server);
        let threads = fs::read_dir("/proc/self/task")?.flatten().map(|thread| thread.path());
        Ok(Self { workers: times_of(threads), server: times_of(server) })
    }

    pub(crate) fn per_job_since(&self, before: &Self, jobs: u32) -> String {
        let per_job = |now: &Threads, before: &Threads| {
            let used = now.iter().map(|(thread, time)| {
                time.saturating_sub(before.get(thread).copied().unwrap_or_default())
            });
            (used.sum::<Duration>() / jobs).as_micros()
        };
        let workers =
            format!("a job costs the workers {} µs", per_job(&self.workers, &before.workers));
        match self.server.is_empty() {
            true => workers,
            false => {
                format!("{workers}, and Postgres {} µs", per_job(&self.server, &before.server))
            }
        }
    }
}

fn times_of(threads: impl Iterator<Item = PathBuf>) -> Threads {
    threads.filter_map(|thread| time_of(&thread).map(|time| (thread, time))).collect()
}

fn time_of(thread: &Path) -> Option<Duration> {
    let statistics = fs::read_to_string(thread.join("schedstat")).ok()?;
    Some(Duration::from_nanos(statistics.split(' ').next()?.parse().ok()?))
}
