//! Commands, and cancellation.

use std::time::Duration;

use uuid::Uuid;

use super::row::{Alarm, Row};
use super::writes::tag;
use super::{Notice, Tables};
use crate::clock::ms;
use crate::rules::aside;
use crate::rules::claim::RunCommand;
use crate::rules::family;
use crate::rules::ids::{Name, RunId};
use crate::store::versions::{command_of, next_version};
use crate::store::{Action, Answer, Checkpoint, Command, End, Filter, Sleep, Summary};

impl Tables {
    pub(super) fn apply(&mut self, me: &str, command: &Command) -> Answer {
        let Command { name, run, action, version } = command;
        if let Action::Forward { signal, next } = action {
            return self.forward((name, *run), signal, next);
        }
        let is_orphan = *action == Action::Retry && self.has_cancelled_parent(name);
        if let Action::Cancel { retention } | Action::CancelWithoutUndo { retention } = action
            && self
                .rows
                .get(name)
                .is_some_and(|row| row.run == *run && self.is_failed_parent(name, row))
        {
            return self.cancel(name, *retention, None);
        }
        let Some(row) = self.rows.get_mut(name) else { return Answer::OtherRun };
        if row.run != *run {
            let is_cancel = matches!(action, Action::Cancel { .. });
            let dropped = row.follow_up.take_if(|follow_up| is_cancel && follow_up.run == *run);
            return dropped.map_or(Answer::OtherRun, |_| Answer::Ended(End::Cancelled, None));
        }
        if let (Action::CancelWithoutUndo { retention }, true) = (action, row.is_open()) {
            if row.undo.take().is_some() {
                row.commands.push("cancel without undo", self.now_ms);
            }
            return self.cancel(name, *retention, None);
        }
        if let (Action::Cancel { retention }, true) = (action, row.end.is_some() && row.is_open()) {
            return self.cancel(name, *retention, None);
        }
        if let Some(version) = version.filter(|_| row.end.is_none() && command_of(action).is_some())
        {
            return self.versioned_command(name, action, version);
        }
        let answer = Answer::Run(row.run, row.work.kind.clone());
        match (action, &row.end) {
            (Action::Retry, Some((End::Failed(_), _))) if is_orphan => {
                return Answer::Ended(End::Cancelled, None);
            }
            (Action::Retry, Some((End::Failed(_), _))) => {
                (row.end, row.started, row.retried, row.lease_is_void) = (None, false, true, true);
                (row.paused, row.deaths, row.how.not_before_ms) = (false, 0, None);
                row.queued_ms = self.now_ms;
                row.commands.push("retry", self.now_ms);
                let after = row.version.max(self.now_ms.saturating_mul(1000));
                row.version = next_version(after, RunCommand::Run);
            }
            (Action::Consume(ids), _) => row.consume(ids),
            (Action::LastReads { held, ids }, _) => {
                if row.owner.as_ref().is_some_and(|(by, it)| by == me && it.lease == held.lease) {
                    row.forwarding.last_reads = Some((me.to_owned(), held.lease, ids.clone()));
                }
            }
            (Action::Signal(signal), _) if row.inbox.ids().any(|id| id == signal.id) => {}
            (Action::Signal(signal), None | Some((End::Failed(_), _))) => {
                if !row.inbox.push(signal.clone()) {
                    return Answer::InboxFull;
                }
                row.is_signalled = true;
            }
            (_, Some((end, _))) => return Answer::Ended(end.clone(), None),
            (Action::Retry | Action::CancelWithoutUndo { .. } | Action::Forward { .. }, None) => {}
            (Action::Sleep(sleep), None) => return self.sleep(me, name, sleep),
            (Action::Waiting { held, .. } | Action::AwaitTurn(held), None) => {
                let confirmed = row.confirm(me, *held, &mut self.epochs);
                if confirmed.is_ok() {
                    row.crashes.note_wait(action, self.now_ms);
                }
                return confirmed.map_or_else(|refusal| refusal, Answer::Holds);
            }
            (Action::Wake | Action::Recheck, None) => {
                let wakes = |it: &Alarm| it.listens || *action == Action::Recheck;
                if let Some(alarm) = row.sleep.as_mut().filter(|it| wakes(it) && !row.paused) {
                    alarm.at_ms = alarm.at_ms.min(self.now_ms);
                }
            }
            (Action::Pause, None) if row.started && !row.is_undoing() => {
                row.pause();
                row.forget(&Action::Resume);
            }
            (Action::Quarantine(reason), None) if row.started => {
                row.quarantine(reason.clone());
                row.forget(&Action::Resume);
            }
            (Action::Pause | Action::Quarantine(_), None) => {}
            (Action::Resume, None) => {
                row.started &= row.sleep.take_if(|it| *it == Alarm::NEVER).is_none();
                row.forget(&Action::Pause);
                if let Some(alarm) = row.sleep.as_mut().filter(|_| row.paused) {
                    alarm.at_ms = alarm.at_ms.min(self.now_ms);
                }
                (row.paused, row.quarantine, row.deaths) = (false, None, 0);
            }
            (Action::Cancel { retention }, None) if row.holder(&self.epochs).is_none() => {
                return self.cancel(name, *retention, None);
            }
            (Action::Cancel { retention }, None) => {
                if row.cancelling.replace(*retention).is_none() {
                    row.follow_up = None;
                }
                self.cancel_descendants(name, *retention);
            }
        }
        answer
    }

    /// Returns whether the run was retried.
    pub(super) fn retry_from(&mut self, failure: &Summary, checkpoint: &Checkpoint) -> bool {
        let is_orphan = self.has_cancelled_parent(&failure.name);
        let Some(row) = self.rows.get_mut(&failure.name) else { return false };
        let seq = row.checkpoint.as_ref().map_or(0, |it| it.seq);
        let is_meant = matches!(row.end, Some((End::Failed(_), _)))
            && (row.run, row.ended_ms()) == (failure.run, failure.ended_ms)
            && seq.checked_add(1) == Some(checkpoint.seq);
        if is_orphan || !is_meant {
            return false;
        }
        row.checkpoint = Some(checkpoint.clone());
        self.apply("", &Command::new(failure.name.clone(), failure.run, Action::Retry));
        true
    }

    /// A failed parent that has matched is cancelled, even if its descendants have ended since.
    pub(super) fn apply_to_match(&mut self, command: &Command) {
        match (&command.action, self.rows.get(&command.name).and_then(|row| row.end.as_ref())) {
            (Action::Cancel { retention }, Some((End::Failed(_), _))) => {
                self.cancel(&command.name, *retention, None)
            }
            _ => self.apply("", command),
        };
    }

    /// Whether a run has failed without undos of its own, and a cancel would reach a descendant.
    pub(super) fn is_failed_parent(&self, name: &Name, row: &Row) -> bool {
        matches!(row.end, Some((End::Failed(_), _)))
            && !row.is_open()
            && self.rows.iter().any(|(child, it)| it.is_open() && descends(child, name, row.run))
    }

    /// Returns the first names that match a filter, and the last of them if more names match.
    pub(super) fn first_matches(&self, filter: &Filter) -> (Vec<Name>, Option<Name>) {
        let matches = self.rows.iter().filter(|(name, row)| self.matches(filter, name, row));
        let mut names: Vec<_> = matches.map(|(name, _)| name.clone()).collect();
        names.sort_by(|a, b| a.as_str().cmp(b.as_str()));
        let has_more = names.len() > filter.limit;
        names.truncate(filter.limit);
        let last = names.last().filter(|_| has_more).cloned();
        (names, last)
    }

    fn sleep(&mut self, me: &str, name: &Name, sleep: &Sleep) -> Answer {
        let Some(row) = self.rows.get_mut(name) else { return Answer::OtherRun };
        if let Some((_, last)) = row.sure_owner(&self.epochs).filter(|(by, _)| by == me)
            && row.lease_is_void
        {
            return Answer::Holds(last.epoch);
        }
        let epoch = match row.confirm(me, sleep.held, &mut self.epochs) {
            Ok(epoch) => epoch,
            Err(refusal) => return refusal,
        };
        row.keep(Some(&sleep.checkpoint));
        if let Some(retention) = row.due_cancel() {
            return self.cancel(name, retention, Some(me));
        }
        let delay = if row.inbox.has_unread(&sleep.signals) { 0 } else { ms(sleep.delay) };
        let at_ms = self.now_ms.saturating_add(delay);
        row.awaited.clone_from(&sleep.signals);
        row.sleep =
            Some(row.cancelling.map_or(Alarm { at_ms, listens: sleep.listens }, |_| Alarm::UNDO));
        (row.assignee, row.held, row.lease_is_void, row.deaths) = (None, false, true, 0);
        row.last_error.clone_from(&sleep.error);
        Answer::Holds(epoch)
    }

    /// Ends a run and its descendants as cancelled. The session `informed` gets no notice of the
    /// run itself, because it reads the answer.
    pub(super) fn cancel(
        &mut self,
        name: &Name,
        retention: Duration,
        informed: Option<&str>,
    ) -> Answer {
        if let Some(row) = self.rows.get_mut(name) {
            // A follow-up of a run that is being cancelled was requested after the cancellation.
            row.follow_up.take_if(|_| row.cancelling.is_none());
        }
        self.end_as_cancelled(name, retention, informed);
        self.cancel_descendants(name, retention);
        match self.rows.get(name).filter(|row| row.is_undoing()) {
            Some(row) => Answer::Run(row.run, row.work.kind.clone()),
            None => Answer::Ended(End::Cancelled, None),
        }
    }

    fn cancel_descendants(&mut self, name: &Name, retention: Duration) {
        let Some(run) = self.rows.get(name).map(|row| row.run) else { return };
        let mut descendants = Vec::new();
        for (child, row) in &mut self.rows {
            let is_due = row.is_open() && !(row.undo.is_some() && row.has_cancel_command());
            if is_due && descends(child, name, run) {
                row.follow_up = None;
                descendants.push(child.clone());
            }
        }
        descendants.iter().for_each(|child| self.end_as_cancelled(child, retention, None));
    }

    fn end_as_cancelled(&mut self, name: &Name, retention: Duration, informed: Option<&str>) {
        let Some(row) = self.rows.get_mut(name) else { return };
        if row.undo.is_some() {
            return self.request_undo(name, retention);
        }
        let (run, at_ms) = (row.run, self.now_ms);
        // A paused run has no assignee while all nodes are full, and any of them may have it in memory.
        let sessions = match row.assignee.take() {
            None if row.paused && row.sleep.is_none() && informed.is_none() => {
                self.beats.keys().cloned().collect()
            }
            assignee => {
                Vec::from_iter(assignee.filter(|assignee| Some(assignee.as_str()) != informed))
            }
        };
        let notice =
            |assignee| Notice { assignee, name: name.clone(), run, at_ms, is_command: false };
        self.notices.extend(sessions.into_iter().map(notice));
        let retention = self.retentions.get(&row.work.kind).copied().unwrap_or(retention);
        row.finish(End::Cancelled, at_ms, retention);
    }
}

/// Whether the cancel of a run reaches a task.
fn descends(task: &Name, name: &Name, run: Uuid) -> bool {
    let name = aside::original_name(name, RunId { number: 0, uuid: run });
    task.as_str().starts_with(name)
        && family::attached_ancestors(task)
            .any(|it| it.name.as_str() == name && it.run_tag == tag(run))
}
