//! Detects that this process was stalled, as by SIGSTOP, and reports which of its tasks moved to other nodes meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::ids::Name;
use crate::io::Notice;
use crate::machine::Machine;
use crate::machine::local::Local;
use crate::time::Time;

/// Tracks whether this process is scheduled on time, and whether tasks block its runtime.
#[derive(Clone, Debug)]
pub(crate) struct Pulse {
    pub started: Time,
    pub ticked: Time,
    /// Until this time, overload does not slow the ticks, because a tick may have to terminate the process (Rule 15).
    pub punctual_until: Time,
    /// The tasks whose code blocks the runtime, and so stalls all other tasks on this node.
    pub blocked_by: Option<Vec<Name>>,
    pub standstill: Option<Standstill>,
}

impl Pulse {
    pub(crate) const fn new(now: Time) -> Self {
        Self { started: now, ticked: now, punctual_until: now, blocked_by: None, standstill: None }
    }
}

/// A stall that has not been reported yet. The report waits until gossip has brought the peers' new claims.
#[derive(Clone, Debug, Default)]
pub(crate) struct Standstill {
    lasted: Duration,
    /// The tasks that were running here when the stall began.
    ran: BTreeSet<Name>,
    tell_at: Time,
}

impl Machine {
    /// `last` is the time of the previous tick.
    pub(crate) fn tick_standstill(&mut self, last: Time) {
        let now = self.env.now.at;
        let gap = now.since(last);
        if gap > self.env.config.timing.visible_gap() {
            let still = self.env.pulse.standstill.get_or_insert_default();
            still.lasted += gap;
            still.ran.extend(self.tasks.local_names(Local::runs));
            still.tell_at = now + self.env.config.timing.convergence();
        }
        // The peers' claims arrive only after their first echo, so keep postponing the report until then.
        if !self.env.members.may_step(now)
            && let Some(still) = &mut self.env.pulse.standstill
        {
            still.tell_at = now + self.env.config.timing.convergence();
        }
        let Some(still) = self.env.pulse.standstill.take_if(|still| now >= still.tell_at) else {
            return;
        };
        let is_elsewhere = |name: &Name| {
            let owner = self.tasks.get(name).and_then(|task| task.claims.owner());
            owner.is_some_and(|owner| owner.session != self.env.config.me)
        };
        let elsewhere = still.ran.into_iter().filter(is_elsewhere).collect();
        self.env.tell(Notice::StoodStill { lasted: still.lasted, elsewhere });
    }
}
