//! The effects of a quarantine on other tasks (Rule 28): suspects resume without an isolated retry, and a task that may
//! have been quarantined by mistake is retried.

use crate::claim::Phase;
use crate::deaths::{Deaths, SUSPECT_THRESHOLD};
use crate::interface::Notice;
use crate::machine::local::Local;
use crate::machine::phases::StoppedPhase;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::time::Time;

impl Machine {
    pub(super) fn review_suspects(&mut self) {
        let found = self.confirmed_poison_tasks();
        for name in self.env.isolated_retries.quarantined_at.clone().into_keys() {
            self.update(&name, |task, env| task.retry_if_in_doubt(env, &found));
        }
        let poison_tasks: Vec<&Deaths> = found.iter().map(|(deaths, _)| deaths).collect();
        self.clear_suspects(&poison_tasks);
    }

    /// Returns the crash record and the quarantine time of each confirmed poison task. A quarantined task that may be
    /// innocent is left out, because its record could clear the real poison task.
    fn confirmed_poison_tasks(&mut self) -> Vec<(Deaths, Time)> {
        let mut all = Vec::new();
        self.env.isolated_retries.quarantined_at.retain(|name, since| {
            let owner = self.tasks.get(name).and_then(|task| task.claims.owner());
            let quarantined = owner.filter(|owner| owner.phase == Phase::Quarantined);
            all.extend(quarantined.map(|owner| (owner.deaths.clone(), *since)));
            quarantined.is_some()
        });
        let is_doubted =
            |deaths: &Deaths| all.iter().any(|(other, _)| deaths.are_put_in_doubt_by(other));
        all.iter().filter(|(deaths, _)| !is_doubted(deaths)).cloned().collect()
    }

    fn clear_suspects(&mut self, poison_tasks: &[&Deaths]) {
        // A second poison task among the suspects would crash two more nodes, so a diskless node needs two peers.
        let is_safe = self.env.config.durable
            || self.env.staying_peer_count() >= usize::from(SUSPECT_THRESHOLD);
        if poison_tasks.is_empty()
            || self.env.isolated_retries.turns.waiting_count() == 0
            || !is_safe
        {
            return;
        }
        // One unexplained crash means that there may be another poison task.
        let is_explained = |task: &Task| {
            let blamed = task.claims.owner().filter(|owner| owner.strikes > 0);
            blamed
                .is_none_or(|owner| poison_tasks.iter().any(|by| owner.deaths.are_explained_by(by)))
        };
        if self.tasks.iter().all(is_explained) {
            for name in Vec::from_iter(self.env.isolated_retries.turns.waiting().cloned()) {
                self.update(&name, |task, env| task.clear_suspect(env, poison_tasks));
            }
        }
    }
}

impl Task {
    /// Gives a task that is quarantined here another isolated retry, if a poison task ran beside its last one.
    fn retry_if_in_doubt(&mut self, env: &mut Env, poison_tasks: &[(Deaths, Time)]) {
        let Some(local) = &self.local else { return };
        let deaths = &local.draft.deaths;
        let is_doubted = poison_tasks.iter().any(|(poison, since)| {
            // The other task may still turn out to be innocent, and then the retry would crash a process for nothing.
            let is_settled = env.now.at.since(*since) >= env.config.timing.silence_floor;
            deaths.are_put_in_doubt_by(poison) && (is_settled || deaths.are_explained_by(poison))
        });
        if is_doubted && local.is_kept_unoffered() && *local.phase() == Phase::Quarantined {
            let note = "it is tried again: another task, which is now quarantined, may have caused the \
                 crash for which this task was quarantined";
            env.notify(Notice::Warning(format!("{}: {note}", self.name)));
            self.edit_local(Local::lift_quarantine);
            self.set_stopped_phase(env, StoppedPhase::parked(false), note.to_owned());
        }
    }

    fn clear_suspect(&mut self, env: &mut Env, poison_tasks: &[&Deaths]) {
        let is_suspect = self.is_suspect(env);
        let Some(local) = self.local.as_deref_mut() else { return };
        // A diskless node waits first, so that short isolated retries can find a second poison task with one crash.
        let since = local.parking.as_ref().and_then(|parking| parking.since);
        let has_waited = since
            .is_some_and(|since| env.now.at.since(since) >= env.config.timing.silence_floor / 2);
        if !(is_suspect && (env.config.durable || has_waited)) {
            return;
        }
        // A task that ran beside the failed retry may be the real poison task, so only a commit resets its count.
        if poison_tasks.iter().any(|by| local.draft.deaths.lists_last_death_of(by)) {
            local.draft.deaths.waive_retry(local.draft.epoch.next());
        } else {
            local.draft.clear_strikes(None);
        }
        env.isolated_retries.turns.dequeue(&self.name);
        self.publish(env);
    }
}
