//! Suspects resume within 30 s of the crash, whether or not they have had their isolated retry (Rule 28).

use std::time::Duration;

use crate::deaths::SUSPECT_THRESHOLD;
use crate::machine::Env;
use crate::machine::task::Task;
use crate::mode::Mode;
use crate::planted::{Bug, planted};

/// Isolated retries end this long after a crash, which leaves the remaining suspects one second to start.
const MAX_ISOLATION_TIME: Duration = Duration::from_secs(29);

impl Task {
    /// Whether a suspect resumes without an isolated retry, because the retry would not end in time. Otherwise sets an
    /// alarm for the last moment at which the retry can start.
    pub(super) fn is_too_late_for_retry(&mut self, env: &mut Env) -> bool {
        let Some(local) = self.local.as_deref() else { return false };
        let deaths = &local.draft.deaths;
        // A crash of the last node would lose every task's state. Waiting is better, and the operator can see it.
        let is_too_risky = env.is_last_survivor() && deaths.have_similar_lifetimes();
        if is_too_risky || local.draft.is_likely_poison() || planted(Bug::BystandersWait) {
            self.blame.retry_deadline = None;
            return false;
        }
        let now = env.now.at;
        let crashed = local.arrival.from.as_ref().and_then(|from| env.died_at(from));
        let elapsed = crashed.map_or(Duration::ZERO, |crashed| now.since(crashed));
        // A takeover from a silent node comes late, so always leave some time to find a task that crashes at once.
        let left = MAX_ISOLATION_TIME.saturating_sub(elapsed).max(MAX_ISOLATION_TIME / 3);
        let last_start =
            self.blame.retry_deadline.get_or_insert(now + left).back(deaths.min_retry_duration());
        if now < last_start {
            env.set_alarm(&self.name, last_start);
        }
        now >= last_start
    }

    pub(super) fn needs_retry_when_awake(&self) -> bool {
        self.local.as_deref().is_some_and(|local| {
            let claim = &local.draft;
            claim.is_likely_poison()
                || claim.strikes >= SUSPECT_THRESHOLD
                    && claim.deaths.retry_duration() < MAX_ISOLATION_TIME
        })
    }
}

impl Env {
    /// Whether this is the last of three or more nodes, and neither a disk nor a store would outlive its process.
    pub(super) fn is_last_survivor(&self) -> bool {
        self.staying_peer_count() == 0
            && !self.states_survive_crash()
            && self.lost_nodes().len() > 1
    }

    fn states_survive_crash(&self) -> bool {
        self.config.durable || self.config.mode == Mode::External
    }
}
