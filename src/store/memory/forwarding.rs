//! Signals that outlast their run, and the report of signals that nobody has read.

use std::collections::{BTreeMap, VecDeque};

use uuid::Uuid;

use super::Tables;
use super::row::Row;
use super::writes::after;
use crate::rules::ids::Name;
use crate::rules::inbox::{Inbox, MAX_SIGNALS, StoredSignal};
use crate::store::{Answer, End, Enqueue, Unread, Work};

/// The facts about a record's signals that its inbox lacks.
#[derive(Clone, Debug, Default)]
pub(super) struct Forwarding {
    /// The unread signals of the inbox that go on to the next run.
    unread: BTreeMap<i64, Forwarded>,
    /// The ids of such signals that a run of this name has read, the oldest first.
    keys: VecDeque<i64>,
    /// The run has read such a signal.
    has_read: bool,
    /// The session and the lease whose end consumes these signals.
    pub(super) last_reads: Option<(String, u64, Vec<i64>)>,
    /// The unread signals that a poll has reported.
    reported: Vec<i64>,
    /// Reports of earlier runs that no poll has fetched.
    owed: Vec<Unread>,
}

#[derive(Clone, Debug)]
struct Forwarded {
    next: Work,
    /// The run was started for this signal.
    has_started: bool,
    /// The signal came after the run's cancellation, or waits for the next run.
    is_late: bool,
}

impl Row {
    pub(super) fn consume(&mut self, ids: &[i64]) {
        let Forwarding { unread, keys, has_read, .. } = &mut self.forwarding;
        for id in ids.iter().filter(|id| unread.remove(id).is_some()) {
            keys.push_back(*id);
            *has_read = true;
        }
        keys.drain(..keys.len().saturating_sub(MAX_SIGNALS));
        self.inbox.consume(ids);
    }

    pub(super) fn has_forwarded(&self) -> bool {
        !self.forwarding.unread.is_empty()
    }

    /// Whether a signal is for the next run only.
    pub(super) fn hides(&self, signal: &StoredSignal) -> bool {
        self.forwarding.unread.get(&signal.id).is_some_and(|it| it.is_late)
    }

    /// Call this when the run ends.
    pub(super) fn close_inbox(&mut self, end: &End) {
        if let Some((by, lease, ids)) = self.forwarding.last_reads.take()
            && self.owner.as_ref().is_some_and(|(me, held)| (me, held.lease) == (&by, lease))
        {
            self.consume(&ids);
        }
        let Forwarding { unread, has_read, .. } = &mut self.forwarding;
        unread.retain(|_, it| it.is_late || *end != End::Cancelled);
        unread.values_mut().for_each(|it| it.has_started &= !*has_read);
    }

    /// Takes over the forwarded signals of the run that this record replaces.
    pub(super) fn inherit_signals(&mut self, name: &Name, old: &mut Self) {
        let report = old.report(name, false);
        let Forwarding { mut unread, keys, mut owed, .. } = std::mem::take(&mut old.forwarding);
        owed.extend(report);
        unread.values_mut().for_each(|it| it.is_late = false);
        self.inbox = old.inbox.for_next_run(|signal| unread.contains_key(&signal.id));
        self.forwarding = Forwarding { unread, keys, owed, ..Forwarding::default() };
    }

    /// Counts the unread signals that are not reported yet.
    fn report(&mut self, name: &Name, with_forwarded: bool) -> Option<Unread> {
        let Forwarding { unread, reported, .. } = &mut self.forwarding;
        let ids = self.inbox.unread().iter().map(|signal| signal.id);
        let ids: Vec<_> = ids.filter(|id| with_forwarded || !unread.contains_key(id)).collect();
        let signals = ids.iter().filter(|id| !reported.contains(id)).count();
        *reported = ids;
        (signals > 0).then(|| Unread::new(name.clone(), Some(self.work.kind.clone()), signals))
    }
}

impl Tables {
    pub(super) fn forward(
        &mut self,
        (name, run): (&Name, Uuid),
        signal: &StoredSignal,
        next: &Work,
    ) -> Answer {
        let accepted = Answer::Run(run, next.kind.clone());
        let old = self.rows.get(name);
        if let Some(row) = old {
            if row.end.is_none() && row.cancelling.is_none() && row.work.kind != next.kind {
                return Answer::Run(run, row.work.kind.clone());
            }
            if row.inbox.ids().chain(row.forwarding.keys.iter().copied()).any(|id| id == signal.id)
            {
                return accepted;
            }
        }
        let starts = old.is_none_or(|row| row.end.is_some());
        if starts {
            let run = old.map_or(run, |row| after(row.run, run));
            self.start_next(name, run, next);
        }
        let Some(row) = self.rows.get_mut(name) else { return Answer::OtherRun };
        if !row.inbox.push(signal.clone()) {
            return Answer::InboxFull;
        }
        // An ended run that is still here has to undo its work first.
        let is_late = row.cancelling.is_some() || row.end.is_some();
        let forwarded = Forwarded { next: next.clone(), has_started: starts && !is_late, is_late };
        row.forwarding.unread.insert(signal.id, forwarded);
        row.is_signalled = true;
        accepted
    }

    fn start_next(&mut self, name: &Name, run: Uuid, work: &Work) {
        // A failure with undos is set aside when a poll has it undone.
        if self.rows.get(name).is_some_and(|row| !row.is_open()) {
            self.set_aside(name);
        }
        self.enqueue(name, run, work, &Enqueue::default().again());
    }

    /// Starts the next run of each ended run whose signals ask for that. Returns the signals that
    /// are newly known to stay unread.
    pub(super) fn settle_signals(&mut self) -> Vec<Unread> {
        let (mut reports, mut starts) = (Vec::new(), Vec::new());
        for (name, row) in &mut self.rows {
            reports.append(&mut row.forwarding.owed);
            if row.end.is_none() {
                continue;
            }
            let starts_next = row.forwarding.unread.values().any(|it| !it.has_started);
            reports.extend(row.report(name, !starts_next));
            let unread = &mut row.forwarding.unread;
            if let Some(first) = oldest(&row.inbox, unread) {
                let time = u128::from(self.now_ms) << 80;
                let run =
                    Uuid::from_u128(time | (row.run.as_u128().wrapping_add(1) & ((1 << 80) - 1)));
                starts.push((name.clone(), after(row.run, run), first.next.clone()));
                unread.values_mut().for_each(|it| (it.has_started, it.is_late) = (true, true));
            }
        }
        for (name, run, work) in starts {
            self.start_next(&name, run, &work);
        }
        reports
    }
}

/// The oldest signal that has not started a run.
fn oldest<'a>(inbox: &Inbox, unread: &'a BTreeMap<i64, Forwarded>) -> Option<&'a Forwarded> {
    inbox.unread().iter().find_map(|signal| unread.get(&signal.id).filter(|it| !it.has_started))
}
