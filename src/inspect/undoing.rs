//! The sentences for a run that undoes its work, or has failed before doing so.

use super::Why;
use crate::registry::Entry;
use crate::rules::ids::Name;
use crate::rules::undo::{FAILED_PREFIX, is_pending};

const GIVE_UP: &str =
    "to end the run without its remaining undos, use `handover cancel --without-undo`";

/// Turns the sentence of a run that is cancelling into one about its undos.
pub(crate) fn undoing(name: &Name, why: Why) -> Why {
    match why.reason.as_str() {
        "cancelling" => Why::calm("cancelling", "is cancelling, and is about to undo its work"),
        "failing" | "step_timed_out" => {
            let reason = if why.needs_you { "undo_failed" } else { "cancelling" };
            Why::calm(reason, format!("is cancelling, and an undo {}", why.text))
                .advise(format!("fix the cause, and the undo continues automatically; {GIVE_UP}"))
                .with_command("show", name.as_str())
                .urgent_if(why.needs_you)
        }
        "step_hangs" => Why::urgent(
            "step_hangs",
            format!("is cancelling: it undoes its work, and {}", why.text),
            format!(
                "check what the undo waits for, and set `Flow::timeout`; to abort and repeat the \
                 undo, resume the task; {GIVE_UP}"
            ),
        )
        .with_command("resume", name.as_str()),
        _ => Why {
            reason: if why.needs_you { why.reason } else { "cancelling".to_owned() },
            text: format!("is cancelling: it undoes its work, and {}", why.text),
            ..why
        },
    }
}

/// The sentence for a run that is parked, because an undo has given up.
pub(crate) fn failed_undo(entry: &Entry) -> Why {
    let error = entry.note.strip_prefix(FAILED_PREFIX).unwrap_or(&entry.note);
    Why::urgent(
        "undo_failed",
        format!("is cancelling, and an undo has given up: {error}"),
        format!("fix the cause, then resume the task to try the undo again; {GIVE_UP}"),
    )
    .with_command("resume", entry.name.as_str())
}

/// The advice for a run that has failed with this error, if its work is not undone.
pub(super) fn advice_after_failure(error: &str) -> Option<&'static str> {
    is_pending(error).then_some(
        "fix the cause, then retry the task from its last state, or undo its steps with `handover cancel`",
    )
}
