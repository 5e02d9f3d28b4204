//! Reports each conflict once on every node. The node that lost it repeats its report until all peers have acknowledged
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::tally::RESEND_INTERVAL;
use crate::inspect::Happened;
use crate::inspect::words::ms;
use crate::node::control::Control;
use crate::node::control::queries::Asker;
use crate::node::shared::event::NodeEvent;
use crate::node::shared::metrics;
use crate::node::wire::{Query, Wire};
use crate::registry::TaskEvent;
use crate::rules::claim::Phase;
use crate::rules::ids::{Name, NodeId, SessionId};
use crate::rules::time::Time;

/// A peer that is away for longer does not get the report of a conflict.
const CONFLICT_REPORT_TTL: Duration = Duration::from_secs(60);
/// Bound on what is remembered; beyond it, the oldest is told no more.
const MAX: usize = 65_536;
/// The most peers whose reports are remembered. A report of any other peer may be shown twice.
const MAX_TELLERS: usize = 1_024;

impl Control {
    /// Two nodes held a task, and the claim of one has ended the other. For how long both ran is known once this
    /// one has stopped; where nothing ran, it is now.
    pub(crate) fn on_conflict(&mut self, name: Name, kept: SessionId, stopped: SessionId) {
        tracing::warn!(target: "handover::conflict", ?name, %kept, %stopped, "two nodes held the task");
        if stopped == self.me && !self.telemetry.tally.losing(self.clock.boot(), &name, &kept) {
            // Both may have run it to its end, apart.
            let finished = self
                .machine
                .own_task(&name)
                .is_some_and(|own| own.claim().phase == Phase::Finished);
            self.tell_conflict(name, kept, Duration::ZERO, finished);
        }
    }

    /// Asks the nodes for whose copies some have stopped here since when they have been running.
    pub(crate) fn measure_overlaps(&mut self, now: Time) {
        for (name, kept) in self.telemetry.tally.ask_now(now) {
            let asker = Asker::Overlap { name: name.clone(), asked: now };
            self.ask_of(&kept, Query::Yielded { name }, asker);
        }
    }

    /// This node's copy has stopped, and it is known, or will never be, since when the other has been running.
    pub(crate) fn on_overlap(&mut self, name: Name, theirs: Option<(Time, Duration)>) {
        if let Some((kept, overlap)) = self.telemetry.tally.overlapped(&name, theirs) {
            tracing::warn!(target: "handover::conflict", ?name, %kept, ?overlap, "two copies of the task overlapped; the overlap includes any time in which a copy was suspended");
            self.tell_conflict(name, kept, overlap, !overlap.is_zero());
        }
    }

    fn tell_conflict(&mut self, name: Name, kept: SessionId, overlap: Duration, twice: bool) {
        let conflict = Conflict { name, kept, overlap };
        self.record_conflict(&conflict, self.me.node.clone(), twice);
        let now = self.clock.boot();
        // A session that is silent may be back.
        let others =
            self.peers.sessions().filter(|session| !self.machine.has_session_ended(session));
        self.telemetry.conflicts.lost(now, conflict.clone(), others.cloned());
        self.tell_conflicts(now);
        self.show_conflict(conflict, self.me.clone());
    }

    /// Tells the others of what was lost here, as far as there are links to them.
    pub(crate) fn tell_conflicts(&mut self, now: Time) {
        let oldest = self.telemetry.conflicts.oldest();
        for (to, number, conflict) in
            self.telemetry.conflicts.due(now, |peer| self.peers.is_linked(peer))
        {
            let Conflict { name, kept, overlap } = conflict;
            self.send(&to, &Wire::Conflict { number, oldest, name, kept, overlap });
        }
    }

    /// Another node has lost a conflict.
    pub(crate) fn on_told_conflict(
        &mut self,
        from: SessionId,
        (number, oldest): (u64, u64),
        conflict: Conflict,
    ) {
        if self.telemetry.conflicts.received(&from, number, oldest) {
            self.show_conflict(conflict, from.clone());
        }
        self.send(&from, &Wire::ConflictAck { number });
    }

    fn record_conflict(&mut self, conflict: &Conflict, stopped: NodeId, twice: bool) {
        let (kept, overlap_ms) = (conflict.kept.node.clone(), ms(conflict.overlap));
        let what = Happened::Conflict { kept, stopped, overlap_ms, twice, lock: false };
        self.record(Some(conflict.name.clone()), what);
    }

    /// Shows a conflict to this node's users. The two nodes that ran the task also emit a node event.
    fn show_conflict(&mut self, conflict: Conflict, stopped: SessionId) {
        let Conflict { name, kept, overlap } = conflict;
        let event = TaskEvent::Conflict {
            name: name.clone(),
            kept: kept.node.clone(),
            stopped: stopped.node.clone(),
            overlap,
        };
        let ours = kept == self.me || stopped == self.me;
        if ours {
            metrics::conflict(kept == self.me);
        }
        self.shared_state.registry.report(&name, event);
        if ours {
            self.shared_state.tell(NodeEvent::Conflict { name, kept, stopped, overlap });
        }
    }
}

/// A copy of a task has stopped for another one.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Conflict {
    pub(crate) name: Name,
    /// The session whose copy continues.
    pub(crate) kept: SessionId,
    /// For how long both ran.
    pub(crate) overlap: Duration,
}

/// What others are still to be told, and what they have told.
#[derive(Debug, Default)]
pub(crate) struct Conflicts {
    last: u64,
    untold: BTreeMap<u64, UnsentConflict>,
    /// Of every peer, what may be told again.
    received: BTreeMap<SessionId, BTreeSet<u64>>,
}

#[derive(Debug)]
struct UnsentConflict {
    conflict: Conflict,
    until: Time,
    /// Who has not confirmed it, and when it was sent to them last.
    left: BTreeMap<SessionId, Option<Time>>,
}

impl Conflicts {
    /// A conflict was lost here, and these are to be told.
    fn lost(&mut self, now: Time, conflict: Conflict, others: impl Iterator<Item = SessionId>) {
        if self.untold.len() >= MAX {
            self.untold.pop_first();
        }
        self.last += 1;
        let left = others.map(|peer| (peer, None)).collect();
        self.untold
            .insert(self.last, UnsentConflict { conflict, until: now + CONFLICT_REPORT_TTL, left });
    }

    /// What comes before this number is never told again.
    fn oldest(&self) -> u64 {
        self.untold.first_key_value().map_or(self.last + 1, |(number, _)| *number)
    }

    /// What is to be sent now, and to whom.
    fn due(
        &mut self,
        now: Time,
        is_linked: impl Fn(&SessionId) -> bool,
    ) -> Vec<(SessionId, u64, Conflict)> {
        self.untold.retain(|_, untold| !untold.left.is_empty() && untold.until > now);
        let mut due = Vec::new();
        for (number, untold) in &mut self.untold {
            for (peer, sent) in untold.left.iter_mut().filter(|(peer, _)| is_linked(peer)) {
                if sent.is_none_or(|sent| now.since(sent) >= RESEND_INTERVAL) {
                    *sent = Some(now);
                    due.push((peer.clone(), *number, untold.conflict.clone()));
                }
            }
        }
        due
    }

    /// Records that a peer has acknowledged a conflict that this node lost.
    pub(crate) fn confirmed(&mut self, by: &SessionId, number: u64) {
        if let Some(untold) = self.untold.get_mut(&number) {
            untold.left.remove(by);
        }
    }

    /// What was sent over a link that broke may not have arrived.
    pub(crate) fn link_down(&mut self, with: &SessionId) {
        for untold in self.untold.values_mut() {
            if let Some(sent) = untold.left.get_mut(with) {
                *sent = None;
            }
        }
    }

    /// A peer tells of a conflict: is it news? It tells again of nothing before `oldest`.
    fn received(&mut self, from: &SessionId, number: u64, oldest: u64) -> bool {
        if self.received.len() >= MAX_TELLERS && !self.received.contains_key(from) {
            self.received.pop_first();
        }
        let received = self.received.entry(from.clone()).or_default();
        *received = received.split_off(&oldest);
        if received.len() >= MAX {
            received.pop_first();
        }
        received.insert(number)
    }

    /// A session is no more.
    pub(crate) fn forget(&mut self, session: &SessionId) {
        self.received.remove(session);
        for untold in self.untold.values_mut() {
            untold.left.remove(session);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use uuid::Uuid;

    use super::*;
    use crate::rules::ids::NodeId;

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    fn session(node: &str) -> SessionId {
        SessionId::new(NodeId::new(node).unwrap(), Uuid::nil())
    }

    fn conflict() -> Conflict {
        Conflict { name: Name::new("t").unwrap(), kept: session("a"), overlap: Duration::ZERO }
    }

    fn told(due: Vec<(SessionId, u64, Conflict)>) -> Vec<(SessionId, u64)> {
        due.into_iter().map(|(to, number, _)| (to, number)).collect()
    }

    #[test]
    fn who_has_no_link_yet_is_told_once_there_is_one_and_again_until_it_confirms() {
        let mut conflicts = Conflicts::default();
        conflicts.lost(at(0), conflict(), [session("a"), session("b")].into_iter());
        assert_eq!(told(conflicts.due(at(0), |peer| *peer == session("b"))), [(session("b"), 1)]);
        conflicts.confirmed(&session("b"), 1);
        assert_eq!(told(conflicts.due(at(3), |_| true)), [(session("a"), 1)]);
        assert!(conflicts.due(at(3), |_| true).is_empty(), "not without end");
        assert_eq!(told(conflicts.due(at(4), |_| true)), [(session("a"), 1)], "but again");
        conflicts.link_down(&session("a"));
        assert_eq!(told(conflicts.due(at(4), |_| true)), [(session("a"), 1)], "at once");
        conflicts.confirmed(&session("a"), 1);
        assert!(conflicts.due(at(9), |_| true).is_empty());
        assert!(conflicts.untold.is_empty());
    }

    #[test]
    fn who_stays_away_or_is_no_more_is_given_up() {
        let mut conflicts = Conflicts::default();
        conflicts.lost(at(0), conflict(), [session("a"), session("b")].into_iter());
        conflicts.forget(&session("b"));
        assert_eq!(told(conflicts.due(at(1), |_| true)), [(session("a"), 1)]);
        assert!(conflicts.due(at(0) + CONFLICT_REPORT_TTL, |_| true).is_empty());
        assert!(conflicts.untold.is_empty());
    }

    #[test]
    fn what_is_told_again_is_no_news_and_what_cannot_be_is_forgotten() {
        let mut conflicts = Conflicts::default();
        let from = session("b");
        assert!(conflicts.received(&from, 2, 2));
        assert!(!conflicts.received(&from, 2, 2));
        assert!(conflicts.received(&from, 5, 2));
        assert!(conflicts.received(&from, 4, 2), "in any order");
        assert!(conflicts.received(&session("c"), 2, 2), "of each sender");
        assert!(conflicts.received(&from, 6, 6));
        assert_eq!(conflicts.received[&from].len(), 1);
    }
}
