//! This node's copies of its peers' tables: applies their deltas, and relays them to peers that lack a link to the writer.

use std::sync::Arc;

use super::{Registrar, delta_message, position_message};
use crate::ids::{Name, SessionId};
use crate::lease::Epoch;
use crate::names::io::{Action, ChangeCause};
use crate::names::message::{Change as Written, WireRecord};
use crate::names::record::{Holder, Record};
use crate::names::table::{Release, TableDelta};

impl Registrar {
    pub(super) fn on_delta(
        &mut self,
        from: &SessionId,
        of: &SessionId,
        delta: TableDelta,
        (ack, more): (bool, bool),
    ) {
        let TableDelta { after, upto, .. } = delta;
        self.note_pruned_releases(of, delta.pruned_upto, delta.pruned_epoch);
        self.apply_delta(of, delta, more);
        let Some(peer) = self.peers.get(of) else {
            return;
        };
        if !more && of == from && peer.table.head >= upto {
            peer.holder.mark_up_to_date();
        }
        if ack || (more && of != from) || peer.table.head < after {
            let have = position_message(of, peer);
            self.send(from, have);
        }
    }

    /// Plans to raise this node's epochs if it has missed releases that a peer has pruned. The peer may have held any
    /// of this node's names, under an epoch up to `epoch`.
    fn note_pruned_releases(&mut self, of: &SessionId, pruned_upto: u64, epoch: Epoch) {
        let seen = self.peers.get(of).map(|peer| peer.history.position.max(peer.table.head));
        if seen.is_some_and(|seen| pruned_upto > seen) {
            self.epoch_to_exceed = self.epoch_to_exceed.max(epoch);
        }
    }

    pub(super) fn relay_tables(&mut self) {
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
    fn apply_delta(&mut self, of: &SessionId, delta: TableDelta, more: bool) {
        let TableDelta { after, upto, start_head, pruned_epoch, changes, kinds, .. } = delta;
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
                    let (holder, kind) = (Arc::clone(&holder), kinds.of(seq));
                    let record =
                        Arc::new(Record { name, holder, registered_at, epoch, seq, meta, kind });
                    self.put_record(Arc::clone(&record), ChangeCause::ByHolder);
                    self.on_other_holder(&record.name, epoch, of);
                }
                Some(was_lost) => {
                    let replaced_at = registered_at;
                    let release = Release { name: name.clone(), epoch, replaced_at, was_lost };
                    self.record_release(&holder, seq, release);
                    self.on_other_holder(&name, epoch, of);
                    if replaced_at > 0 && !was_lost {
                        self.on_replaced(&name, replaced_at);
                    }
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
}
