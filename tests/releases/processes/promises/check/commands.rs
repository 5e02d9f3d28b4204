//! Each accepted command takes effect, or is superseded.

use super::{Call, Command, Effect, End, Fault, Operation, Plan, Task};

pub(super) fn stop_is_obeyed(task: &Task<'_>) -> Option<(Fault, String)> {
    task.promised(Command::Pause).chain(task.promised(Command::Cancel)).find_map(|stop| {
        let lifted = lifts(task, &stop).map(|it| it.sent).min();
        let from = match *task.start.call {
            // The task was still queued, so no owner had to learn of the command.
            Call::Enqueue(_, delay_ms)
                if stop.answered < task.start.sent + delay_ms * 1_000_000 =>
            {
                0
            }
            _ => task.round.grace_after(stop.answered),
        };
        let step =
            task.steps().find(|at| *at > from && lifted.is_none_or(|lifted| *at < lifted))?;
        let late = (step as f64 - stop.answered as f64) / 1e9;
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

pub(super) fn retry_is_obeyed(task: &Task<'_>) -> Option<(Fault, String)> {
    // A retry of a run that has not failed yet changes nothing.
    let (failure, _) = task.ends().find(|(_, end)| matches!(end, End::Failed(_)))?;
    let retry = task.promised(Command::Retry).find(|it| it.sent > failure.answered)?;
    let first = task.possible(Command::Retry).next()?.sent;
    // A retry by filter skips a run that was cancelled in the step that failed.
    let is_excused = task.possible(Command::Pause).any(|pause| pause.answered > first)
        || task.possible(Command::Cancel).next().is_some();
    (!is_excused && task.steps().all(|at| at < first))
        .then(|| (Fault::Stalled, format!("no step followed the retry #{}", retry.id)))
}

/// A task that nothing has stopped reads its signals. That shows a lost resume, a lost wake-up, and
/// the effect of a refused pause.
pub(super) fn task_runs_unless_stopped(task: &Task<'_>) -> Option<(Fault, String)> {
    let settled = task.round.settled?;
    let is_lifted = |pause: &Operation<'_>| {
        task.promised(Command::Resume).any(|it| it.sent > pause.answered && it.answered < settled)
    };
    if matches!(task.plan, Plan::Finishes | Plan::Fails)
        || task.possible(Command::Cancel).any(|it| it.sent < settled)
        || task.possible(Command::Pause).any(|it| it.sent < settled && !is_lifted(&it))
    {
        return None;
    }
    let is_read =
        |value| task.effects.iter().any(|it| it.0 < settled && it.1 == Effect::Read(value));
    let unread = task.operations.iter().find(|it| {
        it.is_accepted()
            && it.answered < settled
            && matches!(*it.call, Call::Signal(value) if !is_read(value))
    })?;
    Some((Fault::Stalled, format!("the task should run, but has not read #{}", unread.id)))
}
