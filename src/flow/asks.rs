//! Makes a step's `ask` of an actor take effect once, although a crash or a move repeats the step (Rule 50).
//!
//! The keys of the calls follow from the step's path and its *round*. A new round begins when the step
//! has asked, and then fails or stores a partial result, because its next calls are new ones.

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::engine::Engine;
use crate::node::Transaction;

impl Engine {
    pub(super) fn begin_asks(&self, path: &str) -> Arc<Transaction> {
        Transaction::of_step(self.id_of_round(path))
    }

    fn id_of_round(&self, path: &str) -> u128 {
        let state = self.lock();
        let round = state.journal.get(path).map_or(0, |entry| entry.ask_round);
        let seed = u64::from(state.journal.rewinds) << 32 | u64::from(round);
        xxh3_128_with_seed(path.as_bytes(), seed) ^ state.cx.run().uuid.as_u128()
    }

    /// Begins a new round if the step has asked, and returns whether it has. The step must then wait for a commit.
    pub(super) fn renew_asks(&self, path: &str, asks: &Transaction) -> bool {
        if !asks.has_asked() {
            return false;
        }
        self.release_asks(asks);
        {
            let mut state = self.lock();
            let entry = state.journal.get_mut(path);
            entry.into_iter().for_each(|entry| entry.ask_round = entry.ask_round.wrapping_add(1));
            (state.has_changed, state.needs_ack) = (true, true);
        }
        asks.restart(self.id_of_round(path));
        true
    }

    /// Lets the actors forget the keys once the next checkpoint is saved.
    pub(super) fn release_asks(&self, asks: &Transaction) {
        let keys = asks.keys();
        if keys.is_empty() {
            return;
        }
        let cx = self.cx();
        if let Ok(node) = cx.node().map(|node| node.downgrade()) {
            let release = move || drop(node.upgrade().inspect(|node| node.release_keys(&keys)));
            cx.shared().inbox.serving_state().after_save(release);
        }
    }
}
