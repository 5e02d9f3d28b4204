//! Protected steps: those that have said how long they may take ([`Task::uninterrupted_for`](super::Task)).
//!
//! The runner keeps a planned stop back while such a step runs, so the step sees nothing of it. The task only *winds
//! down*: it begins no further step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::activity::Account;
use super::commands::Halt;
use super::cx::{Cx, Shared};
use crate::rules::time::Time;

/// A longer protection, such as `Duration::MAX`, could overflow a deadline.
const MAX_LIMIT: Duration = Duration::from_secs(365 * 24 * 3600);

/// Turns a user's setting into a limit that the library can count with.
pub(crate) fn checked_limit(limit: Option<Duration>) -> Option<Duration> {
    limit.filter(|limit| !limit.is_zero()).map(|limit| limit.min(MAX_LIMIT))
}

/// The protected steps of one task.
#[derive(Clone, Debug, Default)]
pub(crate) struct Protections {
    /// The limit of each step of a `Task` or a `Run`.
    pub(super) of_kind: Option<Duration>,
    /// The running steps of a flow, by id.
    of_steps: BTreeMap<u64, Protected>,
    last_id: u64,
    /// A stop has interrupted a protected step, after this much work.
    pub(super) lost: Option<Duration>,
}

/// A step that is protected, or was until its limit passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Protected {
    pub(crate) since: Time,
    pub(crate) limit: Duration,
}

/// The time until which a stop lets a step run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cutoff {
    /// The step is protected for so long.
    Protected(Time),
    /// The task has been told to stop by then.
    Ordered(Time),
}

impl Protected {
    pub(crate) fn until(&self) -> Time {
        self.since + self.limit
    }
}

impl Account {
    /// The running step whose protection ends last, perhaps in the past. A step that only waits for input has no
    /// work to protect, unless it `has_background_work`.
    pub(crate) fn protected(&self, has_background_work: bool) -> Option<Protected> {
        let is_idle = self.receives() || self.awaits_input();
        let works = self.began.is_some() && (has_background_work || !is_idle);
        let of_kind = self.protections.of_kind.filter(|_| works);
        let of_kind = of_kind.map(|limit| Protected { since: self.busy_since, limit });
        self.protections.of_steps.values().copied().chain(of_kind).max_by_key(Protected::until)
    }
}

impl Shared {
    /// The step for which a planned stop would wait now.
    pub(crate) fn protected(&self) -> Option<Protected> {
        let is_overruled = self.commands.borrow().is_urgent;
        self.protected_in(&self.account.lock()).filter(|_| !is_overruled)
    }

    pub(super) fn cutoff(&self) -> Option<Cutoff> {
        let halt = self.commands.borrow().halt;
        match (self.protected(), halt) {
            (Some(step), _) => Some(Cutoff::Protected(step.until())),
            (None, Some(Halt::By(at))) => Some(Cutoff::Ordered(at)),
            (None, _) => None,
        }
    }

    fn protected_in(&self, account: &Account) -> Option<Protected> {
        account.protected(self.has_background_work()).filter(|it| self.clock.boot() < it.until())
    }

    /// Lets no further step begin if a protected one runs, and returns whether one does.
    pub(super) fn wind_down_if_protected(&self) -> bool {
        // Under the lock, so that the step cannot end in between.
        let account = self.account.lock();
        let is_protected = self.protected_in(&account).is_some();
        self.winds_down.fetch_or(is_protected, Ordering::Relaxed);
        is_protected
    }

    /// Whether a step with this limit would delay a stop that is known already.
    pub(super) fn is_too_late_for(&self, limit: Duration) -> bool {
        let outlasts = |deadline| self.clock.boot() + limit > deadline;
        self.commands.borrow().halt.is_some() || self.drain.borrow().is_some_and(outlasts)
    }
}

impl Cx {
    /// Whether the task is to begin no further work here.
    pub(crate) fn winds_down(&self) -> bool {
        self.shared().winds_down.load(Ordering::Relaxed) || self.is_leaving()
    }

    /// Whether a flow's step with this limit may begin. If not, the flow winds down.
    pub(crate) fn may_protect(&self, limit: Option<Duration>) -> bool {
        let Some(limit) = limit else { return true };
        let shared = self.shared();
        shared.winds_down.fetch_or(shared.is_too_late_for(limit), Ordering::Relaxed);
        !self.winds_down()
    }

    /// Whether this context belongs to a protected step.
    pub(super) fn is_protected(&self) -> bool {
        let shared = self.shared();
        let is_of_kind = || shared.account.lock().protections.of_kind.is_some();
        (self.protection.is_some() || is_of_kind()) && shared.protected().is_some()
    }

    /// Protects the attempt of a flow's step that has this context, until the guard is dropped.
    pub(crate) fn protect(&mut self, limit: Duration) -> ProtectedStep {
        let id = {
            let protections = &mut self.shared().account.lock().protections;
            protections.last_id += 1;
            protections.last_id
        };
        self.protection = Some((id, limit));
        self.renew_protection();
        ProtectedStep { shared: Arc::clone(self.shared()), id }
    }

    /// Lets the flow stop, because its step has saved its work or has ended.
    pub(crate) fn lift_protection(&self) {
        if let Some((id, _)) = self.protection {
            self.shared().account.lock().protections.of_steps.remove(&id);
        }
    }

    pub(crate) fn renew_protection(&self) {
        if let Some((id, limit)) = self.protection {
            let step = Protected { since: self.shared().clock.boot(), limit };
            self.shared().account.lock().protections.of_steps.insert(id, step);
        }
    }
}

/// Stands for a running attempt of a flow's protected step. Dropping it before [`Cx::lift_protection`] counts as an
/// interruption, if the task is stopping.
pub(crate) struct ProtectedStep {
    shared: Arc<Shared>,
    id: u64,
}

impl Drop for ProtectedStep {
    fn drop(&mut self) {
        let protections = &mut self.shared.account.lock().protections;
        let step = protections.of_steps.remove(&self.id);
        let step = step.filter(|_| self.shared.stopping.is_cancelled());
        let lost = step.map(|step| self.shared.clock.boot().since(step.since));
        protections.lost = protections.lost.max(lost);
    }
}
