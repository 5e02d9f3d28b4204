//! Tells the callers who wait for queued tasks of their cancellations, which gossip does not carry.
//! While any caller waits, the node asks the queue once a second for all of them.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::QueueBackend;
use super::messages::{Action, QueueCall};
use crate::node::backend::output::until_known;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::NodeClosed;
use crate::node::shared::send::MAIL_TIMEOUT;
use crate::rules::ids::Name;
use crate::rules::queue::Queue;
use crate::store::Record;
use crate::waiters::Waiters;

const CANCELLATION_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of names in one reply.
const PAGE: usize = 200;

/// The reply to [`Action::CancelledAfter`].
#[derive(Serialize, Deserialize)]
pub(super) struct Cancelled {
    /// `None` if the queue does not remember the run in the question, so any name may be affected.
    names: Option<Vec<Name>>,
    /// The run to name in the next question.
    last: Uuid,
}

impl Cancelled {
    pub(super) fn after(queue: &Queue, last: Uuid) -> Self {
        let mut later: Vec<_> =
            queue.cancelled_runs().rev().take_while(|it| it.1 != last).collect();
        if !later.is_empty() && queue.cancelled_runs().nth_back(later.len()).is_none() {
            return Self { names: None, last: later[0].1 };
        }
        later.reverse();
        later.truncate(PAGE);
        let names = later.iter().map(|it| it.0.clone()).collect();
        Self { names: Some(names), last: later.last().map_or(last, |it| it.1) }
    }
}

/// The waiting callers share this value, and the questions end with the last of them.
struct Follower {
    waiters: Arc<Waiters>,
    _asking: AbortOnDropHandle<()>,
}

/// See the module.
#[derive(Default)]
pub(super) struct Cancellations(Mutex<Weak<Follower>>);

impl QueueBackend {
    /// Waits until gossip knows the run. Returns its record instead if it is cancelled first.
    pub(super) async fn until_started(&self, task: &TaskRef) -> Result<Option<Record>, NodeClosed> {
        let follower = self.follower();
        let mut cancelled = follower.waiters.subscribe(&task.name);
        loop {
            tokio::select! {
                biased;
                known = until_known(self, task) => return known,
                Ok(()) = cancelled.next() => {}
            }
        }
    }

    fn follower(&self) -> Arc<Follower> {
        let mut shared = self.cancellations.0.lock().unwrap_or_else(PoisonError::into_inner);
        shared.upgrade().unwrap_or_else(|| {
            let own = Self { queue: self.queue.clone(), cancellations: Cancellations::default() };
            let waiters = Arc::new(Waiters::new());
            let _asking =
                AbortOnDropHandle::new(self.queue.node.runtime.spawn(own.follow(waiters.clone())));
            let follower = Arc::new(Follower { waiters, _asking });
            *shared = Arc::downgrade(&follower);
            follower
        })
    }

    async fn follow(self, waiters: Arc<Waiters>) {
        let (mut known, mut pause) = (Uuid::nil(), CANCELLATION_POLL_INTERVAL);
        loop {
            sleep(std::mem::replace(&mut pause, CANCELLATION_POLL_INTERVAL)).await;
            let ask = QueueCall::new(&self.queue.name, None, Action::CancelledAfter(known));
            let Ok(Cancelled { names, last }) = self.call(MAIL_TIMEOUT, ask).await else {
                continue;
            };
            match &names {
                Some(names) => names.iter().for_each(|name| waiters.notify(name)),
                None => waiters.notify_all(),
            }
            known = last;
            if names.is_some_and(|names| names.len() == PAGE) {
                pause = Duration::ZERO;
            }
        }
    }
}
