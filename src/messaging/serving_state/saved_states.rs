//! An actor's last saved state, which is read without its loop (Rule 50).

use std::collections::VecDeque;

use bytes::Bytes;

use super::attachment::Attachment;
use super::{ServingState, Status, events};
use crate::messaging::log::{EventPosition, Log};
use crate::rules::branch::Header;
use crate::rules::time::Time;

/// The most checkpoints that are kept for reads: the saved one, and the newest that are on their way.
const MAX_CHECKPOINTS: usize = 4;

#[derive(Clone)]
pub(crate) struct SavedState {
    step: u64,
    /// With its version. None before the first step.
    pub(crate) state: Option<(u32, Bytes)>,
    /// Of the last event that the state has.
    pub(crate) position: EventPosition,
}

impl SavedState {
    /// The state in a checkpoint that a store has.
    pub(crate) fn stored(mut header: Header, mut state: Bytes) -> Self {
        let contents = Attachment::take(&mut header, &mut state).contents().unwrap_or_default();
        let (step, mut log) = (header.position.seq, Log::default());
        log.absorb(events::of_run(contents.events, header.run.uuid), step, Time::ZERO);
        let state = (step > 0).then_some((header.state_version, state));
        Self { step, state, position: log.position(log.last()) }
    }
}

/// The oldest first. Empty unless the task is an actor.
#[derive(Default)]
pub(super) struct SavedStates(VecDeque<SavedState>);

impl SavedStates {
    /// Notes a checkpoint that may be acknowledged.
    pub(super) fn note(&mut self, header: &Header, state: &Bytes, log: &Log) {
        if !self.0.is_empty() {
            self.push(header.position.seq, Some((header.state_version, state.clone())), log);
        }
    }

    fn push(&mut self, step: u64, state: Option<(u32, Bytes)>, log: &Log) {
        self.0.retain(|it| it.step < step);
        if self.0.len() >= MAX_CHECKPOINTS {
            self.0.remove(1);
        }
        let (state, position) = (state.filter(|_| step > 0), log.position(log.last_of(step)));
        self.0.push_back(SavedState { step, state, position });
    }

    pub(super) fn drop_before(&mut self, saved: u64) {
        while self.0.len() > 1 && self.0.front().is_some_and(|it| it.step < saved) {
            self.0.pop_front();
        }
    }
}

impl ServingState {
    /// Keeps the saved states from now on, beginning with the loop's first state.
    pub(crate) fn keep_saved_states(&self, first: Option<(u32, Bytes)>) {
        let mut state = self.state.lock();
        let step = state.kept;
        let parts = self.parts(&mut state);
        parts.saved_states.push(step, first, &parts.log);
    }

    /// The length of the newest state that is saved, or on its way.
    pub(crate) fn saved_len(&self) -> usize {
        let state = self.state.lock();
        let newest = state.parts.as_ref().and_then(|parts| parts.saved_states.0.back());
        newest.and_then(|it| it.state.as_ref()).map_or(0, |(_, state)| state.len())
    }

    /// Waits until the last saved state is known, which it nearly always is. None if the loop is over. Cancel-safe.
    pub(crate) async fn saved_state(&self) -> Option<SavedState> {
        loop {
            let change = self.change();
            {
                let state = self.state.lock();
                if !matches!(state.status, Status::Running | Status::Stopping) {
                    return None;
                }
                let mut all = state.parts.iter().flat_map(|parts| &parts.saved_states.0);
                if let Some(saved) = all.find(|it| it.step == state.saved) {
                    return Some(saved.clone());
                }
            }
            change.await;
        }
    }
}
