//! Asks the peers before this node registers a name (Rule 13). One request goes to all peers at once, and lists many
//! names. Of concurrent requests for a name, the earliest wins.

use std::collections::{BTreeMap, BTreeSet};

use super::io::{Action, Consent, Refusal};
use super::message::{Message, batch};
use super::record::{Meta, Reach};
use super::registrar::Registrar;
use crate::ids::{Name, SessionId};
use crate::time::Time;

/// This node's open requests for names, and the reservations that it has given to peers.
#[derive(Debug, Default)]
pub(super) struct Asking {
    /// The names for which the next turn sends a request.
    gathered: Vec<Wanted>,
    asks: BTreeMap<u64, Ask>,
    next: u64,
    /// For each requested name, the id of its request (`None` before that is sent) and its index there.
    pending: BTreeMap<Name, (Option<u64>, usize)>,
    calls: BTreeMap<u64, Call>,
    /// The names that this node has allowed a peer to register, until the peer's record arrives.
    promised: BTreeMap<Name, Promise>,
    /// The reservations by their time of expiry.
    ends: BTreeSet<(Time, Name)>,
}

#[derive(Debug)]
struct Wanted {
    call: u64,
    name: Name,
    meta: Meta,
    /// A session that has itself said that it holds the name or asked first.
    refused: Option<SessionId>,
    /// The name's holder according to another peer. This counts only if that holder does not answer itself.
    hearsay: Option<SessionId>,
}

#[derive(Debug)]
struct Ask {
    born: u64,
    names: Vec<Wanted>,
    waiting: BTreeSet<SessionId>,
    answered: BTreeSet<SessionId>,
    until: Time,
    /// When to repeat the request to the peers that have not answered.
    again: Time,
    /// How often the request was restarted because this node had stalled.
    anew: u8,
}

/// The most restarts of a request after stalls. Without a limit, a node that stalls constantly would never finish one.
const ANEW: u8 = 3;

/// The progress of one `Event::Register`, whose names may be spread over several requests.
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
    /// The id of the peer's request, and the name's index in it.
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

    /// Returns why this node cannot register a name, judged without asking its peers.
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

    /// Sends the new requests and repeats unanswered ones. Then finishes the requests and reservations that are over.
    pub(super) fn ask(&mut self) {
        let mut gathered = std::mem::take(&mut self.asking.gathered).into_iter().peekable();
        while gathered.peek().is_some() {
            let names = batch(&mut gathered, |wanted| wanted.name.as_str().len());
            // All calls of one turn have the same registration time.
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

    /// Restarts the open requests after a stall. Answers may be unread, and a peer that agreed may since have allowed
    /// the name to another session.
    pub(super) fn ask_anew(&mut self) {
        for (id, mut ask) in std::mem::take(&mut self.asking.asks) {
            if ask.anew < ANEW {
                self.open(ask.born, ask.names, ask.anew + 1);
                continue;
            }
            if ask.anew == ANEW {
                // Answers may still be unread, so extend the deadline one last time.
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
                // The answers have advanced the clock, so this epoch exceeds all that those peers know.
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

    /// Returns the session that blocks a peer's request for a name, because it holds the name or asked earlier.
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
            // Bound the reservations by the number of names that all peers together may hold.
            let most = self.limit.saturating_mul(self.peers.len().max(1));
            return (self.asking.promised.len() >= most).then_some(me);
        };
        let stands = self.now < promise.until && self.peers.contains_key(&promise.to);
        let first = promise.to != *from && (promise.born, &promise.to) < (born, from);
        (stands && first).then(|| promise.to.clone())
    }

    /// Reserves a name for a peer, and sends a refusal to any peer that it displaces: the two may have no link.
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
    /// Numbers requests from `at`, so that a late answer to an earlier registrar of this session matches none.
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

    /// Returns this node's own open request for a name, with its registration time.
    fn wanted(&mut self, name: &Name) -> Option<(u64, &mut Wanted)> {
        let (ask, place) = *self.pending.get(name)?;
        let Some(ask) = ask else {
            let wanted = self.gathered.get_mut(place)?;
            return Some((self.calls.get(&wanted.call)?.born, wanted));
        };
        let ask = self.asks.get_mut(&ask)?;
        Some((ask.born, ask.names.get_mut(place)?))
    }

    /// Stops waiting for the answers of a session that is gone.
    pub(super) fn gone(&mut self, session: &SessionId) {
        for ask in self.asks.values_mut() {
            ask.waiting.remove(session);
        }
    }

    pub(super) fn withdrawn(&mut self, from: &SessionId, names: &[Name]) {
        names.iter().for_each(|name| self.kept(from, name));
    }

    /// Ends a peer's reservation, because the peer has registered the name or withdrawn its request.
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
