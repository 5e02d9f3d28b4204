//! Turns a run to its undos, and ends it after them (Rule 39).

use std::sync::atomic::Ordering;

use super::TaskLoop;
use super::holding::{Unclaimed, must_go};
use crate::error::{Error, one_line};
use crate::rules::claim::RunCommand;
use crate::rules::interface::{Event, Outcome, Stuck};
use crate::rules::undo::{self, UndoStage};
use crate::store::Status;
use crate::task::row_lease::RowLease;
use crate::task::undo::{UndoCause, UndoState};

/// Why a loop does not continue.
pub(super) enum Exit {
    End(Outcome),
    Stuck(Stuck),
    Stop,
}

impl TaskLoop {
    pub(super) async fn exit(self: Box<Self>, exit: Exit) -> Event {
        match exit {
            Exit::End(outcome) => self.ended(outcome).await,
            Exit::Stuck(why) => self.stuck(why).await,
            Exit::Stop => self.stopped(None).await,
        }
    }

    /// The stage of the kept state.
    pub(super) fn undo_stage(&self) -> Option<UndoStage> {
        self.chain.kept()?.0.undo_stage()
    }

    /// After the claim of a state with undos. The row's cancel would otherwise come with a later
    /// poll, when the next step has begun.
    pub(super) async fn check_cancel(&mut self, row_lease: &RowLease) -> Result<(), Unclaimed> {
        let is_pending = self.undo_stage() == Some(UndoStage::Pending);
        if !is_pending || self.past.is_cancelled {
            return Ok(());
        }
        let row = self.read_row(row_lease).await?;
        let Some(row) = row.filter(|it| it.is_undoing || it.status == Status::Cancelling) else {
            return Ok(());
        };
        let (name, run, version) = (row.name, row.run, row.version.max(1));
        self.channels
            .send(Event::RowCommand { name, run, command: RunCommand::Cancel, version })
            .await;
        // The node stops this loop, and starts one that undoes.
        must_go(&mut self.channels, &self.spec.name, self.chain.kept_len()).await;
        Err(Unclaimed::Stop)
    }

    /// Before the first step of this loop: a cancelled run makes no further step but its undos.
    pub(super) async fn resume_undo(&mut self) -> Result<(), Exit> {
        self.ask_for_undo_turn();
        let failure = self.past.failure.take().map(String::from);
        match (self.undo_stage(), self.past.is_cancelled) {
            (None, true) => Err(Exit::End(failure.map_or(Outcome::Cancelled, Outcome::Failed))),
            (Some(UndoStage::Pending), true) => {
                let cause = failure.map_or(UndoCause::Cancel, UndoCause::Failure);
                Box::pin(self.begin_undo(cause)).await
            }
            _ => {
                self.follow_undo();
                Ok(())
            }
        }
    }

    /// Once the kept state undoes its work, neither a pause nor the run's time limit applies.
    pub(super) fn follow_undo(&mut self) {
        if self.undo_stage().is_some_and(|stage| stage != UndoStage::Pending) {
            self.cx.shared().undoes.store(true, Ordering::Relaxed);
            self.timeouts.lift_run_limit();
        }
    }

    /// Completes the header of the kept state, from which other copies of the run learn the cause.
    pub(super) fn annotate_failure(&mut self) {
        if self.undo_stage().is_some_and(|stage| stage != UndoStage::Pending)
            && let Some(
                UndoState::Begun(UndoCause::Failure(error))
                | UndoState::Done(UndoCause::Failure(error)),
            ) = self.instance.as_ref().map(|it| it.undo_state())
        {
            self.chain.annotate_failure(error);
        }
    }

    async fn begin_undo(&mut self, cause: UndoCause) -> Result<(), Exit> {
        self.open().map_err(|why| Exit::Stuck(Stuck::UnreadableState(why)))?;
        if let Some(instance) = &mut self.instance {
            instance.begin_undo(cause);
        }
        self.chain.advance();
        self.commit(true)
            .await
            .map_err(|error| Exit::Stuck(Stuck::Unsavable(error.to_string())))?;
        self.forget_attempts();
        self.failures.at = self.chain.seq();
        self.cx.shared().account.lock().postponed = None;
        self.fall_back();
        self.follow_undo();
        Ok(())
    }

    /// Handles an error that is no failed attempt: the end of the undos, or the timeout of a run
    /// with undos. Returns whether the undos have begun.
    pub(super) async fn undoes_after(&mut self, error: &Error) -> Result<bool, Exit> {
        if self.undo_stage().is_none() {
            return Ok(false);
        }
        if let Some(UndoState::Done(cause)) = self.instance.as_ref().map(|it| it.undo_state())
            && error.is_fatal()
            && self.keep().is_ok()
        {
            let UndoCause::Failure(text) = cause else { return Err(Exit::End(Outcome::Cancelled)) };
            tracing::error!(target: "handover::task", error = one_line(&text), "the run has failed for good, and has undone its work");
            return Err(self.failure(text));
        }
        let Some(timeout) = self.timeouts.of_run(self.channels.now()) else {
            return Ok(false);
        };
        self.keep_trail();
        self.undo_attempt();
        self.begin_undo(UndoCause::Failure(timeout.to_string())).await.map(|()| true)
    }

    /// What becomes of a run that has no attempt left.
    pub(super) fn give_up(&mut self, text: String) -> Exit {
        match self.undo_stage() {
            Some(UndoStage::Begun) => {
                // A later state gives the undo all its attempts again after a resume.
                if self.open().is_ok() {
                    self.chain.advance();
                    self.keep().unwrap_or_else(|_| self.fall_back());
                }
                Exit::Stuck(Stuck::Unsavable(format!("{}{text}", undo::FAILED_PREFIX)))
            }
            // The stop may be a cancel, whose caller must not see a failure first.
            Some(UndoStage::Pending) if self.must_stop() => Exit::Stop,
            _ => self.failure(text),
        }
    }

    fn failure(&self, text: String) -> Exit {
        Exit::End(Outcome::Failed(match self.undo_stage() {
            Some(UndoStage::Pending) => undo::mark_pending(text),
            _ => undo::without_mark(&text).to_owned(),
        }))
    }

    /// Whether the store could wake the run for its undos. A run that undoes stays on its node.
    pub(super) fn may_sleep_in_store(&self) -> bool {
        self.undo_stage().is_none_or(|it| it == UndoStage::Pending)
    }
}
