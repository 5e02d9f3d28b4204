//! Relays tombstones to new peers, for tasks that the store records (Rule 30).
//!
//! Gossip shows the claims of a departed node to each node that joins, for `dead_node_grace`. If such a task has since
//! gone to sleep in the store, the new node would wait for the task, or take it over. So every node that drops
//! such a claim keeps the tombstone that long, and sends it over each new link.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::archive::Tombstone;
use crate::claim::{Claim, Phase};
use crate::ids::{Name, SessionId};
use crate::limits;
use crate::machine::task::Task;
use crate::machine::{Env, TICK_INTERVAL};
use crate::members::Peer;
use crate::message::Message;
use crate::time::Time;

/// The most messages with tombstones that one peer is sent in one tick.
const MESSAGES_PER_TICK: usize = 4;
const TOMBSTONE_WAIT_TICKS: u32 = 5;

#[derive(Clone, Debug, Default)]
pub(crate) struct TombstoneRelay {
    by_name: BTreeMap<Name, RelayedTombstone>,
    /// The peers that lack some of the tombstones, each with the last name that it was sent.
    cursors: BTreeMap<SessionId, Option<Name>>,
    swept_at: Time,
}

#[derive(Clone, Debug)]
struct RelayedTombstone {
    tombstone: Tombstone,
    age_measured_at: Time,
    /// When the tombstone is dropped. By then, gossip has forgotten the claim that it replaced.
    expires_at: Time,
}

impl TombstoneRelay {
    /// Sends all tombstones over a new link, because the peer may be new.
    pub(crate) fn resend_all_to(&mut self, to: &SessionId) {
        if !self.by_name.is_empty() {
            self.cursors.insert(to.clone(), None);
        }
    }

    /// Updates a relayed tombstone if the task has slept again or ended, so that new peers learn nothing outdated.
    pub(super) fn update(&mut self, later: &Tombstone, now: Time) {
        if let Some(known) = self.by_name.get_mut(&later.name)
            && later.in_store
            && later.covers_claim(&known.tombstone.claim())
        {
            (known.tombstone, known.age_measured_at) = (later.clone(), now);
        }
    }
}

impl Task {
    /// Until when a new node leaves a departed node's claim alone, because a tombstone may be on its way.
    pub(crate) fn tombstone_wait_until(&self, env: &Env, claim: &Claim) -> Option<Time> {
        let was_met = env.members.get(&claim.session).is_some_and(Peer::was_met);
        let may_sleep = self.is_in_store(env) && env.is_void(claim) && !was_met;
        env.boot
            .up_since()
            .filter(|_| may_sleep)
            .map(|up| up + TICK_INTERVAL * TOMBSTONE_WAIT_TICKS)
    }
}

impl Env {
    /// Keeps a tombstone for new peers if it has replaced a claim that its session may never retract.
    pub(super) fn relay_tombstone(&mut self, tombstone: &Tombstone, claim: &Claim) {
        let is_retracted = claim.session == tombstone.session || claim.session == self.config.me;
        if !tombstone.in_store || is_retracted || claim.phase == Phase::Superseded {
            return;
        }
        let (at, reminders) = (self.now.at, &mut self.retired.relay);
        let until = at + self.config.timing.dead_node_grace + self.config.timing.silence_floor;
        if let Some(known) = reminders.by_name.get_mut(&tombstone.name) {
            known.expires_at = until;
            reminders.update(tombstone, at);
        } else if reminders.by_name.len() < self.config.max_names {
            let reminder = RelayedTombstone {
                tombstone: tombstone.clone(),
                age_measured_at: at,
                expires_at: until,
            };
            reminders.by_name.insert(tombstone.name.clone(), reminder);
        }
    }

    pub(crate) fn tick_tombstone_relay(&mut self) {
        let (now, reminders) = (self.now.at, &mut self.retired.relay);
        if !reminders.by_name.is_empty()
            && now.since(reminders.swept_at) >= self.config.timing.silence_floor
        {
            reminders.swept_at = now;
            reminders.by_name.retain(|_, reminder| now < reminder.expires_at);
        }
        for (to, mut cursor) in std::mem::take(&mut reminders.cursors) {
            let peer = self.members.get(&to).filter(|peer| peer.linked && peer.gone.is_none());
            let is_unfinished = match peer {
                // Tombstones go only to a peer whose record has arrived.
                Some(peer) if !peer.has_record() => true,
                Some(_) => (0..MESSAGES_PER_TICK).all(|_| self.send_relay_batch(&to, &mut cursor)),
                None => false,
            };
            self.retired.relay.cursors.extend(is_unfinished.then_some((to, cursor)));
        }
    }

    /// Sends one message with the tombstones after the cursor. False if there are none.
    fn send_relay_batch(&mut self, to: &SessionId, cursor: &mut Option<Name>) -> bool {
        let after = cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
        let rest = self.retired.relay.by_name.range((after, Bound::Unbounded));
        let aged = |(_, RelayedTombstone { tombstone, age_measured_at: at, .. }): (
            _,
            &RelayedTombstone,
        )| Tombstone {
            age: tombstone.age.saturating_add(self.now.at.since(*at)),
            ..tombstone.clone()
        };
        let tombstones: Vec<Tombstone> = rest.take(limits::PER_MESSAGE).map(aged).collect();
        *cursor = tombstones.last().map(|last| last.name.clone());
        if cursor.is_some() {
            self.send(to, Message::Retired { tombstones });
        }
        cursor.is_some()
    }
}
