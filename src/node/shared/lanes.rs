//! The calls on this node that wait for their turn under a rate.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::inspect::{Overview, ThrottleInfo};
use crate::mutex::Mutex;
use crate::rules::ids::Name;
use crate::rules::rates::Rate;

/// The waiting calls of each key, the oldest first. A key is present while its task runs.
#[derive(Debug, Default)]
pub(crate) struct Lanes(Mutex<BTreeMap<Name, VecDeque<WaitingCall>>>);

#[derive(Debug)]
struct WaitingCall {
    rate: Rate,
    /// Gets the time until which the call may use its turn.
    turn: oneshot::Sender<Instant>,
}

impl Lanes {
    /// The keys with waiting calls, for the operator.
    pub(in crate::node) fn describe(&self) -> Vec<ThrottleInfo> {
        let describe = |(key, calls): (&Name, &VecDeque<WaitingCall>)| {
            let waiting = calls.iter().filter(|call| !call.turn.is_closed()).count();
            Some(ThrottleInfo { key: key.clone(), rate: calls.front()?.rate, waiting })
        };
        self.0.lock().iter().filter_map(describe).take(Overview::MAX_THROTTLES).collect()
    }

    /// Whether a call waits for a key.
    pub(crate) fn has_calls(&self, key: &Name) -> bool {
        self.0.lock().get(key).is_some_and(|calls| !calls.is_empty())
    }

    /// Adds a call, at the front if it has missed a turn. For the first call of a key, `serve` must
    /// start the task that grants the turns.
    pub(crate) fn join(
        &self,
        key: &Name,
        rate: Rate,
        has_missed_turn: bool,
        serve: impl FnOnce(),
    ) -> oneshot::Receiver<Instant> {
        let (turn, granted) = oneshot::channel();
        let mut lanes = self.0.lock();
        let calls = lanes.entry(key.clone()).or_insert_with(|| {
            serve();
            VecDeque::new()
        });
        calls.insert(if has_missed_turn { 0 } else { calls.len() }, WaitingCall { rate, turn });
        granted
    }

    /// The first call's rate and the number of calls. Removes a key that has none.
    pub(crate) fn demand(&self, key: &Name) -> Option<(Rate, usize)> {
        let mut lanes = self.0.lock();
        let calls = lanes.get_mut(key)?;
        calls.retain(|call| !call.turn.is_closed());
        let demand = calls.front().map(|first| (first.rate, calls.len()));
        if demand.is_none() {
            lanes.remove(key);
        }
        demand
    }

    pub(crate) fn grant(&self, key: &Name, until: Instant) {
        if let Some(calls) = self.0.lock().get_mut(key) {
            while calls.pop_front().is_some_and(|call| call.turn.send(until).is_err()) {}
        }
    }
}
