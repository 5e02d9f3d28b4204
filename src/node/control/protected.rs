//! Keeps the machine informed of the protected steps, and lets planned stops wait for them (Rule 18).

use std::time::Duration;

use super::{Control, GAUGE_INTERVAL};
use crate::node::shared::grace::Grace;
use crate::rules::ids::Name;
use crate::rules::interface::{Event, Stop};
use crate::rules::machine::OwnTask;
use crate::rules::time::Time;
use crate::task::ProtectionChange;

/// While a stop or a drain may wait for a step, its end is noticed within this time.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct ProtectedSteps {
    grace: Grace,
    reviewed_at: Time,
    has_waiting_stop: bool,
}

impl ProtectedSteps {
    pub(crate) const fn new(grace: Grace) -> Self {
        Self { grace, reviewed_at: Time::ZERO, has_waiting_stop: false }
    }
}

impl Control {
    pub(super) fn stop_task(&mut self, name: &Name, how: Stop) {
        if !self.machine.stop_waits_for_step(name) {
            if self.machine.own_task(name).is_some_and(OwnTask::is_cancelled) {
                self.runner.note_cancel(name);
            }
            return self.runner.stop(name, how);
        }
        if self.runner.stop_after_step(name, how) {
            self.shutdown.protected.has_waiting_stop = true;
            // The machine may know the step already, but not that the stop waits for it.
            if let Some(change) = self.runner.report_protection(name) {
                self.on_protection(change);
            }
        }
    }

    /// Call it at each turn, before the machine sees the time: a drain must know all steps at its deadline.
    pub(super) fn review_protections(&mut self, now: Time) {
        let ProtectedSteps { reviewed_at, has_waiting_stop, .. } = self.shutdown.protected;
        let draining = self.shutdown.draining.as_ref().filter(|drain| !drain.is_over());
        let is_due = match now.since(reviewed_at) {
            _ if draining.is_some_and(|it| it.is_deadline_between(reviewed_at, now)) => true,
            age if has_waiting_stop || draining.is_some() => age >= REVIEW_INTERVAL,
            age => age >= GAUGE_INTERVAL && !self.shedding.delays_starts(),
        };
        if is_due {
            self.review_protections_now();
        } else {
            self.follow_drain_deadline();
        }
    }

    pub(super) fn review_protections_now(&mut self) {
        let (changes, waits) = self.runner.review_protections();
        let protected = &mut self.shutdown.protected;
        (protected.reviewed_at, protected.has_waiting_stop) = (self.clock.boot(), waits);
        changes.into_iter().for_each(|change| self.on_protection(change));
        self.follow_drain_deadline();
    }

    fn follow_drain_deadline(&mut self) {
        if let Some((deadline, steps)) = self.machine.drain_deadline()
            && let Some(draining) = &mut self.shutdown.draining
        {
            draining.wait_for_steps(deadline, steps);
        }
    }

    /// Says why the drain that begins may outlast its budget.
    pub(super) fn log_protected_steps(&self, deadline: Time) {
        let now = self.clock.boot();
        let steps = Vec::from_iter(self.runner.protected_steps());
        if let Some((task, last)) = steps.iter().max_by_key(|(_, step)| step.until())
            && last.until() > deadline
        {
            let (steps, at_most) = (steps.len(), last.until().since(now));
            tracing::info!(target: "handover::drain", steps, %task, ?at_most, "the node stays until its steps with `uninterrupted_for` have ended; a second stop signal interrupts them");
        }
    }

    fn on_protection(&mut self, ProtectionChange { name, epoch, step }: ProtectionChange) {
        // The limit of a flow's single step is unknown at startup.
        if let Some(step) = step {
            self.shutdown.protected.grace.check(format_args!("a step of {name}"), step.limit);
        }
        self.feed(Event::Protected { name, epoch, until: step.map(|step| step.until()) });
    }
}
