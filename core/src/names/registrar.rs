//! The state machine for the names of one scope (Rule 27): its state, its entry points, and its copies of tables.

mod push;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::conflicts::{OwnConflict, Resolver, Rivals};
use super::index::NameIndex;
use super::io::{Action, ChangeCause, Event, RegistrarTiming};
use super::message::{Change as Written, Message, WireRecord};
use super::record::{Holder, Meta, Reachability, Record};
use super::requests::Requests;
use super::table::{Table, TableDelta};
use crate::ids::{Name, SessionId};
use crate::io::Gone;
use crate::lease::Epoch;
use crate::limits;
use crate::time::Time;

/// The most records of departed sessions that one call of `Registrar::turn` removes.
const SWEEP_BATCH: usize = 8192;
/// Changes within this time after a message are sent together, because a message costs as much as a
/// hundred changes in it (Nagle's algorithm, RFC 896).
const BATCH_DELAY: Duration = Duration::from_millis(1);
/// How many departed sessions are remembered, in case they return.
const MAX_DEPARTED: usize = 64;

/// This node's copy of a peer's table, and the peer's progress in reading this node's table.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) holder: Arc<Holder>,
    pub(super) table: Table,
    /// What this node remembers from the peer's last departure, if it has returned.
    history: PeerHistory,
    /// The value of `Registrar::departed_epoch` when the current link came up. The peer was sent it, unless it had it.
    sent_departed_epoch: Epoch,
    /// The peer's records from before this node began to copy its table again. They are removed when that is complete.
    stale_records: Vec<Arc<Record>>,
    is_linked: bool,
    /// The peer's confirmed position in this node's table. `None` until it has reported one over the present link.
    acked_upto: Option<u64>,
    /// The position up to which this node's table was sent to the peer, and the peer's `Table::start_head` for it.
    send_cursor: (u64, u64),
    /// When the peer's position last advanced, or entries were last resent to it.
    progressed_at: Time,
    /// The number of deltas that the peer has yet to acknowledge.
    in_flight: u32,
    /// The peer waits for a delta that confirms that it has the whole table.
    wants_reply: bool,
}

/// What this node remembers of a session that has left or was declared dead.
#[derive(Clone, Copy, Debug)]
struct PeerHistory {
    /// This node's position in the session's table.
    position: u64,
    /// The highest epoch of departed sessions that the session is known to have received.
    departed_epoch: Epoch,
}

/// Decides which session holds each name of a scope. Call `handle` for each event, then `turn`, then `poll`.
#[derive(Debug)]
pub struct Registrar {
    pub(super) me: Arc<Holder>,
    pub(super) timing: RegistrarTiming,
    /// The most names that one session may hold.
    pub(super) max_names: usize,
    pub(super) now: Time,
    /// The logical clock: the highest registration time or epoch that this node knows of.
    clock: u64,
    /// The wall clock minus the monotonic clock, in microseconds. Registration times follow the wall clock, so they
    /// also order registrations across a partition (S. Kulkarni et al., 2014: hybrid logical clocks).
    wall_offset: u64,
    /// The registration time that all registrations share until the next call of `Registrar::turn`.
    turn_time: Option<u64>,
    /// The epoch for new records. It is reused until this node releases a name, or learns of a time or epoch as high.
    cached_epoch: Option<u64>,
    pub(super) index: Arc<NameIndex>,
    pub(super) own_table: Table,
    pub(super) peers: BTreeMap<SessionId, Peer>,
    /// The sessions that departed most recently. They may only have been unreachable, and may return.
    departed: VecDeque<(SessionId, PeerHistory)>,
    /// The highest epoch of any name that a departed session held.
    departed_epoch: Epoch,
    /// This node has raised its names' epochs above this epoch, under which other sessions may have held them.
    exceeded_epoch: Epoch,
    epoch_to_exceed: Epoch,
    /// Peers' requests to relay another session's table. Maps (reader, writer) to (position, `Table::start_head`).
    relay_requests: BTreeMap<(SessionId, SessionId), (u64, u64)>,
    /// For each name with several holders, the records that do not win.
    pub(super) rivals: BTreeMap<Name, Rivals>,
    /// The names of which this node is one of several holders.
    pub(super) contested: BTreeMap<Name, OwnConflict>,
    /// The user's function that decides conflicts. Without one, the earlier registration wins.
    pub resolver: Option<Resolver>,
    pub(super) requests: Requests,
    /// The calls that wait for peers to receive this node's table: (call, position, number of peers).
    awaiting_peers: Vec<(u64, u64, usize)>,
    /// The calls that wait until this node has all peers' tables.
    awaiting_names: Vec<u64>,
    to_sweep: VecDeque<(Gone, std::vec::IntoIter<Arc<Record>>)>,
    last_round_at: Time,
    last_turn_at: Time,
    /// When changes were last sent without batching. Further changes are batched for `BATCH_DELAY` from then.
    last_push_at: Time,
    is_batching: bool,
    last_asked_peer: Option<SessionId>,
    /// The peer that was last asked for the tables of sessions to which this node has no link.
    last_relay: Option<SessionId>,
    actions: VecDeque<Action>,
}

/// The caller must drive a registrar more often than this. A longer gap may count as a stall of the
/// process.
pub const MAX_TURN_INTERVAL: Duration = Duration::from_millis(100);

impl Registrar {
    /// Creates a registrar without names. `clock` is the logical time at `now`. It must exceed all times from before a
    /// restart of the cluster, as the wall clock in microseconds does.
    pub fn new(
        me: SessionId,
        (now, clock): (Time, u64),
        timing: RegistrarTiming,
        max_names: usize,
        index: Arc<NameIndex>,
    ) -> Self {
        // If this session has left the scope and joined it again, peers that have its old table must start over.
        let own_table = Table::starting_at(clock);
        Self {
            me: Holder::new(me),
            timing,
            max_names,
            now,
            clock,
            wall_offset: clock.saturating_sub(now.as_micros()),
            turn_time: None,
            cached_epoch: None,
            index,
            own_table,
            peers: BTreeMap::new(),
            departed: VecDeque::new(),
            departed_epoch: Epoch(0),
            exceeded_epoch: Epoch(0),
            epoch_to_exceed: Epoch(0),
            relay_requests: BTreeMap::new(),
            rivals: BTreeMap::new(),
            contested: BTreeMap::new(),
            resolver: None,
            requests: Requests::starting_at(clock),
            awaiting_peers: Vec::new(),
            awaiting_names: Vec::new(),
            to_sweep: VecDeque::new(),
            last_round_at: Time::ZERO,
            last_turn_at: Time::ZERO,
            last_push_at: Time::ZERO,
            is_batching: false,
            last_asked_peer: None,
            last_relay: None,
            actions: VecDeque::new(),
        }
    }

    /// Records the wall clock's reading at `now`, in microseconds. The wall clock may jump at any time.
    pub const fn set_clock(&mut self, now: Time, clock: u64) {
        self.wall_offset = clock.saturating_sub(now.as_micros());
    }

    /// Applies one event. Most of its consequences wait for the next [`Self::turn`].
    pub fn handle(&mut self, now: Time, event: Event) {
        self.now = now;
        match event {
            Event::Register { call, names, consent } => self.register(call, names, consent),
            Event::UpdateMeta { name, registered_at, meta } => {
                if let Some(old) = self.own_record(&name, registered_at) {
                    self.put_own(name, old.registered_at, old.epoch, meta);
                }
            }
            Event::Release { names } => {
                for (name, registered_at) in names {
                    if self.own_record(&name, registered_at).is_some() {
                        self.release_own(&name, ChangeCause::ByHolder);
                    }
                }
            }
            Event::AwaitPeers { call, peers } => {
                self.awaiting_peers.push((call, self.own_table.head, peers));
                self.request_acks();
            }
            Event::AwaitAllNames { call } => self.awaiting_names.push(call),
            Event::PeerUp(session) => drop(self.peer(&session)),
            Event::Linked(session) => self.on_linked(&session),
            Event::Unlinked(session) => {
                if let Some(peer) = self.peers.get_mut(&session) {
                    (peer.is_linked, peer.acked_upto) = (false, None);
                    peer.holder.mark_unreachable(Reachability::Unlinked, now);
                }
            }
            Event::PeerGone(session, why) => self.on_gone(&session, why),
            Event::Message { from, message } => self.on_message(&from, message),
        }
    }

    /// Acts on all events since the last call together, and on the timers that are due.
    pub fn turn(&mut self, now: Time) {
        let has_stalled =
            now.since(self.last_turn_at) > MAX_TURN_INTERVAL.max(self.timing.timeout / 2);
        (self.now, self.last_turn_at) = (now, now);
        self.turn_time = None;
        self.sweep();
        self.raise_all_epochs();
        if has_stalled {
            self.restart_requests();
        }
        self.advance_requests();
        if now.since(self.last_round_at) >= self.timing.interval {
            self.last_round_at = now;
            self.report_positions();
        }
        self.advance_conflicts();
        self.push_changes();
        self.relay_tables();
        self.end_waits();
        // Later registrations must get a later time than those of this turn.
        self.turn_time = None;
    }

    pub fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When pending work needs a call of `turn`, in addition to the calls after events and at regular intervals.
    pub fn next_turn_at(&self) -> Option<Time> {
        match self.to_sweep.is_empty() {
            false => Some(self.now),
            true => self.is_batching.then_some(self.last_push_at + BATCH_DELAY),
        }
    }

    pub(super) fn emit(&mut self, action: Action) {
        self.actions.push_back(action);
    }

    pub(super) fn send(&mut self, to: &SessionId, message: Message) {
        self.send_all(vec![to.clone()], message);
    }

    pub(super) fn send_all(&mut self, to: Vec<SessionId>, message: Message) {
        self.emit(Action::Send { to, message: Box::new(message) });
    }

    /// Returns the registration time for this turn, which is later than every registration of earlier turns.
    pub(super) fn registration_time(&mut self) -> u64 {
        let next = (self.clock + 1).max(self.now.as_micros().saturating_add(self.wall_offset));
        let present = *self.turn_time.get_or_insert(next);
        self.clock = self.clock.max(present);
        present
    }

    pub(super) fn learn_time(&mut self, time: u64) {
        // Ignore absurd times. Adopting one would push the clocks of all nodes to their limit.
        if time < limits::MAX_COUNTER / 2 {
            self.clock = self.clock.max(time);
            self.cached_epoch = self.cached_epoch.filter(|epoch| time < *epoch);
        }
    }

    /// Returns an epoch above every epoch that this node has learnt of.
    pub(super) fn next_epoch(&mut self) -> Epoch {
        let next = *self.cached_epoch.get_or_insert(self.clock + 1);
        self.clock = self.clock.max(next);
        Epoch(next)
    }

    pub(super) const fn clock(&self) -> u64 {
        self.clock
    }

    /// Returns the initial clock for a registrar that replaces this one: above all times and sequence numbers so far.
    pub fn successor_clock(&self) -> u64 {
        self.clock.max(self.own_table.head) + 1
    }

    fn peer(&mut self, session: &SessionId) -> &mut Peer {
        let now = self.now;
        let (all, new) = (&self.departed, PeerHistory { position: 0, departed_epoch: Epoch(0) });
        let former = || all.iter().rfind(|(gone, _)| gone == session).map_or(new, |it| it.1);
        self.peers.entry(session.clone()).or_insert_with(|| Peer {
            holder: Holder::new_unlinked(session.clone(), now),
            table: Table::default(),
            history: former(),
            sent_departed_epoch: Epoch(0),
            stale_records: Vec::new(),
            is_linked: false,
            acked_upto: None,
            send_cursor: (0, 0),
            progressed_at: now,
            in_flight: 0,
            wants_reply: false,
        })
    }

    fn on_linked(&mut self, session: &SessionId) {
        if *session == self.me.session {
            return;
        }
        let departed_epoch = self.departed_epoch;
        let peer = self.peer(session);
        // A repeated event for a link that is up must not reset the peer's position.
        if !peer.is_linked {
            (peer.is_linked, peer.acked_upto, peer.in_flight) = (true, None, 0);
        }
        peer.holder.mark_linked();
        let (have, known_epoch) = (position_message(session, peer), peer.history.departed_epoch);
        peer.sent_departed_epoch = departed_epoch;
        if known_epoch < departed_epoch {
            self.send(session, Message::DepartedEpoch { epoch: departed_epoch.0 });
        }
        self.send(session, have);
    }

    fn on_gone(&mut self, session: &SessionId, why: Gone) {
        let Some(mut peer) = self.peers.remove(session) else {
            return;
        };
        peer.holder.mark_unreachable(Reachability::Gone, self.now);
        self.index.on_holder_gone(&peer.holder);
        let position = peer.table.head.max(peer.history.position);
        self.departed.push_back((session.clone(), PeerHistory { position, ..peer.history }));
        if self.departed.len() > MAX_DEPARTED {
            self.departed.pop_front();
        }
        peer.stale_records.extend(peer.table.take_records().into_values());
        self.to_sweep.push_back((why, peer.stale_records.into_iter()));
        self.requests.on_gone(session);
    }

    /// Removes a batch of the records of departed sessions. Lookups already ignore those records.
    fn sweep(&mut self) {
        for _ in 0..SWEEP_BATCH {
            let Some((why, records)) = self.to_sweep.front_mut() else {
                return;
            };
            let why = *why;
            match records.next() {
                Some(record) => {
                    self.departed_epoch = self.departed_epoch.max(record.epoch);
                    let contested = self.contested.contains_key(&record.name);
                    self.remove_record(&record, ChangeCause::HolderGone(why));
                    if contested {
                        self.raise_epoch_above(&record.name, record.epoch);
                    }
                }
                None => drop(self.to_sweep.pop_front()),
            }
        }
    }

    fn on_message(&mut self, from: &SessionId, message: Message) {
        match message {
            Message::Position { of, upto, start_head, wants_reply: ask }
                if of == self.me.session =>
            {
                self.on_position(from, (upto, start_head), ask);
            }
            Message::Position { of, upto, start_head, wants_reply: _ } => {
                if self.peers.contains_key(&of) {
                    self.relay_requests.insert((from.clone(), of), (upto, start_head));
                }
            }
            // Ignore a relayed copy of a whole table if it is older than this node's copy, or the writer is linked.
            Message::Delta { of, after: 0, start_head, .. }
                if of != *from
                    && self
                        .peers
                        .get(&of)
                        .is_some_and(|p| p.is_linked || start_head < p.table.head) => {}
            Message::Delta {
                of,
                after,
                upto,
                start_head,
                pruned_upto,
                pruned_epoch,
                ack,
                more,
                changes,
            } => {
                self.note_pruned_releases(&of, pruned_upto, Epoch(pruned_epoch));
                self.apply_delta(
                    &of,
                    (after, upto, start_head, Epoch(pruned_epoch)),
                    more,
                    changes,
                );
                let Some(peer) = self.peers.get(&of) else {
                    return;
                };
                if !more && of == *from && peer.table.head >= upto {
                    peer.holder.mark_up_to_date();
                }
                if ack || (more && of != *from) || peer.table.head < after {
                    let have = position_message(&of, peer);
                    self.send(from, have);
                }
            }
            Message::Ask { id: ask, registered_at, names } => {
                self.on_ask(from, ask, registered_at, &names);
            }
            Message::Answer { id: ask, clock, refused } => {
                self.learn_time(clock);
                self.on_answer(from, ask, refused);
            }
            Message::Withdraw { names } => self.requests.on_withdraw(from, &names),
            Message::Concede { names } => self.on_concede(from, names),
            Message::Kept { names } => self.on_kept(from, &names),
            Message::DepartedEpoch { epoch } => {
                self.epoch_to_exceed = self.epoch_to_exceed.max(Epoch(epoch));
            }
        }
    }

    /// Handles a peer's report of its position in this node's table.
    fn on_position(&mut self, from: &SessionId, (upto, start_head): (u64, u64), wants_reply: bool) {
        let (now, every) = (self.now, self.timing.interval);
        let Some(peer) = self.peers.get_mut(from) else {
            return;
        };
        // A second report over this link proves that the peer has received the link's initial `DepartedEpoch`.
        if peer.acked_upto.is_some() {
            peer.history.departed_epoch = peer.sent_departed_epoch;
        }
        peer.in_flight = peer.in_flight.saturating_sub(1);
        // Resend after the link's first report, if the peer's position fell, or if it has stalled for an interval.
        let must_resend = peer.acked_upto.is_none_or(|before| {
            upto < before || (upto == before && now.since(peer.progressed_at) >= every)
        });
        if must_resend {
            (peer.send_cursor, peer.in_flight) = ((upto, start_head), 0);
        }
        if must_resend || peer.acked_upto.is_some_and(|before| upto > before) {
            peer.progressed_at = now;
        }
        (peer.acked_upto, peer.wants_reply) = (Some(upto), wants_reply);
    }

    /// Plans to raise this node's epochs if it has missed releases that a peer has pruned. The peer may have held any
    /// of this node's names, under an epoch up to `epoch`.
    fn note_pruned_releases(&mut self, of: &SessionId, pruned_upto: u64, epoch: Epoch) {
        let seen = self.peers.get(of).map(|peer| peer.history.position.max(peer.table.head));
        if seen.is_some_and(|seen| pruned_upto > seen) {
            self.epoch_to_exceed = self.epoch_to_exceed.max(epoch);
        }
    }

    /// Raises this node's epochs above `epoch_to_exceed`. This may republish every name, so it runs once per turn.
    fn raise_all_epochs(&mut self) {
        let epoch = std::mem::replace(&mut self.epoch_to_exceed, Epoch(0));
        if epoch <= self.exceeded_epoch {
            return;
        }
        self.exceeded_epoch = epoch;
        self.learn_time(epoch.0);
        for name in self.own_table.names_upto_epoch(epoch) {
            self.raise_epoch_above(&name, epoch);
        }
    }

    fn relay_tables(&mut self) {
        for ((from, of), (upto, start_head)) in std::mem::take(&mut self.relay_requests) {
            let Some(peer) = self.peers.get(&of) else {
                continue;
            };
            // Relay a partial copy as partial. Never relay a copy that is older than the one that the reader began
            // with, because it still has names that were released since.
            let whole = peer.table.head.max(peer.table.start_head);
            if peer.table.head > upto && whole >= start_head {
                let next = peer.table.delta_after(upto, start_head);
                self.send(&from, delta_message(&of, next, whole, false));
            }
        }
    }

    /// Applies a delta to this node's copy of a peer's table, unless the copy lacks earlier entries.
    fn apply_delta(
        &mut self,
        of: &SessionId,
        (after, upto, start_head, pruned_epoch): (u64, u64, u64, Epoch),
        more: bool,
        changes: Vec<Written>,
    ) {
        let Some(peer) = self.peers.get_mut(of).filter(|peer| after <= peer.table.head) else {
            return;
        };
        let mut stale = std::mem::take(&mut peer.stale_records);
        if after == 0 {
            stale.extend(peer.table.take_records().into_values());
            peer.table.start_copy(start_head, pruned_epoch);
            // Keep only the old records that lookups still use, so that repeated full copies do not pile up.
            let is_in_use = |old: &Arc<Record>| {
                let now = self.record_of(&old.holder, &old.name);
                now.is_some_and(|now| Arc::ptr_eq(&now, old))
            };
            stale.retain(|old| is_in_use(old));
        }
        let Some(peer) = self.peers.get_mut(of) else {
            return;
        };
        peer.stale_records = stale;
        let (holder, mut head) = (Arc::clone(&peer.holder), peer.table.head);
        let mut left_out = 0;
        for Written(seq, name, WireRecord(registered_at, epoch, meta), dropped) in changes {
            if seq <= head {
                continue;
            }
            head = seq;
            self.learn_time(registered_at.max(epoch));
            let epoch = Epoch(epoch);
            match dropped {
                None if !self.has_capacity(&holder, &name) => left_out += 1,
                None => {
                    let holder = Arc::clone(&holder);
                    self.put_record(
                        Arc::new(Record { name, holder, registered_at, epoch, seq, meta }),
                        ChangeCause::ByHolder,
                    );
                }
                Some(lost) => {
                    let why = if lost { ChangeCause::Conflict } else { ChangeCause::ByHolder };
                    self.record_release(&holder, &name, (seq, epoch), why);
                    self.raise_epoch_above(&name, epoch);
                }
            }
        }
        if left_out > 0 {
            self.emit(Action::OverLimit { of: of.clone(), ignored: left_out });
        }
        let Some(peer) = self.peers.get_mut(of) else {
            return;
        };
        peer.table.head = peer.table.head.max(upto);
        if !more {
            for record in std::mem::take(&mut peer.stale_records) {
                self.remove_record(&record, ChangeCause::ByHolder);
            }
        }
    }

    /// Whether this node may store a peer's record of `name`, given the limit of names per session.
    fn has_capacity(&self, holder: &Arc<Holder>, name: &Name) -> bool {
        let peer = self.peers.get(&holder.session);
        peer.is_some_and(|peer| peer.table.len() < self.max_names)
            || self.record_of(holder, name).is_some()
            // The limit must not hide a conflict over one of this node's own names.
            || self.record_of(&self.me, name).is_some()
    }

    pub(super) fn put_own(&mut self, name: Name, registered_at: u64, epoch: Epoch, meta: Meta) {
        let (holder, seq) = (Arc::clone(&self.me), self.own_table.head + 1);
        let record = Record { name, holder, registered_at, epoch, seq, meta };
        self.put_record(Arc::new(record), ChangeCause::ByHolder);
    }

    pub(super) fn release_own(&mut self, name: &Name, why: ChangeCause) {
        let (holder, seq) = (Arc::clone(&self.me), self.own_table.head + 1);
        let epoch = self.record_of(&holder, name).map_or(Epoch(0), |record| record.epoch);
        self.record_release(&holder, name, (seq, epoch), why);
        // The name's next holder needs a higher epoch, even if that is this node.
        self.cached_epoch = None;
        self.contested.remove(name);
        self.emit(Action::Released(name.clone()));
    }

    fn own_record(&self, name: &Name, registered_at: u64) -> Option<Arc<Record>> {
        self.record_of(&self.me, name).filter(|record| record.registered_at == registered_at)
    }

    pub fn has_peer(&self, session: &SessionId) -> bool {
        self.peers.contains_key(session)
    }

    pub fn peers(&self) -> impl Iterator<Item = (SessionId, Reachability)> {
        self.peers.iter().map(|(session, peer)| (session.clone(), peer.holder.reachability()))
    }

    /// The number of records in all tables.
    #[cfg(test)]
    pub fn record_count(&self) -> usize {
        self.own_table.len() + self.peers.values().map(|peer| peer.table.len()).sum::<usize>()
    }

    /// The sizes of all other collections, for the test that nothing leaks.
    #[cfg(test)]
    pub(super) fn sizes(&self) -> Vec<(&'static str, usize)> {
        // The pattern is exhaustive, so that a new field cannot be left out of the leak test.
        let Self {
            me: _,
            timing: _,
            max_names: _,
            now: _,
            clock: _,
            wall_offset: _,
            turn_time: _,
            cached_epoch: _,
            index,
            own_table,
            peers,
            departed,
            departed_epoch: _,
            exceeded_epoch: _,
            epoch_to_exceed: _,
            relay_requests,
            rivals,
            contested,
            resolver: _,
            requests,
            awaiting_peers,
            awaiting_names,
            to_sweep,
            last_round_at: _,
            last_turn_at: _,
            last_push_at: _,
            is_batching: _,
            last_asked_peer: _,
            last_relay: _,
            actions,
        } = self;
        let dropped = peers.values().map(|peer| peer.table.releases()).max();
        let mut sizes = vec![
            ("dropped", own_table.releases()),
            ("dropped by others", dropped.unwrap_or(0)),
            ("stale", peers.values().map(|peer| peer.stale_records.len()).sum()),
            ("in the book", index.size() - self.record_count().min(index.size())),
            ("beside it", index.secondary_size()),
            ("former", departed.len()),
            ("peers", peers.len()),
            ("rivals", rivals.len()),
            ("contested", contested.len()),
            ("reaches", awaiting_peers.len() + awaiting_names.len()),
            ("swept", to_sweep.len()),
            ("actions", actions.len()),
            ("wanted of others", relay_requests.len()),
        ];
        sizes.extend(requests.sizes());
        sizes
    }

    pub(super) fn peer_sessions(&self) -> BTreeSet<SessionId> {
        self.peers.keys().cloned().collect()
    }
}

/// Marks this node as gone, so that remaining readers of the `NameIndex` no longer find its names.
impl Drop for Registrar {
    fn drop(&mut self) {
        self.me.mark_unreachable(Reachability::Gone, self.now);
        self.index.on_holder_gone(&self.me);
    }
}

fn delta_message(of: &SessionId, next: TableDelta, head: u64, ack: bool) -> Message {
    let TableDelta {
        after,
        upto,
        start_head,
        pruned_upto,
        pruned_epoch: Epoch(pruned_epoch),
        changes,
    } = next;
    let (of, more) = (of.clone(), upto < head);
    Message::Delta { of, after, upto, start_head, pruned_upto, pruned_epoch, ack, more, changes }
}

fn position_message(of: &SessionId, Peer { table, holder, .. }: &Peer) -> Message {
    let wants_reply = holder.behind_since().is_some();
    Message::Position {
        of: of.clone(),
        upto: table.head,
        start_head: table.start_head,
        wants_reply,
    }
}
