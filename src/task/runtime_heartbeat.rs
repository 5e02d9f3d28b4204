//! Whether the user's runtime runs anything at all, seen from outside of it.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// A task on the runtime that answers whenever it is asked. Its end is that of the runtime.
pub(super) struct RuntimeHeartbeat {
    runtime: Handle,
    asked: watch::Sender<u64>,
    answered: Arc<AtomicU64>,
    /// How many tasks waited for a thread at the last look.
    queued: usize,
    /// Cancelled when the runtime drops its tasks.
    lost: CancellationToken,
    _task: AbortOnDropHandle<()>,
}

impl RuntimeHeartbeat {
    pub(super) fn new(runtime: &Handle) -> Self {
        let lost = CancellationToken::new();
        let guard = lost.clone().drop_guard();
        let (asked, mut questions) = watch::channel(0);
        let answered = Arc::<AtomicU64>::default();
        let answers = Arc::clone(&answered);
        let task = runtime.spawn(async move {
            let _guard = guard;
            while questions.changed().await.is_ok() {
                answers.store(*questions.borrow_and_update(), Ordering::Relaxed);
            }
            pending::<()>().await;
        });
        Self {
            runtime: runtime.clone(),
            asked,
            answered,
            queued: 0,
            lost,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Completes when the runtime has been shut down.
    pub(super) async fn lost(&self) {
        self.lost.cancelled().await;
    }

    /// Whether the runtime has run anything since the last look. Where very many tasks wait, it may be long before it is
    /// this one's turn; that there are fewer shows as well that the runtime works.
    pub(super) fn beats(&mut self) -> bool {
        let queued = self.runtime.metrics().global_queue_depth();
        let fewer = queued < std::mem::replace(&mut self.queued, queued);
        let asked = *self.asked.borrow();
        let answered = self.answered.load(Ordering::Relaxed) == asked;
        if answered {
            self.asked.send_replace(asked.wrapping_add(1));
        }
        answered || fewer
    }
}
