//! Each accepted start leads to one run, which ends for a reason and stays ended.

use super::{Call, Cases, Command, End, Excuse, Fault, Plan, Promise, Task};

pub(super) fn only_a_started_task_runs(task: &Task<'_>, _: &mut Cases) -> Option<(Fault, String)> {
    (task.start.is_refused() && !task.effects.is_empty())
        .then(|| (Fault::Uncaused, "the task ran although its start was refused".to_owned()))
}

pub(super) fn end_has_a_cause_and_is_final(
    task: &Task<'_>,
    cases: &mut Cases,
) -> Option<(Fault, String)> {
    let retried = task.possible(Command::Retry).map(|it| it.sent).min().unwrap_or(u64::MAX);
    task.ends().find_map(|(seen, end)| {
        let (has_cause, is_final_until) = match end {
            End::Finished(_) => (task.steps().next().is_some(), u64::MAX),
            End::Failed(error) => (task.plan == Plan::Fails && error.contains("planned"), retried),
            End::Cancelled => {
                (task.possible(Command::Cancel).any(|it| it.sent < seen.answered), u64::MAX)
            }
        };
        let step = task.steps().filter(|at| seen.answered < *at && *at < is_final_until).max();
        // A store can end a cancelled run before its owner has learnt of that.
        let excuse = match (end, step) {
            (End::Cancelled, Some(step)) => task.round.excuse_for_step(seen.answered, step),
            _ => (is_final_until <= seen.answered).then_some(Excuse::EarlierRetry),
        };
        let is_checked = cases.count(Promise::EndIsFinal, excuse);
        let is_revised = task.ends().any(|(later, other)| {
            other != end && later.sent > seen.answered && later.answered < is_final_until
        });
        let problem = if !has_cause {
            "nothing explains"
        } else if is_checked && step.is_some() {
            "a step followed"
        } else if is_revised {
            "another end followed"
        } else {
            return None;
        };
        Some((Fault::Uncaused, format!("{problem} the end that #{} saw", seen.id)))
    })
}

/// Once the round has settled, the clients resume each task, tell it to finish, and wait for it.
pub(super) fn started_task_ends(task: &Task<'_>, cases: &mut Cases) -> Option<(Fault, String)> {
    let settled = task.round.settled?;
    let is_awaited =
        task.operations.iter().any(|it| matches!(it.call, Call::Output(_)) && it.sent > settled);
    let has_ended = task.ends().any(|(seen, _)| seen.sent > settled);
    let is_due = is_awaited && !task.start.is_refused();
    (is_due && cases.count(Promise::StartLeadsToEnd, task.start.excuse()) && !has_ended)
        .then(|| (Fault::Stalled, "the task was started, and has no end".to_owned()))
}
