//! The rules for calls: none fails, and none that was acknowledged is lost.

use handover::errors::MailError;

use super::{Faults, Room};
use crate::fabric::Nanos;
use crate::observer::Life;
use crate::verdict::{Excuse, Invariant, seconds};
use crate::workload::findings::Findings;
use crate::workload::model::Model;
use crate::workload::{PATIENCE, SECOND};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sort {
    /// With the library's own key, so the client never repeats it.
    Call,
    /// The client repeats it through another node if its process ends.
    KeyedCall,
    /// The keyed call that ends the room.
    Close,
}

#[derive(Clone, Debug)]
pub(super) struct Write {
    sort: Sort,
    /// The first step that handles it fails.
    pub(super) fails: bool,
    /// The client sends it again after its answer, as if that had been lost.
    pub(super) repeats: bool,
    /// When the client is to send this call, unless a process has been told to.
    pub(super) due: Option<Nanos>,
    /// The process that sends it, until that has its answer.
    caller: Option<Life>,
    /// When it was first sent, and when last.
    sent: Option<(Nanos, Nanos)>,
    /// When it was last handled.
    handled: Option<Nanos>,
    /// The entries that callers got as answers, each with the time.
    answers: Vec<(usize, Nanos)>,
}

impl Write {
    pub(super) fn new(sort: Sort, at: Nanos) -> Self {
        let (fails, repeats, caller, sent, handled, answers) = Default::default();
        Self { sort, fails, repeats, due: Some(at), caller, sent, handled, answers }
    }

    pub(super) fn assign(&mut self, life: &Life) {
        (self.due, self.caller) = (None, Some(life.clone()));
    }

    /// Returns whether the step is to fail.
    pub(super) fn handled(&mut self, now: Nanos) -> bool {
        self.handled = Some(now);
        std::mem::take(&mut self.fails)
    }

    pub(super) fn forget_dead_caller(&mut self, alive: &[Life], now: Nanos) {
        if self.caller.take_if(|life| !alive.contains(life)).is_some() {
            self.repeat(now);
        }
    }

    fn repeat(&mut self, at: Nanos) {
        self.due = matches!(self.sort, Sort::KeyedCall | Sort::Close).then_some(at);
    }

    /// Since when the library has owed the answer to this call.
    fn owed(&self) -> Option<Nanos> {
        self.sent.filter(|_| self.caller.is_some()).map(|(_, last)| last)
    }
}

impl Room {
    /// The acknowledged entries, each with the time.
    pub(super) fn answers(&self) -> impl Iterator<Item = (usize, Nanos)> {
        self.writes.iter().flat_map(|it| it.answers.iter().copied())
    }

    fn close(&self) -> Option<&Write> {
        self.writes.last().filter(|it| it.sort == Sort::Close)
    }

    /// When the call that ends the room was first sent, if a step has handled it.
    pub(super) fn closing_since(&self) -> Option<Nanos> {
        self.close().filter(|it| it.handled.is_some())?.sent.map(|(first, _)| first)
    }

    pub(super) fn may_close(&self) -> bool {
        self.close().is_none()
            && self.writes.iter().all(|it| it.due.is_none() && it.caller.is_none())
    }

    /// The last entry of the final state, once the call that ends the room has returned.
    pub(super) fn last_entry(&self) -> Option<usize> {
        let close = self.close().filter(|it| it.due.is_none() && it.caller.is_none())?;
        let handled = || self.entries.iter().rposition(|it| it.write + 1 == self.writes.len());
        close.answers.last().map(|(entry, _)| *entry).or_else(handled)
    }

    fn has_failed(&self, write: usize) -> bool {
        self.entries.iter().any(|it| it.write == write && it.is_undone)
    }

    /// Called once a second.
    pub(super) fn check_pending_writes(&self, name: &str, faults: &Faults, found: &mut Findings) {
        let now = found.now;
        for (number, write) in self.writes.iter().enumerate() {
            let Some(since) = write.owed() else { continue };
            let excuse = faults.delay_excuse(now);
            found.check_unless(excuse, Invariant::W2, name, now < since + PATIENCE, || {
                format!("has not served the write {number} of {}: {write:?}", seconds(since))
            });
        }
    }

    /// Judges the writes by the room's final state.
    pub(super) fn check_writes(
        &self,
        name: &str,
        state: &[usize],
        faults: &Faults,
        found: &mut Findings,
    ) {
        let undone = state.iter().find(|it| self.entries[**it].is_undone);
        found.check(Invariant::W10, name, undone.is_none(), || {
            format!("has kept the entry {undone:?} of a step that failed")
        });
        for (number, write) in self.writes.iter().enumerate() {
            for &(entry, at) in &write.answers {
                let excuse = self.loss_excuse(entry, at, state, faults);
                found.check_unless(excuse, Invariant::W10, name, state.contains(&entry), || {
                    let (at, entry) = (seconds(at), (entry, &self.entries[entry]));
                    format!("has lost the write {number}, acknowledged at {at} as {entry:?}")
                });
            }
        }
    }

    /// The fault that excuses that the final state lacks an entry which was acknowledged at this time.
    ///
    /// A failover does. A partition without a store does only if the other side has had a rival: a
    /// second run, or a copy on another node that has handled a write of its own after the fork. A
    /// stall excuses only the former: an owner that wakes after a takeover must acknowledge nothing.
    fn loss_excuse(
        &self,
        entry: usize,
        at: Nanos,
        state: &[usize],
        faults: &Faults,
    ) -> Option<Excuse> {
        let (lost, made) = (self.state_at(entry), self.entries[entry].at);
        let (own, rival) = lost.iter().zip(state).find(|(own, kept)| own != kept)?;
        let (own, rival) = (&self.entries[*own], &self.entries[*rival]);
        let is_concurrent = rival.at <= at || faults.split.overlap(rival.at, rival.at);
        let has_rival = (own.run != rival.run && faults.lax.overlap(made, at))
            || (own.by != rival.by && is_concurrent && faults.split.overlap(made, at));
        Excuse::WriteLostInFailover
            .when(faults.failover.overlap(made, at))
            .or(Excuse::WriteLostToRival.when(has_rival))
    }
}

impl Model {
    pub(super) fn write_sent(&mut self, name: &str, number: usize) -> Option<Sort> {
        let (now, room) = (self.now(), self.rooms.open.get_mut(name)?);
        let write = &mut room.writes[number];
        write.sent = Some((write.sent.map_or(now, |(first, _)| first), now));
        Some(write.sort)
    }

    /// A call fails only because its step has failed, its caller's node closes, or its run is lost.
    pub(super) fn call_answered(
        &mut self,
        name: &str,
        number: usize,
        by: &Life,
        answer: &Result<usize, MailError>,
    ) {
        let (now, is_leaving) = (self.now(), self.rooms.leaving.contains(by));
        let Some(room) = self.rooms.open.get_mut(name) else { return };
        let most = self.rooms.most_calls.entry(name.to_owned()).or_default();
        *most = room.writes.iter().filter(|it| it.caller.is_some()).count().max(*most);
        let has_failed = room.has_failed(number);
        let was_remote = room.entries.iter().any(|it| it.write == number && it.by != *by);
        let may_be_cut_off = was_remote && self.health.is_partitioned;
        let sent = room.writes[number].sent.map_or(now, |(_, last)| last);
        let lost_run = room.lost_run_excuse(&self.rooms.faults, sent, now);
        let write = &mut room.writes[number];
        write.caller = None;
        let (is_right, excuse) = match answer {
            Ok(entry) => {
                write.answers.push((*entry, now));
                if std::mem::take(&mut write.repeats) {
                    write.repeat(now + 2 * SECOND);
                }
                (room.entries.get(*entry).is_some_and(|it| it.write == number), None)
            }
            Err(MailError::Ended { .. }) if has_failed => (true, None),
            Err(error) => {
                // Keys end with the run. Only its last node keeps the last answers.
                let is_repeat = write.sent.is_some_and(|(first, last)| first < last);
                let has_ended = write.sort == Sort::Close
                    && write.handled.is_some()
                    && (is_repeat || may_be_cut_off);
                if !has_ended {
                    write.repeat(now + SECOND);
                }
                let excuse = Excuse::NodeCloses
                    .when(is_leaving)
                    .or(Excuse::RoomHasEnded.when(has_ended))
                    .or(lost_run.filter(|_| matches!(error, MailError::NotFound { .. })));
                (false, excuse)
            }
        };
        self.findings.check_unless(excuse, Invariant::W10, name, is_right, || {
            format!("answers the call {number} of {by} with {answer:?}")
        });
    }
}
