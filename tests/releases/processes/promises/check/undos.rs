//! A cancelled flow undoes all of its steps, the last one first. Any other flow undoes none.

use super::{Cases, Command, Effect, End, Fault, Plan, Promise, Task};

/// The steps that were booked at a time, and not undone since.
fn standing(task: &Task<'_>, time: u64) -> Vec<u64> {
    let is_undone = |step, since| {
        task.effects.iter().any(|(at, it)| *it == Effect::Undone(step) && since < *at && *at < time)
    };
    let standing = task.effects.iter().filter_map(|(at, effect)| match *effect {
        Effect::Booked(step) if *at < time && !is_undone(step, *at) => Some(step),
        _ => None,
    });
    standing.collect()
}

pub(super) fn undos_have_a_cause_and_an_order(
    task: &Task<'_>,
    _: &mut Cases,
) -> Option<(Fault, String)> {
    task.effects.iter().find_map(|&(at, effect)| {
        let Effect::Undone(step) = effect else { return None };
        let (fault, problem) = if task.possible(Command::Cancel).all(|it| it.sent > at) {
            (Fault::Uncaused, "without a cancel")
        } else if task.ends().any(|(_, end)| matches!(end, End::Finished(_))) {
            (Fault::WrongUndo, "in a run that finished")
        } else if standing(task, at).iter().any(|other| *other > step) {
            (Fault::WrongUndo, "before a later step")
        } else {
            return None;
        };
        Some((fault, format!("step {step} was undone {problem}")))
    })
}

pub(super) fn cancelled_flow_has_nothing_booked(
    task: &Task<'_>,
    _: &mut Cases,
) -> Option<(Fault, String)> {
    let (seen, _) = task.ends().find(|(_, end)| **end == End::Cancelled)?;
    let left = [standing(task, seen.answered), standing(task, u64::MAX)].concat();
    let step = left.first()?;
    Some((Fault::WrongUndo, format!("step {step} was booked after the end that #{} saw", seen.id)))
}

/// The clients' last commands would hide a cancel that needs a resume.
pub(super) fn cancel_leads_to_undos(task: &Task<'_>, cases: &mut Cases) -> Option<(Fault, String)> {
    let settled = task.round.settled.filter(|_| task.plan == Plan::Books)?;
    let step = standing(task, settled).pop();
    let cancel = task.possible(Command::Cancel).filter(|it| it.is_due_by(settled)).find(|it| {
        cases.count(Promise::CancelLeadsToUndos, task.excuse_for(it)) && step.is_some()
    })?;
    Some((Fault::Stalled, format!("step {} was not undone after the cancel #{}", step?, cancel.id)))
}
