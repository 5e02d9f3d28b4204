//! What happens to each saga, and which call the operator makes next.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};

use super::Verb;
use super::bookings::Bookings;
use super::ends::Facts;
use crate::fabric::Nanos;
use crate::workload::SECOND;
use crate::workload::model::Doubt;

/// The time between two sagas.
const EVERY: Nanos = 20 * SECOND;
/// The time between two looks at a saga, in seconds.
const LOOK_EVERY: u64 = 3;
/// The longest wait that ends, in seconds. It is long enough for a sleep in the store.
pub(super) const LONG_WAIT: u64 = 14;

/// The args of a saga.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(in crate::workload) struct Args {
    pub(super) obstacle: Option<Obstacle>,
    pub(super) wait: Wait,
    /// Whether the state is large enough to travel as deltas.
    pub(super) is_large: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) enum Obstacle {
    /// A final failure while the child runs.
    VisaRefused,
    /// A final failure in the last step.
    CardRefused,
    /// The last step fails, and the run fails after an alert. The operator retries it from that step.
    Outage,
    /// The same, but the operator cancels the failed run.
    LastingOutage,
}

/// The wait before the last step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) enum Wait {
    Sleep {
        seconds: u64,
    },
    /// For a signal that is sent this long after the first step.
    Approval {
        seconds: u64,
    },
    /// For a signal that is never sent, so the run times out.
    Endless,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) at: Nanos,
    pub(super) args: Args,
    /// The times of the commands, from the first step. A pause is never taken back.
    pause: Option<Nanos>,
    cancel: Option<Nanos>,
    is_by_filter: bool,
    /// The client acts at whole seconds. These delays spread the start and the commands over the second.
    delays_ms: [u64; 2],
}

#[derive(Debug)]
pub(super) struct Saga {
    pub(super) plan: Plan,
    pub(super) facts: Facts,
    pub(super) bookings: Bookings,
}

/// The sagas, by name.
#[derive(Debug, Default)]
pub(in crate::workload) struct Sagas(pub(super) BTreeMap<String, Saga>);

impl Sagas {
    pub(in crate::workload) fn draw(rng: &mut SmallRng, end: Nanos) -> Self {
        let saga = |number| {
            let at = number * EVERY + rng.random_range(0..EVERY / 2);
            let (plan, facts, bookings) =
                (Plan::draw(rng, at), Facts::default(), Bookings::default());
            (format!("saga-{number:03}"), Saga { plan, facts, bookings })
        };
        Self((0..end / EVERY).map(saga).collect())
    }

    /// The calls that the operator has to make. Each is repeated until it is accepted.
    pub(in crate::workload) fn commands_due(
        &self,
        now: Nanos,
        doubt: Doubt,
    ) -> impl Iterator<Item = (&String, Verb)> {
        self.open().filter_map(move |(name, saga)| Some((name, saga.next_command(now, doubt)?)))
    }

    /// The sagas at which the operator has to look. While copies may differ, so may their ends.
    pub(in crate::workload) fn looks_due(
        &self,
        now: Nanos,
        doubt: Doubt,
    ) -> impl Iterator<Item = &String> {
        let is_due = doubt == Doubt::None && (now / SECOND).is_multiple_of(LOOK_EVERY);
        self.open().filter(move |(_, saga)| is_due && saga.facts.is_accepted).map(|(name, _)| name)
    }

    pub(in crate::workload) fn are_settled(&self) -> bool {
        self.open().next().is_none()
    }

    fn open(&self) -> impl Iterator<Item = (&String, &Saga)> {
        self.0.iter().filter(|(_, saga)| !saga.facts.is_settled())
    }
}

impl Saga {
    fn next_command(&self, now: Nanos, doubt: Doubt) -> Option<Verb> {
        let Self { plan, facts, .. } = self;
        if !facts.is_accepted {
            return (plan.at <= now && doubt < Doubt::Lax).then_some(Verb::Enqueue);
        }
        let first_step = facts.first_step?;
        let is_due = |after: Option<Nanos>| after.is_some_and(|it| first_step + it <= now);
        let approval = match plan.args.wait {
            Wait::Approval { seconds } if !facts.is_approved => Some(seconds * SECOND),
            _ => None,
        };
        let is_given_up = facts.has_failed && plan.args.obstacle == Some(Obstacle::LastingOutage);
        if facts.cancelled.is_some() {
            None
        } else if is_due(plan.cancel) || is_given_up {
            let is_by_filter = plan.is_by_filter && !facts.may_be_cancelled;
            Some(if is_by_filter { Verb::CancelByFilter } else { Verb::Cancel })
        } else if is_due(plan.pause) && !facts.may_be_paused {
            Some(Verb::Pause)
        } else if is_due(approval) {
            Some(Verb::Approve)
        } else {
            let retries = facts.has_failed && !facts.is_retried && !facts.may_be_paused;
            retries.then_some(Verb::RetryFromCharge)
        }
    }
}

impl Plan {
    fn draw(rng: &mut SmallRng, at: Nanos) -> Self {
        use Obstacle::{CardRefused, LastingOutage, Outage, VisaRefused};
        let obstacles = [VisaRefused, CardRefused, Outage, LastingOutage];
        let obstacle = obstacles.get(rng.random_range(0..obstacles.len() * 2)).copied();
        let seconds = if rng.random() { 1 } else { LONG_WAIT };
        let wait = match rng.random_range(0..5) {
            0 => Wait::Endless,
            1 | 2 => Wait::Approval { seconds },
            _ => Wait::Sleep { seconds },
        };
        // Most commands meet a step, and the others a long wait.
        let latest = if rng.random_ratio(2, 3) { 6 } else { 6 + LONG_WAIT };
        let after = rng.random_range(0..=latest) * SECOND;
        let (pause, cancel) = match rng.random_range(0..6) {
            0 | 1 => (None, Some(after)),
            2 => (Some(after), Some(after + rng.random_range(1..=LONG_WAIT) * SECOND)),
            _ => (None, None),
        };
        Self {
            at,
            args: Args { obstacle, wait, is_large: rng.random() },
            pause,
            cancel,
            is_by_filter: rng.random_ratio(1, 3),
            delays_ms: [rng.random_range(0..1000), rng.random_range(0..1000)],
        }
    }

    pub(super) fn delay_of(self, verb: Verb) -> Duration {
        Duration::from_millis(self.delays_ms[usize::from(verb != Verb::Enqueue)])
    }
}
