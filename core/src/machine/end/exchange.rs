//! Nodes complete each other's archives (Rule 32). A node offers its archive, and the peer pulls
//! the buckets whose digests differ. A node pulls one page at a time, from one peer at a time, so
//! a new node receives each tombstone once, and no faster than it can store them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::archive::{BUCKETS, Tombstone};
use crate::ids::SessionId;
use crate::limits;
use crate::machine::{Env, Machine};
use crate::message::Message;
use crate::record::NodeState;
use crate::time::Time;

/// A page of tombstones takes whole buckets until it has this many bytes.
const PAGE_BYTES: usize = 128 << 10;
/// Offers are repeated this often, since a link can drop a [`Message::Retired`].
const OFFER_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Clone, Debug, Default)]
pub(crate) struct ArchiveExchange {
    /// When each peer last got an offer or a page.
    offered_at: BTreeMap<SessionId, Time>,
    /// The next bucket to pull from each peer that has made an offer.
    cursors: BTreeMap<SessionId, u32>,
    pull_state: PullState,
    has_full_archive: bool,
    /// The peers that have pulled from the first bucket on since the drain began.
    pulling_peers: BTreeSet<SessionId>,
    /// The peers that have pulled the whole archive, from first to last bucket, since the drain began.
    synced_peers: BTreeSet<SessionId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum PullState {
    #[default]
    Idle,
    /// A page is awaited from this peer, until this deadline.
    AwaitingPage(SessionId, Time),
    /// The page just received is being stored, by the archive write with this number.
    Storing(u64),
}

impl ArchiveExchange {
    pub(crate) fn peers_to_pull(&self) -> impl Iterator<Item = &SessionId> {
        self.cursors.keys()
    }

    /// Offers the archive again over a new link, because the peer may have missed tombstones.
    pub(crate) fn offer_again(&mut self, to: &SessionId) {
        self.offered_at.remove(to);
    }
}

impl Env {
    pub(crate) fn tick_archive_exchange(&mut self) {
        let (now, members, exchange) = (self.now.at, &self.members, &mut self.retired.exchange);
        let is_linked = |session: &SessionId| {
            members.get(session).is_some_and(|peer| peer.linked && peer.gone.is_none())
        };
        exchange.offered_at.retain(|session, _| is_linked(session));
        exchange.cursors.retain(|session, _| is_linked(session));
        if matches!(&exchange.pull_state, PullState::AwaitingPage(of, until) if now >= *until || !is_linked(of))
        {
            exchange.pull_state = PullState::Idle;
        }
        self.offer_archive();
        self.pull_archive();
    }

    /// Offers the archive to all peers at the start of a drain, which waits until a peer that stays has pulled it.
    pub(crate) fn offer_archive_for_drain(&mut self) {
        self.flush_tombstones();
        self.retired.exchange.offered_at.clear();
        self.offer_archive();
    }

    fn offer_archive(&mut self) {
        let is_empty = self.retired.archives.read().replicated.is_empty();
        let (now, exchange) = (self.now.at, &self.retired.exchange);
        let every = if self.must_pass_archive_on() {
            self.config.timing.convergence()
        } else {
            OFFER_INTERVAL
        };
        let due = self.members.iter().filter(|(session, peer)| {
            let is_due = exchange.offered_at.get(*session).is_none_or(|at| now.since(*at) >= every);
            is_due && peer.linked && peer.gone.is_none() && peer.has_record()
        });
        for to in due.map(|(session, _)| session.clone()).collect::<Vec<_>>() {
            // An empty archive is offered when it gets its first tombstone.
            if !is_empty {
                self.retired.exchange.offered_at.insert(to.clone(), now);
                self.send(&to, Message::ArchiveOffer);
            }
        }
    }

    /// Whether this node drains, and no peer that stays is known to have its archive.
    pub(crate) fn must_pass_archive_on(&self) -> bool {
        let takers = || {
            let peers = self.members.iter();
            peers.filter(|(_, peer)| self.may_hold_copies(peer) && peer.linked && peer.has_record())
        };
        self.status.state == NodeState::Draining
            && takers().next().is_some()
            && !takers().any(|(session, _)| self.retired.exchange.synced_peers.contains(session))
            && !self.retired.archives.read().replicated.is_empty()
    }

    /// Whether a linked peer has an archive, and this node has yet to complete its first pull.
    pub(crate) fn lacks_archive(&self) -> bool {
        !self.retired.exchange.has_full_archive && !self.retired.exchange.cursors.is_empty()
    }

    pub(crate) fn on_archive_offer(&mut self, from: &SessionId) {
        if self.members.get(from).is_some() {
            self.retired.exchange.cursors.insert(from.clone(), 0);
            self.pull_archive();
        }
    }

    /// Asks for the next page, unless one is under way. A peer that drains comes first.
    pub(crate) fn pull_archive(&mut self) {
        let (exchange, (_, stored)) = (&mut self.retired.exchange, self.retired.archive_writes);
        match exchange.pull_state {
            PullState::AwaitingPage(..) => return,
            PullState::Storing(number) if stored < number => return,
            _ => exchange.pull_state = PullState::Idle,
        }
        let stays =
            |of: &SessionId| self.members.get(of).is_some_and(|it| it.draining_since.is_none());
        let next = exchange.cursors.iter().min_by_key(|(of, from)| (stays(of), BUCKETS - **from));
        let Some((of, from)) = next.map(|(of, from)| (of.clone(), *from)) else { return };
        let pull = {
            let archive = &self.retired.archives.read().replicated;
            let (up_to, buckets) =
                (archive.max_compared_age(), (from..BUCKETS).take(limits::PER_MESSAGE));
            let digests = buckets.map(|bucket| archive.digest(bucket, up_to)).collect();
            Message::ArchivePull { from, digests, max_age: up_to }
        };
        // A pull past the last bucket acknowledges the whole archive, and gets no answer.
        if from == BUCKETS {
            exchange.cursors.remove(&of);
            exchange.has_full_archive = true;
        } else {
            exchange.pull_state =
                PullState::AwaitingPage(of.clone(), self.now.at + self.config.timing.silence_floor);
        }
        self.send(&of, pull);
        if from == BUCKETS {
            self.pull_archive();
        }
    }

    pub(crate) fn on_archive_pull(
        &mut self,
        by: &SessionId,
        from: u32,
        digests: &[u32],
        up_to: Option<Duration>,
    ) {
        let exchange = &mut self.retired.exchange;
        let Some(offered) = exchange.offered_at.get_mut(by) else { return };
        *offered = self.now.at;
        if from == 0 && self.drain.is_some() {
            exchange.pulling_peers.insert(by.clone());
        }
        if from >= BUCKETS {
            return exchange.synced_peers.extend(exchange.pulling_peers.take(by));
        }
        let (mut tombstones, mut bytes, mut next) = (Vec::new(), 0, from);
        let archives = self.retired.archives.read();
        for (bucket, theirs) in (from..BUCKETS).zip(digests) {
            next = bucket + 1;
            if archives.replicated.digest(bucket, up_to) != *theirs {
                tombstones.extend(archives.replicated.read_buckets(bucket..next));
                bytes += archives.replicated.bucket_size(bucket);
            }
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        tombstones.truncate(limits::ARCHIVE_PAGE);
        let next = archives.replicated.next_bucket(next);
        drop(archives);
        self.send(by, Message::ArchivePage { from, next, tombstones });
    }
}

impl Machine {
    pub(crate) fn on_archive_page(
        &mut self,
        of: &SessionId,
        (from, next): (u32, u32),
        tombstones: Vec<Tombstone>,
    ) {
        self.on_tombstones(tombstones);
        let retired = &mut self.env.retired;
        if !matches!(&retired.exchange.pull_state, PullState::AwaitingPage(asked, _) if asked == of)
        {
            return;
        }
        // Advance the cursor, unless a new offer has reset it.
        if let Some(cursor) = retired.exchange.cursors.get_mut(of).filter(|at| **at == from) {
            *cursor = next.max(from + 1).min(BUCKETS);
        }
        retired.exchange.pull_state = PullState::Storing(retired.archive_writes.0);
        self.env.pull_archive();
    }
}
