//! Chooses the node for a task: among the nodes of the newest revision, by load or by rendezvous hashing.

use std::cmp::Reverse;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::claim::Spec;
use super::ids::{Label, Name, NodeId, SessionId};
use super::nodes::Nodes;
use super::record::{Load, NodeRecord};
use super::time::Time;

/// A node on which a task could be placed.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    pub(crate) session: &'a SessionId,
    pub(crate) record: &'a NodeRecord,
    pub(crate) load: Load,
}

impl Candidate<'_> {
    /// Returns the node's id.
    pub fn node(&self) -> &NodeId {
        &self.session.node
    }

    /// Returns the label of the node's build.
    pub fn revision(&self) -> &str {
        &self.record.revision
    }

    /// Returns the node's labels.
    pub fn labels(&self) -> &[Label] {
        &self.record.labels
    }

    /// Returns the last known number of the node's tasks that run, wait or are about to start. It can exceed
    /// `max_running`.
    pub fn running(&self) -> u32 {
        self.load.running
    }

    /// Returns the node's number of slots: how many steps it can run at once.
    pub fn max_running(&self) -> u32 {
        self.record.max_running
    }

    /// Whether the node has the task's kind, and passes the task's placement filter.
    pub(crate) fn is_eligible(&self, spec: &Spec) -> bool {
        let admitted = |nodes: &Nodes| nodes.allows(self.node(), self.labels());
        self.record.kinds.contains_key(&spec.kind) && spec.nodes.as_deref().is_none_or(admitted)
    }

    /// Whether the node is eligible for the task, and can read its state's version if there is a state.
    pub(crate) fn can_run(&self, spec: &Spec, state_version: Option<u32>) -> bool {
        let versions = self.record.kinds.get(&spec.kind);
        let reads =
            versions.is_some_and(|versions| state_version.is_none_or(|v| versions.reads(v)));
        reads && self.is_eligible(spec)
    }

    /// Whether this node, with a tenth fewer tasks (at least one), is still fuller than `other` with one more. A
    /// smaller difference is not worth a move: loads are known late, and other nodes move tasks too.
    pub(crate) fn is_clearly_fuller(&self, other: &Self) -> bool {
        let part = |running: u32, of: &Self| {
            u64::from(running) * (1 << 20) / u64::from(of.max_running().max(1))
        };
        let spared = (self.running() / 10).max(1);
        part(self.running().saturating_sub(spared), self)
            > part(other.running().saturating_add(1), other)
    }

    /// A coarse measure of load: the used capacity in 1,024ths, and its logarithm to tell nearly idle nodes apart.
    /// Loads are reported late, so with a finer measure, a node with just one task fewer would get all starts until its
    /// next report.
    fn load_class(&self) -> (u64, u32) {
        let running = u64::from(self.load.running);
        let of =
            |parts: u64| running.saturating_mul(parts) / u64::from(self.record.max_running.max(1));
        (of(1 << 10), u64::BITS - of(1 << 32).leading_zeros())
    }
}

/// Counts the tasks recently placed on a node, which its reported load does not include yet. Short tasks may never
/// appear in a report.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecentPlacements {
    count: u32,
    counting_since: Time,
}

impl RecentPlacements {
    /// The count, or zero once `report_delay` has passed, because the node's report includes the tasks by then.
    pub fn unreported(&self, now: Time, report_delay: Duration) -> u32 {
        if now.since(self.counting_since) < report_delay { self.count } else { 0 }
    }

    /// Stops counting the tasks that a new load report includes: the growth from `before` to `now`. At most
    /// `unanswered`, the number of start requests still in flight, remain counted.
    pub(crate) fn subtract_reported(&mut self, before: Load, now: Load, unanswered: usize) {
        let growth = now.running.checked_sub(before.running);
        let unreported = growth.map_or(0, |growth| self.count.saturating_sub(growth));
        self.count = unreported.min(u32::try_from(unanswered).unwrap_or(u32::MAX));
    }

    pub fn add(&mut self, now: Time, report_delay: Duration) {
        let count = self.unreported(now, report_delay).saturating_add(1);
        let since = if count > 1 { self.counting_since } else { now };
        *self = Self { count, counting_since: since };
    }
}

/// A node's weight for a name (highest random weight; Thaler and Ravishankar, 1996). Stable across
/// builds and machines: nodes of different revisions must agree.
pub(crate) fn rendezvous_weight(name: &Name, node: &NodeId) -> u64 {
    let seed = xxh3_64_with_seed(node.as_str().as_bytes(), 0x68_61_6e_64_6f_76_65_72);
    xxh3_64_with_seed(name.as_str().as_bytes(), seed)
}

/// Sorts sessions by their rendezvous weight for a name, the highest first.
pub fn rendezvous<'a>(
    name: &Name,
    sessions: impl IntoIterator<Item = &'a SessionId>,
) -> Vec<&'a SessionId> {
    let mut order: Vec<&SessionId> = sessions.into_iter().collect();
    order.sort_by_cached_key(|session| Reverse((rendezvous_weight(name, &session.node), *session)));
    order
}

/// How a node chooses an owner for the tasks that it starts or hands over.
///
/// Every strategy considers only the candidates with the newest revision. Takeovers do not use the
/// strategy: they go to a node that has the task's state.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum Strategy {
    /// Chooses the node that uses the smallest fraction of its `max_running`. Rendezvous hashing
    /// breaks ties.
    #[default]
    LeastLoaded,
    /// Always chooses the same node for a name, as long as that node is available (rendezvous
    /// hashing).
    Rendezvous,
    /// Chooses a node at random.
    Random,
    /// Chooses with your own function; see [`Strategy::own`].
    Own(Chooser),
}

/// A function that chooses the node for a task. [`Strategy::own`] creates it.
#[derive(Clone)]
pub struct Chooser(Arc<ChooseFn>);

type ChooseFn = dyn Fn(&Name, &[Candidate<'_>]) -> Option<usize> + Send + Sync;

impl fmt::Debug for Chooser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Chooser")
    }
}

impl Strategy {
    /// Creates a strategy from your own function.
    ///
    /// `choose` receives the task's name and at least one candidate, and returns the index of the
    /// chosen candidate. If it returns `None` or an invalid index, the least loaded node is chosen.
    /// The function runs on the node's own thread, and must not block or panic. A panic counts as
    /// `None`.
    pub fn own(
        choose: impl Fn(&Name, &[Candidate<'_>]) -> Option<usize> + Send + Sync + 'static,
    ) -> Self {
        let choose = move |name: &Name, among: &[Candidate<'_>]| {
            catch_unwind(AssertUnwindSafe(|| choose(name, among))).ok().flatten()
        };
        Self::Own(Chooser(Arc::new(choose)))
    }

    /// Chooses the node for a start or a handover.
    pub(crate) fn choose<'a>(
        &self,
        spec: &Spec,
        candidates: &[Candidate<'a>],
    ) -> Option<&'a SessionId> {
        let newest = of_newest_revision(candidates);
        let least = || least_loaded(&spec.name, &newest);
        let chosen = match self {
            Self::LeastLoaded => least(),
            Self::Rendezvous => {
                newest.iter().max_by_key(|c| (rendezvous_weight(&spec.name, c.node()), c.session))
            }
            // Derived from the run's random id, so that a replay makes the same choice.
            Self::Random => {
                let drawn = xxh3_64_with_seed(spec.run.uuid.as_bytes(), newest.len() as u64);
                newest.get((drawn % newest.len().max(1) as u64) as usize)
            }
            Self::Own(Chooser(choose)) if !newest.is_empty() => {
                choose(&spec.name, &newest).and_then(|index| newest.get(index)).or_else(least)
            }
            Self::Own(_) => None,
        };
        chosen.map(|candidate| candidate.session)
    }
}

/// The candidates with the newest revision: that of the node with the highest `rollout`, and then the latest
/// `since_ms`. Revision labels are not ordered, so after a rollback the older build counts as the newest.
pub(crate) fn of_newest_revision<'a>(candidates: &[Candidate<'a>]) -> Vec<Candidate<'a>> {
    let newest = candidates.iter().max_by_key(|c| (c.record.rollout, c.record.since_ms, c.session));
    let newest = newest.map(|candidate| candidate.revision());
    let has = |candidate: &&Candidate<'_>| Some(candidate.revision()) == newest;
    candidates.iter().filter(has).copied().collect()
}

/// The least loaded candidate. Rendezvous order breaks ties, so that nodes that drain at the same time agree.
fn least_loaded<'c, 'a>(name: &Name, among: &'c [Candidate<'a>]) -> Option<&'c Candidate<'a>> {
    among
        .iter()
        .min_by_key(|c| (c.load_class(), Reverse(rendezvous_weight(name, c.node())), c.session))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use std::collections::BTreeMap;

    use bytes::Bytes;
    use uuid::Uuid;

    use super::*;
    use crate::ids::{Kind, RunId};

    fn name(i: usize) -> Name {
        Name::new(format!("job/{i}")).unwrap()
    }

    fn session(node: usize) -> SessionId {
        SessionId::new(NodeId::new(format!("n{node}")).unwrap(), Uuid::from_u128(1))
    }

    fn record(revision: &str, since_ms: u64, rollout: Option<u64>) -> NodeRecord {
        NodeRecord {
            revision: revision.into(),
            since_ms,
            rollout,
            max_running: 10_000,
            ..NodeRecord::new(([127, 0, 0, 1], 1).into())
        }
    }

    fn spec(name: &Name) -> Spec {
        let run = RunId { number: 1, uuid: Uuid::from_u128(7) };
        let (name, kind) = (name.clone(), Kind::new("count").unwrap());
        Spec { name, run, kind, args: Bytes::new(), nodes: None, context: None }
    }

    /// The index of the node that is chosen for a name, given each node's number of tasks.
    fn chosen(name: &Name, running: &[u32]) -> usize {
        let (record, nodes) = (record("r1", 1, None), (0..running.len()).map(session));
        let nodes: Vec<SessionId> = nodes.collect();
        let loads = running.iter().map(|running| Load {
            running: *running,
            full: false,
            ..Load::default()
        });
        let candidates: Vec<Candidate<'_>> = nodes
            .iter()
            .zip(loads)
            .map(|(session, load)| Candidate { session, record: &record, load })
            .collect();
        let chosen = Strategy::LeastLoaded.choose(&spec(name), &candidates).unwrap();
        nodes.iter().position(|session| session == chosen).unwrap()
    }

    /// If two builds computed different weights, both nodes could take a name, or both leave it to the other.
    #[test]
    fn a_name_weighs_the_same_in_every_build() {
        let weights = [("job/1", "n1"), ("job/1", "n2"), ("é", "n1")].map(|(name, node)| {
            rendezvous_weight(&Name::new(name).unwrap(), &NodeId::new(node).unwrap())
        });
        assert_eq!(weights, [2083512186971374737, 14202639523198705983, 17156971160301406797]);
    }

    #[test]
    fn the_first_tasks_of_idle_nodes_are_spread() {
        let mut running = [0; 3];
        for i in 0..12 {
            running[chosen(&name(i), &running)] += 1;
        }
        assert!(running.iter().all(|n| (2..=6).contains(n)), "{running:?}");
    }

    #[test]
    fn the_least_loaded_node_is_chosen_and_rendezvous_order_breaks_ties() {
        for i in 0..50 {
            assert_eq!(chosen(&name(i), &[40, 9, 30]), 1);
            assert_eq!(chosen(&name(i), &[9_000, 8_000, 5_000]), 2);
            let nodes: Vec<SessionId> = (0..3).map(session).collect();
            let home = rendezvous(&name(i), &nodes)[0].clone();
            assert_eq!(nodes[chosen(&name(i), &[5, 8, 7])], home);
        }
    }

    /// Only the names of the removed node move (Thaler and Ravishankar, 1996).
    #[test]
    fn removing_a_node_moves_only_its_names_and_names_spread_evenly() {
        let nodes: Vec<SessionId> = (0..5).map(session).collect();
        let mut homes = BTreeMap::new();
        for i in 0..2_000 {
            let before = rendezvous(&name(i), &nodes);
            let after = rendezvous(&name(i), &nodes[1..]);
            assert_eq!(
                before.iter().filter(|s| **s != &nodes[0]).collect::<Vec<_>>(),
                after.iter().collect::<Vec<_>>()
            );
            *homes.entry(before[0]).or_insert(0) += 1;
        }
        assert!(homes.values().all(|n| (300..500).contains(n)), "{homes:?}");
    }

    #[test]
    fn the_newest_revision_goes_before_the_least_load_and_a_rollout_number_before_both() {
        let nodes: Vec<SessionId> = (0..2).map(session).collect();
        let pick = |old: NodeRecord, new: NodeRecord| {
            let load = |running| Load { running, full: false, ..Load::default() };
            let candidates = [
                Candidate { session: &nodes[0], record: &old, load: load(0) },
                Candidate { session: &nodes[1], record: &new, load: load(5_000) },
            ];
            Strategy::default().choose(&spec(&name(1)), &candidates) == Some(&nodes[1])
        };
        assert!(pick(record("r1", 1, None), record("r2", 2, None)));
        assert!(!pick(record("r1", 2, None), record("r2", 1, None)));
        assert!(pick(record("r1", 2, Some(1)), record("r2", 1, Some(2))));
    }

    /// Chooses among three nodes of a new revision, and an idle node of an older one.
    fn among_four(strategy: &Strategy, name: &Name, uuid: u128) -> usize {
        let nodes: Vec<SessionId> = (0..4).map(session).collect();
        let (new, old) = (record("r2", 2, None), record("r1", 1, None));
        let candidate = |(number, session): (usize, &'static SessionId)| {
            let record: &'static NodeRecord =
                Box::leak(Box::new(if number == 0 { old.clone() } else { new.clone() }));
            Candidate {
                session,
                record,
                load: Load { running: 5 * number as u32, full: false, ..Load::default() },
            }
        };
        let nodes: &'static [SessionId] = nodes.leak();
        let candidates: Vec<Candidate<'_>> = nodes.iter().enumerate().map(candidate).collect();
        let run = RunId { number: 1, uuid: Uuid::from_u128(uuid) };
        let chosen = strategy.choose(&Spec { run, ..spec(name) }, &candidates).unwrap();
        nodes.iter().position(|session| session == chosen).unwrap()
    }

    #[test]
    fn every_strategy_chooses_among_nodes_of_the_newest_revision() {
        let all = |strategy: Strategy| {
            let mut had = [0; 4];
            for i in 0..300 {
                had[among_four(&strategy, &name(i), i as u128)] += 1;
            }
            had
        };
        assert_eq!(all(Strategy::LeastLoaded), [0, 300, 0, 0]);
        for spread in [Strategy::Rendezvous, Strategy::Random] {
            let had = all(spread.clone());
            assert!(had[0] == 0 && had[1..].iter().all(|n| (60..140).contains(n)), "{had:?}");
        }
        let stays = |uuid| among_four(&Strategy::Rendezvous, &name(1), uuid);
        assert_eq!(stays(1), stays(2), "another run of the name");
        assert_eq!(all(Strategy::own(|_, nodes| Some(nodes.len() - 1))), [0, 0, 0, 300]);
    }

    #[test]
    fn an_invalid_strategy_falls_back_to_the_least_loaded_node() {
        for own in [
            Strategy::own(|_, _| None),
            Strategy::own(|_, nodes| Some(nodes.len())),
            Strategy::own(|_, _| panic!("as it was to be")),
        ] {
            assert_eq!(among_four(&own, &name(1), 1), 1);
        }
    }
}

/// How tasks move from busier nodes to less busy ones, for example after a node has joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rebalancing {
    /// The number of tasks that may leave a node at the same time. Default: 4.
    pub at_once: usize,
    /// How long a task must have run on its node before it may move. Default: a minute.
    pub min_stay: Duration,
}

impl Default for Rebalancing {
    fn default() -> Self {
        Self { at_once: 4, min_stay: Duration::from_secs(60) }
    }
}
