//! The state machine for the names of one scope (Rule 27): its state, its entry points, and its copies of tables.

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

/// The most records of departed sessions that one turn removes.
const SWEPT: usize = 8192;
/// Changes within this time after a message are sent together, because a message costs as much as a
/// hundred changes in it (Nagle's algorithm, RFC 896).
const GATHERED: Duration = Duration::from_millis(1);
/// How many departed sessions are remembered, in case they return.
const FORMER: usize = 64;

/// This node's copy of a peer's table, and the peer's progress in reading this node's table.
#[derive(Debug)]
pub(super) struct Registrant {
    pub(super) holder: Arc<Holder>,
    pub(super) table: Table,
    /// What this node remembers from the peer's last departure, if it has returned.
    former: Former,
    /// The highest epoch of departed sessions when the present link came up, which the peer was sent if it lacked it.
    told: Epoch,
    /// The peer's records from before its table was restarted. They are removed when the new copy is complete.
    stale: Vec<Arc<Record>>,
    linked: bool,
    /// The peer's confirmed position in this node's table. `None` until it has reported one over the present link.
    has: Option<u64>,
    /// The position up to which the peer was sent this node's table, and the table's head when the peer began to read.
    sent: (u64, u64),
    /// When the peer's position last advanced, or entries were last resent to it.
    moved: Time,
    /// The number of deltas that the peer has yet to acknowledge.
    flying: u32,
    /// The peer waits for a delta that confirms that it has the whole table.
    asks: bool,
}

/// What this node remembers of a session that has left or was declared dead.
#[derive(Clone, Copy, Debug)]
struct Former {
    /// This node's position in the session's table.
    seen: u64,
    /// The highest epoch of departed sessions that the session is known to have received.
    passed: Epoch,
}

/// Decides which session holds each name of a scope. Call `handle` for each event, then `turn`, then `poll`.
#[derive(Debug)]
pub struct Registrar {
    pub(super) me: Arc<Holder>,
    pub(super) rounds: Rounds,
    /// The most names that one session may hold.
    pub(super) limit: usize,
    pub(super) now: Time,
    /// The logical clock: the highest registration time or epoch that this node knows of (L. Lamport).
    clock: u64,
    /// The wall clock minus the monotonic clock, in microseconds. Registration times follow the wall clock, so they
    /// also order registrations across a partition (S. Kulkarni et al., 2014: hybrid logical clocks).
    ahead: u64,
    /// The registration time that all registrations of the present turn share.
    turn: Option<u64>,
    /// The epoch for new records. It is reused until this node releases a name, or learns of a time or epoch as high.
    epoch: Option<u64>,
    pub(super) book: Arc<Book>,
    pub(super) mine: Table,
    pub(super) peers: BTreeMap<SessionId, Registrant>,
    /// The sessions that departed most recently. They may only have been unreachable, and may return.
    former: VecDeque<(SessionId, Former)>,
    /// The highest epoch of any name that a departed session held.
    passed: Epoch,
    /// This node has raised all its epochs above this one, because other sessions may have held its names unnoticed.
    outdone: Epoch,
    /// The epoch above which the next turn must raise all of this node's epochs.
    undone: Epoch,
    /// This turn's requests to relay a table: (reader, writer), and the reader's position and starting head.
    wanted: BTreeMap<(SessionId, SessionId), (u64, u64)>,
    /// For each name with several holders, the records that do not win.
    pub(super) rivals: BTreeMap<Name, Rivals>,
    /// The names of which this node is one of several holders.
    pub(super) contested: BTreeMap<Name, Contest>,
    /// The user's function that decides conflicts. Without one, the earlier registration wins.
    pub resolver: Option<Resolver>,
    pub(super) asking: Asking,
    /// The calls that wait for peers to receive this node's table: (call, position, number of peers).
    reaches: Vec<(u64, u64, usize)>,
    /// The calls that wait until this node has all peers' tables.
    knowing: Vec<u64>,
    swept: VecDeque<(Gone, std::vec::IntoIter<Arc<Record>>)>,
    round: Time,
    turned: Time,
    /// When changes were last pushed. Further changes are batched for a short time after that.
    pushed: Time,
    gathers: bool,
    last_asked: Option<SessionId>,
    /// The peer that was last asked for the tables of sessions to which this node has no link.
    relay: Option<SessionId>,
    actions: VecDeque<Action>,
}

/// The caller must drive a registrar more often than this. A longer gap may count as a stall of the
/// process.
pub const LOOKS: Duration = Duration::from_millis(100);

impl Registrar {
    /// Creates a registrar without names. `clock` is the logical time at `now`. It must exceed all times from before a
    /// restart of the cluster, as the wall clock in microseconds does.
    pub fn new(
        me: SessionId,
        (now, clock): (Time, u64),
        rounds: Rounds,
        limit: usize,
        book: Arc<Book>,
    ) -> Self {
        // If this session has left the scope and joined it again, peers that have its old table must start over.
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

    /// Takes a reading of the wall clock, in microseconds. That clock may jump at any time.
    pub const fn set_clock(&mut self, now: Time, clock: u64) {
        self.ahead = clock.saturating_sub(now.as_micros());
    }

    /// Applies one event. Most of its consequences wait for the next [`Self::turn`].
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

    /// Decides on the actions for all events since the last turn together, and for the timers that are due.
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
        // Later registrations must get a later time than those of this turn.
        self.turn = None;
    }

    /// Returns the next action to carry out.
    pub fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When the next turn is needed even without an event, apart from the regular turns.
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

    /// Returns the registration time for this turn, which is later than every registration of earlier turns.
    pub(super) fn present(&mut self) -> u64 {
        let next = (self.clock + 1).max(self.now.as_micros().saturating_add(self.ahead));
        let present = *self.turn.get_or_insert(next);
        self.clock = self.clock.max(present);
        present
    }

    pub(super) fn learn_time(&mut self, time: u64) {
        // Ignore absurd times. Adopting one would push the clocks of all nodes to their limit.
        if time < limits::COUNT / 2 {
            self.clock = self.clock.max(time);
            self.epoch = self.epoch.filter(|epoch| time < *epoch);
        }
    }

    /// Returns an epoch above every epoch that this node has learnt of.
    pub(super) fn next_epoch(&mut self) -> Epoch {
        let next = *self.epoch.get_or_insert(self.clock + 1);
        self.clock = self.clock.max(next);
        Epoch(next)
    }

    pub(super) const fn clock(&self) -> u64 {
        self.clock
    }

    /// Returns a clock for this session's next registrar in the scope, above all times and sequence numbers so far.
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
        // A repeated event for a link that is up must not reset the peer's position.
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

    /// Removes a batch of the records of departed sessions. Lookups already ignore those records.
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
            // A relayed copy must not restart a table if it is older than this node's, or if the writer is linked.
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

    /// Takes a peer's report of its position in this node's table.
    fn has(&mut self, from: &SessionId, (upto, begun): (u64, u64), ask: bool) {
        let (now, every) = (self.now, self.rounds.every);
        let Some(peer) = self.peers.get_mut(from) else {
            return;
        };
        // A further report over this link means that the peer has the `Message::Passed` from when the link came up.
        if peer.has.is_some() {
            peer.former.passed = peer.told;
        }
        peer.flying = peer.flying.saturating_sub(1);
        // Resend after the link's first report, if the peer has started over, or after a round without progress.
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

    /// Plans to raise this node's epochs if it has missed releases that a peer has pruned. The peer may have held any
    /// of this node's names, under an epoch up to `epoch`.
    fn outdo_forgotten(&mut self, of: &SessionId, forgotten: u64, epoch: Epoch) {
        let seen = self.peers.get(of).map(|peer| peer.former.seen.max(peer.table.head));
        if seen.is_some_and(|seen| forgotten > seen) {
            self.undone = self.undone.max(epoch);
        }
    }

    /// Raises this node's epochs where that was planned. This may republish every name, so it runs only once per turn.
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

    /// Answers the peers that have asked this node to relay another session's table.
    fn pass_on(&mut self) {
        for ((from, of), (upto, begun)) in std::mem::take(&mut self.wanted) {
            let Some(peer) = self.peers.get(&of) else {
                continue;
            };
            // Relay a partial copy as partial. Never relay a copy that is older than the one that the reader began
            // with, because it still has names that were released since.
            let whole = peer.table.head.max(peer.table.begun);
            if peer.table.head > upto && whole >= begun {
                let next = peer.table.after(upto, begun);
                self.send(&from, delta(&of, next, whole, false));
            }
        }
    }

    /// Applies a delta to this node's copy of a peer's table.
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
            // Keep only the records in use, so that repeated restarts of the table do not pile up copies.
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

    /// Whether this node may store a peer's record of `name`, given the limit of names per session.
    fn has_room(&self, holder: &Arc<Holder>, name: &Name) -> bool {
        let peer = self.peers.get(&holder.session);
        peer.is_some_and(|peer| peer.table.len() < self.limit)
            || self.record_of(holder, name).is_some()
            // The limit must not hide a conflict over one of this node's own names.
            || self.record_of(&self.me, name).is_some()
    }

    /// Writes a registration or an update to this node's own table.
    pub(super) fn hold(&mut self, name: Name, born: u64, epoch: Epoch, meta: Meta) {
        let (holder, seq) = (Arc::clone(&self.me), self.mine.head + 1);
        let record = Record { name, holder, born, epoch, seq, meta };
        self.put(Arc::new(record), Why::Said);
    }

    pub(super) fn let_go(&mut self, name: &Name, why: Why) {
        let (holder, seq) = (Arc::clone(&self.me), self.mine.head + 1);
        let epoch = self.record_of(&holder, name).map_or(Epoch(0), |record| record.epoch);
        self.take_from(&holder, name, (seq, epoch), why);
        // The name's next holder needs a higher epoch, even if that is this node.
        self.epoch = None;
        self.contested.remove(name);
        self.act(Action::LetGo(name.clone()));
    }

    fn held_since(&self, name: &Name, born: u64) -> Option<Arc<Record>> {
        self.record_of(&self.me, name).filter(|record| record.born == born)
    }

    /// Whether a session is a peer in this scope, as far as this node knows.
    pub fn knows(&self, session: &SessionId) -> bool {
        self.peers.contains_key(session)
    }

    /// Returns the peers in this scope, each with its reachability.
    pub fn peers(&self) -> impl Iterator<Item = (SessionId, Reach)> {
        self.peers.iter().map(|(session, peer)| (session.clone(), peer.holder.reach()))
    }

    /// The number of records in all tables.
    #[cfg(test)]
    pub fn known(&self) -> usize {
        self.mine.len() + self.peers.values().map(|peer| peer.table.len()).sum::<usize>()
    }

    /// The sizes of all other collections, for the test that nothing leaks.
    #[cfg(test)]
    pub(super) fn sizes(&self) -> Vec<(&'static str, usize)> {
        // The pattern is exhaustive, so that a new field cannot be left out of the leak test.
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

/// Marks this node as gone, so that remaining readers of the `Book` no longer find its names.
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
