//! The events of a flow's concurrent steps, which a sibling's checkpoint must not save (Rule 40).
//!
//! Such an event is *tentative* until a checkpoint has its step's result. Saved events end before the
//! first tentative one. If its step is repeated, the event is removed, and later events move up.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::sync::Arc;

use super::{SavedParts, ServingState, State};
use crate::messaging::log::Entry;

/// Identifies one attempt of a concurrent step.
pub(crate) type AttemptId = NonZeroU64;

#[derive(Default)]
pub(super) struct Tentative {
    /// By number. Bounded by the log.
    marks: VecDeque<Mark>,
    /// The first event that has moved up, and the first step whose checkpoint has its new position.
    moved: Option<(u64, u64)>,
}

#[derive(Clone, Copy)]
struct Mark {
    number: u64,
    attempt: AttemptId,
    /// The first step whose state has the result that the event belongs to.
    kept_by: Option<u64>,
}

impl Mark {
    fn is_open_at(&self, step: u64) -> bool {
        self.kept_by.is_none_or(|kept_by| kept_by > step)
    }
}

/// The events of one attempt. Dropping it removes those that are not [kept](ServingState::keep_events).
pub(crate) struct AttemptEvents {
    serving_state: Arc<ServingState>,
    pub(crate) id: AttemptId,
}

impl Drop for AttemptEvents {
    fn drop(&mut self) {
        let is_lost = |mark: &Mark| mark.attempt == self.id && mark.kept_by.is_none();
        if self
            .serving_state
            .state
            .lock()
            .parts
            .iter()
            .flat_map(|it| &it.tentative.marks)
            .any(is_lost)
        {
            self.serving_state.edit(|state, _| state.remove_events(is_lost));
        }
    }
}

impl ServingState {
    pub(crate) fn begin_attempt(self: &Arc<Self>) -> AttemptEvents {
        let id = AttemptId::MIN.saturating_add(self.state.lock().next_id().into());
        AttemptEvents { serving_state: Arc::clone(self), id }
    }

    /// The state of the present step has a result, or a partial one, for the attempt's events so far.
    pub(crate) fn keep_events(&self, attempt: AttemptId) {
        let mut state = self.state.lock();
        let step = state.step + 1;
        let marks = state.parts.iter_mut().flat_map(|it| &mut it.tentative.marks);
        marks.filter(|it| it.attempt == attempt).for_each(|it| _ = it.kept_by.get_or_insert(step));
    }
}

impl Tentative {
    /// Continues from the [`Tentative::numbers`] in a checkpoint.
    pub(super) fn restore(mut numbers: Vec<u64>) -> Self {
        numbers.sort_unstable();
        numbers.dedup();
        let mark = |number| Mark { number, attempt: AttemptId::MAX, kept_by: None };
        Self { marks: numbers.into_iter().map(mark).collect(), moved: None }
    }

    /// Marks the newest event. The log has the events after `first`.
    pub(super) fn mark(&mut self, number: u64, attempt: AttemptId, first: u64) {
        self.marks.drain(..self.marks.partition_point(|it| it.number <= first));
        self.marks.push_back(Mark { number, attempt, kept_by: None });
    }

    /// The events that the checkpoint of `step` does not save.
    pub(super) fn numbers(&self, step: u64) -> impl Iterator<Item = u64> {
        self.marks.iter().filter(move |it| it.is_open_at(step)).map(|it| it.number)
    }

    pub(super) fn forget_saved(&mut self, step: u64) {
        self.marks.retain(|it| it.is_open_at(step));
        self.moved.take_if(|(_, since)| *since <= step);
    }
}

impl SavedParts {
    /// The last event that the checkpoint of `step` saves.
    pub(super) fn last_saved_by(&self, step: u64) -> u64 {
        let moved = self.tentative.moved.filter(|(_, since)| *since > step).map(|it| it.0);
        let unsaved = self.tentative.numbers(step).take(1).chain(moved);
        unsaved.fold(self.log.last_of(step), |last, number| last.min(number.saturating_sub(1)))
    }
}

impl State {
    /// Removes the events of the attempts that the kept state would repeat.
    pub(super) fn remove_tentative_events(&mut self) {
        let kept = self.kept;
        self.remove_events(|mark| mark.is_open_at(kept));
        let moved = self.parts.iter_mut().flat_map(|it| &mut it.tentative.moved);
        moved.for_each(|(_, since)| *since = (*since).min(kept + 1));
    }

    fn remove_events(&mut self, is_lost: impl Fn(&Mark) -> bool) {
        let Some(parts) = self.parts.as_deref_mut() else { return };
        let in_log = parts.log.first() + 1..=parts.log.last();
        parts.tentative.marks.retain(|it| in_log.contains(&it.number));
        let Some(first) = parts.tentative.marks.iter().position(&is_lost) else { return };
        let from = parts.tentative.marks[first].number;
        let mut marks = parts.tentative.marks.split_off(first).into_iter().peekable();
        let later: Vec<_> = (from..).map_while(|number| parts.log.get(number).cloned()).collect();
        parts.log.truncate(from - 1);
        parts.era = None;
        for (number, entry) in (from..).zip(later) {
            let mark = marks.next_if(|it| it.number == number);
            if !mark.as_ref().is_some_and(&is_lost) {
                let era = parts.era(self.seed);
                parts.log.push(Entry { era, ..entry });
                let Tentative { marks, moved } = &mut parts.tentative;
                marks.extend(mark.map(|it| Mark { number: parts.log.last(), ..it }));
                *moved = Some((moved.map_or(from, |it| it.0.min(from)), self.step + 1));
            }
        }
    }
}
