//! What a quarantine means for other tasks (Rule 28): suspects resume without an isolated retry, and a task that may
//! have been quarantined by mistake is retried.

use crate::claim::Phase;
use crate::deaths::{Deaths, SUSPECTS};
use crate::io::Notice;
use crate::machine::local::Local;
use crate::machine::phases::Still;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::time::Time;

impl Machine {
    /// Compares the crashes of this node's suspects and quarantined tasks with those of all confirmed poison tasks.
    pub(super) fn acquit(&mut self) {
        let found = self.found_killers();
        for name in self.env.trials.held_back.clone().into_keys() {
            self.on(&name, |task, env| task.try_again(env, &found));
        }
        let killers: Vec<&Deaths> = found.iter().map(|(deaths, _)| deaths).collect();
        self.clear_suspects(&killers);
    }

    /// Returns the crash record and the quarantine time of each confirmed poison task. A quarantined task that may be
    /// innocent is left out, because its record could clear the real poison task.
    fn found_killers(&mut self) -> Vec<(Deaths, Time)> {
        let mut all = Vec::new();
        self.env.trials.held_back.retain(|name, since| {
            let owner = self.tasks.get(name).and_then(|task| task.claims.owner());
            let held_back = owner.filter(|owner| owner.phase == Phase::Quarantined);
            all.extend(held_back.map(|owner| (owner.deaths.clone(), *since)));
            held_back.is_some()
        });
        let is_doubted =
            |deaths: &Deaths| all.iter().any(|(other, _)| deaths.are_doubted_by(other));
        all.iter().filter(|(deaths, _)| !is_doubted(deaths)).cloned().collect()
    }

    /// Resumes the suspects whose crashes the poison tasks explain.
    fn clear_suspects(&mut self, killers: &[&Deaths]) {
        // A second poison task among the suspects would crash two more processes. Without a disk, a third must survive.
        let is_safe = self.env.config.durable || self.env.others_there() >= usize::from(SUSPECTS);
        if killers.is_empty() || self.env.trials.waiting.is_empty() || !is_safe {
            return;
        }
        // One unexplained crash means that there may be another poison task.
        let is_explained = |task: &Task| {
            let blamed = task.claims.owner().filter(|owner| owner.strikes > 0);
            blamed.is_none_or(|owner| killers.iter().any(|by| owner.deaths.are_explained_by(by)))
        };
        if self.tasks.iter().all(is_explained) {
            for name in self.env.trials.waiting.clone() {
                self.on(&name, |task, env| task.clear(env, killers));
            }
        }
    }
}

impl Task {
    /// Gives a task that is quarantined here another isolated retry, if a poison task ran beside its last one.
    fn try_again(&mut self, env: &mut Env, killers: &[(Deaths, Time)]) {
        let Some(local) = &self.local else { return };
        let deaths = &local.draft.deaths;
        let is_doubted = killers.iter().any(|(killer, since)| {
            // The other task may still turn out to be innocent, and then the retry would crash a process for nothing.
            let is_settled = env.now.at.since(*since) >= env.config.timing.silence_floor;
            deaths.are_doubted_by(killer) && (is_settled || deaths.are_explained_by(killer))
        });
        if is_doubted && local.lies_here() && *local.phase() == Phase::Quarantined {
            let note = "it is tried again: another task, which is now quarantined, may have caused the \
                 crash for which this task was quarantined";
            env.tell(Notice::Warning(format!("{}: {note}", self.name)));
            self.edit(Local::reopen);
            self.set_kept(env, Still::parked(false), note.to_owned());
        }
    }

    /// Lets a suspect that is parked here resume without an isolated retry.
    fn clear(&mut self, env: &mut Env, killers: &[&Deaths]) {
        let is_suspect = self.is_suspect(env);
        let Some(local) = self.local.as_deref_mut() else { return };
        // Without a disk, quick isolated retries get time first: they find a second poison task with only one crash.
        let since = local.parking.as_ref().and_then(|parking| parking.since);
        let has_waited = since
            .is_some_and(|since| env.now.at.since(since) >= env.config.timing.silence_floor / 2);
        if !(is_suspect && (env.config.durable || has_waited)) {
            return;
        }
        // A task that ran beside the failed retry may be the real poison task, so only a commit resets its count.
        if killers.iter().any(|by| local.draft.deaths.share_last_of(by)) {
            local.draft.deaths.clear(local.draft.epoch.next());
        } else {
            local.draft.forgive(None);
        }
        env.trials.waiting.remove(&self.name);
        self.publish(env);
    }
}
