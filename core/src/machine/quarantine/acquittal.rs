//! Consequences for other tasks once a task is held back (Rule 28): suspects go on without a trial, and a task that was
//! held back in its place is tried again.

use crate::claim::Phase;
use crate::deaths::{Deaths, SUSPECTS};
use crate::io::Notice;
use crate::machine::local::Local;
use crate::machine::phases::Still;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::time::Time;

impl Machine {
    /// Compares the deaths of the tasks that are kept here with those of the tasks that are held back anywhere.
    pub(super) fn acquit(&mut self) {
        let found = self.found_killers();
        for name in self.env.trials.held_back.clone().into_keys() {
            self.on(&name, |task, env| task.try_again(env, &found));
        }
        let killers: Vec<&Deaths> = found.iter().map(|(deaths, _)| deaths).collect();
        self.clear_suspects(&killers);
    }

    /// The deaths of each task that is held back beyond doubt, and since when it is held back. A task in doubt explains
    /// nothing: if it is innocent, the killer that it shared its processes with would go free.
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

    /// Lets the suspects go on whose deaths the killers explain.
    fn clear_suspects(&mut self, killers: &[&Deaths]) {
        // A second killer among them would end two more processes at once: without a disk a third has to be there.
        let is_safe = self.env.config.durable || self.env.others_there() >= usize::from(SUSPECTS);
        if killers.is_empty() || self.env.trials.waiting.is_empty() || !is_safe {
            return;
        }
        // A single death that no killer explains means that there may be another killer.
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
    /// Gives a task that is held back here a new trial, if one of the killers ran beside its last trial.
    fn try_again(&mut self, env: &mut Env, killers: &[(Deaths, Time)]) {
        let Some(local) = &self.local else { return };
        let deaths = &local.draft.deaths;
        let is_doubted = killers.iter().any(|(killer, since)| {
            // Until then that task may turn out to be innocent itself, and the new trial to cost a process for nothing.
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

    /// Lets a suspect that waits here go on without a trial.
    fn clear(&mut self, env: &mut Env, killers: &[&Deaths]) {
        let is_suspect = self.is_suspect(env);
        let Some(local) = self.local.as_deref_mut() else { return };
        // Without a disk, quick trials are worth their time: they find a second killer for one process.
        let since = local.parking.as_ref().and_then(|parking| parking.since);
        let has_waited = since
            .is_some_and(|since| env.now.at.since(since) >= env.config.timing.silence_floor / 2);
        if !(is_suspect && (env.config.durable || has_waited)) {
            return;
        }
        // A task that ran beside the trial may be the true killer: only a commit ends its count.
        if killers.iter().any(|by| local.draft.deaths.share_last_of(by)) {
            local.draft.deaths.clear(local.draft.epoch.next());
        } else {
            local.draft.forgive(None);
        }
        env.trials.waiting.remove(&self.name);
        self.publish(env);
    }
}
