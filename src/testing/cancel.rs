//! Cancels a task of the bench as a cluster does: its loop stops, and a new loop runs its undos.

use std::time::Duration;

use super::harness::{Harness, HarnessTask};
use crate::registry::TaskState;
use crate::rules::family::{self, Bond};
use crate::rules::ids::{Name, RunId};
use crate::rules::interface::{CallError, Stop};
use crate::rules::undo::{self, UndoStage};
use crate::task::Past;

impl HarnessTask {
    fn undo_stage(&self) -> Option<UndoStage> {
        self.commits.last()?.checkpoint.0.undo_stage()
    }

    /// Whether a cancel has work to undo.
    fn owes_undos(&self) -> bool {
        match &self.end {
            Some((TaskState::Failed, Err(error))) => undo::is_pending(error),
            Some((TaskState::Finished | TaskState::Cancelled, _)) => false,
            _ => self.undo_stage().is_some(),
        }
    }
}

impl Harness {
    /// Cancels a task and its attached descendants. A step of a flow with undos may continue for `grace`.
    pub(super) fn cancel_within(
        &mut self,
        name: &Name,
        grace: Duration,
    ) -> Result<RunId, CallError> {
        let task = self.tasks.get_mut(name).ok_or(CallError::UnknownName)?;
        match task.end {
            Some((TaskState::Finished, _)) => return Err(CallError::Ended),
            Some((TaskState::Failed, _)) if !task.owes_undos() => return Err(CallError::Ended),
            _ => {}
        }
        let (run, stage) = (task.spec.run, task.undo_stage());
        if std::mem::replace(&mut task.is_cancelled, true) {
            return Ok(run);
        }
        match (&mut task.copy, stage) {
            (Some((_, runner)), Some(UndoStage::Pending)) => {
                runner.stop(name, Stop::AtStepEnd { grace });
            }
            // The flow is undoing its work already.
            (Some(_), Some(_)) => task.dropping = None,
            (None, Some(_)) => self.start_copy(name, Past::default()),
            (_, None) => self.end_cancelled(name),
        }
        let is_child = |it: &&Name| {
            family::parent_of(it)
                .is_some_and(|(of, bond)| of.name == *name && bond == Bond::Attached)
        };
        for child in Vec::from_iter(self.tasks.keys().filter(is_child).cloned()) {
            _ = self.cancel_within(&child, grace);
        }
        Ok(run)
    }

    pub(super) fn end_cancelled(&mut self, name: &Name) {
        self.end(name, TaskState::Cancelled, Err("the task was cancelled".to_owned()));
    }

    /// Whether a cancel of the trial's task reaches this task.
    pub(super) fn is_in_family(&self, name: &Name) -> bool {
        let root = &self.setup.root.name;
        let mut attached = family::ancestors(name).take_while(|(_, bond)| *bond == Bond::Attached);
        name == root || attached.any(|(of, _)| of.name == *root)
    }

    /// Cancels what is left of the trial's task after a failure, as an operator would.
    pub(super) fn give_up(&mut self) {
        let is_open = |(name, task): &(&Name, &HarnessTask)| {
            self.is_in_family(name) && (task.end.is_none() || task.owes_undos())
        };
        for name in Vec::from_iter(self.tasks.iter().filter(is_open).map(|it| it.0.clone())) {
            if !self.tasks[&name].is_cancelled {
                self.probe.lock().narrate(format!("an operator cancels {name}"));
                _ = self.cancel_within(&name, Duration::ZERO);
            }
        }
    }

    pub(super) fn has_finished(&self, name: &Name) -> bool {
        matches!(self.tasks[name].end, Some((TaskState::Finished, _)))
    }
}
