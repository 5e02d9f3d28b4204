//! Several sessions hold one name: who stands, and how the others let go of it (Rule 21).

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
    /// Somebody holds a name, or says something else of it.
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
            // Whoever is given a table anew has heard most of it.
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

    /// Somebody holds a name no longer.
    pub(super) fn take_from(
        &mut self,
        holder: &Arc<Holder>,
        name: &Name,
        (seq, epoch): (u64, Epoch),
        why: Why,
    ) {
        // Who is told everything anew may hear of what was dropped before it was held again.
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

    /// Another one had that epoch, and gave the name up before the two could meet: what this node holds is later.
    pub(super) fn outdo(&mut self, name: &Name, epoch: Epoch) {
        let mine = self.record_of(&Arc::clone(&self.me), name);
        // Nothing is above one that errs beyond all measure.
        if let Some(mine) = mine.filter(|mine| mine.epoch <= epoch && epoch.0 <= self.clock()) {
            let above = self.next_epoch();
            self.hold(name.clone(), mine.born, above, mine.meta.clone());
        }
    }

    /// Takes one record off the book.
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

    /// Who stands for a name: the first of those that are there.
    pub(super) fn standing(&self, name: &Name) -> Option<Arc<Record>> {
        let listed = self.book.listed(name)?;
        let first = || self.holders(name).into_iter().min_by(|a, b| a.order(b));
        if listed.holder.is_gone() { first() } else { Some(listed) }
    }

    /// All that hold a name and are there.
    fn holders(&self, name: &Name) -> Vec<Arc<Record>> {
        let others = self.rivals.get(name).into_iter().flat_map(|rivals| &rivals.others);
        let all = self.book.listed(name).into_iter().chain(others.cloned());
        all.filter(|record| !record.holder.is_gone()).collect()
    }

    /// Lists who holds a name by now. As long as several do, watchers are told only who of them has lost it.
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
            // First: a reader finds what this node holds at any moment.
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
            // Whoever has looked meanwhile believes in that one.
            self.tell(shown, first, why);
        }
    }

    fn tell(&mut self, before: Option<Arc<Record>>, after: Option<Arc<Record>>, why: Why) {
        self.act(Action::Tell(Change { before, after, why }));
    }

    /// What a session holds of a name.
    pub(super) fn record_of(&self, holder: &Arc<Holder>, name: &Name) -> Option<Arc<Record>> {
        self.record_beside(self.book.listed(name).as_ref(), holder, name)
    }

    /// The same, of a name for which that record stands.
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

    /// Where this node holds what others hold too: it lets go of what is not its own, once whoever stands for
    /// it has said so; and what it keeps it has later than anybody else had it.
    pub(super) fn meet_rivals(&mut self) {
        let mut concede: BTreeMap<SessionId, Vec<Name>> = BTreeMap::new();
        let mut lost = Vec::new();
        let mut kept = Vec::new();
        let (clock, may_give) = (self.clock(), self.resolver.is_some());
        let hears_others = self.peers.values().any(|peer| peer.holder.reach() == Reach::Linked);
        for (name, contest) in &mut self.contested {
            // Whoever is gone keeps nothing: what it held is about to be removed.
            let Some(top) = self.book.listed(name).filter(|top| !top.holder.is_gone()) else {
                continue;
            };
            if Arc::ptr_eq(&top.holder, &self.me) {
                let rivals = self.rivals.get(name).into_iter().flat_map(|rivals| &rivals.others);
                let above = rivals.map(|record| record.epoch).max();
                // Nothing is above one that errs beyond all measure.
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
                // Asked again if no answer comes.
                (contest.next, contest.since) = (self.now + self.rounds.every, self.now);
                contest.may_be_given |= may_give;
                continue;
            }
            // No link leads there, and gossip has not given it up: it lives, and keeps the name. If it has left the name to
            // this node, others tell before that time is over.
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

    /// Decides once for each rival, and alone, whatever a resolver says and however often: so one is left.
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
            // What it says of the name is on its way, and it will ask again.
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

/// Several sessions hold a name.
#[derive(Debug)]
pub(super) struct Rivals {
    /// All but the one that stands.
    pub(super) others: Vec<Arc<Record>>,
    /// Who holds it, for all that watchers were told.
    told: Option<Arc<Record>>,
    /// Another one that readers have found since.
    shown: Option<Arc<Record>>,
}

/// This node and others hold one name.
#[derive(Debug)]
pub(super) struct Contest {
    /// When it began, or whoever stands for it was last asked.
    since: Time,
    /// When to ask whoever stands for it.
    next: Time,
    /// Somebody was asked who may, by a resolver, have left the name to this node.
    may_be_given: bool,
    /// Those that were told that it is this node's.
    won: BTreeSet<SessionId>,
}

/// Whether this node keeps a name that another one holds too: its own record, and the other one.
#[derive(Clone)]
pub struct Resolver(pub Arc<Keeps>);

type Keeps = dyn Fn(&Arc<Record>, &Arc<Record>) -> bool + Send + Sync;

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resolver")
    }
}
