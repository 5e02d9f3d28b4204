//! Waits for a child and its group, so that none of them remains as a zombie.

use std::fs;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::process::{Pid, WaitOptions, test_kill_process_group, waitpgid};
use tokio::process::Child;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing::Span;

use super::group::Group;
use super::watchdog::Watchdog;
use crate::rules::backoff::Backoff;

/// A killed process runs none of its code any more, but it may hang in the kernel for ever.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

const EXIT_BACKOFF: Backoff = Backoff::new(Duration::from_micros(200), Duration::from_millis(50));

/// Owns the child, because the user's handle may be anywhere when the step ends.
pub(super) struct Reaper {
    pub(super) group: Arc<Group>,
    pub(super) watchdog: Watchdog,
    pub(super) child: Child,
    pub(super) report: Option<oneshot::Sender<ExitStatus>>,
}

impl Reaper {
    /// `scope` is cancelled when the step fails or is dropped.
    pub(super) async fn run(mut self, scope: CancellationToken) {
        loop {
            tokio::select! {
                biased;
                () = self.group.killed.cancelled() => break,
                () = scope.cancelled() => break,
                status = self.child.wait(), if self.report.is_some() => self.exited(status.ok()),
            }
        }
        self.kill();
        // The wait needs the real clock, and reads files.
        let span = Span::current();
        tokio::task::spawn_blocking(move || span.in_scope(|| self.reap()));
    }

    fn exited(&mut self, status: Option<ExitStatus>) {
        self.group.has_child_exited.store(true, Ordering::Relaxed);
        if let Some((report, status)) = self.report.take().zip(status) {
            // The user may have dropped the handle.
            let _ = report.send(status);
        }
    }

    fn kill(&mut self) {
        self.group.kill();
        // The child may have left the group. An error means that it has exited, or is another user's.
        let _ = self.child.start_kill();
    }

    fn reap(mut self) {
        let (began, mut backoff) = (Instant::now(), EXIT_BACKOFF);
        while !self.is_gone() {
            if began.elapsed() >= EXIT_TIMEOUT {
                return tracing::warn!(
                    target: "handover::task",
                    group = self.group.id.as_raw_nonzero(),
                    "a child process has not exited after SIGKILL, and the task continues; \
                     check whether the process hangs on a disk, or belongs to another user",
                );
            }
            std::thread::sleep(backoff.next_delay());
        }
    }

    fn is_gone(&mut self) -> bool {
        match self.child.try_wait() {
            Ok(None) => return false,
            status => self.exited(status.ok().flatten()),
        }
        if !self.watchdog.has_exited() {
            return false;
        }
        let id = self.group.id;
        let is_gone = test_kill_process_group(id).is_err() || has_only_zombies(id);
        // A node that is its container's first process inherits the orphans.
        while let Ok(Some(_)) = waitpgid(id, WaitOptions::NOHANG) {}
        is_gone
    }
}

/// Also runs if the runtime shuts down.
impl Drop for Reaper {
    fn drop(&mut self) {
        self.kill();
        self.group.gone.cancel();
    }
}

/// Some containers have no process that reaps orphans. False without Linux's `/proc`.
fn has_only_zombies(group: Pid) -> bool {
    let group = group.as_raw_nonzero().to_string();
    let is_live_member = |stat: String| {
        // The fields after the program's name are the state, the parent and the group; the 18th counts the threads.
        let fields = Vec::from_iter(stat.rsplit(')').next().unwrap_or_default().split_whitespace());
        matches!(fields[..], [state, _, of, ..] if of == group && (state != "Z" || fields.get(17) != Some(&"1")))
    };
    fs::read_dir("/proc").is_ok_and(|processes| {
        let stats = processes.flatten().filter_map(|it| fs::read(it.path().join("stat")).ok());
        !stats.map(|stat| String::from_utf8_lossy(&stat).into_owned()).any(is_live_member)
    })
}
