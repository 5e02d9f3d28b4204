//! Decides how many new runs a node may claim for itself, bypassing placement, when it polls the store.

use crate::ids::Kind;
use crate::machine::Machine;
use crate::placement::{Candidate, Strategy, of_newest_revision};
use crate::rows::PollShare;

impl Machine {
    /// The number of this node's tasks that run, wait or are about to start.
    pub fn load(&self) -> usize {
        self.env.load_now().running as usize
    }

    /// How many runs of a kind this node may claim for itself at its next poll of the store.
    pub fn share_of_poll(&self, kind: &Kind) -> PollShare {
        let env = &self.env;
        let me = env.as_candidate(env.load_now());
        let peers = env.members.iter().filter(|(_, peer)| peer.is_up() && peer.passed_readiness());
        let peers = peers.filter_map(|(session, peer)| {
            let record = peer.record.as_ref().filter(|it| it.kinds.contains_key(kind))?;
            Some(Candidate { session, record, load: peer.load })
        });
        let all: Vec<Candidate<'_>> = peers.chain([me]).collect();
        match &of_newest_revision(&all)[..] {
            newest if newest.iter().all(|it| it.session != me.session) => PollShare::None,
            // The user's placement function must see every start.
            _ if matches!(env.config.strategy, Strategy::Own(_)) => PollShare::None,
            [_] => PollShare::All,
            newest if matches!(env.config.strategy, Strategy::LeastLoaded) => {
                let scaled_load = |other: &Candidate<'_>| {
                    u64::from(other.running()) * u64::from(me.max_running())
                        / u64::from(other.max_running().max(1))
                };
                let others = newest.iter().filter(|it| it.session != me.session);
                let least = others.map(scaled_load).min().unwrap_or(0);
                PollShare::Even { least_load: usize::try_from(least).unwrap_or(usize::MAX) }
            }
            _ => PollShare::None,
        }
    }
}
