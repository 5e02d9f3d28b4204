//! A task that ends its process costs three processes at most, and neither that nor a careless release costs a neighbour
//! anything but time.

use super::{Circumstances, Invariant, Verdict, by_task, seconds, unsaved};
use crate::observer::{Record, Span};
use crate::releases::Fields;

/// So many processes may die before the task that ended them is held back (Rule 28).
const PROCESSES: usize = 3;

/// Looks at every task, where some end their process or a careless release was deployed.
pub(super) fn judge(verdict: &mut Verdict, record: &Record, around: &Circumstances<'_>) {
    let is_killer =
        |task: &str| around.errands.get(task).is_some_and(|(_, e)| e.kills_in.is_some());
    let killers = around.errands.keys().filter(|task| is_killer(task));
    let told = around.told;
    let count = killers.clone().count();
    for killer in killers {
        let ended = || told.killed.iter().filter(|(_, task)| *task == killer).map(|(life, _)| life);
        // Each further poison task can crash the trial of another task, which costs one more process.
        let more = count - 1;
        let is_within =
            ended().count() <= PROCESSES + more && told.killed.len() <= PROCESSES * count + more;
        verdict.check(Invariant::V7Processes, is_within, || {
            let lives: Vec<String> = ended().map(ToString::to_string).collect();
            format!("{killer} ended {}, of {} processes", lives.join(", "), told.killed.len())
        });
    }
    let is_careless = around.timeline.processes.iter().any(|p| p.fields != Fields::First);
    // Behind a cut others go on from what they have.
    if count == 0 && !is_careless || !around.reach.is_whole() {
        return;
    }
    for task in around.errands.keys().filter(|task| !is_killer(task)) {
        // A second killer can end the process in which a neighbour is on trial: the neighbour has to go on by itself then.
        let held_back = if count > 1 { &told.resumed } else { &told.held_back };
        verdict.check(Invariant::V7Work, !held_back.contains(task), || {
            format!("{task} is held back, and ended no process")
        });
    }
    for spans in by_task(record.leases()).values() {
        judge_work(verdict, record, spans, around);
    }
}

/// Looks at every lease of a task that others came after: what was done under it is done again only if its process died
/// before it was saved.
fn judge_work(verdict: &mut Verdict, record: &Record, spans: &[Span], around: &Circumstances<'_>) {
    for span in spans {
        let died = around.ended(&span.life) == Some(span.stop);
        let saved =
            if died { span.stop.saturating_sub(unsaved(&span.task, around)) } else { span.stop };
        let done = record.steps(span).iter().rfind(|(at, _)| *at <= saved);
        let later = spans.iter().flat_map(|span| record.steps(span));
        let lowest = later.filter(|(at, _)| *at > span.stop).min_by_key(|(_, step)| *step);
        let Some((done, lowest)) = done.zip(lowest) else { continue };
        verdict.check(Invariant::V7Work, lowest.1 > done.1, || {
            let (task, life, at) = (&span.task, &span.life, seconds(lowest.0));
            format!("{life} had done step {} of {task}; step {} was done at {at}", done.1, lowest.1)
        });
    }
}
