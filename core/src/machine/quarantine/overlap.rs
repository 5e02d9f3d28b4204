//! Overlaps isolated retries when there are too many suspects to retry one after the other in time (Rule 28).
//!
//! A poison task that restarts from the same checkpoint crashes after about the same time. So suspects start at
//! staggered times, and the isolated retry passes to the suspect whose crash is expected soonest. Only one task's claim
//! is marked as an isolated retry at any moment.

use std::time::Duration;

use crate::ids::Name;
use crate::machine::doing::Doing;
use crate::machine::local::Purpose;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::time::Time;

/// Peers cannot tell two crashes apart that are closer than this.
const MIN_SPACING: Duration = Duration::from_millis(300);

impl Machine {
    /// Starts the next suspect during the present isolated retry, if the waiting suspects would run out of time.
    pub(super) fn overlap_trial(&mut self) {
        let Some(previous) = self.env.trials.expected else { return };
        let Some(name) = self.next_suspect() else { return };
        let Some(task) = self.tasks.get(&name) else { return };
        let (Some(local), Some(deadline)) = (task.local.as_deref(), task.blame.deadline) else {
            return;
        };
        let (now, deaths) = (self.env.now.at, &local.draft.deaths);
        let (lifetime, last_start) = (deaths.lifetime(), deadline.back(deaths.shortest_trial()));
        let waiting = u32::try_from(self.env.trials.waiting.len()).unwrap_or(u32::MAX);
        let share = last_start.since(previous.back(lifetime)) / waiting.saturating_add(1);
        let spacing = share.max(lifetime / 3).max(MIN_SPACING);
        let expected = now + lifetime;
        if spacing >= deaths.trial() || expected < previous + spacing {
            return;
        }
        let turn = previous + expected.since(previous) / 2;
        if turn <= now {
            return self.end_own_trial();
        }
        self.env.trials.waiting.remove(&name);
        if self.on(&name, |task, env| task.try_it(env, Purpose::Run)) {
            self.env.trials.expected = Some(expected);
            self.env.trials.early.push_back((name, turn));
        }
    }

    /// Passes the isolated retry to the suspect that started early, when its turn has come.
    pub(super) fn pass_trial_on(&mut self) {
        while let Some((name, turn)) = self.env.trials.early.front().cloned() {
            if self.env.now.at < turn {
                return self.env.alarm(&name, turn);
            }
            self.env.trials.early.pop_front();
            self.end_own_trial();
            self.on(&name, Task::take_trial);
        }
    }
}

impl Task {
    fn take_trial(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref_mut() else { return };
        if matches!(local.doing, Doing::Running) && local.draft.is_blamed() && !local.draft.resting
        {
            local.set_on_trial(true);
            env.trials.begin(&self.name, env.trials.expected);
            self.announce(env);
        }
    }
}

impl Env {
    /// Schedules [`Machine::pass_trial_on`] if this task is the next to take over the isolated retry.
    pub(super) fn note_turn(&mut self, name: &Name) {
        let next: Option<&(Name, Time)> = self.trials.early.front();
        match next.filter(|(next, _)| next == name) {
            Some((_, turn)) if self.now.at < *turn => self.alarm(name, *turn),
            Some(_) => self.trials.due = true,
            None => {}
        }
    }
}
