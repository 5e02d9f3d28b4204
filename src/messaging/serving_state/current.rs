//! The call that a task is working on: its last message, until that has an answer.
//!
//! A step that fails meanwhile fails only that call. And a commit waits briefly for the answer,
//! because a repeated call needs it in the same checkpoint as the call's change.

use std::time::Duration;

use super::answers::Release;
use super::{ServingState, State};
use crate::rules::time::Time;

/// The longest delay of a commit for a missing answer.
const ANSWER_GRACE: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
pub(super) struct Current {
    pub(super) id: u32,
    /// Its id among the keys, if it has a key.
    pub(super) keyed: Option<u64>,
    /// The step that has received it.
    pub(super) step: u64,
    /// It came from `receive`, so the step has no other work that could fail.
    pub(super) was_awaited: bool,
    pub(super) stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Open,
    /// The task keeps the request while it looks for further messages, as for a long poll.
    Parked,
    Dropped,
    /// Its answer belongs to the present step.
    AnsweredWhenSaved,
}

impl ServingState {
    /// Whether a failure of the present step is the failure of a call.
    pub(crate) fn blames_call(&self) -> bool {
        self.state.lock().blames_call()
    }

    /// Notes that the task looks for its next message.
    pub(in crate::messaging) fn park_current(&self) {
        let mut state = self.state.lock();
        if let Some(current) = state.current.as_mut().filter(|it| it.stage == Stage::Open) {
            current.stage = Stage::Parked;
            self.changed.notify_waiters();
        }
    }

    /// Delays a commit that is `due` while the kept state has a call without its answer.
    pub(crate) fn commit_time_awaiting_answer(&self, due: Time) -> Time {
        let mut state = self.state.lock();
        if !state.lacks_answer() {
            return due;
        }
        let now = self.clock.boot();
        let delayed_since = &mut self.parts(&mut state).delayed_since;
        (if due > now { due } else { *delayed_since.get_or_insert(now) }) + ANSWER_GRACE
    }

    /// Whether a delayed commit can be made now, before the next call would delay it again.
    pub(in crate::messaging) fn has_delayed_commit(&self) -> bool {
        let state = self.state.lock();
        state.parts.as_ref().is_some_and(|it| it.delayed_since.is_some()) && !state.lacks_answer()
    }
}

impl State {
    pub(super) fn blames_call(&self) -> bool {
        self.current.is_some_and(|it| it.was_awaited && it.stage != Stage::AnsweredWhenSaved)
    }

    /// Whether an earlier step has received the current call, and its answer is still to come.
    pub(super) fn lacks_answer(&self) -> bool {
        self.current.is_some_and(|it| {
            let is_coming = matches!(it.stage, Stage::Open | Stage::AnsweredWhenSaved);
            is_coming && it.keyed.is_some() && it.step <= self.step
        })
    }

    pub(super) fn settle_current(&mut self, id: u32, answer: Option<Release>) {
        let Some(current) = self.current.take_if(|it| it.id == id) else { return };
        self.current = match answer {
            None => Some(Current { stage: Stage::Dropped, ..current }),
            Some(Release::WhenSaved) => {
                Some(Current { stage: Stage::AnsweredWhenSaved, ..current })
            }
            Some(Release::AtOnce) => None,
        };
    }
}
