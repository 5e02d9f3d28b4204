//! Runs that are about to undo their work take this node's slots by priority.
//!
//! Without a store, all cancelled runs are on nodes. If each queued for a slot, the nodes would be
//! full until the last undo, whatever waits in the queue.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;

use tokio::time::sleep;

use super::{Cx, Wait};
use crate::error::{Error, Result};
use crate::mutex::Mutex;

/// A slot is left to a queued task this long. The queue tries at least twice in that time.
const SLOT_OFFER_TIME: Duration = Duration::from_millis(500);

type Ticket = (Reverse<i32>, u64);

/// The runs of one kind that wait. Only the first asks for a slot.
#[derive(Debug, Default)]
pub(super) struct UndoQueue(Mutex<Waiting>);

#[derive(Debug, Default)]
struct Waiting {
    arrivals: u64,
    wakers: BTreeMap<Ticket, Waker>,
}

/// A run is in the line until this is dropped.
struct QueuedUndo<'a> {
    queue: &'a UndoQueue,
    ticket: Ticket,
}

impl Cx {
    /// Waits until no undo on this node, and no queued task, has a better right to the step's slot.
    /// Cancel-safe.
    ///
    /// # Errors
    /// The task is leaving its node.
    pub(crate) async fn await_undo_slot(&self) -> Result<()> {
        let shared = self.shared();
        let Some((queue, undos)) = shared.queue.as_ref().zip(shared.slot_handle.undo_queue())
        else {
            return Ok(());
        };
        let idle = || self.waiting(Wait::Slot(shared.slot_handle.tightest_limit()));
        let turn = async {
            let (place, mut offered_to) = (undos.join(shared.spec.priority()), None);
            let waiting = idle();
            place.until_first().await;
            drop(waiting);
            // A task that has not taken the slot may be unable to run here.
            while shared.slot_handle.is_full()
                && let Some(ahead) = queue.run_ahead_of(&shared.spec).await
                && offered_to.replace(ahead) != Some(ahead)
            {
                let _waiting = idle();
                sleep(SLOT_OFFER_TIME).await;
            }
        };
        tokio::select! {
            biased;
            // First, because a task that leaves is polled without a free slot.
            () = self.leaving() => Err(Error::moved()),
            () = turn => Ok(()),
        }
    }
}

impl UndoQueue {
    fn join(&self, priority: i32) -> QueuedUndo<'_> {
        let mut waiting = self.0.lock();
        waiting.arrivals += 1;
        let ticket = (Reverse(priority), waiting.arrivals);
        waiting.wakers.insert(ticket, Waker::noop().clone());
        QueuedUndo { queue: self, ticket }
    }
}

impl QueuedUndo<'_> {
    async fn until_first(&self) {
        poll_fn(|cx| {
            let wakers = &mut self.queue.0.lock().wakers;
            if wakers.keys().next() == Some(&self.ticket) {
                return Poll::Ready(());
            }
            wakers.insert(self.ticket, cx.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

impl Drop for QueuedUndo<'_> {
    fn drop(&mut self) {
        let wakers = &mut self.queue.0.lock().wakers;
        wakers.remove(&self.ticket);
        wakers.values().take(1).for_each(Waker::wake_by_ref);
    }
}
