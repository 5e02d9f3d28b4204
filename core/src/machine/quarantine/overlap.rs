//! Overlaps isolated retries when there are too many suspects to retry one after the other in time (Rule 28).
//!
//! A poison task that restarts from the same checkpoint crashes after about the same time. So suspects start at
//! staggered times, and the isolated retry passes to the suspect whose crash is expected soonest. Only one task's claim
//! is marked as an isolated retry at any moment.

use std::time::Duration;

use super::isolated_retries::longest_lifetime_ms;
use crate::ids::Name;
use crate::machine::activity::Activity;
use crate::machine::local::Purpose;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::time::Time;

/// Peers cannot tell two crashes apart that are closer than this.
const MIN_CRASH_SPACING: Duration = Duration::from_millis(300);

impl Machine {
    /// Starts the next suspect during the present isolated retry, if the waiting suspects would run out of time.
    pub(super) fn overlap_retries(&mut self) {
        let Some(previous) = self.env.isolated_retries.expected_crash_at else { return };
        let lifetime = |name: &Name| longest_lifetime_ms(&self.tasks, name);
        let Some(name) = self.env.isolated_retries.turns.first(lifetime).cloned() else { return };
        let Some(task) = self.tasks.get(&name) else { return };
        let (Some(local), Some(deadline)) = (task.local.as_deref(), task.blame.retry_deadline)
        else {
            return;
        };
        let (now, deaths) = (self.env.now.at, &local.draft.deaths);
        let (lifetime, last_start) =
            (deaths.expected_lifetime(), deadline.back(deaths.min_retry_duration()));
        let waiting =
            u32::try_from(self.env.isolated_retries.turns.waiting_count()).unwrap_or(u32::MAX);
        let share = last_start.since(previous.back(lifetime)) / waiting.saturating_add(1);
        let spacing = share.max(lifetime / 3).max(MIN_CRASH_SPACING);
        let expected = now + lifetime;
        if spacing >= deaths.retry_duration() || expected < previous + spacing {
            return;
        }
        let turn = previous + expected.since(previous) / 2;
        if turn <= now {
            return self.end_current_retry();
        }
        self.env.isolated_retries.turns.dequeue(&name);
        if self.update(&name, |task, env| task.start_suspect(env, Purpose::Run)) {
            self.env.isolated_retries.expected_crash_at = Some(expected);
            self.env.isolated_retries.early_starters.push_back((name, turn));
        }
    }

    pub(super) fn pass_isolated_retry_on(&mut self) {
        while let Some((name, turn)) = self.env.isolated_retries.early_starters.front().cloned() {
            if self.env.now.at < turn {
                return self.env.set_alarm(&name, turn);
            }
            self.env.isolated_retries.early_starters.pop_front();
            self.end_current_retry();
            self.update(&name, Task::take_over_isolated_retry);
        }
    }
}

impl Task {
    fn take_over_isolated_retry(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref_mut() else { return };
        if matches!(local.activity, Activity::Running)
            && local.draft.is_blamed()
            && !local.draft.is_waiting
        {
            local.set_isolated_retry(true);
            env.isolated_retries.begin(&self.name, env.isolated_retries.expected_crash_at);
            self.announce_to_replicas(env);
        }
    }
}

impl Env {
    /// Schedules [`Machine::pass_isolated_retry_on`] if this task is the next to take over the isolated retry.
    pub(super) fn schedule_retry_turn(&mut self, name: &Name) {
        let next: Option<&(Name, Time)> = self.isolated_retries.early_starters.front();
        match next.filter(|(next, _)| next == name) {
            Some((_, turn)) if self.now.at < *turn => self.set_alarm(name, *turn),
            Some(_) => self.isolated_retries.is_next_due = true,
            None => {}
        }
    }
}
