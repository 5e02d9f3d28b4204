//! Exactly one run reads each signal that `or_follow_up` has accepted. Such a name has many runs,
//! so it is no [`Task`](super::Task).

use std::collections::{BTreeMap, BTreeSet};

use super::{Call, Cases, Effect, Entry, Fault, Promise, Round, Violation, What, operations};

pub(super) fn check(history: &[Entry], round: &Round, cases: &mut Cases) -> Vec<Violation> {
    // A step that repeats mails a signal from the same run and place again.
    let mut mails = BTreeMap::<_, BTreeSet<_>>::new();
    for Entry { what, .. } in history {
        if let What::Effect { task, effect: Effect::Mailed { value, run, place }, .. } = what {
            mails.entry((task.as_str(), *value)).or_default().insert((run, place));
        }
    }
    let (mut violations, mut possible) = (Vec::new(), BTreeSet::new());
    let mut report = |(task, value): (&str, u64), fault, problem: &str| {
        let text = format!("the signal {value} was {problem}");
        violations.push(Violation { task: task.to_owned(), fault, text });
    };
    for (request, send) in operations(history) {
        let Call::FollowUp(value) = *send.call else { continue };
        let signal = (request.target.as_str(), value);
        possible.extend((!send.is_refused()).then_some(signal));
        let is_due = !send.is_refused() && round.settled.is_some();
        if is_due
            && cases.count(Promise::FollowUpIsRead, send.excuse())
            && !mails.contains_key(&signal)
        {
            report(signal, Fault::Stalled, &format!("accepted in #{}, and not read", send.id));
        }
    }
    for (signal, reads) in mails {
        if !possible.contains(&signal) {
            report(signal, Fault::Uncaused, "read, but refused or never sent");
        } else if reads.len() > 1 {
            report(signal, Fault::RepeatedSignal, "read twice");
        }
    }
    violations
}
