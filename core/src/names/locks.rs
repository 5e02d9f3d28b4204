//! The locks that this node holds. A lock's epoch never rises, because a holder that has stalled between a read and a
//! write could then overwrite its successor's work. Instead, a holder loses the lock when it learns of a successor.

use std::collections::{BTreeMap, BTreeSet};

use super::io::{Action, ChangeCause};
use super::message::{MAX_NAMES, Message, take_batch};
use super::record::{Kind, Meta, Record};
use super::registrar::Registrar;
use crate::ids::{Name, SessionId};
use crate::lease::Epoch;
use crate::planted::{Bug, planted};

#[derive(Debug, Default)]
pub(super) struct Locks {
    held: BTreeSet<Name>,
    /// For each lock whose holder was declared dead, its latest known holder. The dead one may return, and tables do
    /// not remember a successor that has departed too. Only the `MAX_NAMES` newest entries are kept.
    successors: BTreeMap<Name, Successor>,
}

#[derive(Debug)]
struct Successor {
    epoch: Epoch,
    session: SessionId,
    /// The time of the acquisition, or of the holder's death if that is later.
    noted_at: u64,
}

impl Locks {
    pub(super) fn on_released(&mut self, name: &Name) {
        self.held.remove(name);
    }

    /// Remembers the locks among the records of a session that was declared dead.
    pub(super) fn on_holder_dead<'a>(
        &mut self,
        records: impl Iterator<Item = &'a Record>,
        now: u64,
    ) {
        for lock in records.filter(|record| record.kind == Kind::Lock) {
            self.add_successor(lock.name.clone(), lock.epoch, &lock.holder.session, now);
        }
        self.prune();
    }

    fn add_successor(&mut self, name: Name, epoch: Epoch, by: &SessionId, noted_at: u64) {
        let new = || Successor { epoch, session: by.clone(), noted_at };
        let known = self.successors.entry(name).or_insert_with(new);
        known.noted_at = known.noted_at.max(noted_at);
        if known.epoch < epoch {
            (known.epoch, known.session) = (epoch, by.clone());
        }
    }

    fn prune(&mut self) {
        if self.successors.len() > MAX_NAMES {
            let mut all: Vec<_> = std::mem::take(&mut self.successors).into_iter().collect();
            all.sort_by_key(|(_, successor)| std::cmp::Reverse(successor.noted_at));
            self.successors = all.into_iter().take(MAX_NAMES).collect();
        }
    }

    pub(super) fn note_holder(&mut self, name: &Name, epoch: Epoch, by: &SessionId) {
        if self.successors.contains_key(name) {
            self.add_successor(name.clone(), epoch, by, epoch.0);
        }
    }

    #[cfg(test)]
    pub(super) fn sizes(&self) -> [(&'static str, usize); 2] {
        let Self { held, successors } = self;
        [("locks", held.len()), ("successors", successors.len())]
    }
}

impl Registrar {
    /// Registers a lock that the peers have allowed, and returns its registration time.
    pub(super) fn acquire(&mut self, name: Name) -> u64 {
        // The epoch follows the wall clock, so it also orders holders that never learned of each other.
        let registered_at = self.unique_time();
        self.cached_epoch = None;
        let epoch = self.next_epoch();
        let kind = if planted(Bug::LockTokenRises) { Kind::Plain } else { Kind::Lock };
        self.locks.held.insert(name.clone());
        self.put_own(name, kind, registered_at, epoch, Meta::default());
        registered_at
    }

    /// Ends this node's lock of a name if `by` has held the name under an epoch at least as high.
    pub(super) fn on_other_holder(&mut self, name: &Name, epoch: Epoch, by: &SessionId) {
        self.locks.note_holder(name, epoch, by);
        if !self.locks.held.contains(name) || *by == self.me.session {
            return;
        }
        let mine = self.record_of(&self.me, name);
        let Some(lock) = mine.filter(|mine| mine.kind == Kind::Lock && mine.epoch <= epoch) else {
            return;
        };
        self.emit(Action::LockTaken { lock, by: by.clone(), at: epoch.0 });
        self.release_own(name, ChangeCause::Conflict);
    }

    pub(super) fn release_barred_locks(&mut self) {
        if self.view.bars_locks {
            for name in self.locks.held.clone() {
                self.release_own(&name, ChangeCause::ByHolder);
            }
        }
    }

    /// Tells a peer who has last held the locks of dead sessions, because it may be one of those.
    pub(super) fn send_successors(&mut self, to: &SessionId) {
        let all = self.locks.successors.iter();
        let all: Vec<_> =
            all.map(|(name, it)| (name.clone(), it.epoch.0, it.session.clone())).collect();
        let mut all = all.into_iter().peekable();
        while all.peek().is_some() {
            let locks = take_batch(&mut all, |(name, ..)| name.as_str().len());
            self.send(to, Message::Successors { locks });
        }
    }

    pub(super) fn on_successors(&mut self, locks: Vec<(Name, u64, SessionId)>) {
        for (name, epoch, by) in locks {
            self.learn_time(epoch);
            self.on_other_holder(&name, Epoch(epoch), &by);
            // Keep it too, so that the knowledge outlasts a deploy of the nodes that saw the death.
            self.locks.add_successor(name, Epoch(epoch), &by, epoch);
        }
        self.locks.prune();
    }

    /// Handles `Event::Confirm`.
    pub(super) fn confirm(&mut self, call: u64, name: Name) {
        match self.locks.held.contains(&name) {
            true => self.ask_for_successors(call, name),
            false => self.emit(Action::WaitEnded { call }),
        }
    }
}
