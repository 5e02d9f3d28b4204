//! Reports that this node takes locks beside nodes that share only its store. Locks need links, so each side has its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use crate::inspect::Why;
use crate::inspect::words::list;
use crate::node::control::Control;
use crate::rules::ids::NodeId;
use crate::rules::record::NodeState;
use crate::rules::time::Time;
use crate::store::client::{node_of, session_text};
use crate::store::timings::LIVENESS_TIMEOUT;

const ADVICE: &str = "link the nodes, with `Seeds::Store` or other seeds and a port that is open \
    for UDP and TCP; or replace the lock by a task, or by a limit of 1";

#[derive(Debug, Default)]
pub(super) struct SplitLocks {
    /// The store's sessions that are not live members of this node's cluster.
    outsiders: BTreeMap<String, Outsider>,
    has_warned: bool,
}

#[derive(Clone, Copy, Debug)]
struct Outsider {
    found_at: Time,
    beats: u64,
    /// When `beats` last changed.
    alive_at: Time,
}

impl Control {
    /// Follows the heartbeats that the polls have brought, and warns once. Call it each second.
    pub(in crate::node::control) fn look_for_split_locks(&mut self, now: Time) {
        let Some(stored) = &mut self.external else { return };
        let known = std::mem::take(&mut stored.split_locks.outsiders);
        if !stored.client.may_have_unlinked() {
            return;
        }
        let members = self.machine.members().iter().filter(|(_, peer)| peer.gone.is_none());
        let members = members.map(|(session, _)| session).chain([&self.me]);
        let members: BTreeSet<String> = members.map(session_text).collect();
        for (session, beats) in stored.client.heartbeats.counts() {
            let outsider = match known.get(&session) {
                _ if members.contains(&session) => continue,
                Some(old) if old.beats == beats => *old,
                Some(old) => Outsider { beats, alive_at: now, ..*old },
                None => Outsider { found_at: now, beats, alive_at: now },
            };
            stored.split_locks.outsiders.insert(session, outsider);
        }
        if !stored.split_locks.has_warned
            && let Some(why) = self.of_split_locks()
        {
            self.warn(format!("this node {}: {ADVICE}", why.text));
            self.external.iter_mut().for_each(|stored| stored.split_locks.has_warned = true);
        }
    }

    pub(in crate::node::control) fn of_split_locks(&self) -> Option<Why> {
        let outsiders = &self.external.as_ref()?.split_locks.outsiders;
        if !self.board.takes_locks.load(Ordering::Relaxed)
            || !matches!(self.machine.state(), NodeState::Up | NodeState::Cordoned)
        {
            return None;
        }
        // A starting node looks for its peers this long, and a leaving node sends its last heartbeat sooner.
        let grace = self.machine.config().timing.solo_after.max(LIVENESS_TIMEOUT);
        let now = self.clock.boot();
        let stays_outside = |it: &Outsider| {
            it.alive_at.since(it.found_at) > grace && now.since(it.alive_at) < LIVENESS_TIMEOUT
        };
        let live = outsiders.iter().filter(|(_, outsider)| stays_outside(outsider));
        let nodes: BTreeSet<NodeId> = live.filter_map(|(session, _)| node_of(session)).collect();
        (!nodes.is_empty()).then(|| {
            let text = format!(
                "takes locks, but shares only the store with {}, so two nodes can hold the same lock",
                list(&Vec::from_iter(nodes))
            );
            Why::urgent("locks_not_shared", text, ADVICE)
        })
    }
}
