//! The sentences for a task that waits for another task's answer, and for an actor's failing work and dead letters.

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

/// The reasons for which an actor takes `retry` and `drop-dead-letters`.
pub(crate) const DEAD_LETTER_REASONS: [&str; 2] = ["dead_letters", "alarm_failed"];
/// The reason for which an actor takes `dismiss`.
pub(crate) const WORK_FAILING: &str = "work_failing";
/// The alarm's entry in `Account::failing_work`.
pub(crate) const ALARM: &str = "its alarm";

const KEEPS: &str = "keeps ";
const ALARM_FAILED: &str = "has a failed alarm: ";

/// Describes an actor's dead letters by their number and the first one, and the error of its alarm.
/// A store keeps this text while the actor sleeps.
pub(crate) fn dead_letters_note(
    letters: Option<(usize, &str, &str)>,
    alarm: Option<&str>,
) -> Option<String> {
    let alarm = alarm.map(|error| format!("{ALARM_FAILED}{error}"));
    let letters = letters.map(|(letters, to, error)| {
        format!(
            "{KEEPS}{}; the first is for {to}: {error}",
            count(letters, "dead letter", "dead letters")
        )
    });
    letters.into_iter().chain(alarm).reduce(|letters, alarm| format!("{letters}; {alarm}"))
}

/// None unless the note is a [`dead_letters_note`].
pub(crate) fn dead_letters(name: &Name, note: &str) -> Option<Why> {
    let [letters, alarm] = DEAD_LETTER_REASONS;
    let (reason, advice) = match note {
        _ if note.starts_with(KEEPS) => (
            letters,
            "fix the cause, then retry the actor to deliver them again, or give them up with \
             `handover drop-dead-letters`",
        ),
        _ if note.starts_with(ALARM_FAILED) => (
            alarm,
            "the actor still answers; fix the cause, then retry the actor to ring the alarm again, or \
             give the alarm up with `handover drop-dead-letters`",
        ),
        _ => return None,
    };
    Some(Why::urgent(reason, note, advice).with_command("retry", name.as_str()))
}

/// The sentence for an actor whose alarm or deliveries fail, or have been given up.
pub(super) fn actor_trouble(name: &Name, account: &Account) -> Option<Why> {
    let dead = account.dead_letters.as_deref().and_then(|note| dead_letters(name, note));
    let Some((work, failure)) = account.failing_work.iter().max_by_key(|(_, it)| it.attempts)
    else {
        return dead;
    };
    let is_urgent = failure.attempts >= FAILING;
    if dead.is_some() && !is_urgent {
        return dead;
    }
    let times = count(failure.attempts, "time", "times");
    let mut text = format!("is failing: {work} has failed {times} in a row: {}", failure.error);
    text.extend(dead.map(|dead| format!("; {}", dead.text)));
    let advice = "fix the cause; the actor tries again automatically";
    let why = match work.as_str() {
        ALARM => Why::urgent(WORK_FAILING, text, advice),
        _ => {
            let advice = format!(
                "{advice}, and later messages to that receiver wait; or set this one aside as a dead letter"
            );
            Why::urgent(WORK_FAILING, text, advice).with_command("dismiss", name.as_str())
        }
    };
    Some(why.urgent_if(is_urgent))
}
