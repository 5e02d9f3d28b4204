//! Keeps the `Book` in step with the tables, and resolves conflicts in which several sessions hold one name (Rule 21).
//! The earliest registration wins. Each loser asks the winner to confirm, and then releases the name.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use super::io::{Action, Change, Why};
use super::message::{Message, batch};
use super::record::{Holder, Reach, Record};
use super::registrar::Registrar;
use crate::ids::{Name, SessionId};
use crate::lease::Epoch;
use crate::time::Time;

impl Registrar {
    /// Records a registration, or an update of its metadata or epoch.
    pub(super) fn put(&mut self, record: Arc<Record>, why: Why) {
        let name = record.name.clone();
        self.asking.kept(&record.holder.session, &name);
        let before = self.book.listed(&name);
        if let Some(old) = self.record_beside(before.as_ref(), &record.holder, &name) {
            self.table_of(&record.holder, |table| table.replace(&old));
        }
        self.table_of(&record.holder, |table| table.put(Arc::clone(&record)));
        let alone = !self.rivals.contains_key(&name);
        let same = |top: &Arc<Record>| Arc::ptr_eq(&top.holder, &record.holder);
        if alone && before.as_ref().is_none_or(|top| same(top) || top.holder.is_gone()) {
            self.book.put(Arc::clone(&record));
            // A table that is sent again repeats known records, which are no change for watchers.
            let is_known = before.as_ref().is_some_and(|top| same(top) && top.seq == record.seq);
            if !is_known {
                self.tell(before, Some(record), why);
            }
            return;
        }
        let mut all = self.holders(&name);
        all.retain(|other| !Arc::ptr_eq(&other.holder, &record.holder));
        all.push(record);
        self.list(&name, all, why);
    }

    /// Records that a session has released or lost a name.
    pub(super) fn take_from(
        &mut self,
        holder: &Arc<Holder>,
        name: &Name,
        (seq, epoch): (u64, Epoch),
        why: Why,
    ) {
        // A table that is sent again may have a release that is older than the name's present record.
        let old = self.record_of(holder, name).filter(|old| old.seq < seq);
        self.table_of(holder, |table| {
            if let Some(old) = &old {
                table.replace(old);
            }
            table.drop(seq, name.clone(), epoch, why == Why::Conflict);
        });
        if let Some(old) = old {
            self.strike(&old, why);
        }
    }

    /// Raises this node's epoch of a name above `epoch`, under which a rival held the name unnoticed.
    pub(super) fn outdo(&mut self, name: &Name, epoch: Epoch) {
        let mine = self.record_of(&Arc::clone(&self.me), name);
        // An epoch above the clock was ignored as absurd, and cannot be exceeded.
        if let Some(mine) = mine.filter(|mine| mine.epoch <= epoch && epoch.0 <= self.clock()) {
            let above = self.next_epoch();
            self.hold(name.clone(), mine.born, above, mine.meta.clone());
        }
    }

    /// Removes one record from the `Book` or from the name's rivals, and notifies the watchers.
    pub(super) fn strike(&mut self, record: &Arc<Record>, why: Why) {
        let name = &record.name;
        if !self.rivals.contains_key(name) {
            let before = self.book.listed(name);
            if before.as_ref().is_some_and(|top| Arc::ptr_eq(top, record)) {
                self.book.remove(name);
                self.tell(before, None, why);
            }
            return;
        }
        let mut all = self.holders(name);
        all.retain(|other| !Arc::ptr_eq(other, record));
        if why == Why::Conflict {
            let kept = all.iter().min_by(|a, b| a.order(b)).cloned();
            if let Some(rivals) = self.rivals.get_mut(name) {
                (rivals.told, rivals.shown) = (kept.clone(), None);
            }
            self.tell(Some(Arc::clone(record)), kept, why);
        }
        self.list(name, all, why);
    }

    /// Returns the winning record of a name, among the holders that are not gone.
    pub(super) fn standing(&self, name: &Name) -> Option<Arc<Record>> {
        let listed = self.book.listed(name)?;
        let first = || self.holders(name).into_iter().min_by(|a, b| a.order(b));
        if listed.holder.is_gone() { first() } else { Some(listed) }
    }

    /// Returns the records of all holders of a name that are not gone.
    fn holders(&self, name: &Name) -> Vec<Arc<Record>> {
        let others = self.rivals.get(name).into_iter().flat_map(|rivals| &rivals.others);
        let all = self.book.listed(name).into_iter().chain(others.cloned());
        all.filter(|record| !record.holder.is_gone()).collect()
    }

    /// Stores the holders of a name, and indexes the winner. While there are several, watchers learn only of losses.
    fn list(&mut self, name: &Name, mut all: Vec<Arc<Record>>, why: Why) {
        all.sort_by(|a, b| a.order(b));
        let mine = all.iter().find(|record| Arc::ptr_eq(&record.holder, &self.me)).cloned();
        let before = self.rivals.remove(name);
        let (told, shown) = match before {
            Some(Rivals { told, shown, .. }) => (told, shown),
            None => (self.book.listed(name), None),
        };
        let mut all = all.into_iter();
        let first = all.next();
        let others: Vec<Arc<Record>> = all.collect();
        if !others.is_empty() {
            // Do this before the winner is replaced, so that `Book::own` finds this node's record at every moment.
            self.book.contest(name, mine.clone());
        }
        match &first {
            Some(first) => self.book.put(Arc::clone(first)),
            None => self.book.remove(name),
        }
        if !others.is_empty() {
            if mine.is_some() {
                let (since, won) = (self.now, BTreeSet::new());
                let contest = || Contest { since, next: since, may_be_given: false, won };
                self.contested.entry(name.clone()).or_insert_with(contest);
            }
            let other = first.filter(|first| told.as_ref().is_none_or(|t| !Arc::ptr_eq(t, first)));
            let shown = other.or(shown);
            self.rivals.insert(name.clone(), Rivals { others, told, shown });
            return;
        }
        self.contested.remove(name);
        self.book.contest(name, None);
        let same = match (&told, &first) {
            (Some(told), Some(first)) => Arc::ptr_eq(told, first),
            (told, first) => told.is_none() && first.is_none(),
        };
        if !same {
            self.tell(told, first, why);
        } else if shown.is_some() {
            // Lookups have returned another winner meanwhile, so report the change back.
            self.tell(shown, first, why);
        }
    }

    fn tell(&mut self, before: Option<Arc<Record>>, after: Option<Arc<Record>>, why: Why) {
        self.act(Action::Tell(Change { before, after, why }));
    }

    /// Returns one session's record of a name, whether or not it wins.
    pub(super) fn record_of(&self, holder: &Arc<Holder>, name: &Name) -> Option<Arc<Record>> {
        self.record_beside(self.book.listed(name).as_ref(), holder, name)
    }

    /// Like `Registrar::record_of`, for a caller that has already looked up the name's entry in the `Book`.
    fn record_beside(
        &self,
        listed: Option<&Arc<Record>>,
        holder: &Arc<Holder>,
        name: &Name,
    ) -> Option<Arc<Record>> {
        let its = |record: &&Arc<Record>| Arc::ptr_eq(&record.holder, holder);
        let others = || self.rivals.get(name)?.others.iter().find(its);
        listed.filter(its).or_else(others).cloned()
    }

    fn table_of(&mut self, holder: &Arc<Holder>, change: impl FnOnce(&mut super::table::Table)) {
        if Arc::ptr_eq(holder, &self.me) {
            change(&mut self.mine);
        } else if let Some(peer) = self.peers.get_mut(&holder.session) {
            change(&mut peer.table);
        }
    }

    /// Advances the conflicts of this node. As the winner, it raises its epoch above its rivals'. As a loser, it asks
    /// the winner to confirm, or releases the name after a timeout if it has no link to the winner.
    pub(super) fn meet_rivals(&mut self) {
        let mut concede: BTreeMap<SessionId, Vec<Name>> = BTreeMap::new();
        let mut lost = Vec::new();
        let mut kept = Vec::new();
        let (clock, may_give) = (self.clock(), self.resolver.is_some());
        let hears_others = self.peers.values().any(|peer| peer.holder.reach() == Reach::Linked);
        for (name, contest) in &mut self.contested {
            // Never concede to a winner that is gone: its records are about to be swept.
            let Some(top) = self.book.listed(name).filter(|top| !top.holder.is_gone()) else {
                continue;
            };
            if Arc::ptr_eq(&top.holder, &self.me) {
                let rivals = self.rivals.get(name).into_iter().flat_map(|rivals| &rivals.others);
                let above = rivals.map(|record| record.epoch).max();
                // An epoch above the clock was ignored as absurd, and cannot be exceeded.
                if above.is_some_and(|above| above >= top.epoch && above.0 <= clock) {
                    kept.push(top);
                }
                continue;
            }
            if self.now < contest.next {
                continue;
            }
            if top.holder.reach() == Reach::Linked {
                concede.entry(top.holder.session.clone()).or_default().push(name.clone());
                // Repeat the message after a round without an answer.
                (contest.next, contest.since) = (self.now + self.rounds.every, self.now);
                contest.may_be_given |= may_give;
                continue;
            }
            // The winner is unlinked but not declared dead, so it keeps the name. If its resolver may have chosen this
            // node, wait longer, so that other peers can relay the winner's release.
            let patience = self.rounds.patience * if contest.may_be_given { 5 } else { 1 };
            if self.now.since(contest.since) >= patience && (hears_others || !contest.may_be_given)
            {
                lost.push(name.clone());
            }
        }
        for record in kept {
            let epoch = self.next_epoch();
            self.hold(record.name.clone(), record.born, epoch, record.meta.clone());
        }
        for name in lost {
            self.let_go(&name, Why::Conflict);
        }
        for (winner, names) in concede {
            let mut names = names.into_iter().peekable();
            while names.peek().is_some() {
                let names = batch(&mut names, |name| name.as_str().len());
                self.send(&winner, Message::Concede { names });
            }
        }
    }

    /// Answers a loser of a conflict. Only the winner calls the resolver, and once for each rival, so even an
    /// inconsistent resolver leaves one holder.
    pub(super) fn on_concede(&mut self, from: &SessionId, names: Vec<Name>) {
        let (mut kept, mut left) = (Vec::new(), Vec::new());
        for name in names {
            let top = self.book.listed(&name);
            let Some(mine) = top.filter(|top| Arc::ptr_eq(&top.holder, &self.me)) else {
                continue;
            };
            let Some(Resolver(keeps)) = &self.resolver else {
                kept.push(name);
                continue;
            };
            let rivals = self.rivals.get(&name).map(|rivals| &rivals.others);
            let its = rivals.into_iter().flatten().find(|its| its.holder.session == *from);
            // The rival's record has not arrived yet. The rival will ask again.
            let (Some(its), Some(contest)) = (its, self.contested.get_mut(&name)) else {
                continue;
            };
            if contest.won.contains(from) || keeps(&mine, its) {
                contest.won.insert(from.clone());
                kept.push(name);
            } else {
                left.push(name);
            }
        }
        for name in left {
            self.let_go(&name, Why::Conflict);
        }
        if !kept.is_empty() {
            self.send(from, Message::Kept { names: kept });
        }
    }

    pub(super) fn on_kept(&mut self, from: &SessionId, names: &[Name]) {
        for name in names {
            let stands = self.book.listed(name).is_some_and(|top| top.holder.session == *from);
            if stands && self.record_of(&Arc::clone(&self.me), name).is_some() {
                self.let_go(name, Why::Conflict);
            }
        }
    }
}

/// The state of a name that several sessions hold.
#[derive(Debug)]
pub(super) struct Rivals {
    /// The records of all holders except the winner.
    pub(super) others: Vec<Arc<Record>>,
    /// The record that was last reported to watchers.
    told: Option<Arc<Record>>,
    /// A different winner that lookups have returned since that report.
    shown: Option<Arc<Record>>,
}

/// This node's part in a conflict over one of its own names.
#[derive(Debug)]
pub(super) struct Contest {
    /// When the conflict began, or the winner was last asked to confirm.
    since: Time,
    /// When to ask the winner next.
    next: Time,
    /// A winner was asked while a resolver was set, so that winner may have left the name to this node.
    may_be_given: bool,
    /// The rivals that were told that this node keeps the name.
    won: BTreeSet<SessionId>,
}

/// The user's function for conflicts. Given this node's record and a rival's, it returns whether this node's wins.
#[derive(Clone)]
pub struct Resolver(pub Arc<Keeps>);

type Keeps = dyn Fn(&Arc<Record>, &Arc<Record>) -> bool + Send + Sync;

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resolver")
    }
}
