//! The control thread's part of a listing of names: the waiters, and which peers are unreachable.

use std::collections::BTreeSet;

use crate::inspect::names::listing::{NameSources, ScopeSource};
use crate::inspect::{NameQuery, NameUse};
use crate::node::control::Control;
use crate::rules::ids::{NodeId, SessionId};
use crate::rules::names::{Reachability, Scope};

impl Control {
    pub(crate) fn name_sources(&self, query: &NameQuery) -> NameSources {
        // Every peer is in the cluster-wide scope.
        let common = self.names.registrars().filter(|(scope, ..)| **scope == Scope::All);
        let peers = common.flat_map(|(_, registrar, _)| registrar.peers());
        let unlinked: BTreeSet<SessionId> =
            peers.filter(|(_, reach)| *reach != Reachability::Linked).map(|it| it.0).collect();
        let scopes = self.names.registrars().filter_map(|(scope, registrar, directory)| {
            let scope = match scope {
                Scope::All => None,
                Scope::Joined(name) => Some(name.clone()),
                Scope::Tasks => return None,
            };
            let waiters = registrar.waiters().filter(|(lock, _)| query.matches(lock.as_str()));
            let waiters = waiters.map(|(lock, waiters)| {
                let waiter = NameUse {
                    node: waiters.session.node.clone(),
                    count: waiters.count as usize,
                    since_unix_ms: waiters.since / 1000,
                    reachable: !unlinked.contains(&waiters.session),
                };
                (lock.clone(), waiter)
            });
            Some(ScopeSource { scope, index: directory.index.clone(), waiters: waiters.collect() })
        });
        let unreachable: BTreeSet<NodeId> = unlinked.iter().map(|it| it.node.clone()).collect();
        NameSources {
            me: self.me.node.clone(),
            now_ms: self.clock.wall_ms(),
            scopes: scopes.collect(),
            unreachable: unreachable.into_iter().collect(),
        }
    }
}
