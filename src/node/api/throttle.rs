//! Calls that wait for their turn under a rate. One background task for each key reserves the turns
//! for all of this node's steps, so a step that is not being polled delays no other step.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::error::{Classify, Error, Result};
use crate::node::shared::board::Board;
use crate::node::{Node, NodeClosed, WeakNode};
use crate::rules::ids::Name;
use crate::rules::rates::{Permits, Rate, TOLERANCE};
use crate::task::yielding::PATIENCE;
use crate::task::{Cx, Wait, changed};

/// The first and the longest pause after a reservation that has failed.
const BACKOFF: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];
/// The longest time between two looks at a key's waiting calls.
const REVIEW: Duration = Duration::from_secs(60);

/// Adds a call to those that wait for a key.
fn join(node: &Node, key: &Name, rate: Rate) -> oneshot::Receiver<Instant> {
    let board = &node.local().board;
    board.lanes.join(key, rate, || {
        tokio::spawn(serve(node.downgrade(), board.clone(), key.clone()));
    })
}

/// Reserves and grants turns until no call of the key waits.
async fn serve(node: WeakNode, board: Arc<Board>, key: Name) {
    let (mut controls, mut backoff, mut was_slow) = (board.controls.subscribe(), BACKOFF[0], false);
    while let Some((default, calls)) = board.lanes.demand(&key) {
        let current = controls.borrow_and_update().clone();
        let rate = current.rates.get(&key).copied().unwrap_or(default);
        let batch =
            (TOLERANCE.as_micros() / rate.interval().as_micros()).clamp(1, calls as u128) as u32;
        let permits = match current.paused_keys.contains_key(&key) {
            true => Some((Permits::new(REVIEW, 0), Instant::now())),
            false => reserve(&node, &key, rate, batch).await,
        };
        let (Permits { delay, count, .. }, sent) =
            permits.unwrap_or((Permits::new(backoff, 0), Instant::now()));
        let delay = delay.min(REVIEW);
        backoff = if permits.is_some() { BACKOFF[0] } else { (backoff * 2).min(BACKOFF[1]) };
        if count == 0 {
            let _ = timeout(delay.max(BACKOFF[0]), changed(&mut controls)).await;
            continue;
        }
        // The delay began between the request and its answer. If every answer is slow, counting
        // the tolerance from the request would lose every turn.
        let received = Instant::now();
        let begun = if was_slow { received } else { sent };
        was_slow = received - sent > TOLERANCE / 2;
        for offset in (0..count.min(batch)).map(|turn| delay + rate.interval() * turn) {
            if received + offset > Instant::now() {
                sleep_until(received + offset).await;
            }
            let until = begun + offset + TOLERANCE;
            if Instant::now() < until && !controls.borrow().paused_keys.contains_key(&key) {
                board.lanes.grant(&key, until);
            }
        }
    }
}

async fn reserve(
    node: &WeakNode,
    key: &Name,
    rate: Rate,
    wanted: u32,
) -> Option<(Permits, Instant)> {
    node.upgrade()?.backend().reserve(key, rate, wanted).await
}

impl Cx {
    /// Waits until one call may be made under a rate that the whole cluster shares for `key`. Make
    /// the call right after this method returns. Pass the same rate wherever you use the key.
    ///
    /// [`Node::set_rate`] replaces `rate` without a deploy, and while the key is
    /// [paused](Node::pause_all) no call gets a turn. With a store, the rate also holds during a
    /// network partition, and calls wait while the store is unavailable. Without a store, each side
    /// of a partition has the whole rate.
    ///
    /// The wait does not count towards the step's timeout. The task keeps its slot, so that a
    /// backlog stays in the queue. Set [`Task::max_running`](crate::Task::max_running) to leave
    /// slots for other kinds. In `handover::testing`, the method returns at once. Cancel-safe.
    ///
    /// # Errors
    /// Returns a fatal error if the key is not valid as a task name. If the task must move or stop
    /// after it has waited for a second, the error is the same as that of [`Cx::wait`].
    ///
    /// ```
    /// # use handover::{Cx, Result, controls::Rate};
    /// # async fn geocode(_: &str) -> Result<()> { Ok(()) }
    /// async fn locate(cx: &Cx, address: &str) -> Result<()> {
    ///     cx.throttle("geocoder", Rate::per_second(10)).await?;
    ///     geocode(address).await
    /// }
    /// ```
    pub async fn throttle(&self, key: impl AsRef<str>, rate: Rate) -> Result<()> {
        let key = Name::new(key).fatal()?;
        #[cfg(any(test, feature = "testing"))]
        if self.node()?.local().detached.is_some() {
            return Ok(());
        }
        let _waiting = self.waiting(Wait::Rate(key.clone()));
        let turn = async {
            loop {
                // The node ends with its last handle, so none is held during the wait.
                let turn = self.node().map(|node| join(&node, &key, rate))?;
                if turn.await.map_err(|_| NodeClosed)? > Instant::now() {
                    return Ok(());
                }
            }
        };
        tokio::select! {
            biased;
            result = turn => result,
            () = async { sleep(PATIENCE).await; self.leaving().await } => Err(Error::moved()),
        }
    }
}
