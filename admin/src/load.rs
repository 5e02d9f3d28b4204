//! Bounds the work that people and their tools cause, so that the cluster's tasks do not notice them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use handover::Node;
use handover::inspect::Overview;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until, timeout};

use crate::error::ApiError;

/// Requests of one kind that may be under way or waiting.
const WAITING: usize = 2048;
const CONCURRENT_READS: usize = 4;
/// Each read keeps its turn at least this long, which allows 200 reads a second.
const MIN_READ_TIME: Duration = Duration::from_millis(20);
const READ_QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// Each overview sends a question to every node.
const MIN_OVERVIEW_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Load {
    /// Changes have room of their own: no crowd of readers keeps a person from cancelling a task.
    changes: Semaphore,
    reads: Semaphore,
    turns: Arc<Semaphore>,
    /// One request at a time asks all nodes.
    asking: Semaphore,
    round: Mutex<Option<Round>>,
}

/// The last round of questions for an overview.
#[derive(Clone)]
struct Round {
    begun: Instant,
    /// None if its request was dropped before the end.
    overview: Option<Arc<Overview>>,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Default for Load {
    fn default() -> Self {
        Self {
            changes: Semaphore::new(WAITING),
            reads: Semaphore::new(WAITING),
            turns: Arc::new(Semaphore::new(CONCURRENT_READS)),
            asking: Semaphore::new(1),
            round: Mutex::new(None),
        }
    }
}

fn busy() -> ApiError {
    ApiError::busy(
        "this node has too many concurrent requests: try again in a second, or ask another node",
    )
}

impl Load {
    pub(crate) fn change(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        self.changes.try_acquire().map_err(|_| busy())
    }

    /// Runs a read when it is its turn.
    pub(crate) async fn read<T>(&self, read: impl Future<Output = T>) -> Result<T, ApiError> {
        let _waiting = self.reads.try_acquire().map_err(|_| busy())?;
        let turn = timeout(READ_QUEUE_TIMEOUT, self.turns.clone().acquire_owned()).await;
        let turn = turn.map_err(|_| busy())?.map_err(|_| busy())?;
        let rested = Instant::now() + MIN_READ_TIME;
        let answer = read.await;
        tokio::spawn(async move {
            sleep_until(rested).await;
            drop(turn);
        });
        Ok(answer)
    }

    /// An overview that was begun after this call, so that it shows the event which made a page ask. All who wait share one.
    pub(crate) async fn overview(&self, node: &Node) -> Result<Arc<Overview>, ApiError> {
        let _waiting = self.reads.try_acquire().map_err(|_| busy())?;
        let asked = Instant::now();
        let _turn = self.asking.acquire().await.map_err(|_| busy())?;
        let last = lock(&self.round).clone();
        match last {
            Some(Round { begun, overview: Some(overview) }) if begun >= asked => {
                return Ok(overview);
            }
            Some(Round { begun, .. }) => sleep_until(begun + MIN_OVERVIEW_INTERVAL).await,
            None => {}
        }
        let begun = Instant::now();
        *lock(&self.round) = Some(Round { begun, overview: None });
        let overview = Arc::new(node.overview().await?);
        *lock(&self.round) = Some(Round { begun, overview: Some(overview.clone()) });
        Ok(overview)
    }
}
