//! The sentences for tasks whose checkpoints no peer acknowledges.

use super::words::{count, list, ms, span};
use super::{Obstacle, Verdict, Why};
use crate::rules::machine::Unacknowledged;
use crate::rules::time::Time;

const REASON: &str = "unreplicated";
const ADVICE: &str = "keep the node running, and check its connections to the other nodes, and the \
                      disks of those nodes";

/// Adds the missing acknowledgements to a task's sentence, unless the task has another urgent problem.
pub(crate) fn of_task(why: Why, task: &Unacknowledged, now: Time) -> Why {
    if why.needs_you && why.reason != REASON {
        return why;
    }
    let asked = match task.replicas.as_slice() {
        [] => String::new(),
        replicas => format!(" (sent to {})", list(replicas)),
    };
    let text = format!(
        "{}; no other node has acknowledged its checkpoints for {}{asked}, so only its own node \
         has its newest state",
        why.text,
        span(ms(now.since(task.since)))
    );
    Why::urgent(REASON, text, ADVICE)
}

/// Whether the sentence of a task says no more than the one of its node.
pub(crate) fn is_told_by_node(why: &Why) -> bool {
    why.reason == REASON
}

/// The one sentence for all of a node's tasks.
pub(crate) fn of_node(tasks: &[Unacknowledged], now: Time) -> Option<Why> {
    let since = tasks.iter().map(|task| task.since).min()?;
    let text = format!(
        "has the only copy of the newest state of {}: no other node has acknowledged a checkpoint \
         of {} for {}",
        named(tasks),
        if tasks.len() == 1 { "it" } else { "them" },
        span(ms(now.since(since)))
    );
    Some(Why::urgent(REASON, text, ADVICE))
}

pub(crate) fn obstacle(tasks: &[Unacknowledged]) -> Option<Obstacle> {
    let text = || format!("no other node acknowledges the checkpoints of {}", named(tasks));
    (!tasks.is_empty()).then(|| Obstacle::new(REASON, Verdict::No, text(), ADVICE))
}

/// "2 tasks (a, b)"
fn named(tasks: &[Unacknowledged]) -> String {
    let names: Vec<_> = tasks.iter().map(|task| &task.name).collect();
    format!("{} ({})", count(names.len(), "task", "tasks"), list(&names))
}
