//! Callers that wait for the machine's answer.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

use crate::rules::ids::RunId;
use crate::rules::interface::CallError;

pub(super) type Caller = oneshot::Sender<Result<RunId, CallError>>;

/// Waiting callers, by the number under which the machine answers.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    waiting: BTreeMap<u64, Caller>,
    last: u64,
}

impl Calls {
    /// Returns the number of the call.
    pub(super) fn add(&mut self, caller: Caller) -> u64 {
        self.last += 1;
        // Callers that stopped waiting must not pile up when the machine has no answer for them.
        if self.last.is_multiple_of(1024) {
            self.prune();
        }
        self.waiting.insert(self.last, caller);
        self.last
    }

    /// Forgets the callers that have stopped waiting.
    pub(super) fn prune(&mut self) {
        self.waiting.retain(|_, caller| !caller.is_closed());
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn remove(&mut self, call: &u64) -> Option<Caller> {
        self.waiting.remove(call)
    }
}
