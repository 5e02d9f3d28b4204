//! A task against which the store counts crashes: it works only during its turn, and tells the store
//! when it does not (Rule 30).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::store::Suspect;
use crate::task::activity::Held;
use crate::task::commands::LoopCommands;
use crate::task::cx::Shared;
use crate::task::row_lease::RowLease;

/// The other suspects of a batch get this long to report that they wait, because the first may
/// crash at once.
const BATCH_REPORT_DELAY: Duration = Duration::from_millis(250);

pub(super) struct Suspicion {
    shared: Arc<Shared>,
    row_lease: Arc<RowLease>,
    /// A checkpoint after this step clears the task.
    seq: u64,
    /// None if the task takes no turns.
    suspect: Option<Suspect>,
    /// Holds the turn, and finishes when the task is cleared.
    turn: Option<AbortOnDropHandle<()>>,
}

impl Suspicion {
    /// Completes when the task may begin. Cancel-safe.
    pub(super) async fn begin(
        shared: Arc<Shared>,
        row_lease: Arc<RowLease>,
        seq: u64,
        suspect: Suspect,
    ) -> Self {
        // A cluster that knows the run tries its suspects itself (Rule 28).
        let suspect = row_lease.arrival.fresh.then_some(suspect);
        let mut this = Self { shared, row_lease, seq, suspect, turn: None };
        if suspect.is_some() {
            this.take_turn(BATCH_REPORT_DELAY).await;
            this.report_work().await;
        }
        this
    }

    pub(super) fn is_cleared(&self) -> bool {
        has_stored_past(&self.shared.commands.borrow(), self.seq)
            || self.turn.as_ref().is_some_and(AbortOnDropHandle::is_finished)
    }

    /// Gives up the turn. Writes keep their order, so the store knows before the next suspect works.
    pub(super) fn report_wait(&mut self) {
        drop(self.row_lease.report_wait(true));
        self.turn = None;
    }

    /// The future completes when the store knows.
    pub(super) fn report_work(&self) -> impl Future<Output = ()> + use<> {
        self.row_lease.report_wait(false)
    }

    /// Waits for at least `delay`, and then for a turn, unless the task is told to stop.
    pub(super) async fn take_turn(&mut self, delay: Duration) {
        let Some(suspect) = self.suspect else { return };
        let (row_lease, mut commands, seq) =
            (Arc::clone(&self.row_lease), self.shared.commands.clone(), self.seq);
        row_lease.report_wait_for_turn();
        self.show_wait(true);
        sleep(delay).await;
        let turn = tokio::select! {
            biased;
            turn = row_lease.client().suspects.turn(suspect) => Some(turn),
            _ = commands.wait_for(|commands| commands.halt.is_some()) => None,
        };
        self.show_wait(false);
        self.turn = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = commands.wait_for(|commands| has_stored_past(commands, seq)) => {}
                // The task works on, but the next crash resets its count, as during a wait.
                () = row_lease.client().suspects.end_of_turn(suspect) => drop(row_lease.report_wait(true)),
            }
            drop(turn);
        })));
    }

    fn show_wait(&self, waits: bool) {
        let (mut account, now) = (self.shared.account.lock(), self.shared.clock.boot());
        account.held = waits.then_some(Held::Suspects(now));
        if waits { account.queue(now) } else { account.dequeue(now) }
    }
}

fn has_stored_past(commands: &LoopCommands, seq: u64) -> bool {
    commands.acknowledged.is_some_and(|position| position.seq > seq)
}
