//! Nobody holds a name before the others were asked (Rule 13): all that are there, at once, many names in one
//! question. Of those who ask at the same time the one that was first goes on.

use std::collections::{BTreeMap, BTreeSet};

use super::io::{Action, Consent, Refusal};
use super::message::{Message, batch};
use super::record::{Meta, Reach};
use super::registrar::Registrar;
use crate::ids::{Name, SessionId};
use crate::time::Time;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Asking {
    /// To be asked in this turn.
    gathered: Vec<Wanted>,
    asks: BTreeMap<u64, Ask>,
    next: u64,
    /// Names that are being asked for: in which question, or none yet, and at which place there.
    pending: BTreeMap<Name, (Option<u64>, usize)>,
    calls: BTreeMap<u64, Call>,
    /// Others that were told that they may have a name, until it is seen that they have it.
    promised: BTreeMap<Name, Promise>,
    /// When promises end.
    ends: BTreeSet<(Time, Name)>,
}

#[derive(Debug)]
struct Wanted {
    call: u64,
    name: Name,
    meta: Meta,
    /// By who has it.
    refused: Option<SessionId>,
    /// Who has it, as others say. That one may be asked itself, and know better.
    hearsay: Option<SessionId>,
}

#[derive(Debug)]
struct Ask {
    born: u64,
    names: Vec<Wanted>,
    waiting: BTreeSet<SessionId>,
    answered: BTreeSet<SessionId>,
    until: Time,
    /// When to ask those again that have not answered.
    again: Time,
    /// How often it was put anew because this node had stood still.
    anew: u8,
}

/// A node that is late all the time would never have an answer: after so many times those count that there are.
const ANEW: u8 = 3;

/// What has become of the names of one call.
#[derive(Debug)]
struct Call {
    born: u64,
    open: usize,
    refused: Vec<(Name, Refusal)>,
}

#[derive(Debug)]
struct Promise {
    born: u64,
    to: SessionId,
    until: Time,
    /// The question, and the name's place in it.
    asked: (u64, u32),
}

impl Registrar {
    pub(super) fn register(&mut self, call: u64, names: Vec<(Name, Meta)>, consent: Consent) {
        let born = self.present();
        let mut result = Call { born, open: 0, refused: Vec::new() };
        for (name, meta) in names {
            if let Some(refusal) = self.refusal(&name) {
                result.refused.push((name, refusal));
            } else if consent == Consent::Local || self.peers.is_empty() {
                let epoch = self.next_epoch();
                self.hold(name, born, epoch, meta);
            } else {
                let place = (None, self.asking.gathered.len());
                self.asking.pending.insert(name.clone(), place);
                self.asking.gathered.push(Wanted {
                    call,
                    name,
                    meta,
                    refused: None,
                    hearsay: None,
                });
                result.open += 1;
            }
        }
        if result.open == 0 {
            let refused = result.refused;
            return self.act(Action::Registered { call, born, refused });
        }
        self.asking.calls.insert(call, result);
    }

    /// Why a name cannot be had, as far as is known here.
    fn refusal(&self, name: &Name) -> Option<Refusal> {
        if self.asking.pending.contains_key(name) {
            return Some(Refusal::Taken(self.me.session.clone()));
        }
        if self.mine.len() + self.asking.pending.len() >= self.limit {
            return Some(Refusal::Full);
        }
        let top = self.standing(name)?;
        let session = top.holder.session.clone();
        match top.holder.reach() {
            Reach::Linked => Some(Refusal::Taken(session)),
            Reach::Cut => Some(Refusal::Unreachable(session)),
            Reach::Gone => None,
        }
    }

    /// Asks for what was wanted in this turn, and has what was asked for and nobody refuses.
    pub(super) fn ask(&mut self) {
        let mut gathered = std::mem::take(&mut self.asking.gathered).into_iter().peekable();
        while gathered.peek().is_some() {
            let names = batch(&mut gathered, |wanted| wanted.name.as_str().len());
            // All of one turn are equally old.
            let born = names.first().and_then(|wanted| self.asking.calls.get(&wanted.call));
            let born = born.map_or(0, |call| call.born);
            self.open(born, names, 0);
        }
        let mut questions = Vec::new();
        for (ask, open) in &mut self.asking.asks {
            if self.now >= open.again && !open.waiting.is_empty() {
                open.again = self.now + self.rounds.every;
                let names = open.names.iter().map(|wanted| wanted.name.clone()).collect();
                let to = open.waiting.iter().cloned().collect();
                let message = Message::Ask { ask: *ask, born: open.born, names };
                questions.push((to, message));
            }
        }
        for (to, question) in questions {
            self.send_all(to, question);
        }
        let over = |ask: &Ask| ask.waiting.is_empty() || self.now >= ask.until;
        let over: Vec<u64> =
            self.asking.asks.iter().filter(|(_, ask)| over(ask)).map(|(id, _)| *id).collect();
        for id in over {
            if let Some(ask) = self.asking.asks.remove(&id) {
                self.answered(ask);
            }
        }
        while let Some((_, name)) = self.asking.ends.first().filter(|(at, _)| self.now >= *at) {
            let name = name.clone();
            self.asking.forget(&name);
        }
    }

    /// This node stood still: answers lie unread, and who said yes may have given the name away since.
    pub(super) fn ask_anew(&mut self) {
        for (id, mut ask) in std::mem::take(&mut self.asking.asks) {
            if ask.anew < ANEW {
                self.open(ask.born, ask.names, ask.anew + 1);
                continue;
            }
            if ask.anew == ANEW {
                // They may lie unread: once more they are waited for.
                (ask.anew, ask.until) = (ANEW + 1, self.now + self.rounds.patience);
            }
            self.asking.asks.insert(id, ask);
        }
    }

    fn open(&mut self, born: u64, names: Vec<Wanted>, anew: u8) {
        self.asking.next += 1;
        let ask = self.asking.next;
        for (place, wanted) in names.iter().enumerate() {
            self.asking.pending.insert(wanted.name.clone(), (Some(ask), place));
        }
        let (waiting, answered) = (self.everybody(), BTreeSet::new());
        let (again, until) = (self.now, self.now + self.rounds.patience);
        let open = Ask { born, names, waiting, answered, until, again, anew };
        self.asking.asks.insert(ask, open);
    }

    fn answered(&mut self, ask: Ask) {
        let mut withdrawn = Vec::new();
        for Wanted { call, name, meta, refused, hearsay } in ask.names {
            self.asking.pending.remove(&name);
            let refused = refused.or(hearsay.filter(|by| !ask.answered.contains(by)));
            let refused = refused.map(Refusal::Taken).or_else(|| self.refusal(&name));
            if refused.is_some() {
                withdrawn.push(name.clone());
            } else {
                // Above what those have had who have answered.
                let epoch = self.next_epoch();
                self.hold(name.clone(), ask.born, epoch, meta);
            }
            let Some(result) = self.asking.calls.get_mut(&call) else {
                continue;
            };
            result.open -= 1;
            result.refused.extend(refused.map(|refusal| (name, refusal)));
            if result.open == 0
                && let Some(Call { born, refused, .. }) = self.asking.calls.remove(&call)
            {
                self.act(Action::Registered { call, born, refused });
            }
        }
        if !withdrawn.is_empty() {
            let to = self.everybody().into_iter().collect();
            self.send_all(to, Message::Withdraw { names: withdrawn });
        }
    }

    pub(super) fn on_ask(&mut self, from: &SessionId, ask: u64, born: u64, names: &[Name]) {
        self.learn_time(born);
        let mut refused = Vec::new();
        for (place, name) in names.iter().enumerate() {
            let place = u32::try_from(place).unwrap_or(u32::MAX);
            match self.in_the_way(from, born, name) {
                Some(holder) => refused.push((place, holder)),
                None => self.promise(from, born, name, (ask, place)),
            }
        }
        let clock = self.clock();
        self.send(from, Message::Answer { ask, clock, refused });
    }

    /// Who has a name before somebody who asks for it.
    fn in_the_way(&mut self, from: &SessionId, born: u64, name: &Name) -> Option<SessionId> {
        let top = self.standing(name);
        if let Some(top) = top.filter(|top| top.holder.session != *from) {
            return Some(top.holder.session.clone());
        }
        let me = self.me.session.clone();
        if let Some((mine, wanted)) = self.asking.wanted(name) {
            if (mine, &me) < (born, from) {
                return Some(me);
            }
            wanted.refused = Some(from.clone());
        }
        let Some(promise) = self.asking.promised.get(name) else {
            // No more can be promised than all of them may hold.
            let most = self.limit.saturating_mul(self.peers.len().max(1));
            return (self.asking.promised.len() >= most).then_some(me);
        };
        let stands = self.now < promise.until && self.peers.contains_key(&promise.to);
        let first = promise.to != *from && (promise.born, &promise.to) < (born, from);
        (stands && first).then(|| promise.to.clone())
    }

    /// Whoever was promised the name before, and may not hear of this one, is told.
    fn promise(&mut self, to: &SessionId, born: u64, name: &Name, asked: (u64, u32)) {
        let until = self.now + self.rounds.patience * 2;
        let promise = Promise { born, to: to.clone(), until, asked };
        let before = self.asking.forget(name);
        self.asking.promised.insert(name.clone(), promise);
        self.asking.ends.insert((until, name.clone()));
        if let Some(Promise { to: other, asked: (ask, place), .. }) = before
            && other != *to
        {
            let (clock, refused) = (self.clock(), vec![(place, to.clone())]);
            self.send(&other, Message::Answer { ask, clock, refused });
        }
    }

    pub(super) fn on_answer(&mut self, from: &SessionId, ask: u64, refused: Vec<(u32, SessionId)>) {
        let Some(ask) = self.asking.asks.get_mut(&ask) else {
            return;
        };
        ask.waiting.remove(from);
        ask.answered.insert(from.clone());
        for (place, by) in refused {
            if let Some(wanted) = ask.names.get_mut(place as usize) {
                let itself = by == *from;
                if itself { &mut wanted.refused } else { &mut wanted.hearsay }.get_or_insert(by);
            }
        }
    }
}

impl Asking {
    /// Questions are numbered from there: an answer to one of a former life is none.
    pub(super) fn beginning(at: u64) -> Self {
        Self { next: at, ..Self::default() }
    }

    #[cfg(test)]
    pub(super) fn sizes(&self) -> [(&'static str, usize); 6] {
        let Self { gathered, asks, next: _, pending, calls, promised, ends } = self;
        [
            ("gathered", gathered.len()),
            ("asks", asks.len()),
            ("pending", pending.len()),
            ("calls", calls.len()),
            ("promised", promised.len()),
            ("ends of promises", ends.len()),
        ]
    }

    /// What this node wants of a name itself, and since when.
    fn wanted(&mut self, name: &Name) -> Option<(u64, &mut Wanted)> {
        let (ask, place) = *self.pending.get(name)?;
        let Some(ask) = ask else {
            let wanted = self.gathered.get_mut(place)?;
            return Some((self.calls.get(&wanted.call)?.born, wanted));
        };
        let ask = self.asks.get_mut(&ask)?;
        Some((ask.born, ask.names.get_mut(place)?))
    }

    /// Nobody waits for an answer of who is gone.
    pub(super) fn gone(&mut self, session: &SessionId) {
        for ask in self.asks.values_mut() {
            ask.waiting.remove(session);
        }
    }

    pub(super) fn withdrawn(&mut self, from: &SessionId, names: &[Name]) {
        names.iter().for_each(|name| self.kept(from, name));
    }

    /// It is seen that somebody has a name, or does not want it any more: there is nothing left to promise.
    pub(super) fn kept(&mut self, to: &SessionId, name: &Name) {
        if self.promised.get(name).is_some_and(|promise| promise.to == *to) {
            self.forget(name);
        }
    }

    fn forget(&mut self, name: &Name) -> Option<Promise> {
        let promise = self.promised.remove(name)?;
        self.ends.remove(&(promise.until, name.clone()));
        Some(promise)
    }
}
