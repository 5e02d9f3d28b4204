//! Calls that wait for their turn under a rate. One background task for each key reserves the turns
//! for all of this node's steps, so a step that is not being polled delays no other step.
//!
//! A task that waits gives up its slot. The queue would then send the whole backlog. So while enough
//! tasks wait here, the node has the queue hold back those of their key, or takes no more of their kind.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::error::{Classify, Error, Result};
use crate::node::shared::shared_state::SharedState;
use crate::node::shared::throttled::{Group, MAX_ADMISSION_DELAY, Waiter};
use crate::node::{Node, NodeClosed, WeakNode};
use crate::rules::backoff::Backoff;
use crate::rules::ids::Name;
use crate::rules::limits;
use crate::rules::rates::{PERMIT_TTL, Permits, Rate};
use crate::task::rate_waits::RateWaits;
use crate::task::yielding::YIELD_DELAY;
use crate::task::{Cx, Wait, changed};

const RESERVE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// A key's waiting calls are evaluated at least this often.
const MAX_REVIEW_INTERVAL: Duration = Duration::from_secs(60);
/// A call keeps its slot for this long. Under a rate that is not used up, its turn comes sooner.
const SLOT_RELEASE_DELAY: Duration = Duration::from_millis(100);
/// The same for a task that has the rate to itself, and would compete for a slot at each call.
const ONLY_USER_RELEASE_DELAY: Duration = Duration::from_secs(1);

/// Adds a call to those that wait for a key.
fn join(node: &Node, key: &Name, rate: Rate, has_missed_turn: bool) -> oneshot::Receiver<Instant> {
    let shared_state = &node.local().shared_state;
    shared_state.lanes.join(key, rate, has_missed_turn, || {
        node.runtime().spawn(serve(node.downgrade(), shared_state.clone(), key.clone()));
    })
}

/// Reserves and grants turns until no call of the key waits.
async fn serve(node: WeakNode, shared_state: Arc<SharedState>, key: Name) {
    let (mut controls, mut backoff, mut was_slow) =
        (shared_state.controls.subscribe(), RESERVE_BACKOFF, false);
    while let Some((default, calls)) = shared_state.lanes.demand(&key) {
        let current = controls.borrow_and_update().clone();
        let rate = current.rates.get(&key).copied().unwrap_or(default);
        let batch =
            (PERMIT_TTL.as_micros() / rate.interval().as_micros()).clamp(1, calls as u128) as u32;
        let permits = match current.paused_keys.contains_key(&key) {
            true => Some((Permits::new(MAX_REVIEW_INTERVAL, 0), Instant::now())),
            false => reserve(&node, &key, rate, batch).await,
        };
        if permits.is_some() {
            backoff.reset();
        }
        let (Permits { delay, count, .. }, sent) =
            permits.unwrap_or_else(|| (Permits::new(backoff.next_delay(), 0), Instant::now()));
        let delay = delay.min(MAX_REVIEW_INTERVAL);
        if count == 0 {
            let _ = timeout(delay.max(backoff.first()), changed(&mut controls)).await;
            continue;
        }
        // The delay began between the request and its answer. If every answer is slow, counting
        // the tolerance from the request would lose every turn.
        let received = Instant::now();
        let begun = if was_slow { received } else { sent };
        was_slow = received - sent > PERMIT_TTL / 2;
        for offset in (0..count.min(batch)).map(|turn| delay + rate.interval() * turn) {
            if received + offset > Instant::now() {
                sleep_until(received + offset).await;
            }
            let until = begun + offset + PERMIT_TTL;
            if Instant::now() < until && !controls.borrow().paused_keys.contains_key(&key) {
                shared_state.lanes.grant(&key, until);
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
    node.upgrade()?.backend().without_waits().reserve(key, rate, wanted).await
}

/// Keeps a group's queued tasks from starting, while its waiting tasks would fill this node's slots.
async fn hold_back(
    node: WeakNode,
    shared_state: Arc<SharedState>,
    group: Group,
    (awaited, default): (Name, Rate),
    slots: usize,
) {
    let (kind, key) = &group;
    while let Some(tasks) = shared_state.throttled.excess(&group, slots) {
        let rate = shared_state.controls.get().rates.get(&awaited).copied().unwrap_or(default);
        // New tasks can start before the waiting ones have had their turns, so no turn goes unused.
        let backlog = rate.interval().saturating_mul(u32::try_from(tasks).unwrap_or(u32::MAX));
        let delay = (backlog / 2).clamp(SLOT_RELEASE_DELAY, MAX_ADMISSION_DELAY);
        let renewal = Instant::now() + delay / 2;
        if let Some(node) = node.upgrade() {
            node.backend().without_waits().hold_back(kind, key, delay).await;
        }
        sleep_until(renewal).await;
    }
}

/// # Rates
impl Cx {
    /// Waits until one call may be made under a rate that the whole cluster shares for `key`. Make
    /// the call right after this method returns. Pass the same rate wherever you use the key.
    ///
    /// [`Node::set_rate`] replaces `rate` without a deploy, and while the key is
    /// [paused](Node::pause_all) no call gets a turn. Nor does a task whose own kind or key is
    /// paused. With a store, the rate also holds during a
    /// network partition, and calls wait while the store is unavailable. Without a store, each side
    /// of a partition has the whole rate.
    ///
    /// The wait does not count towards the step's timeout, and the task gives up its slot during a
    /// long wait. Enqueue tasks with a [key](crate::Enqueue::key), such as their customer, so that a
    /// backlog stays in the queue and delays no other key. In `handover::testing`, the method returns
    /// at once. Cancel-safe.
    ///
    /// A move can end the wait, and the next node then repeats the step. So call `throttle` before
    /// the step's effects, and outside a step that runs at most once.
    ///
    /// # Turns
    /// Turns are spread evenly, and a busy node gets those that idle nodes do not use. A call that
    /// cannot use its turn within 100 ms waits for another, so at `10/s` no second has more than 11
    /// calls. A call costs at most one round trip.
    ///
    /// A task gives up its slot after 100 ms, or after 1 s if it is the only one on its node that
    /// keeps using the key. If it then gets a slot too late for its turn, it keeps that slot until
    /// the next turn. Once the waiting tasks of a kind and limit key would fill a node's slots, no
    /// more of them start.
    ///
    /// Tasks that wait for another key than their own are also counted by kind. A node takes no more
    /// of a kind while 1,000 of them wait, or four times its slots if that is more. For tasks with a
    /// [`run_timeout`](crate::Task::run_timeout) and without a key, the bound is the number of slots.
    ///
    /// With Postgres, the database gives out the turns, and a failover may repeat the last ones
    /// once. Without a store, the oldest reachable node does. When that node changes, calls pause
    /// for up to 1.1 s, and each key can get one extra call.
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
        let shared = self.shared();
        let is_only_user = !shared.account.lock().throttled_for(shared.clock.boot()).is_zero()
            && !self.node()?.local().shared_state.lanes.has_calls(&key);
        let release_delay = if is_only_user { ONLY_USER_RELEASE_DELAY } else { SLOT_RELEASE_DELAY };
        let _waiting = self.waiting(Wait::Rate(key.clone()));
        let _of_attempt = self.rate_waits.as_deref().map(RateWaits::begin);
        let turn = async {
            let mut has_missed_turn = false;
            loop {
                self.until_resumed().await?;
                // The node ends with its last handle, so none is held during the wait.
                let turn = self.node().map(|node| join(&node, &key, rate, has_missed_turn))?;
                // A call that got its slot too late for one turn keeps the slot for the next.
                let is_idle = !has_missed_turn;
                let until = tokio::select! {
                    biased;
                    () = shared.pause_changed(None), if !self.must_finish => continue,
                    until = turn => until.map_err(|_| NodeClosed)?,
                    never = Box::pin(self.give_up_slot(&key, rate, release_delay)), if is_idle => never,
                };
                if until > Instant::now() {
                    return Ok(());
                }
                has_missed_turn = true;
            }
        };
        tokio::select! {
            biased;
            result = turn => result,
            () = async { sleep(YIELD_DELAY).await; self.shared().yields().await } => Err(Error::moved()),
        }
    }

    /// Waits for a turn under the rate that an operator has set for a key. Undos are counted apart
    /// from the key's calls, and its pause does not hold them. Cancel-safe.
    pub(crate) async fn throttle_undo(&self, key: &Name) {
        let lane = limits::clipped(format!("handover.undo/{}", key.as_str()), Name::MAX_LEN);
        let Ok(lane) = Name::new(lane) else { return };
        let mut controls = self.shared().controls.clone();
        loop {
            let Some(rate) = controls.borrow_and_update().rates.get(key).copied() else { return };
            let Ok(turn) = self.node().map(|node| join(&node, &lane, rate, false)) else { return };
            tokio::select! {
                biased;
                _ = turn => return,
                () = changed(&mut controls) => {}
            }
        }
    }

    /// After `delay`, lets the task give up its slot until this future is dropped.
    async fn give_up_slot(&self, key: &Name, rate: Rate, delay: Duration) -> ! {
        sleep(delay).await;
        let (spec, slots) = (&self.shared().spec, self.shared().slot_handle.limit());
        let parts = self.node().map(|node| {
            let kind = node.local().kinds.get(&spec.kind);
            let has_deadline = kind.is_some_and(|kind| kind.settings.run_timeout.is_some());
            (node.downgrade(), node.local().shared_state.clone(), has_deadline)
        });
        let Ok((node, shared_state, has_deadline)) = parts else { pending::<!>().await };
        let waiter = Waiter {
            task: &spec.name,
            kind: &spec.kind,
            group: spec.key().map(|own| (spec.kind.clone(), own.clone())),
            is_own_rate: spec.key() == Some(key),
            slots,
            has_deadline,
        };
        let _counted = shared_state.throttled.count(waiter, |group| {
            let holding = hold_back(node, shared_state.clone(), group, (key.clone(), rate), slots);
            self.shared().handle.spawn(holding);
        });
        let _idle = self.waiting(Wait::IdleRate);
        pending().await
    }
}
