//! Keeps the `NameIndex` in step with the tables, and resolves conflicts between the holders of one name (Rule 27).
//! `Record::precedence` gives the winner. Among plain registrations, a resolver can overrule it. A loser asks the
//! winner to confirm before releasing, unless it was replaced. For a lock's holder, see `locks.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use super::io::{Action, Change, ChangeCause};
use super::message::{Message, take_batch};
use super::record::{Holder, Kind, Reachability, Record};
use super::registrar::Registrar;
use super::table::Release;
use crate::ids::{Name, SessionId};
use crate::lease::Epoch;
use crate::time::Time;

impl Registrar {
    /// Records a registration, or an update of its metadata or epoch.
    pub(super) fn put_record(&mut self, record: Arc<Record>, why: ChangeCause) {
        let name = record.name.clone();
        self.requests.end_reservation(&record.holder.session, &name);
        let before = self.index.get_even_if_gone(&name);
        if let Some(old) = self.find_record(before.as_ref(), &record.holder, &name) {
            self.change_table(&record.holder, |table| table.remove(&old));
        }
        self.change_table(&record.holder, |table| table.put(Arc::clone(&record)));
        let alone = !self.rivals.contains_key(&name);
        let same = |winning: &Arc<Record>| Arc::ptr_eq(&winning.holder, &record.holder);
        if alone && before.as_ref().is_none_or(|winning| same(winning) || winning.holder.is_gone())
        {
            self.index.put(Arc::clone(&record));
            // A table that is sent again repeats known records. Do not report those to watchers.
            let is_known =
                before.as_ref().is_some_and(|winning| same(winning) && winning.seq == record.seq);
            if !is_known {
                self.notify(before, Some(record), why);
            }
            return;
        }
        let mut all = self.holders(&name);
        all.retain(|other| !Arc::ptr_eq(&other.holder, &record.holder));
        all.push(record);
        self.set_holders(&name, all, why);
    }

    pub(super) fn record_release(&mut self, holder: &Arc<Holder>, seq: u64, release: Release) {
        let why = if release.was_lost { ChangeCause::Conflict } else { ChangeCause::ByHolder };
        // A table that is sent again may have a release that is older than the name's present record.
        let old = self.record_of(holder, &release.name).filter(|old| old.seq < seq);
        self.change_table(holder, |table| {
            if let Some(old) = &old {
                table.remove(old);
            }
            table.add_release(seq, release);
        });
        if let Some(old) = old {
            self.remove_record(&old, why);
        }
    }

    /// Raises this node's epoch of a name above `epoch`, under which a rival held the name unnoticed. A lock's stays.
    pub(super) fn raise_epoch_above(&mut self, name: &Name, epoch: Epoch) {
        let mine = self.record_of(&self.me, name).filter(|mine| mine.kind != Kind::Lock);
        // `learn_time` ignores absurdly high epochs, so `next_epoch` could not exceed an epoch above the clock.
        if let Some(mine) = mine.filter(|mine| mine.epoch <= epoch && epoch.0 <= self.clock()) {
            let above = self.next_epoch();
            self.put_own(name.clone(), mine.kind, mine.registered_at, above, mine.meta.clone());
        }
    }

    /// Ends this node's registration if a rival has replaced it, and has released the name before this node learned of that.
    pub(super) fn on_replaced(&mut self, name: &Name, replaced_at: u64) {
        let is_replaced =
            |mine: Arc<Record>| mine.kind != Kind::Lock && mine.registered_at < replaced_at;
        if self.record_of(&self.me, name).is_some_and(is_replaced) {
            self.release_own(name, ChangeCause::ByHolder);
        }
    }

    /// Removes one record from the `NameIndex` or from the name's rivals, and notifies the watchers.
    pub(super) fn remove_record(&mut self, record: &Arc<Record>, why: ChangeCause) {
        let name = &record.name;
        if !self.rivals.contains_key(name) {
            let before = self.index.get_even_if_gone(name);
            if before.as_ref().is_some_and(|winning| Arc::ptr_eq(winning, record)) {
                self.index.remove(name);
                self.notify(before, None, why);
            }
            return;
        }
        let mut all = self.holders(name);
        all.retain(|other| !Arc::ptr_eq(other, record));
        if why == ChangeCause::Conflict {
            let kept = all.iter().min_by(|a, b| a.precedence().cmp(&b.precedence())).cloned();
            if let Some(rivals) = self.rivals.get_mut(name) {
                (rivals.reported, rivals.interim_winner) = (kept.clone(), None);
            }
            self.notify(Some(Arc::clone(record)), kept, why);
        }
        self.set_holders(name, all, why);
    }

    /// Returns the winning record of a name, among the holders that are not gone.
    pub(super) fn winner(&self, name: &Name) -> Option<Arc<Record>> {
        let listed = self.index.get_even_if_gone(name)?;
        let first =
            || self.holders(name).into_iter().min_by(|a, b| a.precedence().cmp(&b.precedence()));
        if listed.holder.is_gone() { first() } else { Some(listed) }
    }

    /// Returns the records of all holders of a name that are not gone.
    fn holders(&self, name: &Name) -> Vec<Arc<Record>> {
        let others = self.rivals.get(name).into_iter().flat_map(|rivals| &rivals.losers);
        let all = self.index.get_even_if_gone(name).into_iter().chain(others.cloned());
        all.filter(|record| !record.holder.is_gone()).collect()
    }

    /// Stores the holders of a name, and indexes the winner. While several plain ones are left, watchers learn only of
    /// losses.
    fn set_holders(&mut self, name: &Name, mut all: Vec<Arc<Record>>, why: ChangeCause) {
        all.sort_by(|a, b| a.precedence().cmp(&b.precedence()));
        let mine = all.iter().find(|record| Arc::ptr_eq(&record.holder, &self.me)).cloned();
        let before = self.rivals.remove(name);
        let (mut reported, mut interim_winner) = match before {
            Some(Rivals { reported, interim_winner, .. }) => (reported, interim_winner),
            None => (self.index.get_even_if_gone(name), None),
        };
        let mut all = all.into_iter();
        let first = all.next();
        let losers: Vec<Arc<Record>> = all.collect();
        if !losers.is_empty() {
            // Set this before the winner is replaced, so that `NameIndex::get_own` always finds this node's record.
            self.index.set_contested(name, mine.clone());
        }
        match &first {
            Some(first) => self.index.put(Arc::clone(first)),
            None => self.index.remove(name),
        }
        if !losers.is_empty() {
            if mine.is_some() {
                let (since, defeated) = (self.now, BTreeSet::new());
                let conflict = || OwnConflict {
                    waiting_since: since,
                    ask_at: since,
                    may_have_won: false,
                    defeated,
                };
                self.contested.entry(name.clone()).or_insert_with(conflict);
            }
            match first.filter(|first| reported.as_ref().is_none_or(|t| !Arc::ptr_eq(t, first))) {
                // No resolver overrules this winner, and the loser may be unreachable for long.
                Some(winner) if winner.kind != Kind::Plain => {
                    let before = reported.replace(Arc::clone(&winner));
                    self.notify(before, Some(winner), ChangeCause::ByHolder);
                    interim_winner = None;
                }
                other => interim_winner = other.or(interim_winner),
            }
            self.rivals.insert(name.clone(), Rivals { losers, reported, interim_winner });
            self.emit(Action::Contested(name.clone()));
            return;
        }
        self.contested.remove(name);
        self.index.set_contested(name, None);
        let same = match (&reported, &first) {
            (Some(reported), Some(first)) => Arc::ptr_eq(reported, first),
            (reported, first) => reported.is_none() && first.is_none(),
        };
        if !same {
            self.notify(reported, first, why);
        } else if interim_winner.is_some() {
            // Lookups have returned another winner meanwhile, so report the change back.
            self.notify(interim_winner, first, why);
        }
    }

    fn notify(
        &mut self,
        before: Option<Arc<Record>>,
        after: Option<Arc<Record>>,
        cause: ChangeCause,
    ) {
        if let Some(record) = after.as_ref().or(before.as_ref()) {
            self.waiters.wake(&record.name);
        }
        self.emit(Action::Notify(Change { before, after, cause }));
    }

    /// Returns one session's record of a name, whether or not it wins.
    pub(super) fn record_of(&self, holder: &Arc<Holder>, name: &Name) -> Option<Arc<Record>> {
        self.find_record(self.index.get_even_if_gone(name).as_ref(), holder, name)
    }

    /// Like `Registrar::record_of`, for a caller that has already looked up the name's entry in the `NameIndex`.
    fn find_record(
        &self,
        listed: Option<&Arc<Record>>,
        holder: &Arc<Holder>,
        name: &Name,
    ) -> Option<Arc<Record>> {
        let theirs = |record: &&Arc<Record>| Arc::ptr_eq(&record.holder, holder);
        let others = || self.rivals.get(name)?.losers.iter().find(theirs);
        listed.filter(theirs).or_else(others).cloned()
    }

    fn change_table(
        &mut self,
        holder: &Arc<Holder>,
        change: impl FnOnce(&mut super::table::Table),
    ) {
        if Arc::ptr_eq(holder, &self.me) {
            change(&mut self.own_table);
        } else if let Some(peer) = self.peers.get_mut(&holder.session) {
            change(&mut peer.table);
        }
    }

    /// Advances the conflicts of this node. As the winner, it raises its epoch above its rivals'. As a loser, it asks
    /// the winner to confirm, or releases the name after a timeout if it has no link to the winner.
    pub(super) fn advance_conflicts(&mut self) {
        let mut concede: BTreeMap<SessionId, Vec<Name>> = BTreeMap::new();
        let mut lost = Vec::new();
        let mut kept = Vec::new();
        let (clock, has_resolver) = (self.clock(), self.resolver.is_some());
        let has_links =
            self.peers.values().any(|peer| peer.holder.reachability() == Reachability::Linked);
        for (name, conflict) in &mut self.contested {
            // Never concede to a winner that is gone: its records are about to be swept.
            let Some(winning) =
                self.index.get_even_if_gone(name).filter(|winning| !winning.holder.is_gone())
            else {
                continue;
            };
            if Arc::ptr_eq(&winning.holder, &self.me) {
                let rivals = self.rivals.get(name).into_iter().flat_map(|rivals| &rivals.losers);
                let above = rivals.map(|record| record.epoch).max();
                // `learn_time` ignores absurdly high epochs, so `next_epoch` could not exceed an epoch above the clock.
                if above.is_some_and(|above| above >= winning.epoch && above.0 <= clock) {
                    kept.push(winning);
                }
                continue;
            }
            if winning.kind == Kind::Replacing {
                lost.push((name.clone(), ChangeCause::ByHolder));
                continue;
            }
            if self.now < conflict.ask_at {
                continue;
            }
            if winning.holder.reachability() == Reachability::Linked {
                concede.entry(winning.holder.session.clone()).or_default().push(name.clone());
                // Ask again if no answer arrives within an interval.
                (conflict.ask_at, conflict.waiting_since) =
                    (self.now + self.timing.interval, self.now);
                conflict.may_have_won |= has_resolver;
                continue;
            }
            // The winner is unlinked but not declared dead, so it keeps the name. If its resolver may have chosen this
            // node, wait longer, so that other peers can relay the winner's release.
            let timeout = self.timing.timeout * if conflict.may_have_won { 5 } else { 1 };
            if self.now.since(conflict.waiting_since) >= timeout
                && (has_links || !conflict.may_have_won)
            {
                lost.push((name.clone(), ChangeCause::Conflict));
            }
        }
        for record in kept {
            self.raise_epoch_above(&record.name, record.epoch);
        }
        for (name, why) in lost {
            self.release_own(&name, why);
        }
        for (winner, names) in concede {
            let mut names = names.into_iter().peekable();
            while names.peek().is_some() {
                let names = take_batch(&mut names, |name| name.as_str().len());
                self.send(&winner, Message::Concede { names });
            }
        }
    }

    /// Answers a loser of a conflict. Only the winner calls the resolver, and once for each rival, so even an
    /// inconsistent resolver leaves one holder.
    pub(super) fn on_concede(&mut self, from: &SessionId, names: Vec<Name>) {
        let (mut kept, mut yielded) = (Vec::new(), Vec::new());
        for name in names {
            let winning = self.index.get_even_if_gone(&name);
            let Some(mine) = winning.filter(|winning| Arc::ptr_eq(&winning.holder, &self.me))
            else {
                continue;
            };
            let is_plain = mine.kind == Kind::Plain;
            let Some(Resolver(keeps)) = self.resolver.as_ref().filter(|_| is_plain) else {
                kept.push(name);
                continue;
            };
            let rivals = self.rivals.get(&name).map(|rivals| &rivals.losers);
            let theirs = rivals.into_iter().flatten().find(|theirs| theirs.holder.session == *from);
            // The rival's record has not arrived yet. The rival will ask again.
            let (Some(theirs), Some(conflict)) = (theirs, self.contested.get_mut(&name)) else {
                continue;
            };
            if conflict.defeated.contains(from) || keeps(&mine, theirs) {
                conflict.defeated.insert(from.clone());
                kept.push(name);
            } else {
                yielded.push(name);
            }
        }
        for name in yielded {
            self.release_own(&name, ChangeCause::Conflict);
        }
        if !kept.is_empty() {
            self.send(from, Message::Kept { names: kept });
        }
    }

    pub(super) fn on_kept(&mut self, from: &SessionId, names: &[Name]) {
        for name in names {
            let stands = self
                .index
                .get_even_if_gone(name)
                .is_some_and(|winning| winning.holder.session == *from);
            if stands && self.record_of(&Arc::clone(&self.me), name).is_some() {
                self.release_own(name, ChangeCause::Conflict);
            }
        }
    }
}

/// The state of a name that several sessions hold.
#[derive(Debug)]
pub(super) struct Rivals {
    pub(super) losers: Vec<Arc<Record>>,
    /// The winner that was last reported to watchers.
    reported: Option<Arc<Record>>,
    /// A different winner that lookups have returned since the last report to watchers.
    interim_winner: Option<Arc<Record>>,
}

/// This node's part in a conflict over one of its own names.
#[derive(Debug)]
pub(super) struct OwnConflict {
    /// When the conflict began, or the winner was last asked to confirm.
    waiting_since: Time,
    /// When to ask the winner next.
    ask_at: Time,
    /// A winner was asked while a resolver was set, so that winner may have left the name to this node.
    may_have_won: bool,
    /// The rivals that were told that this node keeps the name.
    defeated: BTreeSet<SessionId>,
}

/// The user's function for conflicts. Given this node's record and a rival's, it returns whether this node's wins.
#[derive(Clone)]
pub struct Resolver(pub Arc<ResolverFn>);

type ResolverFn = dyn Fn(&Arc<Record>, &Arc<Record>) -> bool + Send + Sync;

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resolver")
    }
}
