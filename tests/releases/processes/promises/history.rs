//! The log of a round: requests, answers, effects and faults. The checker reads nothing else.

use std::fmt::Write;

use serde::{Deserialize, Serialize};

use super::protocol::{Answer, Call, Effect, Request};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// Nanoseconds since the round began. A request is logged before it is sent, and an answer after
    /// it has arrived.
    pub at: u64,
    pub what: What,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum What {
    /// With the node that got it.
    Request(String, Request),
    Answer(u64, Answer),
    Effect {
        node: String,
        task: String,
        effect: Effect,
    },
    DatabaseDown,
    DatabaseUp,
    /// The faults have ended, and the tasks have had their time to obey and to read their signals.
    Settled,
    /// For the reader, such as a node's start.
    Note(String),
}

impl Request {
    pub fn concerns(&self, task: &str) -> bool {
        match self.call {
            Call::ByFilter(_) => task.starts_with(&self.target),
            _ => task == self.target,
        }
    }
}

/// The entries that concern one task, for a person.
pub fn of_task(history: &[Entry], task: &str) -> String {
    let (mut sorted, mut ids, mut text) = (Vec::from_iter(history), Vec::new(), String::new());
    sorted.sort_by_key(|entry| entry.at);
    for Entry { at, what } in sorted {
        let line = match what {
            What::Request(node, request) if request.concerns(task) => {
                ids.push(request.id);
                format!("#{} {:?} at {node}", request.id, request.call)
            }
            What::Answer(id, answer) if ids.contains(id) => format!("#{id} {answer:?}"),
            What::Effect { node, task: of, effect } if of == task => {
                format!("{effect:?} on {node}")
            }
            What::Request(..) | What::Answer(..) | What::Effect { .. } => continue,
            What::Note(note) => format!("-- {note}"),
            other => format!("-- {other:?}"),
        };
        writeln!(text, "{:8.3} {line}", *at as f64 / 1e9).unwrap();
    }
    text
}
