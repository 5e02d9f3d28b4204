//! The state machine for the names of one scope (Rule 27): its state and its entry points.

mod copies;
mod push;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::conflicts::{OwnConflict, Resolver, Rivals};
use super::index::NameIndex;
use super::io::{Action, ChangeCause, Event, RegistrarTiming};
use super::locks::Locks;
use super::message::Message;
use super::record::{Holder, Kind, Meta, Reachability, Record};
use super::requests::Requests;
use super::table::{Release, Table, TableDelta};
use super::view::ClusterView;
use super::waiters::WaitQueues;
use crate::ids::{Name, SessionId};
use crate::interface::Gone;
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
    pub(super) is_linked: bool,
    /// The peer has let a timeout pass, and has neither answered nor linked since.
    pub(super) is_silent: bool,
    /// The peer has yet to be sent `Message::Successors` over its present link.
    lacks_successors: bool,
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

/// The peers that a call waits for.
#[derive(Clone, Copy, Debug)]
enum AwaitedPeers {
    AtLeast(usize),
    /// All linked peers. At the deadline, the remaining ones count as silent.
    Linked {
        deadline: Time,
    },
    LockWitnesses,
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
    pub(super) cached_epoch: Option<u64>,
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
    /// Only some nodes may have joined the scope.
    pub is_named_scope: bool,
    pub(super) requests: Requests,
    pub(super) view: Arc<ClusterView>,
    pub(super) locks: Locks,
    pub(super) waiters: WaitQueues,
    /// The calls that wait for peers to receive this node's table, each with the position that they must reach.
    awaiting_peers: Vec<(u64, u64, AwaitedPeers)>,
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
    pub(super) actions: VecDeque<Action>,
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
            is_named_scope: false,
            requests: Requests::starting_at(clock),
            view: Arc::default(),
            locks: Locks::default(),
            waiters: WaitQueues::default(),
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
            Event::Replace { call, names } => self.replace(call, names),
            Event::Lock { call, name } => self.wait_for_lock(call, name),
            Event::StopWaiting { call, name } => self.stop_waiting(call, name),
            Event::Confirm { call, name } => self.confirm(call, name),
            Event::UpdateMeta { name, registered_at, meta } => {
                if let Some(old) = self.own_record(&name, registered_at) {
                    self.put_own(name, old.kind, old.registered_at, old.epoch, meta);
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
                self.await_readers(call, AwaitedPeers::AtLeast(peers));
            }
            Event::AwaitLockWitnesses { call } => {
                self.await_readers(call, AwaitedPeers::LockWitnesses);
            }
            Event::AwaitLinkedPeers { call } => {
                self.await_readers(
                    call,
                    AwaitedPeers::Linked { deadline: now + self.timing.timeout },
                );
            }
            Event::View(view) => self.on_view(view),
            Event::AwaitAllNames { call } => self.awaiting_names.push(call),
            Event::PeerUp(session) => drop(self.peer(&session)),
            Event::Linked(session) => self.on_linked(&session),
            Event::Unlinked(session) => {
                if let Some(peer) = self.peers.get_mut(&session) {
                    (peer.is_linked, peer.acked_upto) = (false, None);
                    peer.holder.mark_unreachable(Reachability::Unlinked, now);
                    self.waiters.forget_peer(&session);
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
            // The silence was this node's own, so all peers are awaited again.
            self.peers.values_mut().for_each(|peer| peer.is_silent = false);
            self.waiters.forget_all_peers();
            self.restart_requests();
        }
        self.advance_conflicts();
        let changed_waiters = self.advance_waiters();
        self.advance_requests();
        if now.since(self.last_round_at) >= self.timing.interval {
            self.last_round_at = now;
            self.report_positions();
            self.refresh_waiters();
            self.requests.expire_reservations(now);
        }
        // A peer that learned of the end of a wait before it learned of the new holder would ask in vain.
        self.push_changes(!changed_waiters.is_empty());
        self.announce_waiters(changed_waiters);
        self.greet_peers();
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
        let sweep = (!self.to_sweep.is_empty()).then_some(self.now);
        let push = self.is_batching.then_some(self.last_push_at + BATCH_DELAY);
        [sweep, push, self.waiters.next_turn_at(self.now)].into_iter().flatten().min()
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

    /// Returns a registration time that is later than every time that this node knows of, also from this turn.
    pub(super) fn unique_time(&mut self) -> u64 {
        self.turn_time = None;
        self.registration_time()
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

    pub(super) fn peer(&mut self, session: &SessionId) -> &mut Peer {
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
            is_silent: false,
            lacks_successors: false,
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
        (peer.is_silent, peer.lacks_successors) = (false, true);
        let (have, known_epoch) = (position_message(session, peer), peer.history.departed_epoch);
        peer.sent_departed_epoch = departed_epoch;
        if known_epoch < departed_epoch {
            self.send(session, Message::DepartedEpoch { epoch: departed_epoch.0 });
        }
        self.send(session, have);
        self.requests.on_linked(session, self.now);
    }

    /// Sends `Message::Successors` over each new link, once the peer's node record has arrived.
    fn greet_peers(&mut self) {
        let is_due = |(session, peer): &(&SessionId, &Peer)| {
            peer.lacks_successors && self.has_node_record(session)
        };
        let due: Vec<_> = self.peers.iter().filter(is_due).map(|(it, _)| it.clone()).collect();
        for session in due {
            self.peer(&session).lacks_successors = false;
            self.send_successors(&session);
        }
    }

    pub(super) fn on_gone(&mut self, session: &SessionId, why: Gone) {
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
        if why != Gone::Left {
            let noted_at = self.registration_time();
            self.locks.on_holder_dead(peer.stale_records.iter().map(Arc::as_ref), noted_at);
        }
        self.waiters.forget_peer(session);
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
                kinds,
            } => {
                let pruned_epoch = Epoch(pruned_epoch);
                let delta = TableDelta {
                    after,
                    upto,
                    start_head,
                    pruned_upto,
                    pruned_epoch,
                    changes,
                    kinds,
                };
                self.on_delta(from, &of, delta, (ack, more));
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
            Message::Waiting { locks } => self.on_waiting(from, locks),
            Message::Successors { locks } => self.on_successors(locks),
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

    pub(super) fn put_own(
        &mut self,
        name: Name,
        kind: Kind,
        registered_at: u64,
        epoch: Epoch,
        meta: Meta,
    ) {
        self.locks.note_holder(&name, epoch, &self.me.session);
        let (holder, seq) = (Arc::clone(&self.me), self.own_table.head + 1);
        let record = Record { name, holder, registered_at, epoch, seq, meta, kind };
        self.put_record(Arc::new(record), ChangeCause::ByHolder);
    }

    pub(super) fn release_own(&mut self, name: &Name, why: ChangeCause) {
        let (holder, seq) = (Arc::clone(&self.me), self.own_table.head + 1);
        let mine = self.record_of(&holder, name);
        let epoch = mine.as_ref().map_or(Epoch(0), |mine| mine.epoch);
        let replacing = mine.filter(|mine| mine.kind == Kind::Replacing);
        let replaced_at = replacing.map_or(0, |mine| mine.registered_at);
        let was_lost = why == ChangeCause::Conflict;
        self.record_release(
            &holder,
            seq,
            Release { name: name.clone(), epoch, replaced_at, was_lost },
        );
        self.locks.on_released(name);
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
            is_named_scope: _,
            requests,
            view: _,
            locks,
            waiters,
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
        sizes.extend(requests.sizes().into_iter().chain(locks.sizes()).chain(waiters.sizes()));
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
        kinds,
    } = next;
    let (of, more) = (of.clone(), upto < head);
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
        kinds,
    }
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
