//! The machine of names (Rule 27): events in, actions out, once per turn of its driver.

mod push;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::asking::Asking;
use super::book::Book;
use super::io::{Action, Event, Rounds, Why};
use super::message::{Change as Written, Held, Message};
use super::record::{Holder, Meta, Reach, Record};
use super::rivals::{Contest, Resolver, Rivals};
use super::table::{Next, Table};
use crate::ids::{Name, SessionId};
use crate::io::Gone;
use crate::lease::Epoch;
use crate::limits;
use crate::time::Time;

/// Records of who is gone that are removed in one turn.
const SWEPT: usize = 8192;
/// Changes within this time after a message are sent together, because a message costs as much as a
/// hundred changes in it (Nagle's algorithm, RFC 896).
const GATHERED: Duration = Duration::from_millis(1);
/// Sessions that are remembered after they were given up.
const FORMER: usize = 64;

/// Another session.
#[derive(Debug)]
pub(super) struct Registrant {
    pub(super) holder: Arc<Holder>,
    pub(super) table: Table,
    /// As it was given up before.
    former: Former,
    /// Up to which epoch of those that are gone it was told over this link.
    told: Epoch,
    /// What it held before its table began anew, until that is complete.
    stale: Vec<Arc<Record>>,
    linked: bool,
    /// How far it has come with the table of this node; unknown until it has said so over this link.
    has: Option<u64>,
    /// How far it was sent it, and how far that was when it began to read.
    sent: (u64, u64),
    /// When it had come further, or was sent something again.
    moved: Time,
    /// So many messages that it was sent ask for an answer.
    flying: u32,
    /// It wants to be told when it has everything.
    asks: bool,
}

/// What was known when a session was given up.
#[derive(Clone, Copy, Debug)]
struct Former {
    /// How far its table was known.
    seen: u64,
    /// The highest epoch of those that had gone before it was last in step.
    passed: Epoch,
}

/// See the module.
#[derive(Debug)]
pub struct Registrar {
    pub(super) me: Arc<Holder>,
    pub(super) rounds: Rounds,
    /// Names that a session may hold.
    pub(super) limit: usize,
    pub(super) now: Time,
    /// The latest time at which anybody is known to have registered anything (L. Lamport).
    clock: u64,
    /// By how much this node's wall clock is ahead of its own time, in microseconds. Times of registrations follow it, so that
    /// who was first is known also of those that did not hear each other (S. Kulkarni et al., 2014: hybrid logical clocks).
    ahead: u64,
    /// Of all that is registered in this turn.
    turn: Option<u64>,
    /// Of what is held from now on, until somebody is heard of who has come as far, or a name is given up.
    epoch: Option<u64>,
    pub(super) book: Arc<Book>,
    pub(super) mine: Table,
    pub(super) peers: BTreeMap<SessionId, Registrant>,
    /// Those that were given up last: they may have been missed for a while only.
    former: VecDeque<(SessionId, Former)>,
    /// No name of anybody who is gone had a higher epoch.
    passed: Epoch,
    /// Names that others let go of unseen had no higher epoch than this node's have by now,
    outdone: Epoch,
    /// but for this one, which was heard of in this turn.
    undone: Epoch,
    /// Who has asked in this turn for what of another session's table, and how far it has come.
    wanted: BTreeMap<(SessionId, SessionId), (u64, u64)>,
    /// Those that hold a name for which another one stands.
    pub(super) rivals: BTreeMap<Name, Rivals>,
    /// Names of which this node is one of several holders.
    pub(super) contested: BTreeMap<Name, Contest>,
    /// Whose name it is, where the order is not to say.
    pub resolver: Option<Resolver>,
    pub(super) asking: Asking,
    /// Calls that wait until so many peers have come so far.
    reaches: Vec<(u64, u64, usize)>,
    /// Calls that wait until this node has come as far as all peers.
    knowing: Vec<u64>,
    swept: VecDeque<(Gone, std::vec::IntoIter<Arc<Record>>)>,
    round: Time,
    turned: Time,
    /// When a change was last sent, and whether others wait since.
    pushed: Time,
    gathers: bool,
    last_asked: Option<SessionId>,
    /// Who was last asked for what no link leads to.
    relay: Option<SessionId>,
    actions: VecDeque<Action>,
}

/// The caller must drive a registrar more often than this. A longer gap may count as a stall of the
/// process.
pub const LOOKS: Duration = Duration::from_millis(100);

impl Registrar {
    /// One that holds nothing. `clock` is what it is `now`, above that of any former life of this cluster, as wall-clock
    /// time in microseconds is.
    pub fn new(
        me: SessionId,
        (now, clock): (Time, u64),
        rounds: Rounds,
        limit: usize,
        book: Arc<Book>,
    ) -> Self {
        // Whoever knows the table of a former life of this session, as of a scope that it had left, begins anew.
        let mine = Table::beginning(clock);
        Self {
            me: Holder::here(me),
            rounds,
            limit,
            now,
            clock,
            ahead: clock.saturating_sub(now.as_micros()),
            turn: None,
            epoch: None,
            book,
            mine,
            peers: BTreeMap::new(),
            former: VecDeque::new(),
            passed: Epoch(0),
            outdone: Epoch(0),
            undone: Epoch(0),
            wanted: BTreeMap::new(),
            rivals: BTreeMap::new(),
            contested: BTreeMap::new(),
            resolver: None,
            asking: Asking::beginning(clock),
            reaches: Vec::new(),
            knowing: Vec::new(),
            swept: VecDeque::new(),
            round: Time::ZERO,
            turned: Time::ZERO,
            pushed: Time::ZERO,
            gathers: false,
            last_asked: None,
            relay: None,
            actions: VecDeque::new(),
        }
    }

    /// What the wall clock says, in microseconds: it may be set at any time.
    pub const fn set_clock(&mut self, now: Time, clock: u64) {
        self.ahead = clock.saturating_sub(now.as_micros());
    }

    /// Takes one event in. What follows from it is decided by [`Self::turn`].
    pub fn handle(&mut self, now: Time, event: Event) {
        self.now = now;
        match event {
            Event::Register { call, names, consent } => self.register(call, names, consent),
            Event::Update { name, born, meta } => {
                if let Some(old) = self.held_since(&name, born) {
                    self.hold(name, old.born, old.epoch, meta);
                }
            }
            Event::Release { names } => {
                for (name, born) in names {
                    if self.held_since(&name, born).is_some() {
                        self.let_go(&name, Why::Said);
                    }
                }
            }
            Event::Reach { call, peers } => {
                self.reaches.push((call, self.mine.head, peers));
                self.ask_how_far();
            }
            Event::Know { call } => self.knowing.push(call),
            Event::Up(session) => drop(self.peer(&session)),
            Event::Linked(session) => self.linked(&session),
            Event::Cut(session) => {
                if let Some(peer) = self.peers.get_mut(&session) {
                    (peer.linked, peer.has) = (false, None);
                    peer.holder.away(Reach::Cut, now);
                }
            }
            Event::Gone(session, why) => self.gone(&session, why),
            Event::Message { from, message } => self.heard(&from, message),
        }
    }

    /// Decides what is to be done after everything that has been handled: once for all of it.
    pub fn turn(&mut self, now: Time) {
        let stood_still = now.since(self.turned) > LOOKS.max(self.rounds.patience / 2);
        (self.now, self.turned) = (now, now);
        self.turn = None;
        self.sweep();
        self.outdo_undone();
        if stood_still {
            self.ask_anew();
        }
        self.ask();
        if now.since(self.round) >= self.rounds.every {
            self.round = now;
            self.say_how_far();
        }
        self.meet_rivals();
        self.push();
        self.pass_on();
        self.look_reached();
        // What is registered from here on is later than what was held just now.
        self.turn = None;
    }

    /// The next thing to do, in order.
    pub fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When there is more to decide, if nothing happens meanwhile.
    pub fn next_turn(&self) -> Option<Time> {
        match self.swept.is_empty() {
            false => Some(self.now),
            true => self.gathers.then_some(self.pushed + GATHERED),
        }
    }

    pub(super) fn act(&mut self, action: Action) {
        self.actions.push_back(action);
    }

    pub(super) fn send(&mut self, to: &SessionId, message: Message) {
        self.send_all(vec![to.clone()], message);
    }

    pub(super) fn send_all(&mut self, to: Vec<SessionId>, message: Message) {
        self.act(Action::Send { to, message: Box::new(message) });
    }

    /// Later than all that was ever registered, and the same for all that is registered in this turn.
    pub(super) fn present(&mut self) -> u64 {
        let next = (self.clock + 1).max(self.now.as_micros().saturating_add(self.ahead));
        let present = *self.turn.get_or_insert(next);
        self.clock = self.clock.max(present);
        present
    }

    pub(super) fn learn_time(&mut self, time: u64) {
        // Somebody errs who is further ahead than that: following would take everybody to the end of time.
        if time < limits::COUNT / 2 {
            self.clock = self.clock.max(time);
            self.epoch = self.epoch.filter(|epoch| time < *epoch);
        }
    }

    /// Above every epoch that this node has heard of.
    pub(super) fn next_epoch(&mut self) -> Epoch {
        let next = *self.epoch.get_or_insert(self.clock + 1);
        self.clock = self.clock.max(next);
        Epoch(next)
    }

    pub(super) const fn clock(&self) -> u64 {
        self.clock
    }

    /// Above all that this session has said of names: where its next life has to begin.
    pub fn end(&self) -> u64 {
        self.clock.max(self.mine.head) + 1
    }

    fn peer(&mut self, session: &SessionId) -> &mut Registrant {
        let now = self.now;
        let (all, new) = (&self.former, Former { seen: 0, passed: Epoch(0) });
        let former = || all.iter().rfind(|(gone, _)| gone == session).map_or(new, |it| it.1);
        self.peers.entry(session.clone()).or_insert_with(|| Registrant {
            holder: Holder::elsewhere(session.clone(), now),
            table: Table::default(),
            former: former(),
            told: Epoch(0),
            stale: Vec::new(),
            linked: false,
            has: None,
            sent: (0, 0),
            moved: now,
            flying: 0,
            asks: false,
        })
    }

    fn linked(&mut self, session: &SessionId) {
        if *session == self.me.session {
            return;
        }
        let passed = self.passed;
        let peer = self.peer(session);
        // Told again over a link that stands, it has what it has.
        if !peer.linked {
            (peer.linked, peer.has, peer.flying) = (true, None, 0);
        }
        peer.holder.linked();
        let (have, missed) = (have(session, peer), peer.former.passed);
        peer.told = passed;
        if missed < passed {
            self.send(session, Message::Passed { epoch: passed.0 });
        }
        self.send(session, have);
    }

    fn gone(&mut self, session: &SessionId, why: Gone) {
        let Some(mut peer) = self.peers.remove(session) else {
            return;
        };
        peer.holder.away(Reach::Gone, self.now);
        self.book.left(&peer.holder);
        let seen = peer.table.head.max(peer.former.seen);
        self.former.push_back((session.clone(), Former { seen, ..peer.former }));
        if self.former.len() > FORMER {
            self.former.pop_front();
        }
        peer.stale.extend(peer.table.take().into_values());
        self.swept.push_back((why, peer.stale.into_iter()));
        self.asking.gone(session);
    }

    /// Removes what those held that are gone. Readers have not seen it since they are.
    fn sweep(&mut self) {
        for _ in 0..SWEPT {
            let Some((why, records)) = self.swept.front_mut() else {
                return;
            };
            let why = *why;
            match records.next() {
                Some(record) => {
                    self.passed = self.passed.max(record.epoch);
                    let contested = self.contested.contains_key(&record.name);
                    self.strike(&record, Why::Gone(why));
                    if contested {
                        self.outdo(&record.name, record.epoch);
                    }
                }
                None => drop(self.swept.pop_front()),
            }
        }
    }

    fn heard(&mut self, from: &SessionId, message: Message) {
        match message {
            Message::Have { of, upto, begun, ask } if of == self.me.session => {
                self.has(from, (upto, begun), ask);
            }
            Message::Have { of, upto, begun, ask: _ } => {
                if self.peers.contains_key(&of) {
                    self.wanted.insert((from.clone(), of), (upto, begun));
                }
            }
            // A table is not begun anew by an older copy of it, nor by any if it can be had itself.
            Message::Delta { of, after: 0, begun, .. }
                if of != *from
                    && self.peers.get(&of).is_some_and(|p| p.linked || begun < p.table.head) => {}
            Message::Delta { of, after, upto, begun, forgotten, outdone, ack, more, changes } => {
                self.outdo_forgotten(&of, forgotten, Epoch(outdone));
                self.apply(&of, (after, upto, begun, Epoch(outdone)), more, changes);
                let Some(peer) = self.peers.get(&of) else {
                    return;
                };
                if !more && of == *from && peer.table.head >= upto {
                    peer.holder.known();
                }
                if ack || (more && of != *from) || peer.table.head < after {
                    let have = have(&of, peer);
                    self.send(from, have);
                }
            }
            Message::Ask { ask, born, names } => self.on_ask(from, ask, born, &names),
            Message::Answer { ask, clock, refused } => {
                self.learn_time(clock);
                self.on_answer(from, ask, refused);
            }
            Message::Withdraw { names } => self.asking.withdrawn(from, &names),
            Message::Concede { names } => self.on_concede(from, names),
            Message::Kept { names } => self.on_kept(from, &names),
            Message::Passed { epoch } => self.undone = self.undone.max(Epoch(epoch)),
        }
    }

    /// A peer has come so far with the table of this node.
    fn has(&mut self, from: &SessionId, (upto, begun): (u64, u64), ask: bool) {
        let (now, every) = (self.now, self.rounds.every);
        let Some(peer) = self.peers.get_mut(from) else {
            return;
        };
        // An answer: what it was told when the link came up has arrived.
        if peer.has.is_some() {
            peer.former.passed = peer.told;
        }
        peer.flying = peer.flying.saturating_sub(1);
        // It has begun anew, or nothing of what it was sent has arrived in a whole round.
        let again = peer.has.is_none_or(|before| {
            upto < before || (upto == before && now.since(peer.moved) >= every)
        });
        if again {
            (peer.sent, peer.flying) = ((upto, begun), 0);
        }
        if again || peer.has.is_some_and(|before| upto > before) {
            peer.moved = now;
        }
        (peer.has, peer.asks) = (Some(upto), ask);
    }

    /// A session has let go of names that nobody tells of any more. Where this node has not seen that either, any that it
    /// holds may have been among them.
    fn outdo_forgotten(&mut self, of: &SessionId, forgotten: u64, epoch: Epoch) {
        let seen = self.peers.get(of).map(|peer| peer.former.seen.max(peer.table.head));
        if seen.is_some_and(|seen| forgotten > seen) {
            self.undone = self.undone.max(epoch);
        }
    }

    /// Once for all of a turn: it says everything anew that this node holds.
    fn outdo_undone(&mut self) {
        let epoch = std::mem::replace(&mut self.undone, Epoch(0));
        if epoch <= self.outdone {
            return;
        }
        self.outdone = epoch;
        self.learn_time(epoch.0);
        for name in self.mine.names_upto(epoch) {
            self.outdo(&name, epoch);
        }
    }

    /// Answers who asked for what another session holds.
    fn pass_on(&mut self) {
        for ((from, of), (upto, begun)) in std::mem::take(&mut self.wanted) {
            let Some(peer) = self.peers.get(&of) else {
                continue;
            };
            // What is read here only in part is no more than that for others; and an older copy than the one that somebody
            // has begun to read still has what was dropped since.
            let whole = peer.table.head.max(peer.table.begun);
            if peer.table.head > upto && whole >= begun {
                let next = peer.table.after(upto, begun);
                self.send(&from, delta(&of, next, whole, false));
            }
        }
    }

    /// Takes in what follows a point of a session's table.
    fn apply(
        &mut self,
        of: &SessionId,
        (after, upto, begun, outdone): (u64, u64, u64, Epoch),
        more: bool,
        changes: Vec<Written>,
    ) {
        let Some(peer) = self.peers.get_mut(of).filter(|peer| after <= peer.table.head) else {
            return;
        };
        let mut stale = std::mem::take(&mut peer.stale);
        if after == 0 {
            stale.extend(peer.table.take().into_values());
            peer.table.begin(begun, outdone);
            // However often it begins anew, everything is kept once.
            let stands = |old: &Arc<Record>| {
                let now = self.record_of(&old.holder, &old.name);
                now.is_some_and(|now| Arc::ptr_eq(&now, old))
            };
            stale.retain(|old| stands(old));
        }
        let Some(peer) = self.peers.get_mut(of) else {
            return;
        };
        peer.stale = stale;
        let (holder, mut head) = (Arc::clone(&peer.holder), peer.table.head);
        let mut left_out = 0;
        for Written(seq, name, Held(born, epoch, meta), dropped) in changes {
            if seq <= head {
                continue;
            }
            head = seq;
            self.learn_time(born.max(epoch));
            let epoch = Epoch(epoch);
            match dropped {
                None if !self.has_room(&holder, &name) => left_out += 1,
                None => {
                    let holder = Arc::clone(&holder);
                    self.put(Arc::new(Record { name, holder, born, epoch, seq, meta }), Why::Said);
                }
                Some(lost) => {
                    let why = if lost { Why::Conflict } else { Why::Said };
                    self.take_from(&holder, &name, (seq, epoch), why);
                    self.outdo(&name, epoch);
                }
            }
        }
        if left_out > 0 {
            self.act(Action::LeftOut { of: of.clone(), names: left_out });
        }
        let Some(peer) = self.peers.get_mut(of) else {
            return;
        };
        peer.table.head = peer.table.head.max(upto);
        if !more {
            for record in std::mem::take(&mut peer.stale) {
                self.strike(&record, Why::Said);
            }
        }
    }

    /// Whether one more name of a session can be kept.
    fn has_room(&self, holder: &Arc<Holder>, name: &Name) -> bool {
        let peer = self.peers.get(&holder.session);
        peer.is_some_and(|peer| peer.table.len() < self.limit)
            || self.record_of(holder, name).is_some()
            // Two that hold one name have to meet.
            || self.record_of(&self.me, name).is_some()
    }

    /// This node holds a name from now on, or says something else of it.
    pub(super) fn hold(&mut self, name: Name, born: u64, epoch: Epoch, meta: Meta) {
        let (holder, seq) = (Arc::clone(&self.me), self.mine.head + 1);
        let record = Record { name, holder, born, epoch, seq, meta };
        self.put(Arc::new(record), Why::Said);
    }

    pub(super) fn let_go(&mut self, name: &Name, why: Why) {
        let (holder, seq) = (Arc::clone(&self.me), self.mine.head + 1);
        let epoch = self.record_of(&holder, name).map_or(Epoch(0), |record| record.epoch);
        self.take_from(&holder, name, (seq, epoch), why);
        // Whoever has it next, this node too, is above.
        self.epoch = None;
        self.contested.remove(name);
        self.act(Action::LetGo(name.clone()));
    }

    fn held_since(&self, name: &Name, born: u64) -> Option<Arc<Record>> {
        self.record_of(&self.me, name).filter(|record| record.born == born)
    }

    /// Whether a session takes part, as far as this node knows.
    pub fn knows(&self, session: &SessionId) -> bool {
        self.peers.contains_key(session)
    }

    /// Those that do, and whether they can be spoken to.
    pub fn peers(&self) -> impl Iterator<Item = (SessionId, Reach)> {
        self.peers.iter().map(|(session, peer)| (session.clone(), peer.holder.reach()))
    }

    /// How many records are kept here.
    #[cfg(test)]
    pub fn known(&self) -> usize {
        self.mine.len() + self.peers.values().map(|peer| peer.table.len()).sum::<usize>()
    }

    /// The size of everything that is kept beside what is held.
    #[cfg(test)]
    pub(super) fn sizes(&self) -> Vec<(&'static str, usize)> {
        // Whoever adds something says here how it is bounded.
        let Self {
            me: _,
            rounds: _,
            limit: _,
            now: _,
            clock: _,
            ahead: _,
            turn: _,
            epoch: _,
            book,
            mine,
            peers,
            former,
            passed: _,
            outdone: _,
            undone: _,
            wanted,
            rivals,
            contested,
            resolver: _,
            asking,
            reaches,
            knowing,
            swept,
            round: _,
            turned: _,
            pushed: _,
            gathers: _,
            last_asked: _,
            relay: _,
            actions,
        } = self;
        let dropped = peers.values().map(|peer| peer.table.dropped()).max();
        let mut sizes = vec![
            ("dropped", mine.dropped()),
            ("dropped by others", dropped.unwrap_or(0)),
            ("stale", peers.values().map(|peer| peer.stale.len()).sum()),
            ("in the book", book.size() - self.known().min(book.size())),
            ("beside it", book.beside()),
            ("former", former.len()),
            ("peers", peers.len()),
            ("rivals", rivals.len()),
            ("contested", contested.len()),
            ("reaches", reaches.len() + knowing.len()),
            ("swept", swept.len()),
            ("actions", actions.len()),
            ("wanted of others", wanted.len()),
        ];
        sizes.extend(asking.sizes());
        sizes
    }

    pub(super) fn everybody(&self) -> BTreeSet<SessionId> {
        self.peers.keys().cloned().collect()
    }
}

/// Whoever still reads here learns that this node holds nothing any more.
impl Drop for Registrar {
    fn drop(&mut self) {
        self.me.away(Reach::Gone, self.now);
        self.book.left(&self.me);
    }
}

fn delta(of: &SessionId, next: Next, head: u64, ack: bool) -> Message {
    let Next { after, upto, begun, forgotten, outdone: Epoch(outdone), changes } = next;
    let (of, more) = (of.clone(), upto < head);
    Message::Delta { of, after, upto, begun, forgotten, outdone, ack, more, changes }
}

fn have(of: &SessionId, Registrant { table, holder, .. }: &Registrant) -> Message {
    let ask = holder.behind_since().is_some();
    Message::Have { of: of.clone(), upto: table.head, begun: table.begun, ask }
}
