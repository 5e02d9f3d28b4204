//! Asks the peers before this node registers a name (Rule 13). One request goes to all peers at once, and lists many
//! names. Of concurrent requests for a name, the earliest wins. `view.rs` says which answers a request needs.

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use super::io::{Action, Consent, Refusal};
use super::message::{MAX_NAMES, Message, take_batch};
use super::record::{Kind, Meta, Reachability};
use super::registrar::{Peer, Registrar};
use crate::ids::{Name, SessionId};
use crate::time::Time;

/// This node's open requests for names, and the reservations that it has given to peers.
#[derive(Debug, Default)]
pub(super) struct Requests {
    unsent: Vec<RequestedName>,
    open: BTreeMap<u64, Request>,
    last_id: u64,
    /// For each requested name, its request's id and its index in that request. Without an id, it indexes `unsent`.
    by_name: BTreeMap<Name, (Option<u64>, usize)>,
    calls: BTreeMap<u64, Call>,
    /// For each name, the peers that have asked for it, in order of arrival, until their record or withdrawal arrives.
    reservations: BTreeMap<Name, SmallVec<Reservation, 1>>,
}

#[derive(Debug)]
struct RequestedName {
    /// The call of an `Event::Register`. A lock has none, because it goes to the longest waiter.
    call: Option<u64>,
    name: Name,
    meta: Meta,
    /// A peer that has answered that it holds the name itself, or that asked for it first.
    refused_by: Option<SessionId>,
    /// The name's holders and earlier requesters according to other peers. Each counts only if it does not answer itself.
    reported: BTreeSet<SessionId>,
}

impl RequestedName {
    const fn new(call: Option<u64>, name: Name, meta: Meta) -> Self {
        Self { call, name, meta, refused_by: None, reported: BTreeSet::new() }
    }
}

#[derive(Clone, Debug)]
enum Purpose {
    Names,
    Locks,
    /// The request has no names. It serves the `Event::Confirm` with this call, for this lock.
    Successors(u64, Name),
}

#[derive(Debug)]
struct Request {
    purpose: Purpose,
    registered_at: u64,
    names: Vec<RequestedName>,
    unanswered: BTreeSet<SessionId>,
    answered: BTreeSet<SessionId>,
    deadline: Time,
    /// When to repeat the request.
    resend_at: Time,
    /// The deadline was extended for a slow peer. The request is then repeated to all peers, to renew the reservations.
    is_extended: bool,
    /// How often the request was restarted because this node had stalled, or its answers were too old.
    restarts: u8,
}

/// The most restarts of a request. Without a limit, a node that stalls constantly would never finish one.
const MAX_RESTARTS: u8 = 3;

/// The progress of one `Event::Register`, whose names may be spread over several requests.
#[derive(Debug)]
struct Call {
    registered_at: u64,
    undecided: usize,
    refused: Vec<(Name, Refusal)>,
}

#[derive(Debug)]
struct Reservation {
    to: SessionId,
    until: Time,
}

impl Registrar {
    pub(super) fn register(&mut self, call: u64, names: Vec<(Name, Meta)>, consent: Consent) {
        let registered_at = self.registration_time();
        let mut result = Call { registered_at, undecided: 0, refused: Vec::new() };
        for (name, meta) in names {
            if let Some(refusal) = self.local_refusal(&name) {
                result.refused.push((name, refusal));
            } else if consent == Consent::Local || self.peers.is_empty() {
                let epoch = self.next_epoch();
                self.put_own(name, Kind::Plain, registered_at, epoch, meta);
            } else {
                let index = (None, self.requests.unsent.len());
                self.requests.by_name.insert(name.clone(), index);
                self.requests.unsent.push(RequestedName::new(Some(call), name, meta));
                result.undecided += 1;
            }
        }
        if result.undecided == 0 {
            let refused = result.refused;
            return self.emit(Action::Registered { call, registered_at, refused });
        }
        self.requests.calls.insert(call, result);
    }

    /// Handles `Event::Replace`. The order of holders does the rest, so no peer is asked.
    pub(super) fn replace(&mut self, call: u64, names: Vec<(Name, Meta)>) {
        let (registered_at, mut refused) = (self.unique_time(), Vec::new());
        self.cached_epoch = None;
        for (name, meta) in names {
            if self.record_of(&self.me, &name).is_some() {
                self.locks.on_released(&name);
                self.emit(Action::Released(name.clone()));
            } else if self.is_full() {
                refused.push((name, Refusal::Full));
                continue;
            }
            let epoch = self.next_epoch();
            self.put_own(name, Kind::Replacing, registered_at, epoch, meta);
        }
        self.emit(Action::Registered { call, registered_at, refused });
    }

    pub(super) fn ask_for_locks(&mut self, names: Vec<Name>) {
        let requested = |name| RequestedName::new(None, name, Meta::default());
        let mut names = names.into_iter().map(requested).peekable();
        while names.peek().is_some() {
            let names = take_batch(&mut names, |requested| requested.name.as_str().len());
            let registered_at = self.registration_time();
            self.open_request(Purpose::Locks, registered_at, names, 0);
        }
    }

    pub(super) fn ask_for_successors(&mut self, call: u64, lock: Name) {
        self.open_request(Purpose::Successors(call, lock), 0, Vec::new(), 0);
    }

    fn is_full(&self) -> bool {
        self.own_table.len() + self.requests.by_name.len() >= self.max_names
    }

    pub(super) fn local_refusal(&self, name: &Name) -> Option<Refusal> {
        if self.requests.by_name.contains_key(name) {
            return Some(Refusal::Taken(self.me.session.clone()));
        }
        if self.is_full() {
            return Some(Refusal::Full);
        }
        let winner = self.winner(name)?;
        let session = winner.holder.session.clone();
        match winner.holder.reachability() {
            Reachability::Linked => Some(Refusal::Taken(session)),
            Reachability::Unlinked => Some(Refusal::Unreachable(session)),
            Reachability::Gone => None,
        }
    }

    /// Sends the new requests and repeats unanswered ones. Then finishes those that are over.
    pub(super) fn advance_requests(&mut self) {
        let mut unsent = std::mem::take(&mut self.requests.unsent).into_iter().peekable();
        while unsent.peek().is_some() {
            let names = take_batch(&mut unsent, |requested| requested.name.as_str().len());
            // The calls of one turn differ by microseconds at most, so the first one's time stands for all.
            let registered_at =
                names.first().and_then(|requested| self.requests.calls.get(&requested.call?));
            let registered_at = registered_at.map_or(0, |call| call.registered_at);
            self.open_request(Purpose::Names, registered_at, names, 0);
        }
        let mut questions = Vec::new();
        for (ask, open) in &mut self.requests.open {
            if self.now >= open.resend_at && !open.unanswered.is_empty() {
                open.resend_at = self.now + self.timing.interval;
                let names = open.names.iter().map(|requested| requested.name.clone()).collect();
                let renewed = open.answered.iter().filter(|_| open.is_extended);
                let to = open.unanswered.iter().chain(renewed).cloned().collect();
                let message = Message::Ask { id: *ask, registered_at: open.registered_at, names };
                questions.push((to, message));
            }
        }
        for (to, question) in questions {
            self.send_all(to, question);
        }
        self.pass_deadlines();
        let over = self.requests.open.iter().filter(|(_, ask)| self.is_over(ask));
        let over: Vec<u64> = over.map(|(id, _)| *id).collect();
        for id in over {
            let Some(ask) = self.requests.open.remove(&id) else { continue };
            // While the request waited in vain for a slow peer, the reservations of the others may have expired.
            if ask.is_extended && !ask.unanswered.is_empty() && ask.restarts < MAX_RESTARTS {
                self.open_request(ask.purpose, ask.registered_at, ask.names, ask.restarts + 1);
            } else {
                self.finish_request(ask);
            }
        }
    }

    /// Marks the peers that have let a deadline pass as silent. The deadline is extended for a peer that is only slow.
    fn pass_deadlines(&mut self) {
        let mut open = std::mem::take(&mut self.requests.open);
        for request in open.values_mut().filter(|request| self.now >= request.deadline) {
            for session in &request.unanswered {
                if let Some(peer) = self.peers.get_mut(session) {
                    peer.is_silent = true;
                }
            }
            if request.unanswered.iter().any(|peer| self.is_responsive(peer)) {
                (request.deadline, request.is_extended) = (self.now + self.timing.interval, true);
            }
        }
        self.requests.open = open;
    }

    fn is_over(&self, request: &Request) -> bool {
        let is_refused = |requested: &RequestedName| requested.refused_by.is_some();
        (request.unanswered.is_empty() && !request.names.is_empty())
            || self.now >= request.deadline
            || (!request.names.is_empty() && request.names.iter().all(is_refused))
            || (!request.unanswered.iter().any(|peer| self.is_awaited(peer))
                && self.has_enough_answers(request))
    }

    fn has_enough_answers(&self, request: &Request) -> bool {
        match request.purpose {
            Purpose::Names => self.may_register(&request.answered),
            Purpose::Locks => self.may_lock(&request.answered),
            Purpose::Successors(..) => {
                // Successors are listed only for dead holders. A peer's own lock is in its table, so wait for that too.
                let mut answered = request.answered.iter().filter_map(|it| self.peers.get(it));
                let is_behind =
                    |peer: &Peer| peer.is_linked && peer.holder.behind_since().is_some();
                self.peers.is_empty() || (!request.answered.is_empty() && !answered.any(is_behind))
            }
        }
    }

    /// Restarts the open requests after this process has stalled: answers may be unread, and a peer that agreed may
    /// since have reserved the name for another session.
    pub(super) fn restart_requests(&mut self) {
        for (id, mut request) in std::mem::take(&mut self.requests.open) {
            if request.restarts < MAX_RESTARTS {
                let Request { purpose, registered_at, names, restarts, .. } = request;
                self.open_request(purpose, registered_at, names, restarts + 1);
                continue;
            }
            if request.restarts == MAX_RESTARTS {
                // Answers may still be unread, so extend the deadline one last time.
                (request.restarts, request.deadline) =
                    (MAX_RESTARTS + 1, self.now + self.timing.timeout);
            }
            self.requests.open.insert(id, request);
        }
    }

    fn open_request(
        &mut self,
        purpose: Purpose,
        registered_at: u64,
        names: Vec<RequestedName>,
        restarts: u8,
    ) {
        self.requests.last_id += 1;
        let id = self.requests.last_id;
        for (index, requested) in names.iter().enumerate() {
            self.requests.by_name.insert(requested.name.clone(), (Some(id), index));
        }
        let (unanswered, answered) = (self.peer_sessions(), BTreeSet::new());
        let (resend_at, deadline) = (self.now, self.now + self.timing.timeout);
        let open = Request {
            purpose,
            registered_at,
            names,
            unanswered,
            answered,
            deadline,
            resend_at,
            is_extended: false,
            restarts,
        };
        self.requests.open.insert(id, open);
    }

    fn finish_request(&mut self, request: Request) {
        let has_enough = self.has_enough_answers(&request);
        if let Purpose::Successors(call, lock) = request.purpose {
            return match has_enough {
                true => self.emit(Action::WaitEnded { call }),
                false => self.confirm(call, lock),
            };
        }
        let mut withdrawn = Vec::new();
        for RequestedName { call, name, meta, refused_by, reported } in request.names {
            self.requests.by_name.remove(&name);
            // This node's own reservations count as a peer's do, because it is part of the majority.
            let reserved = self.requests.reserved(&name, self.now);
            let mut reported = reported.into_iter().chain(reserved);
            let by = refused_by.or(reported.find(|by| !request.answered.contains(by)));
            let refusal = by.map(Refusal::Taken).or_else(|| self.local_refusal(&name));
            let refusal = refusal.or((!has_enough).then_some(Refusal::Unanswered));
            let is_held = match call {
                Some(call) => self.finish_name(call, name.clone(), meta, refusal),
                None => self.finish_lock_request(name.clone(), refusal),
            };
            if !is_held {
                withdrawn.push(name);
            }
        }
        if !withdrawn.is_empty() {
            let to = self.peer_sessions().into_iter().collect();
            self.send_all(to, Message::Withdraw { names: withdrawn });
        }
    }

    /// Registers one name of a call unless it was refused, and answers the call after its last name.
    fn finish_name(&mut self, call: u64, name: Name, meta: Meta, refusal: Option<Refusal>) -> bool {
        let Some(result) = self.requests.calls.get_mut(&call) else {
            return false;
        };
        result.undecided -= 1;
        let (registered_at, is_last, is_held) =
            (result.registered_at, result.undecided == 0, refusal.is_none());
        match refusal {
            Some(refusal) => result.refused.push((name, refusal)),
            None => {
                // The answers have advanced the clock, so this epoch exceeds every epoch that the answering peers know.
                let epoch = self.next_epoch();
                self.put_own(name, Kind::Plain, registered_at, epoch, meta);
            }
        }
        if is_last && let Some(Call { refused, .. }) = self.requests.calls.remove(&call) {
            self.emit(Action::Registered { call, registered_at, refused });
        }
        is_held
    }

    pub(super) fn on_ask(&mut self, from: &SessionId, id: u64, registered_at: u64, names: &[Name]) {
        self.learn_time(registered_at);
        if names.is_empty() {
            self.send_successors(from);
        }
        let (mut refused, mut further) = (Vec::new(), Vec::new());
        for (index, name) in names.iter().enumerate() {
            let index = u32::try_from(index).unwrap_or(u32::MAX);
            let all = self.blocking_sessions(from, registered_at, name);
            let mut all = all.into_iter().map(|by| (index, by));
            refused.extend(all.next());
            further.extend(all);
        }
        further.truncate(MAX_NAMES.saturating_sub(refused.len()));
        refused.append(&mut further);
        let clock = self.clock();
        self.send(from, Message::Answer { id, clock, refused });
    }

    /// Returns the sessions that block a peer's request for a name, because they hold the name or asked earlier. The
    /// peer needs all of them, because it disregards each one that answers it directly.
    fn blocking_sessions(
        &mut self,
        from: &SessionId,
        registered_at: u64,
        name: &Name,
    ) -> Vec<SessionId> {
        let holder = self.winner(name).map(|winner| winner.holder.session.clone());
        let me = self.me.session.clone();
        if holder.as_ref() == Some(&me) {
            return vec![me];
        }
        // A refused request blocks nobody, or a chain of them could keep the name free for ever.
        let own = self.requests.own_request(name).filter(|(_, it)| it.refused_by.is_none());
        if let Some((mine, requested)) = own {
            if (mine, &me) < (registered_at, from) {
                return vec![me];
            }
            requested.refused_by = Some(from.clone());
        }
        // Bound the reservations by the number of names that all peers together may hold.
        let most = self.max_names.saturating_mul(self.peers.len().max(1));
        let is_full = self.requests.reservations.len() >= most;
        if is_full && !self.requests.reservations.contains_key(name) {
            return vec![me];
        }
        holder.filter(|holder| holder != from).into_iter().chain(self.reserve(from, name)).collect()
    }

    /// Reserves a name for a peer, and returns the sessions whose requests arrived before. Two sessions with a link
    /// decide between them by their times. Without a link, the other one may already hold the name on this node's word.
    fn reserve(&mut self, to: &SessionId, name: &Name) -> Vec<SessionId> {
        let until = self.now + self.timing.timeout * 2;
        let all = self.requests.reservations.entry(name.clone()).or_default();
        all.retain(|it| self.now < it.until);
        match all.iter_mut().find(|it| it.to == *to) {
            Some(repeated) => repeated.until = until,
            None => all.push(Reservation { to: to.clone(), until }),
        }
        all.iter().map(|it| &it.to).take_while(|earlier| *earlier != to).cloned().collect()
    }

    pub(super) fn on_answer(&mut self, from: &SessionId, ask: u64, refused: Vec<(u32, SessionId)>) {
        // `Message::time` comes unasked, so it does not show that the peer receives requests.
        if let Some(peer) = self.peers.get_mut(from).filter(|_| ask != 0) {
            peer.is_silent = false;
        }
        let Some(ask) = self.requests.open.get_mut(&ask) else {
            return;
        };
        ask.unanswered.remove(from);
        ask.answered.insert(from.clone());
        for (index, by) in refused {
            if let Some(requested) = ask.names.get_mut(index as usize) {
                if by == *from {
                    requested.refused_by.get_or_insert(by);
                } else if requested.reported.len() <= self.peers.len() {
                    // A larger set already has a session that is no peer, and that cannot answer.
                    requested.reported.insert(by);
                }
            }
        }
    }
}

impl Requests {
    /// Numbers requests from `at`, so that a late answer to an earlier registrar of this session matches none.
    pub(super) fn starting_at(at: u64) -> Self {
        Self { last_id: at, ..Self::default() }
    }

    #[cfg(test)]
    pub(super) fn sizes(&self) -> [(&'static str, usize); 5] {
        let Self { unsent, open: asks, last_id: _, by_name: pending, calls, reservations } = self;
        [
            ("gathered", unsent.len()),
            ("asks", asks.len()),
            ("pending", pending.len()),
            ("calls", calls.len()),
            ("promised", reservations.len()),
        ]
    }

    /// Returns this node's own open request for a name, with its registration time.
    fn own_request(&mut self, name: &Name) -> Option<(u64, &mut RequestedName)> {
        let (ask, index) = *self.by_name.get(name)?;
        let Some(ask) = ask else {
            let requested = self.unsent.get_mut(index)?;
            return Some((self.calls.get(&requested.call?)?.registered_at, requested));
        };
        let ask = self.open.get_mut(&ask)?;
        Some((ask.registered_at, ask.names.get_mut(index)?))
    }

    /// Returns the sessions for which this node has reserved a name.
    fn reserved(&self, name: &Name, now: Time) -> Vec<SessionId> {
        let all = self.reservations.get(name).into_iter().flatten();
        all.filter(|it| now < it.until).map(|it| it.to.clone()).collect()
    }

    /// Repeats at once the requests that the peer could not receive.
    pub(super) fn on_linked(&mut self, session: &SessionId, now: Time) {
        for ask in self.open.values_mut().filter(|ask| ask.unanswered.contains(session)) {
            ask.resend_at = now;
        }
    }

    pub(super) fn retain_confirmations(&mut self, waits: impl Fn(u64) -> bool) {
        self.open
            .retain(|_, ask| !matches!(ask.purpose, Purpose::Successors(call, _) if !waits(call)));
    }

    pub(super) fn on_gone(&mut self, session: &SessionId) {
        for ask in self.open.values_mut() {
            ask.unanswered.remove(session);
        }
        self.reservations.retain(|_, all| {
            all.retain(|reservation| reservation.to != *session);
            !all.is_empty()
        });
    }

    pub(super) fn on_withdraw(&mut self, from: &SessionId, names: &[Name]) {
        names.iter().for_each(|name| self.end_reservation(from, name));
    }

    /// Ends a peer's reservation, because the peer has registered the name or withdrawn its request.
    pub(super) fn end_reservation(&mut self, to: &SessionId, name: &Name) {
        if let Some(all) = self.reservations.get_mut(name) {
            all.retain(|reservation| reservation.to != *to);
            if all.is_empty() {
                self.reservations.remove(name);
            }
        }
    }

    pub(super) fn expire_reservations(&mut self, now: Time) {
        self.reservations.retain(|_, all| all.iter().any(|reservation| now < reservation.until));
    }
}
