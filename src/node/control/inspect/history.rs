//! Keeping the history: this node records its own part of it, sends that to all, and fetches what it has missed.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::inspect::log::{Log, Page, Record, Seen};
use crate::inspect::words::ms;
use crate::inspect::{Happened, History, HistoryQuery, Unanswered};
use crate::node::control::Control;
use crate::node::control::telemetry::tally::Measured;
use crate::node::wire::Wire;
use crate::rate::LogThrottle;
use crate::rules::claim::Claim;
use crate::rules::ids::{Name, SessionId};
use crate::rules::interface::Gone;
use crate::rules::time::Time;
use crate::rules::{limits, names};

/// Moves come in thousands and must not be slowed, so their entries are collected for this long.
const MOVE_BATCH_DELAY: Duration = Duration::from_millis(200);
/// The least time between two messages with other entries.
const MIN_BATCH_INTERVAL: Duration = Duration::from_millis(40);
/// Entries in one message: few enough for it not to queue behind checkpoints.
const BATCH: u64 = 100;
/// Missed entries are fetched at this interval, and more often while there are new peers.
const FETCH_INTERVAL: Duration = Duration::from_secs(60);
const NEW_PEER_FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// A fetched entry that is older than this is not announced as an event.
const MAX_EVENT_AGE_MS: u64 = 60_000;
/// So many nodes record what all of them see.
const WITNESSES: usize = 2;

/// The history, and what is to be done about it next.
#[derive(Debug)]
pub(in crate::node) struct HistoryKeeper {
    log: Log,
    /// The number of the last own entry that was sent.
    sent: u64,
    /// When to send those after it, and the earliest for that.
    due: Option<Time>,
    rests_until: Time,
    /// The moves since the last message: how many, the longest gap, the most work redone.
    moves: (u64, u64, u64),
    /// Peers that may have entries which this node lacks.
    unasked: BTreeSet<SessionId>,
    /// The last peer that was asked, and when.
    asked: (Option<SessionId>, Option<Time>),
    /// When a peer was last asked out of turn, to fill a gap.
    filled: Option<Time>,
    expired: Time,
    has_joined: bool,
    /// Limits the warnings about locks that had two holders.
    taken_locks: LogThrottle,
}

impl HistoryKeeper {
    pub(in crate::node) fn new(me: &SessionId, now: Time, wall_ms: u64) -> Self {
        Self {
            log: Log::new(me.nonce.as_u128() as u64, wall_ms),
            sent: 0,
            due: None,
            rests_until: now,
            moves: (0, 0, 0),
            unasked: BTreeSet::new(),
            asked: (None, None),
            filled: None,
            expired: now,
            has_joined: false,
            taken_locks: LogThrottle::default(),
        }
    }

    /// A link has come up: its peer may know what happened while there was none.
    pub(in crate::node) fn linked(&mut self, peer: &SessionId) {
        self.unasked.insert(peer.clone());
    }
}

impl Control {
    /// Adds an entry to the history of the cluster.
    pub(in crate::node) fn record(&mut self, task: Option<Name>, what: Happened) {
        let (now, history) = (self.clock.boot(), &mut self.inspection.history);
        let due = match &what {
            Happened::Moved { gap_ms, redone_ms, .. } => {
                let (count, gap, redone) = history.moves;
                history.moves = (count + 1, gap.max(gap_ms.unwrap_or(0)), redone.max(*redone_ms));
                now + MOVE_BATCH_DELAY
            }
            _ => now.max(history.rests_until),
        };
        history.due = Some(history.due.map_or(due, |before| before.min(due)));
        let record = Record { at_ms: self.clock.wall_ms(), node: self.me.node.clone(), task, what };
        if history.log.record(record.clone()) {
            self.shared_state.tell_happened(&record);
        }
    }

    pub(in crate::node) fn record_move(
        &mut self,
        name: &Name,
        (from, to): (&SessionId, &SessionId),
        cause: crate::rules::interface::Cause,
        Measured { gap, redone, step }: Measured,
    ) {
        let (from, to) = (from.node.clone(), to.node.clone());
        let what =
            Happened::Moved { from, to, cause, gap_ms: gap.map(ms), redone_ms: ms(redone), step };
        self.record(Some(name.clone()), what);
    }

    /// Records that a task has stopped and does not continue.
    pub(in crate::node) fn record_halt(
        &mut self,
        name: &Name,
        state: crate::registry::TaskState,
        why: &str,
    ) {
        let why = limits::clipped(why.to_owned(), Claim::MAX_NOTE);
        self.record(Some(name.clone()), Happened::Halted { state, why });
    }

    /// Records failing attempts, each time that their number has doubled.
    pub(in crate::node) fn record_failing(&mut self, name: &Name, attempts: u32) {
        let Some((account, Some(retry))) = self.runner.account(name) else { return };
        let error = account.failure.and_then(|failure| failure.error);
        if let Some(error) = error.filter(|_| (attempts / retry.of_one_node()).is_power_of_two()) {
            self.record(Some(name.clone()), Happened::Failing { attempts, error });
        }
    }

    /// Records that the session `by` acquired a lock while this node held it. `at` is in microseconds.
    pub(in crate::node) fn record_taken_lock(
        &mut self,
        lock: &names::Record,
        by: &SessionId,
        at: u64,
    ) {
        let overlap_ms = self.clock.wall_ms().saturating_sub(at.max(lock.registered_at) / 1000);
        if let Some(unsaid) = self.inspection.history.taken_locks.speak(self.clock.boot()) {
            tracing::warn!(
                target: "handover::node", lock = %crate::error::one_line(&lock.name), by = %by.node, overlap_ms, unsaid,
                "a lock had two holders: another node acquired it while this node still held it; \
                 check the work that was done under the lock"
            );
        }
        let (kept, stopped) = (by.node.clone(), self.me.node.clone());
        let what = Happened::Conflict { kept, stopped, overlap_ms, twice: true, lock: true };
        self.record(Some(lock.name.clone()), what);
    }

    pub(in crate::node) fn record_join(&mut self) {
        if !std::mem::replace(&mut self.inspection.history.has_joined, true) {
            self.record(None, Happened::Joined { revision: self.revision.clone() });
        }
    }

    /// Records a peer that is gone without a goodbye.
    pub(in crate::node) fn record_crash(&mut self, peer: &SessionId, why: Gone, tasks: usize) {
        let silent = why == Gone::Silent;
        // An isolated node sees all its peers fall silent. They record the event correctly, as the loss of this node.
        let is_isolated =
            self.inspection.symptoms.isolated_from.as_ref().is_some_and(|missed| missed.len() > 1);
        if why != Gone::Left && !(silent && is_isolated) && self.is_witness(WITNESSES) {
            let (node, process) = (peer.node.clone(), peer.nonce.as_u128() as u32);
            self.record(None, Happened::Crashed { node, process, silent, tasks });
        }
    }

    /// Whether this node is among so many of the oldest that keep the history.
    pub(in crate::node) fn is_witness(&self, among: usize) -> bool {
        let older = self.peers.sessions().take_while(|session| **session < self.me);
        older.filter(|session| self.reaches(session).is_ok()).count() < among
    }

    /// Sends, fetches and forgets, as far as that is due.
    pub(in crate::node) fn keep_history(&mut self, now: Time) {
        if self.inspection.history.due.is_some_and(|due| now >= due) {
            self.send_history();
        }
        let history = &self.inspection.history;
        let waited = history.asked.1.map_or(NEW_PEER_FETCH_INTERVAL, |asked| now.since(asked));
        let has_new_peers = !history.unasked.is_empty();
        if waited >= if has_new_peers { NEW_PEER_FETCH_INTERVAL } else { FETCH_INTERVAL } {
            self.fetch_history(now);
        }
        if now.since(self.inspection.history.expired) >= FETCH_INTERVAL * 10 {
            self.inspection.history.expired = now;
            self.inspection.history.log.expire(self.clock.wall_ms());
        }
    }

    /// Sends this node's new entries to all that read them.
    pub(in crate::node) fn send_history(&mut self) {
        if let (count @ 1.., longest_gap_ms, redone_ms) =
            std::mem::take(&mut self.inspection.history.moves)
        {
            self.record(None, Happened::Moves { count, longest_gap_ms, redone_ms });
        }
        (self.inspection.history.due, self.inspection.history.rests_until) =
            (None, self.clock.boot() + MIN_BATCH_INTERVAL);
        let readers: Vec<SessionId> = self.reachable_peers().cloned().collect();
        while self.inspection.history.sent < self.inspection.history.log.recorded() {
            let (page, upto) = self.inspection.history.log.own_after(
                self.inspection.history.sent,
                BATCH,
                self.clock.wall_ms(),
            );
            self.inspection.history.sent = upto;
            self.send_each(&readers, &Wire::Happened(Box::new(page)));
        }
    }

    /// Asks the oldest peer that has not been asked. Without one, asks each in turn: a message can be lost.
    fn fetch_history(&mut self, now: Time) {
        let mut unasked = std::mem::take(&mut self.inspection.history.unasked);
        // A peer's record may come after its link.
        unasked.retain(|peer| {
            self.peers.is_linked(peer) && self.reaches(peer) != Err(Unanswered::Gone)
        });
        let readers = || self.reachable_peers();
        let last = self.inspection.history.asked.0.as_ref();
        let next = match unasked.is_empty() {
            true => readers().find(|peer| Some(*peer) > last).or_else(|| readers().next()),
            false => readers().find(|peer| unasked.contains(peer)),
        };
        let next = next.cloned();
        if let Some(peer) = &next {
            unasked.remove(peer);
            self.send(peer, &Wire::Missed(self.inspection.history.log.seen()));
        }
        if next.is_some() || unasked.is_empty() {
            self.inspection.history.asked = (next, Some(now));
        }
        self.inspection.history.unasked = unasked;
    }

    pub(in crate::node) fn on_missed(&mut self, from: &SessionId, seen: &Seen) {
        let page = self.inspection.history.log.missing(seen, self.clock.wall_ms());
        self.send(from, &Wire::Happened(Box::new(page)));
    }

    pub(in crate::node) fn on_happened(&mut self, from: SessionId, page: Page) {
        let (now_ms, more) = (self.clock.wall_ms(), page.more);
        let merged = self.inspection.history.log.merge(page, now_ms);
        let news = merged
            .fresh
            .iter()
            .filter(|record| now_ms.saturating_sub(record.at_ms) < MAX_EVENT_AGE_MS);
        news.for_each(|record| self.shared_state.tell_happened(record));
        // The sender of a gap may be draining, and soon gone; but each of its next messages has the same gap.
        let now = self.clock.boot();
        let is_urgent = merged.gap
            && self.inspection.history.filled.is_none_or(|at| now.since(at) >= MOVE_BATCH_DELAY);
        if is_urgent {
            self.inspection.history.filled = Some(now);
        }
        if is_urgent || (more && merged.advanced) {
            self.send(&from, &Wire::Missed(self.inspection.history.log.seen()));
        } else if more || merged.gap {
            self.inspection.history.unasked.insert(from);
        }
    }

    pub(crate) fn read_history(&self, query: &HistoryQuery) -> History {
        self.inspection.history.log.read(query, self.me.node.clone(), self.clock.wall_ms())
    }
}
