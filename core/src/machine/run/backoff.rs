//! A task's failed attempts and its backoff travel in its claim, so that no move, pause or takeover resets them.

use crate::claim::{FailedAttempts, RetryDelay};
use crate::ids::RunId;
use crate::lease::Epoch;
use crate::machine::Env;
use crate::machine::task::Task;

impl Task {
    pub(crate) fn on_backoff(
        &mut self,
        env: &mut Env,
        epoch: Epoch,
        count: u32,
        backoff: RetryDelay,
    ) {
        let Some(local) = self.local.as_deref_mut().filter(|it| it.is_loop_epoch(epoch)) else {
            return;
        };
        let earlier =
            local.draft.failed_attempts.take().filter(|failed| !failed.is_resolved_by(backoff.seq));
        local.loop_state.failed_on.clear();
        let nodes = earlier.map(|failed| failed.nodes).unwrap_or_default();
        local.draft.failed_attempts =
            Some(Box::new(FailedAttempts { count, nodes, delay: Some(backoff) }));
        self.publish(env);
        self.store_run_record(env);
    }

    /// The last backoff of a run since its last retry, according to all known claims and the disk.
    pub(crate) fn last_backoff(&self, run: RunId) -> Option<Box<FailedAttempts>> {
        let retried = self.claims.retried_epoch(run);
        let stored =
            self.blame.failed_attempts.as_deref().filter(|(of, _)| *of == run && retried.is_none());
        let claims = self.claims.iter().filter(|it| it.run == run && Some(it.epoch) > retried);
        let all =
            claims.filter_map(|it| it.failed_attempts.as_deref()).chain(stored.map(|(_, it)| it));
        let order = |failed: &FailedAttempts| {
            let RetryDelay { seq, began_ms, .. } = failed.delay.as_ref()?;
            Some((*seq, failed.count, *began_ms, failed.nodes.len()))
        };
        all.filter(|it| it.delay.is_some()).max_by_key(|it| order(it)).cloned().map(Box::new)
    }

    /// Adopts any backoff that this node learned of after it claimed the task. Called before a start from step `seq`.
    pub(crate) fn inherit_backoff(&mut self, seq: u64) {
        let last = self.local.as_deref().and_then(|local| self.last_backoff(local.draft.run));
        self.edit_local(|local| {
            let known = local.draft.failed_attempts.take();
            local.draft.failed_attempts = match last.filter(|failed| !failed.is_resolved_by(seq)) {
                // Keep a higher failure count that was passed on without a backoff.
                Some(last)
                    if known
                        .as_ref()
                        .is_some_and(|it| it.delay.is_none() && it.count > last.count) =>
                {
                    known
                }
                last => last.or(known).filter(|failed| !failed.is_resolved_by(seq)),
            };
        });
    }
}

impl FailedAttempts {
    /// Whether the failing step is known to have succeeded once `seq` steps are done.
    pub(super) fn is_resolved_by(&self, seq: u64) -> bool {
        self.delay.as_ref().is_some_and(|backoff| backoff.seq < seq)
    }
}
