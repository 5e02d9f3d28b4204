//! `Ok` is a promise: an accepted command or signal takes effect, and a refused command does not.
//!
//! Unlike the rules about time, those for a pause and a cancellation also apply in crashes and drains.

use super::plan::{Order, Probe, Probes, Route};
use super::{Answer, Verb};
use crate::fabric::Nanos;
use crate::observer::Life;
use crate::verdict::{Excuse, Invariant, seconds};
use crate::workload::model::{Model, is_lost_request};
use crate::workload::{PATIENCE, SECOND};

/// An accepted signal or command has reached its task's node after this time.
const DELIVERY: Nanos = 3 * SECOND;

/// The model's facts about a probe.
#[derive(Debug, Default)]
pub(super) struct Facts {
    /// When the last call was sent, and whether its answer may be undone by a fault.
    sent: (Nanos, bool),
    accepted: bool,
    /// The probe was enqueued in a fault that may lose it, or give it a second run.
    is_exempt: bool,
    first_step: Option<Nanos>,
    /// When the next step is due.
    due: Nanos,
    /// The last step has run.
    is_done: bool,
    /// The pause or cancellation that is in force, and when it was accepted.
    stopped: Option<(Verb, Nanos)>,
    /// That command was given by filter, so its owner learns of it only from the store.
    awaits_poll: bool,
    /// An outage of the store has kept that command from its owner until then.
    postponed: Option<Nanos>,
    /// A pause or a cancellation was sent, and has neither been refused nor taken back.
    may_be_stopped: bool,
    /// A call has had an unknown outcome, so it may take effect at any time.
    has_doubt: bool,
    /// When a signal was accepted, and whether it has been read.
    signalled: Option<Nanos>,
    has_read: bool,
    /// Since when the library has owed the probe a step, or its end.
    owed: Option<Nanos>,
}

impl Facts {
    pub(super) fn sent(&mut self, verb: Verb, now: Nanos, is_lax: bool) {
        self.sent = (now, is_lax);
        match verb {
            Verb::Pause | Verb::Cancel => self.may_be_stopped = true,
            Verb::Resume => self.stopped = None,
            Verb::Enqueue | Verb::Signal | Verb::Look => {}
        }
    }

    fn start_excuse(&self) -> Option<Excuse> {
        Excuse::StartedInFault.when(self.is_exempt)
    }

    fn unread_since(&self) -> Option<Nanos> {
        self.signalled.filter(|_| !self.has_read)
    }
}

impl Probe {
    fn is_settled(&self) -> bool {
        let facts = &self.facts;
        let is_cancelled = facts.stopped.is_some_and(|(verb, _)| verb == Verb::Cancel);
        self.orders.is_empty() && (facts.is_done || facts.is_exempt || is_cancelled)
    }

    /// The library's present obligation to the probe.
    fn owed(&self, now: Nanos) -> Option<&'static str> {
        let facts = &self.facts;
        match facts.stopped {
            _ if !facts.accepted || facts.is_exempt || facts.is_done => None,
            Some((Verb::Cancel, _)) => (!self.orders.is_empty()).then_some("its cancellation"),
            _ if facts.may_be_stopped || now < self.start => None,
            _ if facts.unread_since().is_some() => Some("its signal"),
            _ => (facts.due <= now).then_some("its next step"),
        }
    }
}

impl Probes {
    pub(in crate::workload) fn are_settled(&self) -> bool {
        self.all.values().all(Probe::is_settled)
    }
}

impl Model {
    pub(super) fn probe_steps(&mut self, name: &str, position: u32) {
        let now = self.now();
        if let Some(Probe { facts, .. }) = self.probes.all.get(name)
            && let Some((verb, at)) = facts.stopped
        {
            let is_late = self.must_have_stopped(at);
            let is_postponed = facts.postponed.is_some_and(|at| !self.must_have_stopped(at));
            let excuse = facts
                .start_excuse()
                .or(self.copy_excuse())
                .or(Excuse::CommandAwaitsStore.when(is_postponed));
            self.findings.check_unless(excuse, Invariant::W8, name, !is_late, || {
                format!("begins a step, although {verb:?} was accepted at {}", seconds(at))
            });
        }
        if let Some(probe) = self.probes.all.get_mut(name) {
            probe.facts.first_step.get_or_insert(now);
            probe.take_aim(position, now);
        }
    }

    pub(super) fn probe_has_stepped(&mut self, name: &str, position: u32, has_read: bool) {
        let (now, copy_excuse) = (self.now(), self.copy_excuse());
        let Some(Probe { naps, facts, .. }) = self.probes.all.get_mut(name) else { return };
        (facts.due, facts.owed) = (now + naps.seconds * SECOND, None);
        facts.has_read |= has_read;
        facts.is_done |= position >= naps.count;
        if position >= naps.count {
            let unread = facts.unread_since().filter(|at| at + DELIVERY < now);
            let excuse = facts.start_excuse().or(copy_excuse);
            self.findings.check_unless(excuse, Invariant::W8, name, unread.is_none(), || {
                format!("ends without the signal that was accepted at {:?}", unread.map(seconds))
            });
        }
    }

    /// A call without a definite answer is repeated.
    pub(super) fn probe_answered(&mut self, name: &str, answer: &Answer) {
        let (now, is_lax, health) = (self.now(), self.is_lax(), self.health);
        let Some(probe) = self.probes.all.get_mut(name) else { return };
        let Some(Order { verb, route, .. }) = probe.orders.front().copied() else { return };
        let facts = &mut probe.facts;
        let (sent, is_lax) = (facts.sent.0, facts.sent.1 || is_lax);
        (probe.caller, probe.repeat_at) = (None, now + SECOND);
        let had_started = facts.first_step.is_some_and(|at| at < sent);
        let is_accepted = match (verb, answer) {
            (Verb::Enqueue, _) if is_lax => {
                facts.is_exempt = true;
                return probe.orders.clear();
            }
            // The record of a run that has ended may have expired.
            _ if facts.is_done && !matches!(answer, Answer::Accepted | Answer::Changed(_)) => {
                return probe.orders.clear();
            }
            (Verb::Look, Answer::Ended) => true,
            (Verb::Look, _) => return,
            (_, Answer::Unknown) => return facts.has_doubt |= verb != Verb::Enqueue,
            _ if is_lax => {
                facts.has_doubt = true;
                let is_ok = matches!(answer, Answer::Accepted | Answer::Changed(_));
                return self.findings.skip(if is_ok {
                    Excuse::AcceptedInFault
                } else {
                    Excuse::NotCalm
                });
            }
            // A pause from an outage may be only in the gossip of the other side, and not in the row.
            (Verb::Resume, Answer::Changed(0)) if health.is_partitioned && !facts.awaits_poll => {
                return self.findings.skip(Excuse::AcceptedInFault);
            }
            // Without a store, a filter pauses only tasks that have started.
            (Verb::Pause, Answer::Changed(0)) => {
                let is_importing = self.cluster.has_store && sent < self.import.end;
                if is_importing && !had_started {
                    self.findings.skip(Excuse::Importing);
                }
                had_started || (self.cluster.has_store && !is_importing)
            }
            (_, Answer::Accepted | Answer::Changed(_)) => true,
            // The queue refuses to pause a task. The probe must then run as if nothing had been sent.
            (Verb::Pause, Answer::Refused(_)) if !had_started => false,
            (_, Answer::Refused(_) | Answer::Ended) => {
                let is_lost = matches!(answer, Answer::Refused(why) if is_lost_request(why));
                let is_calm = health.is_calm_since(sent.saturating_sub(PATIENCE));
                let excuse = Excuse::LostRequest.when(is_lost).or(Excuse::NotCalm.when(!is_calm));
                return self.findings.check_unless(excuse, Invariant::W8, name, false, || {
                    format!("is under way, and {verb:?} by {route:?} gets {answer:?}")
                });
            }
        };
        probe.orders.pop_front();
        (probe.answered, probe.repeat_at, facts.owed) = (now, 0, None);
        match verb {
            Verb::Enqueue => facts.accepted = true,
            Verb::Pause | Verb::Cancel if is_accepted => {
                (facts.stopped, facts.postponed) = (Some((verb, now)), None);
                facts.awaits_poll = route == Route::Filter && self.cluster.has_store;
            }
            Verb::Pause if !facts.has_doubt => {
                facts.may_be_stopped = false;
                probe.orders.clear();
            }
            Verb::Resume => facts.may_be_stopped = false,
            Verb::Signal => facts.signalled = Some(now),
            Verb::Pause | Verb::Cancel | Verb::Look => {}
        }
        if let (Route::Filter, Answer::Changed(changed)) = (route, answer) {
            self.findings.check(Invariant::W8, name, *changed <= 1, || {
                format!("is counted {changed} times by one {verb:?}")
            });
        }
    }

    /// The outcome of a call is unknown if its process has ended.
    pub(in crate::workload) fn forget_dead_callers(&mut self, alive: &[Life]) {
        let is_dead = |probe: &Probe| probe.caller.as_ref().is_some_and(|it| !alive.contains(it));
        let names = self.probes.all.iter().filter(|(_, probe)| is_dead(probe)).map(|it| it.0);
        for name in names.cloned().collect::<Vec<_>>() {
            self.probe_answered(&name, &Answer::Unknown);
        }
    }

    /// Called once a second. `is_free` says that the cluster is calm, and no node is full.
    pub(in crate::workload) fn check_probes(&mut self, is_free: bool) {
        let now = self.now();
        if self.health.is_store_away {
            self.postpone_polls();
        }
        for (name, probe) in &mut self.probes.all {
            let owed = probe.owed(now).filter(|_| is_free);
            probe.facts.owed = owed.map(|_| probe.facts.owed.unwrap_or(now));
            let Some((what, since)) = owed.zip(probe.facts.owed) else { continue };
            let is_in_time = now < since + PATIENCE;
            // A pause whose call timed out may have come after the resume.
            if !is_in_time && probe.orders.is_empty() && std::mem::take(&mut probe.facts.has_doubt)
            {
                self.findings.tolerate(Excuse::LatePause);
                probe.resume_again();
                probe.facts.owed = None;
                continue;
            }
            self.findings.check(Invariant::W2, name, is_in_time, || {
                format!("has waited for {what} since {}", seconds(since))
            });
        }
    }

    /// An outage that begins before an owner's next poll keeps a command from that owner until it ends.
    fn postpone_polls(&mut self) {
        let now = self.now();
        let facts = self.probes.all.values_mut().map(|probe| &mut probe.facts);
        for facts in facts.filter(|it| it.awaits_poll) {
            if facts.stopped.is_some_and(|(_, at)| now <= facts.postponed.unwrap_or(at) + DELIVERY)
            {
                facts.postponed = Some(now);
            }
        }
    }

    /// At the end of the run.
    pub(in crate::workload) fn check_probes_settled(&mut self) {
        for (name, probe) in &self.probes.all {
            if probe.facts.is_exempt && probe.is_settled() {
                self.findings.skip(Excuse::StartedInFault);
                continue;
            }
            self.findings.check(Invariant::W1, name, probe.is_settled(), || {
                format!("has not ended: {probe:?}")
            });
        }
    }
}
