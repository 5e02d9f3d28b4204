//! A loop that starts for a run's undos first waits for the limit and the rate of its key (Rule 39).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::TaskLoop;
use crate::rules::ids::Name;
use crate::rules::undo::UndoStage;
use crate::store::client::Client;
use crate::task::cx::Shared;

/// The longest time between two requests to the store for a turn. The rate may change meanwhile.
const ASK_AGAIN: Duration = Duration::from_secs(2);

impl TaskLoop {
    /// Replaces the turn of a retry, which a pause would hold.
    pub(super) fn ask_for_undo_turn(&mut self) {
        let has_failed = match self.undo_stage() {
            None => return,
            Some(UndoStage::Pending) if !self.manners.past.is_cancelled => return,
            Some(_) => self.turn.take().is_some(),
        };
        let shared = Arc::clone(self.cx.shared());
        // A run that has never failed still has its place under the limit.
        let must_wait =
            |key: &&Name| has_failed || shared.controls.borrow().rates.contains_key(*key);
        let Some(key) = self.spec.key().filter(must_wait).cloned() else { return };
        let hold = self.wires.hold.clone().filter(|hold| hold.client().has_ledger());
        self.turn = Some(Box::pin(async move {
            match (&shared.queue, hold) {
                (Some(queue), _) => queue.turn(&shared.spec, true).await,
                (None, Some(hold)) => turn_in_store(&shared, hold.client(), &key).await,
                (None, None) => {}
            }
        }));
    }
}

/// A ledger paces only the runs that it assigns, and this one may have been on its node at the cancel.
async fn turn_in_store(shared: &Shared, client: &Client, key: &Name) {
    // Apart from the turns of `Cx::throttle`, unless the key is too long for that.
    let lane = Name::new(format!("handover.undo/{}", key.as_str())).unwrap_or_else(|_| key.clone());
    let rate = || shared.controls.borrow().rates.get(key).copied();
    while let Some(rate) = rate() {
        match client.reserve(&lane, rate, 1).await {
            Ok((permits, _)) if permits.count > 0 => return sleep(permits.delay).await,
            Ok((permits, _)) => sleep(permits.delay.min(ASK_AGAIN)).await,
            Err(_) => sleep(ASK_AGAIN).await,
        }
    }
}
