//! A saga ends in time and for a reason. It has then undone all of its work, or none.

use handover::errors::OutputError;

use super::Verb;
use super::bookings::Item;
use super::flows::{OUTAGE, REFUSED, RUN_TIMEOUT, Ticket};
use super::plan::{LONG_WAIT, Obstacle, Saga, Wait};
use crate::fabric::{Nanos, nanos};
use crate::verdict::{Excuse, Invariant, seconds};
use crate::workload::model::{Doubt, Model};
use crate::workload::{GOSSIP, PATIENCE, SECOND};

/// The end of the error of a run that has failed, and keeps its work for a retry.
const NOT_UNDONE: &str = "(the run's steps are not undone)";

/// The model's facts about a saga, apart from its bookings.
#[derive(Debug, Default)]
pub(super) struct Facts {
    is_submitted: bool,
    pub(super) is_accepted: bool,
    /// The saga was submitted in a fault that may lose it, or give it a second run.
    pub(super) is_exempt: bool,
    pub(super) first_step: Option<Nanos>,
    pub(super) is_approved: bool,
    pub(super) may_be_paused: bool,
    pub(super) may_be_cancelled: bool,
    /// When a cancel was accepted, and whether it was by filter.
    pub(super) cancelled: Option<(Nanos, bool)>,
    /// The operator has seen a failure that is not final, has removed its cause, and has retried the run.
    pub(super) has_failed: bool,
    pub(super) is_fixed: bool,
    pub(super) is_retried: bool,
    /// When the operator saw the end.
    pub(super) end: Option<Nanos>,
    /// Since when nothing has kept the saga from its next step, its next undo or its end.
    pub(super) owed: Option<Nanos>,
    /// The last answer of `why`.
    why: String,
}

impl Facts {
    pub(super) const fn is_settled(&self) -> bool {
        self.is_exempt || self.end.is_some()
    }
}

impl Saga {
    /// For how long the saga itself may wait. `None` if the library owes it nothing.
    fn longest_wait(&self) -> Option<Nanos> {
        let facts = &self.facts;
        match self.plan.args.wait {
            _ if !facts.is_accepted || facts.is_settled() => None,
            _ if facts.cancelled.is_some() || self.bookings.has_begun_undo() => Some(0),
            _ if facts.may_be_paused => None,
            _ if facts.is_retried => Some(0),
            Wait::Endless => Some(nanos(RUN_TIMEOUT)),
            Wait::Sleep { .. } | Wait::Approval { .. } => Some(LONG_WAIT * SECOND),
        }
    }
}

impl Model {
    pub(super) fn saga_sent(&mut self, name: &str, verb: Verb) {
        let Some(Saga { facts, .. }) = self.sagas.0.get_mut(name) else { return };
        match verb {
            Verb::Enqueue => facts.is_submitted = true,
            Verb::Pause => facts.may_be_paused = true,
            Verb::Cancel | Verb::CancelByFilter => facts.may_be_cancelled = true,
            Verb::RetryFromCharge => facts.is_fixed = true,
            Verb::Approve => {}
        }
    }

    /// The library has accepted a call, which was sent under the doubt `before`.
    pub(super) fn saga_accepted(&mut self, name: &str, verb: Verb, before: Doubt) {
        let (now, doubt) = (self.now(), self.doubt().max(before));
        let Some(Saga { facts, .. }) = self.sagas.0.get_mut(name) else { return };
        match verb {
            _ if doubt == Doubt::Lax => {
                facts.is_exempt |= verb == Verb::Enqueue;
                return self.findings.skip(Excuse::AcceptedInFault);
            }
            Verb::Enqueue => facts.is_accepted = true,
            Verb::Approve => facts.is_approved = true,
            Verb::Pause => {}
            Verb::Cancel => facts.cancelled = Some((now, false)),
            Verb::CancelByFilter => facts.cancelled = Some((now, true)),
            Verb::RetryFromCharge => facts.is_retried = true,
        }
        facts.owed = None;
    }

    pub(super) fn saga_described(&mut self, name: &str, why: String) {
        if let Some(saga) = self.sagas.0.get_mut(name) {
            saga.facts.why = why;
        }
    }

    pub(super) fn saga_ended(&mut self, name: &str, output: &Result<Ticket, OutputError>) {
        let (now, doubt) = (self.now(), self.doubt());
        let saga = self.sagas.0.get_mut(name).filter(|_| doubt == Doubt::None);
        let Some(Saga { plan, facts, bookings }) = saga else { return };
        let is_declined = output.as_ref().is_ok_and(|it| *it == Ticket::DECLINED);
        let has_cause = match output {
            Ok(_) if is_declined => plan.args.obstacle == Some(Obstacle::CardRefused),
            Ok(ticket) => *ticket == Ticket::expected(plan.args) && bookings.has(Item::Charge),
            Err(OutputError::Cancelled) => facts.may_be_cancelled,
            Err(OutputError::Failed(error)) if error.contains(OUTAGE) => {
                facts.has_failed = true;
                let is_kept = error.ends_with(NOT_UNDONE);
                return self.findings.check(Invariant::W9, name, is_kept, || {
                    format!("has a failure that is not final, and keeps no undos: {error}")
                });
            }
            Err(OutputError::Failed(error)) if error.contains("the run timed out") => {
                plan.at + nanos(RUN_TIMEOUT) <= now
            }
            Err(OutputError::Failed(error)) => error.contains(REFUSED),
            Err(_) => return,
        };
        facts.end = Some(now);
        let findings = &mut self.findings;
        findings.check(Invariant::W1, name, has_cause, || format!("has ended with {output:?}"));
        if output.is_ok() && !is_declined {
            findings.check(Invariant::W9, name, bookings.undone.is_empty(), || {
                format!("has finished after the undos {:?}", bookings.undone)
            });
        } else {
            let standing = Vec::from_iter(bookings.standing());
            let is_undone = bookings.are_released();
            let excuse = Excuse::DiscardedState.when(!is_undone && standing.is_empty());
            findings.check_unless(excuse, Invariant::W9, name, is_undone, || {
                format!("leaves {standing:?} booked, and has ended with {output:?}")
            });
        }
    }

    /// Called once a second. `is_free` says that the cluster is calm, and no node is full.
    pub(in crate::workload) fn check_sagas(&mut self, is_free: bool) {
        let (now, doubt) = (self.now(), self.doubt());
        for (name, saga) in &mut self.sagas.0 {
            let wait = saga.longest_wait().filter(|_| is_free);
            let Saga { facts, bookings, .. } = saga;
            facts.is_exempt |= doubt == Doubt::Lax && facts.is_submitted && !facts.is_accepted;
            if doubt != Doubt::None {
                bookings.reached.clear();
            }
            facts.owed = wait.map(|_| facts.owed.unwrap_or(now));
            let Some((since, wait)) = facts.owed.zip(wait) else { continue };
            // The operator needs time to see an end.
            self.findings.check(
                Invariant::W2,
                name,
                now < since + wait + PATIENCE + GOSSIP,
                || format!("has stood still since {}: {facts:?}", seconds(since)),
            );
        }
    }

    /// At the end of the run.
    pub(in crate::workload) fn check_sagas_settled(&mut self) {
        for (name, Saga { facts, .. }) in &self.sagas.0 {
            if facts.is_exempt {
                self.findings.skip(Excuse::StartedInFault);
                continue;
            }
            self.findings.check(Invariant::W1, name, facts.is_settled(), || {
                format!("has not ended: it {}", facts.why)
            });
        }
    }
}
