//! The sentences about declared tasks.

use super::Why;
use crate::registry::TaskState;
use crate::task::Account;

/// A declared task never ends as failed, so the first screen shows it sooner than another task.
const URGENT_FAILURES: u32 = 3;

/// Adapts the sentence about a task whose attempts fail.
pub(super) fn failing(why: Why, account: &Account) -> Why {
    let is_urgent = why.needs_you || account.attempts >= URGENT_FAILURES;
    Why { command: None, ..why }
        .advise(
            "fix the cause; the task is declared, so it keeps its state and is retried for ever",
        )
        .urgent_if(is_urgent)
}

/// Proposes no command, because a cancel gives up the state.
pub(super) fn undeclared() -> Why {
    Why::calm("undeclared", "is parked: no live node declares it, and it keeps its state").advise(
        "it continues under a build that declares it or calls `run`; cancel it to delete its state",
    )
}

pub(super) fn ended(name: &str, state: TaskState) -> Why {
    let why = match state {
        TaskState::Finished => Why::calm("finished", "has finished")
            .advise("while the task is declared, a retry starts it from the beginning"),
        _ => Why::calm("cancelled", "was cancelled")
            .advise("while the task is declared, a retry continues it from its last state"),
    };
    why.with_command("retry", name)
}
