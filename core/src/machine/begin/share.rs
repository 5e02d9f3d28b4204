//! How many new runs a node may keep for itself when it fetches them from a store, without placement.

use crate::compat::Feature;
use crate::ids::Kind;
use crate::machine::Machine;
use crate::placement::{Candidate, Strategy, of_newest_revision};

/// How many tasks a node may get ahead of its least loaded peer by the claims of one poll.
const LEAD: u64 = 16;

impl Machine {
    /// The number of runs of a kind that the next poll may claim for this node. `short` runs of the
    /// kind have just ended here, and as many may replace them. Those may turn out to be long, so
    /// a poll claims at most 16, less the node's lead over its least loaded peer.
    pub fn share_of_poll(&self, kind: &Kind, short: usize) -> usize {
        let env = &self.env;
        // An older node's pause reaches a task only by gossip, or by the task's own claim.
        if self.older_node(Feature::StoreCommands).is_some() {
            return 0;
        }
        let me = env.as_candidate(env.load_now());
        let peers = env.members.iter().filter(|(_, peer)| peer.is_up());
        let peers = peers.filter_map(|(session, peer)| {
            let record = peer.record.as_ref().filter(|it| it.kinds.contains_key(kind))?;
            Some(Candidate { session, record, load: peer.load })
        });
        let all: Vec<Candidate<'_>> = peers.chain([me]).collect();
        match &of_newest_revision(&all)[..] {
            newest if newest.iter().all(|it| it.session != me.session) => 0,
            // The function of `Strategy::Own` must see every start.
            _ if matches!(env.config.strategy, Strategy::Own(_)) => 0,
            [_] => usize::MAX,
            newest if matches!(env.config.strategy, Strategy::LeastLoaded) => {
                let in_my_terms = |other: &Candidate<'_>| {
                    u64::from(other.running()) * u64::from(me.max_running())
                        / u64::from(other.max_running().max(1))
                };
                let others = newest.iter().filter(|it| it.session != me.session);
                let least = others.map(in_my_terms).min().unwrap_or(0);
                // A peer's load is known late, so a high one allows no more than an equal one.
                let ahead = u64::from(me.running()).saturating_sub(least);
                short.min(LEAD.saturating_sub(ahead) as usize).max(usize::from(ahead == 0))
            }
            _ => 0,
        }
    }
}
