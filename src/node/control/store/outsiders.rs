//! Reports that this node takes locks, or runs actors, beside nodes that share only its store. Both need links.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::inspect::Why;
use crate::inspect::words::list;
use crate::node::control::Control;
use crate::rules::ids::{Kind, NodeId};
use crate::rules::record::NodeState;
use crate::rules::time::Time;
use crate::store::client::{node_of, session_text};
use crate::store::timings::LIVENESS_TIMEOUT;

const ADVICE: &str = "link the nodes, with `Seeds::Store` or other seeds and a port that is open \
    for UDP and TCP";

#[derive(Debug, Default)]
pub(super) struct Outsiders {
    /// The store's sessions that are not live members of this node's cluster.
    sessions: BTreeMap<String, Outsider>,
    /// A kind of this node's actors that a worker without a link runs too.
    pub(super) shared_actors: Option<Kind>,
    /// The reasons that the log has.
    warned: BTreeSet<String>,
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
    pub(in crate::node::control) fn look_for_outsiders(&mut self, now: Time) {
        let Some(driver) = &mut self.store_driver else { return };
        let known = std::mem::take(&mut driver.outsiders.sessions);
        if !driver.client.may_have_unlinked() {
            return;
        }
        let members = self.machine.members().iter().filter(|(_, peer)| peer.gone.is_none());
        let members = members.map(|(session, _)| session).chain([&self.me]);
        let members: BTreeSet<String> = members.map(session_text).collect();
        for (session, beats) in driver.client.heartbeats.counts() {
            let outsider = match known.get(&session) {
                _ if members.contains(&session) => continue,
                Some(old) if old.beats == beats => *old,
                Some(old) => Outsider { beats, alive_at: now, ..*old },
                None => Outsider { found_at: now, beats, alive_at: now },
            };
            driver.outsiders.sessions.insert(session, outsider);
        }
        for why in [self.of_split_locks(), self.of_split_actors()].into_iter().flatten() {
            if self.store_driver.as_mut().is_some_and(|it| it.outsiders.warned.insert(why.reason)) {
                self.warn(format!("this node {}: {}", why.text, why.advice.unwrap_or_default()));
            }
        }
    }

    pub(in crate::node::control) fn of_split_locks(&self) -> Option<Why> {
        // A starting node looks for its peers this long, and a leaving node sends its last heartbeat sooner.
        let grace = self.machine.config().timing.solo_after.max(LIVENESS_TIMEOUT);
        let nodes = self
            .shared_state
            .takes_locks
            .load(Ordering::Relaxed)
            .then(|| self.outsiders(grace))??;
        let text = format!(
            "takes locks, but shares only the store with {nodes}, so two nodes can hold the same lock"
        );
        let advice = format!("{ADVICE}; or replace the lock by a task, or by a limit of 1");
        Some(Why::urgent("locks_not_shared", text, advice))
    }

    pub(in crate::node::control) fn of_split_actors(&self) -> Option<Why> {
        let (kind, config) =
            (self.store_driver.as_ref()?.outsiders.shared_actors.as_ref()?, self.machine.config());
        // A node without seeds looks for no peers.
        let search = if config.has_seeds { config.timing.solo_after } else { Duration::ZERO };
        let nodes = self.outsiders(search.max(LIVENESS_TIMEOUT))?;
        let text = format!(
            "runs actors of the kind {kind}, but shares only the store with {nodes}, so many messages to them fail or wait"
        );
        Some(Why::urgent("actors_not_linked", text, format!("{ADVICE}; actors need links")))
    }

    /// Lists the live nodes that have been outside for longer than `grace`, if there are any.
    fn outsiders(&self, grace: Duration) -> Option<String> {
        let (sessions, now) = (&self.store_driver.as_ref()?.outsiders.sessions, self.clock.boot());
        let stays_outside = |it: &Outsider| {
            it.alive_at.since(it.found_at) > grace && now.since(it.alive_at) < LIVENESS_TIMEOUT
        };
        let live = sessions.iter().filter(|(_, outsider)| stays_outside(outsider));
        let nodes: BTreeSet<NodeId> = live.filter_map(|(session, _)| node_of(session)).collect();
        let is_member = matches!(self.machine.state(), NodeState::Up | NodeState::Cordoned);
        (is_member && !nodes.is_empty()).then(|| list(&Vec::from_iter(nodes)))
    }
}
