//! Each accepted signal enters its task's state once, and no refused signal does.

use super::super::protocol::FINISH;
use super::{Call, Effect, End, Fault, Operation, Task};

fn signals<'a>(task: &Task<'a>) -> impl Iterator<Item = (Operation<'a>, u64)> {
    task.operations.iter().filter_map(|it| match *it.call {
        Call::Signal(value) if value != FINISH => Some((*it, value)),
        _ => None,
    })
}

fn output<'a>(task: &Task<'a>) -> Option<&'a [u64]> {
    task.ends().find_map(|(_, end)| if let End::Finished(it) = end { Some(&**it) } else { None })
}

/// The accepted signals that a finished task lacks.
fn unread<'a>(task: &Task<'a>) -> impl Iterator<Item = Operation<'a>> {
    let is_missing = move |value| output(task).is_some_and(|output| !output.contains(&value));
    signals(task).filter(move |(it, value)| it.is_accepted() && is_missing(*value)).map(|it| it.0)
}

/// The last step can repeat, and the output may come from its first attempt.
fn last_look(task: &Task<'_>) -> u64 {
    let looks = task.effects.iter().filter(|(_, effect)| *effect == Effect::LastLook);
    looks.map(|(at, _)| *at).min().unwrap_or(u64::MAX)
}

pub(super) fn only_sent_signals_are_read(task: &Task<'_>) -> Option<(Fault, String)> {
    let mut read = task.effects.iter().filter_map(|(_, effect)| match effect {
        Effect::Read(value) => Some(*value),
        _ => None,
    });
    let value =
        read.find(|read| !signals(task).any(|(it, sent)| sent == *read && !it.is_refused()))?;
    Some((Fault::Uncaused, format!("the signal {value} was read, but refused or never sent")))
}

pub(super) fn accepted_signals_are_in_the_output(task: &Task<'_>) -> Option<(Fault, String)> {
    let output = output(task)?;
    if let Some(at) = (0..output.len()).find(|at| output[..*at].contains(&output[*at])) {
        return Some((
            Fault::RepeatedSignal,
            format!("the state has the signal {} twice", output[at]),
        ));
    }
    let lost = unread(task).find(|it| it.answered < last_look(task))?;
    Some((Fault::LostSignal, format!("the task finished without the signal #{}", lost.id)))
}

/// Only the run's end tells the sender of such a signal that it may be unread.
pub(super) fn too_late(task: &Task<'_>) -> usize {
    unread(task).filter(|it| it.answered >= last_look(task)).count()
}
