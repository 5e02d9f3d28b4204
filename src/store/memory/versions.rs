//! Pause, resume and cancel as versioned writes to the record.

use std::time::Duration;

use super::row::{Alarm, Row};
use super::{Notice, Tables};
use crate::rules::claim::RunCommand;
use crate::rules::ids::Name;
use crate::store::versions::{FIRST_TIMED, command_of, next_version};
use crate::store::{Action, Answer, Applied, Command, End, Filter};

impl Tables {
    /// Serves a command for a run that has not ended.
    pub(super) fn versioned_command(
        &mut self,
        name: &Name,
        action: &Action,
        version: u64,
    ) -> Answer {
        let Some(row) = self.rows.get(name) else { return Answer::OtherRun };
        let is_pause = *action == Action::Pause;
        let answer = Answer::Run(row.run, row.work.kind.clone());
        let is_unversioned_pause = row.paused && row.command.is_none() && row.quarantine.is_none();
        match action {
            Action::Cancel { .. } => return self.record(name, action, version.max(row.version)),
            Action::Resume if row.is_undoing() => {
                if version > row.version {
                    self.send_cancel(name, "resume");
                }
            }
            _ if row.cancelling.is_some() => return Answer::Ended(End::Cancelled, None),
            _ if version > row.version => drop(self.record(name, action, version)),
            _ if is_pause && is_unversioned_pause => drop(self.record(name, action, row.version)),
            _ if is_pause != row.paused => self.notify_assignee(name),
            _ => {}
        }
        answer
    }

    pub(super) fn command_all(&mut self, filter: &Filter, action: &Action) -> Applied {
        let is_versioned =
            |row: &Row| matches!(row.command, Some(Action::Pause)) || row.quarantine.is_some();
        let changes = |name: &Name, row: &Row| match action {
            _ if row.work.kind.is_internal() => false,
            Action::Retry => matches!(row.end, Some((End::Failed(_), _))),
            Action::Cancel { .. } if row.end.is_some() => {
                row.is_open() || self.is_failed_parent(name, row)
            }
            _ if row.end.is_some() => false,
            Action::Cancel { .. } => row.cancelling.is_none() || row.follow_up.is_some(),
            _ if row.cancelling.is_some() => false,
            Action::Pause => !row.paused,
            Action::Resume => row.paused,
            _ => false,
        };
        let (mut names, last) = self.first_matches(filter);
        names.retain(|name| self.rows.get(name).is_some_and(|row| changes(name, row)));
        names.retain(|name| !(*action == Action::Retry && self.has_cancelled_parent(name)));
        let is_kept =
            |row: &Row| *action == Action::Resume && !is_versioned(row) && row.assignee.is_some();
        let (still_paused, names): (Vec<_>, Vec<_>) =
            names.into_iter().partition(|name| self.rows.get(name).is_some_and(is_kept));
        for name in &names {
            let Some(row) = self.rows.get(name) else { continue };
            let version = command_of(action)
                .filter(|run_command| *run_command != RunCommand::Run || is_versioned(row))
                .map(|run_command| self.next_version(row, run_command));
            let command =
                Command { version, ..Command::new(name.clone(), row.run, action.clone()) };
            self.apply_to_match(&command);
        }
        Applied { changed: names.len(), locked: 0, still_paused, last }
    }

    /// The commands for a poll: of the runs with a notice, and of those that `also` selects.
    pub(super) fn commands_for(
        &self,
        noticed: &[Name],
        also: impl Fn(&Name, &Row) -> bool,
    ) -> Vec<Command> {
        let open = self.rows.iter().filter(|(_, row)| row.end.is_none() && row.version > 0);
        let command = |(name, row): (&Name, &Row)| {
            let action = match (&row.command, noticed.contains(name)) {
                (Some(action), has_notice) if has_notice || also(name, row) => action.clone(),
                (None, true) if !row.paused => Action::Resume,
                _ => return None,
            };
            let version = Some(row.version);
            Some(Command { version, ..Command::new(name.clone(), row.run, action) })
        };
        open.filter_map(command).collect()
    }

    pub(super) fn next_version(&self, row: &Row, command: RunCommand) -> u64 {
        next_version(row.version.max(self.now_ms.saturating_mul(1000)), command)
    }

    fn record(&mut self, name: &Name, action: &Action, version: u64) -> Answer {
        let Some(row) = self.rows.get_mut(name) else { return Answer::OtherRun };
        if row.command == Some(Action::Pause)
            && !matches!(action, Action::Cancel { .. })
            && row.owner.is_some()
            && !(row.was_claimed_by_poll && row.lease_is_void && row.checkpoint.is_none())
            && row.version >= FIRST_TIMED
        {
            row.paused_for += Duration::from_millis(version.saturating_sub(row.version) / 1000);
        }
        if *action == Action::Pause && !row.started {
            (row.started, row.sleep, row.awaited) = (true, Some(Alarm::NEVER), Vec::new());
        }
        let is_cancel = matches!(action, Action::Cancel { .. });
        // A repeated write keeps a follow-up that was requested since.
        row.follow_up.take_if(|_| is_cancel && version > row.version);
        let unversioned = Command::new(name.clone(), row.run, action.clone());
        // A run that no session holds gets a version of the store's own.
        let is_requested = is_cancel && row.holder(&self.epochs).is_none();
        let answer = self.apply("", &unversioned);
        if let Some(row) = self.rows.get_mut(name).filter(|row| row.end.is_none() && !is_requested)
        {
            (row.command, row.version) = (Some(action.clone()), version);
            row.paused &= !is_cancel;
            let logged = match action {
                Action::Pause => "pause",
                Action::Resume => "resume",
                _ => "cancel",
            };
            row.commands.push(logged, self.now_ms);
            self.notify_assignee(name);
        }
        answer
    }

    pub(super) fn notify_assignee(&mut self, name: &Name) {
        let Some(Row { assignee: Some(assignee), run, .. }) = self.rows.get(name) else { return };
        let (assignee, name, at_ms) = (assignee.clone(), name.clone(), self.now_ms);
        self.notices.push(Notice { assignee, name, run: *run, at_ms, is_command: true });
    }
}
