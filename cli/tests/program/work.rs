//! A task that does as its arguments say, and nodes that run it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use handover::tasks::TaskState;
use handover::{Cx, Error, Node, NodeBuilder, Result, Retry, Step, Task, Timing};
use serde::{Deserialize, Serialize};

use super::running::until;

/// An error that would retitle a terminal, clear it, and turn the rest of the line around.
pub(crate) const NASTY: &str = "crm refused \x1b]0;title\x07\x1b[2J\u{9b}31m\u{202e}\r\nthe call";

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Does {
    /// Three steps, and then it waits.
    Three,
    Finish,
    /// Each attempt fails.
    Stumble,
    /// The run fails, until the gate is open.
    Fail,
    /// Its step ends when the gate is open.
    Hang,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Work {
    gate: Arc<AtomicBool>,
}

impl Work {
    pub(crate) fn open_gate(&self) {
        self.gate.store(true, Ordering::SeqCst);
    }
}

impl Task for Work {
    const KIND: &'static str = "work";
    type Args = Does;
    type State = u64;
    type Output = ();

    async fn step(&self, cx: &mut Cx, does: &Does, done: &mut u64) -> Result<Step<()>> {
        let is_open = || self.gate.load(Ordering::SeqCst);
        match does {
            Does::Finish => return Ok(Step::Done(())),
            Does::Stumble => return Err(Error::retry(NASTY)),
            Does::Fail if !is_open() => return Err(Error::fatal("the gate is shut")),
            Does::Hang => {
                while !is_open() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
            Does::Three | Does::Fail => {}
        }
        *done = (*done + 1).min(3);
        cx.progress(*done, 10);
        cx.checkpoint_now();
        Ok(if *done < 3 { Step::More } else { Step::Wait(Duration::from_secs(3600)) })
    }

    fn retry(&self) -> Retry {
        Retry::default().delays(Duration::from_secs(600), Duration::from_secs(600))
    }
}

pub(crate) fn builder(cluster: &str, id: &str, work: &Work) -> NodeBuilder {
    let mut timing = Timing::default();
    timing.gossip_interval = Duration::from_millis(100);
    timing.solo_after = Duration::from_millis(50);
    timing.boot_wait = Duration::ZERO;
    Node::builder(cluster).in_memory().node_id(id).revision("r1").timing(timing).task(work.clone())
}

pub(crate) async fn becomes(node: &Node, name: &str, state: TaskState) {
    until(async || node.whereis(name).is_some_and(|entry| entry.state == state)).await;
}
