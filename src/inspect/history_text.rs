//! The history in sentences.

use super::log::Record;
use super::words::{count, span};
use super::{Happened, Happening, Totals};
use crate::error::one_line;
use crate::registry::TaskState;
use crate::rules::ids::NodeId;
use crate::rules::interface::Cause;

impl Record {
    pub(crate) fn tell(&self) -> Happening {
        let Self { at_ms, node, task, what } = self.clone();
        Happening { at_unix_ms: at_ms, text: one_line(sentence(&node, &what)), node, task, what }
    }

    /// Whether a node recorded it, or is named in it.
    pub(super) fn names(&self, asked: &NodeId) -> bool {
        match &self.what {
            Happened::Conflict { kept: a, stopped: b, .. }
            | Happened::Moved { from: a, to: b, .. } => a == asked || b == asked,
            Happened::Crashed { node, .. } | Happened::Ordered { node: Some(node), .. } => {
                node == asked
            }
            _ => self.node == *asked,
        }
    }
}

fn redone(redone_ms: u64) -> String {
    if redone_ms == 0 { String::new() } else { format!(", {} redone", span(redone_ms)) }
}

fn sentence(by: &NodeId, what: &Happened) -> String {
    match what {
        Happened::Conflict { kept, stopped, overlap_ms, lock: true, .. } => {
            let time = match overlap_ms {
                0 => String::new(),
                _ => format!(" for up to {}", span(*overlap_ms)),
            };
            format!("had two holders{time}: {kept} acquired the lock while {stopped} still held it")
        }
        Happened::Conflict { kept, stopped, twice: false, .. } => {
            format!(
                "was held by {kept} and {stopped} at once, but ran no step on {stopped} \
                 meanwhile; {kept} continued"
            )
        }
        Happened::Conflict { kept, stopped, overlap_ms: 0, .. } => {
            format!(
                "ran on {kept} and on {stopped}, for an unknown time; the result from {kept} was kept"
            )
        }
        Happened::Conflict { kept, stopped, overlap_ms, .. } => {
            format!(
                "ran on {kept} and on {stopped} at once for {}; {kept} continued",
                span(*overlap_ms)
            )
        }
        Happened::Moved { from, to, cause, gap_ms, redone_ms, step } => {
            let how = match cause {
                Cause::Crash => "was taken over after a crash",
                Cause::Drain | Cause::Rollback => "was handed over in a drain",
                Cause::Released => "was released and taken over",
                _ => "moved",
            };
            let step = step.map_or_else(String::new, |step| format!(" before step {step}"));
            let gap = gap_ms.map_or_else(String::new, |gap| format!(", gap {}", span(gap)));
            format!("{how} from {from} to {to}{step}{gap}{}", redone(*redone_ms))
        }
        Happened::Moves { count: moves, longest_gap_ms, redone_ms } => {
            let (moves, gap) = (count(*moves, "move", "moves"), span(*longest_gap_ms));
            format!("{by} took part in {moves}, longest gap {gap}{}", redone(*redone_ms))
        }
        Happened::Failing { attempts, error } => {
            format!("failed {attempts} attempts in a row on {by}: {error}")
        }
        Happened::Halted { state: TaskState::Failed, why } => format!("failed on {by}: {why}"),
        Happened::Halted { state, why } => format!("was {state} on {by}: {why}"),
        Happened::Ordered { order, node } => {
            let node = node.as_ref().map_or_else(String::new, |node| format!(" {node}"));
            format!("command sent through {by}: {order}{node}")
        }
        Happened::Joined { revision } => format!("{by} joined with revision {revision}"),
        Happened::Draining { tasks } => {
            format!("{by} began to drain, with {}", count(*tasks, "task", "tasks"))
        }
        Happened::Drained { moved, parked, cut: interrupted, cut_protected, left, elapsed_ms } => {
            let rest = [
                (parked, "parked"),
                (interrupted, "interrupted in a step"),
                (cut_protected, "IN SPITE OF `uninterrupted_for`"),
                (left, "LEFT BEHIND"),
            ];
            let rest = rest.iter().filter(|(tasks, _)| **tasks > 0);
            let rest: String = rest.map(|(tasks, fate)| format!(", {tasks} {fate}")).collect();
            format!("{by} drained in {}: {moved} moved{rest}", span(*elapsed_ms))
        }
        Happened::Crashed { node, silent, tasks, .. } => {
            let how = if *silent { "became unreachable" } else { "died" };
            format!("{node} {how} with {}", count(*tasks, "task", "tasks"))
        }
        Happened::Later => format!("{by} recorded something that only a later release can show"),
    }
}

impl Totals {
    pub(super) fn add(&mut self, what: &Happened) {
        match what {
            Happened::Moves { count, longest_gap_ms, redone_ms } => {
                self.moves = self.moves.saturating_add(*count);
                self.longest_gap_ms = self.longest_gap_ms.max(*longest_gap_ms);
                self.redone_ms = self.redone_ms.max(*redone_ms);
            }
            Happened::Crashed { silent: false, .. } => self.crashes += 1,
            Happened::Crashed { silent: true, .. } => self.silences += 1,
            Happened::Drained { .. } => self.drains += 1,
            Happened::Conflict { twice, lock, .. } => {
                self.twice += u64::from(*twice);
                self.locks_twice += u64::from(*twice && *lock);
            }
            _ => {}
        }
    }

    /// Adds the sentence. `known_ms` is the age of the history, where that is less than was asked for.
    pub(super) fn told(self, known_ms: Option<u64>) -> Self {
        let mut text = match self.moves {
            0 => "no moves".to_owned(),
            moves => {
                let (moves, gap) = (count(moves, "move", "moves"), span(self.longest_gap_ms));
                format!("{moves}, longest gap {gap}{}", redone(self.redone_ms))
            }
        };
        for (times, one, many) in [
            (self.crashes, "crash", "crashes"),
            (self.silences, "node became unreachable", "nodes became unreachable"),
        ] {
            if times > 0 {
                text += &format!("; {}", count(times, one, many));
            }
        }
        text += &match self.twice {
            0 => "; run twice: none".to_owned(),
            twice => format!("; RUN TWICE: {twice}"),
        };
        if self.locks_twice > 0 {
            text +=
                &format!(", of which {} had two holders", count(self.locks_twice, "lock", "locks"));
        }
        if let Some(known_ms) = known_ms {
            text += &format!(" (the history begins {} ago)", span(known_ms));
        }
        Self { text, ..self }
    }
}
