//! How long a run was paused. That time does not count against `Task::run_timeout`.
//!
//! The time is recorded with the pause, because a task that sleeps in a store never notices its pause.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::claim::RunCommand;
use crate::controls::Target;

/// The pauses of a single run, as opposed to those of its kind or key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunPauses {
    #[serde(rename = "e")]
    pub ended_total_ms: u64,
    /// When the present pause began, in Unix milliseconds.
    #[serde(rename = "s", skip_serializing_if = "Option::is_none")]
    since_ms: Option<u64>,
}

impl RunPauses {
    #[must_use]
    pub fn after_command(self, command: RunCommand, unix_ms: u64) -> Self {
        let last = self.since_ms.map_or(0, |since| unix_ms.saturating_sub(since));
        let since_ms = (command == RunCommand::Pause).then_some(unix_ms);
        Self { ended_total_ms: self.ended_total_ms.saturating_add(last), since_ms }
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The first and the last moment of a pause, in Unix milliseconds.
pub(crate) type Span = (u64, u64);

/// The most recent pauses of kinds and keys that have ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct EndedPauses(Arc<VecDeque<(Target, Span)>>);

impl EndedPauses {
    const MAX: usize = 1000;

    pub(crate) fn push(&mut self, target: Target, span: Span) {
        let all = Arc::make_mut(&mut self.0);
        all.push_back((target, span));
        all.drain(..all.len().saturating_sub(Self::MAX));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(Target, Span)> {
        self.0.iter()
    }
}

/// Always equal, so that ended pauses do not affect the comparison of two `Controls`.
impl PartialEq for EndedPauses {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for EndedPauses {}

/// The milliseconds between `from` and `until` that at least one of the spans covers.
pub(crate) fn covered_ms(mut spans: Vec<Span>, (mut from, until): Span) -> u64 {
    spans.sort_unstable();
    let mut total = 0;
    for (first, last) in spans {
        let last = last.min(until);
        total += last.saturating_sub(first.max(from));
        from = from.max(last);
    }
    total
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_covered_millisecond_counts_once(
            spans in prop::collection::vec((0..40u64, 0..40u64), 0..6),
            window in (0..40u64, 0..40u64),
        ) {
            let is_covered = |ms: &u64| spans.iter().any(|(first, last)| (first..last).contains(&ms));
            let expected = (window.0..window.1).filter(is_covered).count() as u64;
            prop_assert_eq!(covered_ms(spans.clone(), window), expected);
        }
    }

    #[test]
    fn repeated_commands_count_each_pause_once() {
        let commands = [
            (RunCommand::Pause, 10),
            (RunCommand::Pause, 15),
            (RunCommand::Run, 30),
            (RunCommand::Run, 50),
        ];
        let after = |it: RunPauses, (command, at)| it.after_command(command, at);
        assert_eq!(commands.into_iter().fold(RunPauses::default(), after).ended_total_ms, 20);
    }
}
