//! Follows the attempts of a flow's steps: which one has an effect, and which one fails for good.

use bytes::Bytes;

use super::probe::{Log, Moment, Probe};
use crate::error::{Error, Result};
use crate::flow::watch::{Role, Watcher};
use crate::rules::ids::Name;

/// One call of the user's code for a step, an item or an undo.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) task: Name,
    /// For an undo, the path of its step.
    pub(super) path: String,
    pub(super) role: Role,
    /// The result, and the number of deeds before it.
    pub(super) end: Option<(Bytes, usize)>,
}

impl Attempt {
    pub(super) const fn is_undo(&self) -> bool {
        matches!(self.role, Role::Undo { .. })
    }

    /// Whether both are attempts of one step, or of its undo.
    pub(super) fn has_step_of(&self, other: &Self) -> bool {
        (&self.task, &self.path) == (&other.task, &other.path)
    }

    /// Such as `the undo of step "hotel" of trip`.
    pub(super) fn describe(&self) -> String {
        let lead = if self.is_undo() { "the undo of " } else { "" };
        format!("{lead}step {:?} of {}", self.path, self.task)
    }
}

impl Probe {
    /// Passes a point at which an attempt can fail for good.
    fn may_fail(&self, log: &mut Log, attempt: usize, when: &str) -> Result<()> {
        if !self.setup.has_undos || log.attempts[attempt].is_undo() || !log.pass(Moment::Work) {
            return Ok(());
        }
        log.tell_fault(format!("{} fails for good, {when}", log.attempts[attempt].describe()));
        Err(Error::fatal("the trial has failed this step"))
    }
}

impl Watcher for Probe {
    fn begin(&self, path: &str, role: Role) -> Result<usize> {
        let mut log = self.lock();
        let (task, number) = (log.speaker.0.clone(), log.attempts.len());
        let attempt = Attempt { task: task.clone(), path: path.to_owned(), role, end: None };
        if let Role::Undo { has_result } = role {
            let result = if has_result { "its result" } else { "`None`" };
            log.tell(format!("undoing step {path:?}, with {result}"));
            log.undoing.insert(task, number);
        }
        log.attempts.push(attempt);
        self.may_fail(&mut log, number, "before it begins").map(|()| number)
    }

    fn enter(&self, attempt: Option<usize>) {
        self.lock().attempt = attempt;
    }

    fn end(&self, attempt: usize, result: Bytes) -> Result<Option<Bytes>> {
        let mut log = self.lock();
        self.may_fail(&mut log, attempt, "after it has done its work")?;
        let pinned = self.setup.ids.result_of(&log, attempt);
        let deeds = log.world.deeds.len();
        log.attempts[attempt].end = Some((pinned.clone().unwrap_or(result), deeds));
        Ok(pinned)
    }
}
