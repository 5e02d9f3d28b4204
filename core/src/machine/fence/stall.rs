//! Detects that this process was stalled, as by SIGSTOP, and reports which of its tasks moved to other nodes meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::ids::Name;
use crate::interface::Notice;
use crate::machine::Machine;
use crate::machine::local::Local;
use crate::time::Time;

/// Tracks whether this process is scheduled on time, and whether tasks block its runtime.
#[derive(Clone, Debug)]
pub(crate) struct ProcessHealth {
    pub started_at: Time,
    pub ticked_at: Time,
    /// Until this time, overload does not slow the ticks, because a tick may have to terminate the process (Rule 15).
    pub punctual_until: Time,
    /// The tasks whose code blocks the runtime, and so stalls all other tasks on this node.
    pub blocked_by: Option<Vec<Name>>,
    pub unreported_stall: Option<Stall>,
}

impl ProcessHealth {
    pub(crate) const fn new(now: Time) -> Self {
        Self {
            started_at: now,
            ticked_at: now,
            punctual_until: now,
            blocked_by: None,
            unreported_stall: None,
        }
    }
}

/// A stall that has not been reported yet. The report waits until gossip has brought the peers' new claims.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stall {
    duration: Duration,
    running_tasks: BTreeSet<Name>,
    report_at: Time,
}

impl Machine {
    /// Detects a stall from the time since the previous tick, `last`, and reports it once gossip has caught up.
    pub(crate) fn tick_stall(&mut self, last: Time) {
        let now = self.env.now.at;
        let gap = now.since(last);
        if gap > self.env.config.timing.stall_threshold() {
            let stall = self.env.health.unreported_stall.get_or_insert_default();
            stall.duration += gap;
            stall.running_tasks.extend(self.tasks.local_names(Local::runs));
            stall.report_at = now + self.env.config.timing.convergence();
        }
        // Postpone the report until a peer acknowledges a datagram, because no new claims arrive before that.
        if !self.env.members.may_start_steps(now)
            && let Some(stall) = &mut self.env.health.unreported_stall
        {
            stall.report_at = now + self.env.config.timing.convergence();
        }
        let Some(stall) = self.env.health.unreported_stall.take_if(|stall| now >= stall.report_at)
        else {
            return;
        };
        let is_elsewhere = |name: &Name| {
            let owner = self.tasks.get(name).and_then(|task| task.claims.owner());
            owner.is_some_and(|owner| owner.session != self.env.config.me)
        };
        let taken_over = stall.running_tasks.into_iter().filter(is_elsewhere).collect();
        self.env.notify(Notice::Stalled { lasted: stall.duration, taken_over });
    }
}
