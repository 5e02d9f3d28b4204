//! Says for how long a stop waits for the running step.

use super::words::{ms, span};
use crate::rules::time::Time;
use crate::task::Account;
use crate::task::protection::Cutoff;

/// Completes a sentence such as "pauses at the end of".
pub(super) fn running_step(account: Option<&Account>, now: Time) -> String {
    let Some((account, began)) = account.and_then(|it| Some((it, it.began?))) else {
        return "its step".to_owned();
    };
    format!("its step, which has run for {}{}", span(ms(now.since(began))), cutoff(account, now))
}

/// A clause that follows the step's age, or nothing.
pub(super) fn cutoff(account: &Account, now: Time) -> String {
    let left = |until: Time| span(ms(until.since(now)).max(1));
    match account.cutoff {
        Some(Cutoff::Protected(until)) => {
            format!("; the step is protected for another {}", left(until))
        }
        Some(Cutoff::Ordered(at)) => {
            format!("; in {} the step is interrupted, and its work is lost", left(at))
        }
        None => String::new(),
    }
}
