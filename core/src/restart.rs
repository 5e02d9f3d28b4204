//! Which data directories a cluster needs after all of its nodes have stopped (Rule 14).
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};
use uuid::Uuid;

use crate::ids::{Kind, NodeId};
use crate::limits;

/// A data directory's record of the order in which the nodes stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StopRecord {
    /// Identifies the cluster by the nonce of its first session. Nodes that start with empty disks while the cluster is
    /// down get a later value, which shows that they know nothing of the stopped cluster.
    pub origin: Option<Uuid>,
    /// The node stopped by a drain, not a crash, and so knew which nodes kept running after it.
    pub is_planned: bool,
    /// The nodes with a data directory that continued after this node.
    #[serde(deserialize_with = "set")]
    pub successors: BTreeSet<NodeId>,
    /// The nodes that drained together when the whole cluster stopped, and have not returned since.
    #[serde(deserialize_with = "set")]
    pub companions: BTreeSet<NodeId>,
    /// The nodes without which the cluster has resumed. They may return with newer states.
    #[serde(deserialize_with = "set")]
    pub skipped: BTreeSet<NodeId>,
    /// The kinds whose states were in a store, and need no other node's directory.
    #[serde(deserialize_with = "set")]
    pub kinds_in_store: BTreeSet<Kind>,
}

impl StopRecord {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the node drained, and no node with a data directory continued after it.
    pub(crate) fn was_last(&self) -> bool {
        self.is_planned && self.successors.is_empty()
    }
}

/// A node's report to its peers about its last stop and its drain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestartStatus {
    /// The record in the node's data directory.
    pub record: StopRecord,
    /// The peers of the node's last process, if that process crashed.
    #[serde(deserialize_with = "set")]
    pub peers_at_crash: BTreeSet<NodeId>,
    /// The node belongs to a running cluster, so it waits for no node that stopped later.
    pub is_current: bool,
    /// The node drains, and has no task left.
    pub is_drained: bool,
    /// The drain has released a task whose final state has not reached a replica that also drains.
    pub has_unshared: bool,
    /// For how much longer tasks are spread to nodes that return after a restart of the whole cluster.
    #[serde(rename = "spreads_for")]
    pub spreading_time_left: Duration,
    /// The node stopped last or crashed, and its disk has runs that no node has claimed yet.
    pub has_unclaimed: bool,
}

impl RestartStatus {
    /// Whether the reporting node is a running member of the cluster in which `record` was written.
    pub(crate) fn continues_cluster(&self, record: &StopRecord) -> bool {
        self.is_current && !self.is_drained && self.shares_past_with(record)
    }

    fn shares_past_with(&self, record: &StopRecord) -> bool {
        self.record.origin.is_some_and(|own| record.origin.is_none_or(|other| own <= other))
    }

    /// Whether `node` may have kept running after the reporting node's last process stopped.
    fn may_precede(&self, node: &NodeId) -> bool {
        self.record.successors.contains(node) || self.peers_at_crash.contains(node)
    }
}

/// The status of each node that is up, including this node.
pub(crate) type PresentNodes<'a> = BTreeMap<&'a NodeId, &'a RestartStatus>;

/// The nodes that may have newer states than all present nodes, and are absent or lack their directories.
pub(crate) fn missing_later_nodes(present: &PresentNodes<'_>) -> BTreeSet<NodeId> {
    let of_node = |(node, status): (&NodeId, &RestartStatus)| {
        let record = &status.record;
        // If a node that stopped later has returned, its record of the nodes that outlived it is more recent.
        let returned = |id| present.get(id).filter(|it| it.shares_past_with(record));
        let later =
            record.successors.iter().filter_map(returned).filter(|it| !it.may_precede(node));
        let absent = record.successors.iter().filter(|it| returned(*it).is_none());
        let missing = absent.filter(|it| later.clone().all(|later| later.may_precede(it)));
        missing.cloned().collect::<Vec<_>>()
    };
    truncated_set(not_superseded(present).flat_map(of_node))
}

/// The absent nodes among those that stopped last, if they outnumber `replicas` and so may hold all copies of a task.
pub(crate) fn missing_companions(present: &PresentNodes<'_>, replicas: usize) -> BTreeSet<NodeId> {
    let of_node = |(_, status): (&NodeId, &RestartStatus)| {
        let current = present.values().filter(|it| it.continues_cluster(&status.record));
        let absent = status.record.companions.iter().filter(|it| !present.contains_key(it));
        let missing =
            absent.filter(|it| current.clone().all(|peer| peer.record.companions.contains(it)));
        missing.cloned().collect::<Vec<_>>()
    };
    truncated_set(not_superseded(present).map(of_node).filter(|it| it.len() > replicas).flatten())
}

/// The present nodes, except those that return to a running cluster, because their stop records are out of date.
fn not_superseded<'a>(
    present: &'a PresentNodes<'_>,
) -> impl Iterator<Item = (&'a NodeId, &'a RestartStatus)> {
    present.iter().map(|(node, status)| (*node, *status)).filter(|(_, status)| {
        status.is_current || !present.values().any(|peer| peer.continues_cluster(&status.record))
    })
}

/// Truncates a set to the number of items that a record may list.
pub(crate) fn truncated_set<T: Ord>(items: impl IntoIterator<Item = T>) -> BTreeSet<T> {
    BTreeSet::from_iter(items).into_iter().take(limits::PER_MESSAGE).collect()
}

fn set<'de, D: Deserializer<'de>, T: Deserialize<'de> + Ord>(
    reader: D,
) -> Result<BTreeSet<T>, D::Error> {
    Ok(limits::list::<_, T, { limits::PER_MESSAGE }>(reader)?.into_iter().collect())
}
