//! When a run has started, for `Task::run_timeout`, and whether it was retried or is declared. The
//! headers of its checkpoints carry these facts.

use std::panic::{AssertUnwindSafe, catch_unwind};

use async_trait::async_trait;
use uuid::Uuid;

use super::TaskLoop;
use super::holding::{Unclaimed, must_go};
use crate::planted::{Bug, planted};
use crate::rules::claim::Spec;
use crate::store::Summary;
use crate::task::checkpoint_chain::CheckpointChain;
use crate::task::commands::changed;
use crate::task::erased::Instance;
use crate::task::row_lease::RowLease;

/// The nodes' queue, as a retried or cancelled run needs it.
#[async_trait]
pub(crate) trait RetryQueue: Send + Sync {
    /// Completes when the limit and the rate of the run's key let it continue. Cancel-safe.
    async fn turn(&self, of: &Spec, undoes: bool);

    /// The queued run that starts next, if it has a higher priority. `None` without a prompt answer.
    async fn run_ahead_of(&self, of: &Spec) -> Option<Uuid>;
}

impl TaskLoop {
    /// Whether the checkpoint shows that only another build may run the task. Gossip forgets that when all nodes stop.
    pub(super) fn is_undeclared(&self) -> bool {
        let was_declared = self.chain.kept().is_some_and(|(header, _)| header.declared.is_some());
        was_declared
            && !(self.settings.is_declared || self.past.ends_declaration || self.past.is_cancelled)
    }

    /// Sets the run's time limit. With a store, call it after the claim, which brings the checkpoint.
    pub(super) fn start_run(&mut self) {
        if !self.past.is_cancelled {
            self.chain.mark_declared(self.settings.is_declared);
        }
        let wall_ms = self.channels.clock.wall_ms();
        let mut start = self.chain.start_run(wall_ms, self.past.retried);
        if planted(Bug::TimeoutFromEnqueue) {
            start.unix_ms = self.spec.run.started_unix_ms().unwrap_or(wall_ms);
        }
        self.timeouts.start(self.cx.shared(), start, self.past.paused);
        if start.was_retried
            && self.spec.key().is_some()
            && let Some(queue) = self.cx.shared().queue.clone()
        {
            let spec = self.spec.clone();
            self.turn = Some(Box::pin(async move { queue.turn(&spec, false).await }));
        } else if let Some(bound) = self.spec.fan_out_limit().filter(|_| start.was_retried) {
            self.turn = Some(self.cx.share().turn_in_fan_out(bound));
        }
        match self.turn {
            // Gossip forgets a retry when all nodes stop, and the turn may take days.
            Some(_) => self.chain.record_retry(),
            None => self.take_turn(),
        }
    }

    /// Lets the run continue. A retry restarts its clock only now, because a queue's time does not count.
    pub(super) fn take_turn(&mut self) {
        self.turn = None;
        if self.timeouts.limits_run()
            && !self.cx.shared().is_undoing()
            && let Some(start) =
                self.chain.restart_clock(self.channels.clock.wall_ms(), self.past.paused)
        {
            self.timeouts.start(self.cx.shared(), start, self.past.paused);
            self.chain.record_retry();
        }
    }

    /// Asks the store how long the run was paused. Gossip forgets that when the task sleeps there.
    pub(super) async fn read_pauses(&mut self, row_lease: &RowLease) -> Result<(), Unclaimed> {
        let has_begun = self.chain.kept().is_some();
        if !(has_begun && self.timeouts.limits_run()) {
            return Ok(());
        }
        let in_row = self.read_row(row_lease).await?.map(|row| row.paused_for).unwrap_or_default();
        let in_gossip = std::mem::replace(&mut self.past.paused, in_row);
        if !row_lease.arrival.without_rows.is_empty() {
            // The row of an imported run lacks its earlier pauses.
            self.chain.postpone_start(in_gossip.saturating_sub(in_row));
        }
        Ok(())
    }

    /// The store's summary of this run. Waits while the store is unavailable.
    pub(super) async fn read_row(
        &mut self,
        row_lease: &RowLease,
    ) -> Result<Option<Summary>, Unclaimed> {
        let (mut health_rx, len) = (row_lease.client().watch_health(), self.chain.kept_len());
        let Spec { name, run, .. } = &self.spec;
        let reading = async {
            loop {
                match row_lease.client().describe(name).await {
                    Ok(row) => return row.filter(|row| row.run == run.uuid),
                    Err(_) => changed(&mut health_rx).await,
                }
            }
        };
        tokio::select! {
            biased;
            () = must_go(&mut self.channels, name, len) => Err(Unclaimed::Stop),
            row = reading => Ok(row),
        }
    }

    /// Gives a task that has made no step a checkpoint, whose header a store can keep. Call it
    /// between two attempts.
    pub(super) fn keep_initial_if_none(&mut self) {
        if self.chain.kept().is_none()
            && self.open().is_ok()
            && let Some(instance) = &mut self.instance
        {
            keep_initial(&mut self.chain, instance.as_mut(), self.channels.clock.wall_ms());
        }
    }
}

/// Keeps the state from before the first step, so that it is committed while that step runs. Without
/// it, each move during a long first step would start the run's time again.
pub(super) fn keep_initial(line: &mut CheckpointChain, instance: &mut dyn Instance, wall_ms: u64) {
    // A state that cannot be encoded is reported after the step, as for any other task.
    if let Ok(Ok(state)) = catch_unwind(AssertUnwindSafe(|| instance.encode())) {
        line.keep(state, None, wall_ms);
    }
}
