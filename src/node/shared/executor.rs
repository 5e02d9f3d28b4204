//! Where the control loop runs.

use std::io;
use std::thread;
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_blocking};
use tokio_util::sync::CancellationToken;

use crate::mutex::Mutex;

/// Where a node's internal work runs: gossip, connections and the control loop. Tasks always run on
/// the runtime on which `start` was called.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub enum Executor {
    /// On a dedicated thread, so that a task that blocks its runtime cannot stop the heartbeat.
    #[default]
    OwnThread,
    /// On the runtime on which `start` was called. Suitable for simulations, and for services that
    /// never block.
    Current,
    /// Like [`Executor::Current`], but disk I/O also runs on that runtime, between two polls. This
    /// makes simulations deterministic. The function is called after each disk operation and
    /// returns its simulated duration. The operation's result is delayed by that duration.
    Simulated(fn() -> Duration),
}

impl Executor {
    /// Does what waits for a disk. The handle fails only when the runtime ends.
    pub(crate) fn blocking<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        match self {
            Self::OwnThread | Self::Current => spawn_blocking(work),
            Self::Simulated(took) => tokio::spawn(async move {
                let done = work();
                tokio::time::sleep(took()).await;
                done
            }),
        }
    }
}

/// When the node's own runtime ends, it waits this long for its blocking work on the disk.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// A control loop that was started.
#[derive(Debug)]
pub(crate) struct Running {
    ended: CancellationToken,
    thread: Mutex<Option<thread::JoinHandle<()>>>,
}

impl Running {
    /// Runs `work` to its end.
    pub(crate) fn spawn<F>(executor: Executor, work: F) -> io::Result<Self>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let ended = CancellationToken::new();
        // Dropped last of all, also when the work panics.
        let guard = ended.clone().drop_guard();
        let thread = match executor {
            Executor::Current | Executor::Simulated(_) => {
                tokio::spawn(async move {
                    let _guard = guard;
                    work.await;
                });
                None
            }
            Executor::OwnThread => {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                Some(thread::Builder::new().name("handover".into()).spawn(move || {
                    let _guard = guard;
                    runtime.block_on(work);
                    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
                })?)
            }
        };
        Ok(Self { ended, thread: Mutex::new(thread) })
    }

    /// Waits for its end. Whoever drops a node instead leaves the thread to end by itself: a drop must not block.
    pub(crate) async fn join(&self) {
        self.ended.cancelled().await;
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            tracing::error!(target: "handover::node", "the node's own thread panicked");
        }
    }
}
