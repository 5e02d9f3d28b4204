//! Ends a sender's wait for capacity if the receiver's whole node is silent.
//!
//! A full window means a slow receiver or a lost node. The node of a slow receiver answers each
//! [`WireMessage::Ask`](crate::messaging::wire_message::WireMessage::Ask), but a long queue on the link can delay that
//! question. So a node is *silent* only if the machine also finds it unresponsive (Rule 36).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::mutex::Mutex;
use crate::rules::ids::SessionId;

/// A node is probed after this long without an acknowledgement. By then it has been asked for one.
const PROBE_DELAY: Duration = Duration::from_millis(300);
/// A node that is not silent is remembered for this long, so that several short waits add up.
const AWAITED_TTL: Duration = Duration::from_secs(2);

/// The nodes for which senders have lately waited.
#[derive(Default)]
pub(super) struct Silences(Mutex<BTreeMap<SessionId, Awaited>>);

struct Awaited {
    /// The start of the first wait, or the node's last acknowledgement if that was later.
    since: Instant,
    /// Equals `since` while the node is silent. Each waiting sender has a receiver.
    silent_since: watch::Sender<Option<Instant>>,
}

impl Awaited {
    fn is_silent(&self) -> bool {
        self.silent_since.borrow().is_some()
    }

    fn set_silent(&self, is_silent: bool) {
        let new = is_silent.then_some(self.since);
        self.silent_since.send_if_modified(|old| std::mem::replace(old, new) != new);
    }
}

impl Silences {
    /// Returns once a node has been silent for `limit`, which includes earlier waits. Cancel-safe.
    pub(super) async fn wait(&self, node: &SessionId, limit: Duration) {
        let new = || Awaited { since: Instant::now(), silent_since: watch::Sender::new(None) };
        let mut silent_since =
            self.0.lock().entry(node.clone()).or_insert_with(new).silent_since.subscribe();
        loop {
            let deadline = silent_since.borrow_and_update().map(|since| since + limit);
            // The channel cannot close, because `review` keeps each entry that has a receiver.
            match deadline {
                Some(deadline) if deadline <= Instant::now() => return,
                Some(deadline) => drop(timeout_at(deadline, silent_since.changed()).await),
                None => drop(silent_since.changed().await),
            }
        }
    }

    pub(super) fn is_silent(&self, node: &SessionId) -> bool {
        self.0.lock().get(node).is_some_and(Awaited::is_silent)
    }

    pub(super) fn note_acknowledgement(&self, node: &SessionId) {
        if let Some(awaited) = self.0.lock().get_mut(node) {
            awaited.since = Instant::now();
            awaited.set_silent(false);
        }
    }

    /// Decides which nodes are silent, and forgets the others once no sender waits for them.
    pub(super) fn review(&self, mut is_unresponsive: impl FnMut(&SessionId) -> bool) {
        self.0.lock().retain(|node, awaited| {
            let is_needed = awaited.silent_since.receiver_count() > 0 || awaited.is_silent();
            let waited = awaited.since.elapsed();
            awaited.set_silent(is_needed && waited >= PROBE_DELAY && is_unresponsive(node));
            is_needed || waited < AWAITED_TTL
        });
    }
}
