//! The suspects that the store has named take turns on their node: in groups of 16, after another
//! crash in groups of 4, and alone before the crash that would quarantine them (Rule 30).

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{
    OwnedRwLockReadGuard, OwnedRwLockWriteGuard, OwnedSemaphorePermit, RwLock, Semaphore, watch,
};
use tokio::time::{sleep, timeout};

use crate::rules::rows::BEAT_INTERVAL;
use crate::store::{MAX_DEATHS, Suspect};

const LARGE_GROUP: u32 = 16;
const SMALL_GROUP: u32 = 4;
/// A suspect joins a full group after this time, because its crashes may have had another cause.
const GROUP_TIMEOUT: Duration = Duration::from_secs(60);
const DEFAULT_LIFETIME: Duration = Duration::from_secs(10);
const MAX_TURN_TIME: Duration = Duration::from_secs(3600);

pub(crate) struct Suspects {
    group: Arc<Semaphore>,
    /// A group shares this lock, and a suspect that runs alone has it to itself.
    node: Arc<RwLock<()>>,
    /// The number of suspects that wait for a turn.
    waiting: watch::Sender<usize>,
}

/// A suspect's right to run, until this is dropped.
pub(crate) enum SuspectTurn {
    Alone { _node: OwnedRwLockWriteGuard<()> },
    InGroup { _node: OwnedRwLockReadGuard<()>, _share: Option<OwnedSemaphorePermit> },
}

struct Waiting<'a>(&'a watch::Sender<usize>);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|waiting| *waiting -= 1);
    }
}

impl Default for Suspects {
    fn default() -> Self {
        let group = Arc::new(Semaphore::new(LARGE_GROUP as usize));
        Self { group, node: Arc::default(), waiting: watch::Sender::new(0) }
    }
}

impl Suspects {
    /// Waits for a turn. Cancel-safe.
    pub(crate) async fn turn(&self, suspect: Suspect) -> SuspectTurn {
        self.waiting.send_modify(|waiting| *waiting += 1);
        let (_waiting, node) = (Waiting(&self.waiting), Arc::clone(&self.node));
        let size = match MAX_DEATHS.saturating_sub(suspect.crashes) {
            0 | 1 => return SuspectTurn::Alone { _node: node.write_owned().await },
            2 => SMALL_GROUP,
            _ => LARGE_GROUP,
        };
        let share = Arc::clone(&self.group).acquire_many_owned(LARGE_GROUP / size);
        let share = timeout(GROUP_TIMEOUT, share).await.ok().and_then(Result::ok);
        SuspectTurn::InGroup { _node: node.read_owned().await, _share: share }
    }

    /// Completes when a suspect has run twice as long as before its crashes, and another one waits.
    pub(crate) async fn end_of_turn(&self, suspect: Suspect) {
        // The process may have lived until its next heartbeat was due.
        let lived = suspect.lived.unwrap_or(DEFAULT_LIFETIME).saturating_add(BEAT_INTERVAL);
        sleep(lived.saturating_mul(2).min(MAX_TURN_TIME)).await;
        let _ = self.waiting.subscribe().wait_for(|waiting| *waiting > 0).await;
    }
}
