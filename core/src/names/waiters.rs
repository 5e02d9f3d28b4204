//! The queues of calls that wait for locks. Each node announces the arrival time of its longest waiter, and only the
//! node with the earliest one asks for a free lock (as in L. Lamport, 1978).
//!
//! The queues give only fairness: exclusion comes from the request (`requests.rs`). So announcements may be lost. They
//! are repeated each interval, and expire after the timeout.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::io::{Action, Refusal};
use super::message::{Message, take_batch};
use super::registrar::Registrar;
use crate::backoff::Backoff;
use crate::ids::{Name, SessionId};
use crate::time::Time;

/// The first delay before a refused request is repeated, unless the lock's holder changes first.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The calls of one session that wait for one lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiters {
    pub session: SessionId,
    pub count: u32,
    /// When the longest waiter arrived, in microseconds on the clock of `Record::registered_at`.
    pub since: u64,
}

#[derive(Debug, Default)]
pub(super) struct WaitQueues {
    own: BTreeMap<Name, Queue>,
    /// The peers' announcements for each lock, with their expiry.
    announced: BTreeMap<Name, Vec<(Waiters, Time)>>,
    /// The locks whose queues the next turn evaluates.
    dirty: BTreeSet<Name>,
    retries: BTreeSet<(Time, Name)>,
}

#[derive(Debug)]
struct Queue {
    /// Each call's id and arrival time, in order of arrival.
    calls: VecDeque<(u64, u64)>,
    is_asking: bool,
    /// The last request had too few answers. The queue is then not announced, so that peers do not wait behind it.
    lacks_answers: bool,
    backoff: Backoff,
    retry_at: Option<Time>,
    /// Since when the lock has been free without a change of its holder.
    free_since: Option<Time>,
    /// The arrival time and the count that the peers were last sent.
    sent: Option<(u64, u32)>,
}

impl Queue {
    fn summary(&self) -> Option<(u64, u32)> {
        let count = u32::try_from(self.calls.len()).unwrap_or(u32::MAX);
        self.calls.front().map(|(_, since)| (*since, count))
    }
}

impl WaitQueues {
    /// Evaluates a lock's queue again, because its holder has changed.
    pub(super) fn wake(&mut self, name: &Name) {
        if let Some(queue) = self.own.get_mut(name) {
            queue.backoff.reset();
            queue.free_since = None;
            if let Some(at) = queue.retry_at.take() {
                self.retries.remove(&(at, name.clone()));
            }
            self.dirty.insert(name.clone());
        }
    }

    pub(super) fn wake_all(&mut self) {
        self.dirty.extend(self.own.keys().cloned());
    }

    /// Drops the announcements of a peer that may have died.
    pub(super) fn forget_peer(&mut self, session: &SessionId) {
        self.retain_announced(|waiters, _| waiters.session != *session);
    }

    /// Drops all announcements. The peers repeat them within an interval.
    pub(super) fn forget_all_peers(&mut self) {
        self.retain_announced(|_, _| false);
    }

    fn retain_announced(&mut self, mut keep: impl FnMut(&Waiters, Time) -> bool) {
        self.announced.retain(|_, all| {
            all.retain(|(waiters, until)| keep(waiters, *until));
            !all.is_empty()
        });
        self.wake_all();
    }

    pub(super) fn next_turn_at(&self, now: Time) -> Option<Time> {
        if self.dirty.is_empty() { self.retries.first().map(|(at, _)| *at) } else { Some(now) }
    }

    #[cfg(test)]
    pub(super) fn sizes(&self) -> [(&'static str, usize); 3] {
        let Self { own, announced, dirty, retries } = self;
        let due = dirty.len() + retries.len();
        [("queues", own.len()), ("announced", announced.len()), ("due", due)]
    }
}

impl Registrar {
    pub(super) fn wait_for_lock(&mut self, call: u64, name: Name) {
        let since = self.unique_time();
        let backoff = Backoff::new(RETRY_DELAY, self.timing.interval);
        let queue = self.waiters.own.entry(name.clone()).or_insert_with(|| Queue {
            calls: VecDeque::new(),
            is_asking: false,
            lacks_answers: false,
            backoff,
            retry_at: None,
            free_since: None,
            sent: None,
        });
        queue.calls.push_back((call, since));
        self.waiters.dirty.insert(name);
    }

    pub(super) fn stop_waiting(&mut self, call: u64, name: Name) {
        let Some(queue) = self.waiters.own.get_mut(&name) else { return };
        if let Ok(index) = queue.calls.binary_search_by_key(&call, |(call, _)| *call) {
            queue.calls.remove(index);
            self.waiters.dirty.insert(name);
        }
    }

    /// The waiters of all locks: one item for each lock and session, in no order.
    pub fn waiters(&self) -> impl Iterator<Item = (&Name, Waiters)> {
        let own = self.waiters.own.iter().filter_map(|(name, queue)| {
            let (since, count) = queue.summary()?;
            Some((name, Waiters { session: self.me.session.clone(), count, since }))
        });
        let announced = self.waiters.announced.iter();
        own.chain(announced.flat_map(|(name, all)| all.iter().map(move |it| (name, it.0.clone()))))
    }

    /// Asks for the free locks whose turn has come. Returns the changes that the peers must be told.
    pub(super) fn advance_waiters(&mut self) -> Vec<(Name, u64, u32)> {
        while self.waiters.retries.first().is_some_and(|(at, _)| self.now >= *at)
            && let Some((_, name)) = self.waiters.retries.pop_first()
        {
            if let Some(queue) = self.waiters.own.get_mut(&name) {
                queue.retry_at = None;
                self.waiters.dirty.insert(name);
            }
        }
        let (mut to_ask, mut changes) = (Vec::new(), Vec::new());
        for name in std::mem::take(&mut self.waiters.dirty) {
            let refusal = self.local_refusal(&name);
            let Some(queue) = self.waiters.own.get_mut(&name) else { continue };
            if refusal == Some(Refusal::Full) {
                self.actions.extend(queue.calls.drain(..).map(|(call, _)| {
                    let refused = vec![(name.clone(), Refusal::Full)];
                    Action::Registered { call, registered_at: 0, refused }
                }));
            }
            let summary = queue.summary().filter(|_| !self.view.bars_locks);
            let mut others = self.waiters.announced.get(&name).into_iter().flatten();
            // An earlier waiter may never ask, because it has missed the release. Its request would be over by now.
            queue.free_since = refusal.is_none().then(|| queue.free_since.unwrap_or(self.now));
            let is_overdue =
                queue.free_since.is_some_and(|at| self.now.since(at) >= self.timing.timeout * 2);
            let is_next = summary.is_some_and(|(since, _)| {
                let me = (since, &self.me.session);
                is_overdue || others.all(|(other, _)| me < (other.since, &other.session))
            });
            if is_next && refusal.is_none() && !queue.is_asking && queue.retry_at.is_none() {
                queue.is_asking = true;
                to_ask.push(name.clone());
            }
            // A call that finds the lock free is not announced, so a lock without contention costs no message more.
            let is_uncontended = queue.is_asking && queue.sent.is_none() && queue.calls.len() == 1;
            let summary = summary.filter(|_| !queue.lacks_answers && !is_uncontended);
            if std::mem::replace(&mut queue.sent, summary) != summary {
                let (since, count) = summary.unwrap_or_default();
                changes.push((name.clone(), since, count));
            }
            if queue.calls.is_empty() && !queue.is_asking {
                if let Some(at) = queue.retry_at {
                    self.waiters.retries.remove(&(at, name.clone()));
                }
                self.waiters.own.remove(&name);
            }
        }
        self.ask_for_locks(to_ask);
        changes
    }

    /// Gives a lock to its longest waiter, unless the request was refused. Returns whether this node holds it.
    pub(super) fn finish_lock_request(&mut self, name: Name, refusal: Option<Refusal>) -> bool {
        let Some(queue) = self.waiters.own.get_mut(&name) else { return false };
        (queue.is_asking, queue.lacks_answers) = (false, refusal == Some(Refusal::Unanswered));
        self.waiters.dirty.insert(name.clone());
        if refusal.is_some() || self.view.bars_locks {
            let at = *queue.retry_at.insert(self.now + queue.backoff.next_delay());
            self.waiters.retries.insert((at, name));
            return false;
        }
        let Some((call, _)) = queue.calls.pop_front() else { return false };
        let registered_at = self.acquire(name);
        self.emit(Action::Registered { call, registered_at, refused: Vec::new() });
        true
    }

    /// Repeats this node's announcements, and drops the peers' expired ones.
    pub(super) fn refresh_waiters(&mut self) {
        let (now, peers) = (self.now, &mut self.peers);
        self.waiters.retain_announced(|waiters, until| {
            if now >= until
                && let Some(peer) = peers.get_mut(&waiters.session)
            {
                // The peer has been silent for the timeout, so the request need not wait for it again.
                peer.is_silent = true;
            }
            now < until
        });
        let sent = |(name, queue): (&Name, &Queue)| {
            queue.sent.map(|(since, count)| (name.clone(), since, count))
        };
        self.announce_waiters(self.waiters.own.iter().filter_map(sent).collect());
    }

    pub(super) fn announce_waiters(&mut self, locks: Vec<(Name, u64, u32)>) {
        let mut locks = locks.into_iter().peekable();
        while locks.peek().is_some() {
            let locks = take_batch(&mut locks, |(name, ..)| name.as_str().len());
            let to = self.peers.keys().filter(|peer| self.has_node_record(peer)).cloned().collect();
            self.send_all(to, Message::Waiting { locks });
        }
    }

    pub(super) fn on_waiting(&mut self, from: &SessionId, locks: Vec<(Name, u64, u32)>) {
        let (until, is_peer) = (self.now + self.timing.timeout, self.has_peer(from));
        let most = self.max_names.saturating_mul(self.peers.len());
        for (name, since, count) in locks {
            self.learn_time(since);
            let mut all = self.waiters.announced.remove(&name).unwrap_or_default();
            all.retain(|(waiters, _)| waiters.session != *from);
            if count > 0 && is_peer {
                all.push((Waiters { session: from.clone(), count, since }, until));
            }
            if self.waiters.own.contains_key(&name) {
                self.waiters.dirty.insert(name.clone());
            }
            if !all.is_empty() && self.waiters.announced.len() < most {
                self.waiters.announced.insert(name, all);
            }
        }
    }
}
