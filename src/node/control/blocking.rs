//! Detects code that does not yield to the tasks' runtime. Once such code has taken all threads, this node stays
//! reachable but does no work, so no peer would take its tasks over.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::node::control::{Control, GAUGE_INTERVAL};
use crate::node::shared::event::NodeEvent;
use crate::node::shared::metrics;
use crate::rules::ids::Name;
use crate::rules::interface::Event;
use crate::task::Blocking;

/// Code that blocks its thread for this long is reported.
const BLOCKING_THRESHOLD: Duration = Duration::from_secs(3);

/// What is known of the tasks' runtime.
#[derive(Debug)]
pub(crate) struct Runtime {
    /// The process is to end when the runtime is blocked.
    pub(crate) ends: bool,
    pub(crate) is_blocked: bool,
    /// The runtime has shut down.
    pub(crate) is_lost: bool,
    /// Tasks that were told of: some take as long at every step.
    told: BTreeSet<Name>,
    /// Code that had not returned for long at the last look.
    blocking: BTreeMap<Name, Duration>,
}

impl Runtime {
    pub(crate) const fn new(ends: bool) -> Self {
        Self {
            ends,
            is_blocked: false,
            is_lost: false,
            told: BTreeSet::new(),
            blocking: BTreeMap::new(),
        }
    }

    /// For how long a task's code has not returned, if that is long.
    pub(crate) fn blocks(&self, name: &Name) -> Option<Duration> {
        self.blocking.get(name).copied()
    }

    /// The tasks whose code has not returned for long.
    pub(crate) fn blockers(&self) -> Vec<&Name> {
        self.blocking.keys().collect()
    }
}

impl Control {
    /// To be called every [`GAUGE_INTERVAL`].
    pub(crate) fn look_at_runtime(&mut self) {
        if self.runtime.is_lost {
            return;
        }
        let (blocking, still) = self.runner.look();
        let lasting = blocking.iter().map(|code| (code.name.clone(), GAUGE_INTERVAL * code.looks));
        let long = BLOCKING_THRESHOLD.min(self.silence_floor / 2);
        self.runtime.blocking = lasting.filter(|(_, lasts)| *lasts >= long).collect();
        for Blocking { name, epoch, looks, overdue, writes } in &blocking {
            if *overdue {
                self.feed(Event::Unstoppable { name: name.clone(), epoch: *epoch });
            }
            if GAUGE_INTERVAL * *looks >= BLOCKING_THRESHOLD
                && self.runtime.told.insert(name.clone())
            {
                let lasts = GAUGE_INTERVAL * *looks;
                if *writes {
                    tracing::warn!(target: "handover::task", ?name, "writing the state of {name:?} has taken {lasts:?} so far, and blocks a thread that other tasks need. Check the state's size and its Serialize implementation. Keep bulk data in a file or a store, and its address in the state");
                } else {
                    tracing::warn!(target: "handover::task", ?name, "code of {name:?} has run for {lasts:?} without an `await`: it cannot be stopped, and blocks a thread that other tasks need. Move such work to `Cx::blocking`, or await `yield_now` regularly");
                }
                self.shared_state.tell(NodeEvent::Blocking { name: name.clone(), lasts });
            }
        }
        self.runtime.told.retain(|name| self.machine.own_task(name).is_some());
        let is_blocked = GAUGE_INTERVAL * still >= self.silence_floor;
        if is_blocked != self.runtime.is_blocked {
            let by = blocking.into_iter().map(|blocking| blocking.name).collect();
            self.on_blocked(is_blocked, by);
        } else if is_blocked && self.runtime.ends && self.machine.tasks_survive_exit() {
            // Since the last check, the peers have been told which tasks to blame.
            (self.abort)();
        }
    }

    fn on_blocked(&mut self, is_blocked: bool, by: Vec<Name>) {
        self.runtime.is_blocked = is_blocked;
        metrics::blocked(is_blocked);
        self.feed(Event::RuntimeBlocked(is_blocked.then(|| by.clone())));
        self.show_state(self.machine.state());
        if !is_blocked {
            tracing::info!(target: "handover::node", session = %self.me, "the tasks' runtime is no longer blocked");
            return self.shared_state.tell(NodeEvent::RuntimeUnblocked);
        }
        let lasts = self.silence_floor;
        let names = match by.as_slice() {
            [] => "something other than a task".to_owned(),
            by => by.iter().map(Name::as_str).collect::<Vec<_>>().join(", "),
        };
        let next = match self.runtime.ends {
            true if self.machine.tasks_survive_exit() => {
                "the process ends, so that other nodes take over its tasks"
            }
            true => {
                "the process keeps running, because its tasks would be lost with it: start another node"
            }
            false => {
                "the node is not ready, and keeps its tasks until the runtime recovers or the process ends (`end_if_blocked`)"
            }
        };
        tracing::error!(target: "handover::node", session = %self.me, "nothing has run for {lasts:?} on the runtime that this node's tasks share: its threads are in code of {names} that does not `await`. All tasks of this node are stalled; {next}");
        self.shared_state.tell(NodeEvent::RuntimeBlocked { by, lasts });
    }
}
