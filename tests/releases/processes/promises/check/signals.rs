//! Each accepted signal enters its task's state once, and no refused signal does.

use super::super::protocol::FINISH;
use super::{Call, Cases, Effect, End, Excuse, Fault, Operation, Promise, Task};

fn signals<'a>(task: &Task<'a>) -> impl Iterator<Item = (Operation<'a>, u64)> {
    task.operations.iter().filter_map(|it| match *it.call {
        Call::Signal(value) if value != FINISH => Some((*it, value)),
        _ => None,
    })
}

fn output<'a>(task: &Task<'a>) -> Option<&'a [u64]> {
    task.ends().find_map(|(_, end)| if let End::Finished(it) = end { Some(&**it) } else { None })
}

/// The last step can repeat, and the output may come from its first attempt.
fn last_look(task: &Task<'_>) -> u64 {
    let looks = task.effects.iter().filter(|(_, effect)| *effect == Effect::LastLook);
    looks.map(|(at, _)| *at).min().unwrap_or(u64::MAX)
}

pub(super) fn only_sent_signals_are_read(
    task: &Task<'_>,
    _: &mut Cases,
) -> Option<(Fault, String)> {
    let mut read = task.effects.iter().filter_map(|(_, effect)| match effect {
        Effect::Read(value) => Some(*value),
        _ => None,
    });
    let value =
        read.find(|read| !signals(task).any(|(it, sent)| sent == *read && !it.is_refused()))?;
    Some((Fault::Uncaused, format!("the signal {value} was read, but refused or never sent")))
}

pub(super) fn accepted_signals_are_in_the_output(
    task: &Task<'_>,
    cases: &mut Cases,
) -> Option<(Fault, String)> {
    let output = output(task)?;
    if let Some(at) = (0..output.len()).find(|at| output[..*at].contains(&output[*at])) {
        return Some((
            Fault::RepeatedSignal,
            format!("the state has the signal {} twice", output[at]),
        ));
    }
    let (lost, _) = signals(task).filter(|(it, _)| !it.is_refused()).find(|(it, value)| {
        let is_missing = !output.contains(value);
        let late = (is_missing && it.answered >= last_look(task)).then_some(Excuse::AfterLastLook);
        cases.count(Promise::SignalIsInOutput, it.excuse().or(late)) && is_missing
    })?;
    Some((Fault::LostSignal, format!("the task finished without the signal #{}", lost.id)))
}
