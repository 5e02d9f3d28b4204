//! Each accepted command takes effect, or is superseded.

use super::{
    Call, Cases, Command, Effect, End, Excuse, Fault, NEVER, Operation, Plan, Promise, Task,
};

pub(super) fn stop_is_obeyed(task: &Task<'_>, cases: &mut Cases) -> Option<(Fault, String)> {
    task.possible(Command::Pause).chain(task.possible(Command::Cancel)).find_map(|stop| {
        let lifted = lifts(task, &stop).map(|it| it.sent).min().unwrap_or(NEVER);
        // If the task was still queued, no owner had to learn of the command.
        let was_queued = matches!(*task.start.call,
            Call::Enqueue(_, delay_ms) if stop.answered < task.start.sent + delay_ms * 1_000_000);
        let step =
            task.steps().filter(|at| (was_queued || *at > stop.answered) && *at < lifted).max();
        let excuse = task.excuse_for(&stop).or_else(|| match step {
            _ if was_queued => None,
            _ if lifted <= task.round.grace_after(stop.answered) => Some(Excuse::Superseded),
            step => task.round.excuse_for_step(stop.answered, step?),
        });
        let is_checked = cases.count(Promise::StopIsObeyed, excuse);
        let late = (step.filter(|_| is_checked)? as f64 - stop.answered as f64) / 1e9;
        Some((Fault::IgnoredCommand, format!("a step began {late:.3} s after #{}", stop.id)))
    })
}

/// The commands that may come after a pause or a cancel, and undo it.
fn lifts<'a>(task: &Task<'a>, stop: &Operation<'_>) -> impl Iterator<Item = Operation<'a>> {
    // The current step may have failed first.
    let retries = task.possible(Command::Retry).filter(|_| task.plan == Plan::Fails);
    let is_pause = stop.command() == Some(Command::Pause);
    let lifts = task.possible(Command::Resume).chain(retries);
    lifts.filter(move |it| is_pause && it.answered > stop.sent)
}

pub(super) fn retry_is_obeyed(task: &Task<'_>, cases: &mut Cases) -> Option<(Fault, String)> {
    let failures = task.ends().filter(|(_, end)| matches!(end, End::Failed(_)));
    let failed = failures.map(|(seen, _)| seen.answered).min().unwrap_or(NEVER);
    let first = task.possible(Command::Retry).next()?.sent;
    let has_step_from = |time| task.steps().any(|at| at >= time);
    task.possible(Command::Retry).find_map(|retry| {
        let mut stops = task.possible(Command::Pause).chain(task.possible(Command::Cancel));
        let excuse = if retry.sent <= failed {
            Some(Excuse::NotFailedYet)
        } else if has_step_from(retry.sent) {
            None
        } else if has_step_from(first) {
            Some(Excuse::EarlierRetry)
        } else if stops.any(|stop| stop.answered > first) {
            Some(Excuse::Superseded)
        } else {
            let is_skipped = matches!(retry.call, Call::ByFilter(_))
                && task.possible(Command::Cancel).any(|cancel| cancel.sent < failed);
            is_skipped.then_some(Excuse::CancelledAsItFailed)
        };
        let is_checked = cases.count(Promise::RetryIsObeyed, task.excuse_for(&retry).or(excuse));
        (is_checked && !has_step_from(retry.sent))
            .then(|| (Fault::Stalled, format!("no step followed the retry #{}", retry.id)))
    })
}

/// A task that nothing has stopped reads its signals. That shows a lost resume, a lost wake-up, and
/// the effect of a refused pause.
pub(super) fn task_runs_unless_stopped(
    task: &Task<'_>,
    cases: &mut Cases,
) -> Option<(Fault, String)> {
    let settled = task.round.settled?;
    let is_lifted = |pause: &Operation<'_>| {
        task.promised(Command::Resume).any(|it| it.sent > pause.answered && it.answered < settled)
    };
    if matches!(task.plan, Plan::Finishes | Plan::Fails | Plan::Brief) {
        return None;
    }
    let may_be_stopped = task.possible(Command::Cancel).any(|it| it.sent < settled)
        || task.possible(Command::Pause).any(|it| it.sent < settled && !is_lifted(&it));
    let is_read =
        |value| task.effects.iter().any(|it| it.0 < settled && it.1 == Effect::Read(value));
    let unread = task.operations.iter().filter(|it| it.is_due_by(settled)).find(|it| {
        let Call::Signal(value) = *it.call else { return false };
        let stopped = (may_be_stopped && !is_read(value)).then_some(Excuse::MayBeStopped);
        cases.count(Promise::SignalIsRead, it.excuse().or(stopped)) && !is_read(value)
    })?;
    Some((Fault::Stalled, format!("the task should run, but has not read #{}", unread.id)))
}
