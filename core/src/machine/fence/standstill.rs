//! A process that did not run for a while says so, and which of its tasks went on elsewhere meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::ids::Name;
use crate::io::Notice;
use crate::machine::Machine;
use crate::machine::local::Local;
use crate::time::Time;

/// Whether this process runs as it should.
#[derive(Clone, Debug)]
pub(crate) struct Pulse {
    pub started: Time,
    /// When the clock was last looked at.
    pub ticked: Time,
    /// Until then no overload slows the ticks, because one may have to end the process (Rule 15).
    pub punctual_until: Time,
    /// The tasks whose code does not return, so that all others here would stand still.
    pub blocked_by: Option<Vec<Name>>,
    pub standstill: Option<Standstill>,
}

impl Pulse {
    pub(crate) const fn new(now: Time) -> Self {
        Self { started: now, ticked: now, punctual_until: now, blocked_by: None, standstill: None }
    }
}

/// A standstill that has not been told yet: what others did meanwhile is heard of later.
#[derive(Clone, Debug, Default)]
pub(crate) struct Standstill {
    lasted: Duration,
    /// The tasks that ran here.
    ran: BTreeSet<Name>,
    tell_at: Time,
}

impl Machine {
    /// `last` is when this process last looked at the clock.
    pub(crate) fn tick_standstill(&mut self, last: Time) {
        let now = self.env.now.at;
        let gap = now.since(last);
        if gap > self.env.config.timing.visible_gap() {
            let still = self.env.pulse.standstill.get_or_insert_default();
            still.lasted += gap;
            still.ran.extend(self.tasks.local_names(Local::runs));
            still.tell_at = now + self.env.config.timing.convergence();
        }
        // Claims of others come after their first echo.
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
