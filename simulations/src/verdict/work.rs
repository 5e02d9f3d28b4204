//! Measures what became of the tasks' work. These figures are no invariant: some faults may lose work.

use std::collections::BTreeSet;

use super::{Circumstances, Gap, Overlap, by_task, gaps, unsaved};
use crate::fabric::nanos;
use crate::observer::{Record, Span};

/// The fate of the tasks of `[tasks]`. The observer does not see the jobs of a workload.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Work {
    pub(crate) tasks: u64,
    /// Tasks that returned the right result.
    pub(crate) finished: u64,
    /// Tasks that ran on two nodes at once.
    pub(crate) duplicated: u64,
    /// Tasks whose last step was completed more than once.
    pub(crate) finished_twice: u64,
    /// Tasks that resumed from further back than the time between checkpoints explains.
    pub(crate) set_back: u64,
    /// The most steps that one of those tasks then had to redo.
    pub(crate) longest_setback: u64,
}

impl Work {
    pub(super) fn measure(
        record: &Record,
        overlaps: &[Overlap],
        around: &Circumstances<'_>,
    ) -> Self {
        let duplicated: BTreeSet<&String> = overlaps.iter().map(|it| &it.task).collect();
        let finished = around.errands.iter().filter(|(task, (_, errand))| {
            around.told.outputs.get(*task) == Some(&Ok(errand.steps))
        });
        let setbacks: Vec<u64> = by_task(record.spans())
            .iter()
            .filter_map(|(task, spans)| setback(task, record, spans, around))
            .collect();
        Self {
            tasks: around.errands.len() as u64,
            finished: finished.count() as u64,
            duplicated: duplicated.len() as u64,
            finished_twice: record.done.values().filter(|ends| ends.len() > 1).count() as u64,
            set_back: setbacks.len() as u64,
            longest_setback: setbacks.into_iter().max().unwrap_or_default(),
        }
    }

    /// Combines the figures of two runs.
    pub(crate) fn merge(self, other: Self) -> Self {
        Self {
            tasks: self.tasks + other.tasks,
            finished: self.finished + other.finished,
            duplicated: self.duplicated + other.duplicated,
            finished_twice: self.finished_twice + other.finished_twice,
            set_back: self.set_back + other.set_back,
            longest_setback: self.longest_setback.max(other.longest_setback),
        }
    }
}

/// The most steps that a task redid after a pause, if that exceeds its unsaved work.
///
/// The event `StateLost` cannot tell this: a partition also raises it, for a state that returns.
fn setback(task: &str, record: &Record, spans: &[Span], around: &Circumstances<'_>) -> Option<u64> {
    let (_, errand) = around.errands.get(task)?;
    let steps = gaps(record, spans).iter().filter_map(|gap| redone(gap, record, spans)).max()?;
    // An isolated node reaches no replica in the time until it stops its tasks.
    let isolated = if around.reach.is_whole() { 0 } else { nanos(around.fenced_within) };
    (steps * errand.step_ms * 1_000_000 > unsaved(task, around) + isolated).then_some(steps)
}

/// How many steps from before a pause the next copy completed again.
fn redone(gap: &Gap, record: &Record, spans: &[Span]) -> Option<u64> {
    let steps = spans.iter().flat_map(|span| record.steps(span));
    let furthest = steps.filter(|(at, _)| *at <= gap.start).map(|(_, step)| step).max()?;
    let next = record.steps(spans.iter().find(|span| span.start == gap.stop)?);
    Some(next.iter().filter(|(at, step)| *at > gap.start && step <= furthest).count() as u64)
}
