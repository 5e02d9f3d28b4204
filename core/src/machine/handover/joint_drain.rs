//! The last nodes with data directories drain together, and exchange their final states. Each drain
//! also records which nodes continue after it (Rule 14).

use std::time::Duration;

use crate::ids::SessionId;
use crate::interface::Gone;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::members::Peer;
use crate::mode::Mode;
use crate::record::NodeState;
use crate::restart::{StopRecord, truncated_set};

/// A drain lasts this long at least, so that an idle node notices peers that were stopped with it.
const MIN_DRAIN_TIME: Duration = Duration::from_millis(100);

impl Machine {
    /// The record of this stop that the data directory should hold, if the process ended now.
    pub fn stop_record(&self) -> StopRecord {
        let env = &self.env;
        let mut record = env.restart.own_status.record.clone();
        // A node that still waits for its former peers after a restart keeps the record of its previous stop.
        let Some(drain) = env.drain.as_ref().filter(|_| env.restart.own_status.is_current) else {
            return record;
        };
        if !env.relies_on_disk() {
            return record;
        }
        let (mut successors, mut companions) = (Vec::new(), Vec::new());
        for (session, peer) in env.members.iter().filter(|(_, peer)| has_disk(peer)) {
            let (now, node) = (env.now.at, session.node.clone());
            let status = env.restart.peer_statuses.get(session);
            let is_concurrent = peer.gone.is_none_or(|(why, at)| {
                why != Gone::Superseded && now.since(at) <= drain.elapsed(now)
            });
            match status {
                _ if !is_concurrent || node == env.config.me.node => {}
                Some(status) if status.has_unshared => successors.push(node),
                Some(status) if status.is_drained => companions.push(node),
                _ if peer.must_be_asked() && !env.evidence.refused_ports.contains(session) => {
                    successors.push(node);
                }
                _ => {}
            }
        }
        if successors.is_empty() {
            record.companions = truncated_set(record.companions.into_iter().chain(companions));
        }
        let kinds = env.config.record.kinds.keys();
        let in_store = kinds.filter(|kind| env.config.is_in_store(kind));
        let (successors, kinds_in_store) =
            (truncated_set(successors), truncated_set(in_store.cloned()));
        StopRecord { is_planned: true, successors, kinds_in_store, ..record }
    }
}

fn has_disk(peer: &Peer) -> bool {
    peer.record.as_ref().is_some_and(|record| record.durable == Some(true))
}

/// Whether a peer drains, and stays until it has the final states of the other draining nodes.
fn takes_final_states(peer: &Peer) -> bool {
    peer.state == NodeState::Draining && peer.linked && peer.is_live() && has_disk(peer)
}

impl Env {
    /// Whether the data directory, rather than a store, keeps the states of some kind.
    fn relies_on_disk(&self) -> bool {
        let has_other_mode = || self.config.modes().iter().any(|mode| *mode != Mode::External);
        self.config.durable
            && (self.config.import.is_importing()
                || self.config.mode != Mode::External
                || has_other_mode())
    }

    fn drains_jointly(&self) -> bool {
        self.drain.is_some()
            && self.relies_on_disk()
            && !self.members.iter().any(|(_, peer)| has_disk(peer) && self.may_hold_copies(peer))
    }

    /// Announces that this node's own tasks are drained. Returns whether a draining peer may still send a final state.
    pub(super) fn announce_drained(&mut self) -> bool {
        if !std::mem::replace(&mut self.restart.own_status.is_drained, true) {
            self.restart.informed_peers.clear();
            self.tick_restart();
        }
        let is_busy = |(session, peer): (&SessionId, &Peer)| {
            takes_final_states(peer)
                && self.members.is_reachable(self.now.at, session)
                && self.restart.peer_statuses.get(session).is_none_or(|it| !it.is_drained)
        };
        let may_drain = |peer: &Peer| peer.can_be_replica() && has_disk(peer);
        let is_early = self.relies_on_disk()
            && self.drain.as_ref().is_some_and(|drain| drain.elapsed(self.now.at) < MIN_DRAIN_TIME)
            && self.members.iter().any(|(_, peer)| may_drain(peer));
        is_early || (self.drains_jointly() && self.members.iter().any(is_busy))
    }
}

impl Task {
    /// The draining peers that get the task's commits, because no node with a disk stays.
    pub(crate) fn draining_replicas(&self, env: &Env) -> Vec<SessionId> {
        if !env.drains_jointly() {
            return Vec::new();
        }
        self.replica_picker(env).choose(&[], env.config.replicas, |session, peer| {
            takes_final_states(peer).then(|| env.risks_about(session))
        })
    }

    /// The draining replicas that lack the task's newest state.
    pub(super) fn lagging_replicas(&self, env: &Env, local: &Local) -> Vec<SessionId> {
        let mut replicas = self.draining_replicas(env);
        let newest = self.newest_checkpoint(local);
        replicas.retain(|to| {
            newest.is_some_and(|it| !local.replicas.copies.has_acked(to, it.position))
        });
        replicas
    }
}
