//! The sentences for a task that waits for another task's answer, and for an actor's failing work.

use super::Why;
use super::words::{count, ms, span};
use crate::rules::ids::Name;
use crate::rules::time::Time;
use crate::task::Account;

/// An alarm or a delivery needs a person after so many failed attempts in a row.
const FAILING: u32 = 5;

/// `is_hung` says that the step takes far longer than usual.
pub(super) fn waits_for_answer(account: &Account, now: Time, is_hung: bool) -> Option<Why> {
    let asked = account.asked().filter(|_| account.attempts == 0 || is_hung)?;
    let (step, lasts) = (account.step_name(), span(ms(now.since(account.busy_since))));
    let text = format!("has been in step {step} for {lasts}, and waits for an answer from {asked}");
    let why = Why::calm(if is_hung { "step_hangs" } else { "waits_for_answer" }, text);
    let why = why.advise("check why that task has not answered");
    Some(why.with_command("why", asked.as_str()).urgent_if(is_hung))
}

/// `cycle` has the tasks that the first one waits for, in order, and ends with that first task.
pub(crate) fn call_cycle(cycle: &[Name]) -> Why {
    let names: Vec<&str> = cycle.iter().map(Name::as_str).collect();
    Why::urgent(
        "call_cycle",
        format!("is in a cycle of calls: it waits for {}", names.join(", which waits for ")),
        "the tasks answer nobody until one of these calls times out; let one of them send its \
         message without waiting for the answer",
    )
}

pub(super) fn failing_work(account: &Account) -> Option<Why> {
    let (work, failure) = account.failing_work.iter().max_by_key(|(_, it)| it.attempts)?;
    let times = count(failure.attempts, "time", "times");
    let why = Why::urgent(
        "work_failing",
        format!("{work} has failed {times} in a row: {}", failure.error),
        "fix the cause; the actor tries again automatically",
    );
    Some(why.urgent_if(failure.attempts >= FAILING))
}
