//! The sentences at the top of the first screen, and the troubles that only the whole cluster shows.

use std::collections::BTreeMap;

use super::words::{count, list};
use super::{NodeInfo, Trouble, Why};
use crate::registry::TaskState;
use crate::rules::ids::NodeId;
use crate::rules::interface::Gone;
use crate::rules::record::{NodeRecord, NodeState};

/// "as shop-2 sees it; it reaches all 4 others". `missed` are nodes that do not answer, and do not count as gone yet.
pub(crate) fn view(
    me: &NodeId,
    nodes: &[NodeInfo],
    missed: &[NodeId],
    unlinked: &[NodeInfo],
) -> String {
    let unreachable =
        nodes.iter().filter(|node| node.gone.is_some() || missed.contains(&node.node));
    let unreachable: Vec<&NodeId> = unreachable.map(|node| &node.node).collect();
    let reachable = nodes.len().saturating_sub(unreachable.len() + 1);
    let reaches = match (reachable, unreachable.as_slice()) {
        (0, []) => "it knows no other node".to_owned(),
        (1, []) => "it reaches the other node".to_owned(),
        (2, []) => "it reaches both others".to_owned(),
        (reachable, []) => format!("it reaches all {reachable} others"),
        (0, unreachable) => format!("it cannot reach {}", list(unreachable)),
        (reachable, unreachable) => {
            format!(
                "it reaches {}, but not {}",
                count(reachable, "other", "others"),
                list(unreachable)
            )
        }
    };
    let unlinked: Vec<&NodeId> = unlinked.iter().map(|info| &info.node).collect();
    let cannot_ask =
        format!("it has no link to {}, and sees only what is in the store", list(&unlinked));
    match (unlinked.len(), nodes.len()) {
        (0, _) => format!("as {me} sees it; {reaches}"),
        (_, 1) => format!("as {me} sees it; {cannot_ask}"),
        _ => format!("as {me} sees it; among its peers {reaches}; {cannot_ask}"),
    }
}

/// The tasks that the summary takes out of "running" and "waiting".
pub(crate) struct Resting {
    pub(crate) sleeping_on_nodes: usize,
    pub(crate) sleeping_in_backlog: usize,
    pub(crate) held: usize,
}

/// "212 tasks: 210 running, 2 moving; 1 NEEDS YOU". `ownerless` counts the tasks that no live node holds, `tasks` all others.
pub(crate) fn summary(
    tasks: &BTreeMap<TaskState, usize>,
    ownerless: usize,
    resting: &Resting,
    needs_you: usize,
) -> String {
    use TaskState::*;
    let of = |states: &[TaskState]| -> usize {
        states.iter().filter_map(|state| tasks.get(state)).sum()
    };
    let groups = [
        (
            of(&[Running]).saturating_sub(resting.sleeping_on_nodes + resting.held),
            "running",
            "running",
        ),
        (of(&[Starting, Moving, Recovering]), "moving", "moving"),
        (ownerless + of(&[Stored]), "waiting for a node", "waiting for a node"),
        (of(&[Waiting]).saturating_sub(resting.sleeping_in_backlog), "waiting", "waiting"),
        (resting.sleeping_on_nodes + resting.sleeping_in_backlog, "sleeping", "sleeping"),
        (resting.held, "held", "held"),
        (of(&[Paused]), "paused", "paused"),
        (of(&[Parked, Quarantined]), "parked", "parked"),
        (of(&[Failed]), "failed", "failed"),
        (of(&[Finished, Cancelled, Superseded]), "ended", "ended"),
    ];
    let parts = groups.into_iter().filter(|(tasks, ..)| *tasks > 0);
    let parts: Vec<String> = parts.map(|(tasks, one, many)| count(tasks, one, many)).collect();
    let all = match tasks.values().sum::<usize>() + ownerless {
        0 => "no tasks".to_owned(),
        all => format!("{}: {}", count(all, "task", "tasks"), parts.join(", ")),
    };
    match needs_you {
        0 => format!("{all}; nothing needs you"),
        troubles => format!("{all}; {}", count(troubles, "NEEDS YOU", "NEED YOU")),
    }
}

/// "deploy r41 > r42: 3 of 5 nodes". The newest revision is the one that placement takes for it.
pub(crate) fn deploy(records: &[&NodeRecord]) -> Option<String> {
    let newest = &records.iter().max_by_key(|record| (record.rollout, record.since_ms))?.revision;
    let mut older: Vec<&String> = records.iter().map(|record| &record.revision).collect();
    older.retain(|revision| *revision != newest);
    let (have, all) = (records.len() - older.len(), records.len());
    older.sort_unstable();
    older.dedup();
    (have < all).then(|| format!("deploy {} > {newest}: {have} of {all} nodes", list(&older)))
}

/// The troubles that no single node reports. `full` tells whether every node that is up is full, `twice` whether tasks
/// continue on an isolated node.
pub(crate) fn of_cluster(nodes: &[NodeInfo], full: bool, twice: bool) -> Vec<Trouble> {
    let trouble =
        |node: Option<&NodeId>, why| Trouble { task: None, node: node.cloned(), why, alike: 0 };
    let mut troubles = Vec::new();
    let present = || nodes.iter().filter(|node| node.gone.is_none());
    let is_any_up = present().any(|node| node.state == NodeState::Up);
    if is_any_up && full {
        let text =
            "every node is full: no task can start, or move away from a node that stops or dies";
        troubles.push(trouble(
            None,
            Why::urgent("cluster_full", text, "raise `max_running`, or start another node"),
        ));
    }
    if let Some(node) = present().find(|node| !is_any_up && node.state == NodeState::Cordoned) {
        let text = "every remaining node is cordoned: no task can start or be taken over";
        let why = Why::urgent("all_cordoned", text, "uncordon a node");
        troubles.push(trouble(None, why.with_command("uncordon", node.node.as_str())));
    }
    for node in nodes.iter().filter(|node| node.gone == Some(Gone::Silent)) {
        let twice =
            if twice { "; if the node is still running, its tasks can run twice" } else { "" };
        let text = format!(
            "is unreachable: the network may be partitioned, its host down, or its process stalled{twice}"
        );
        let advice = "check the node's network and host; before you restart the node, make sure \
                      that its old process has ended";
        troubles.push(trouble(Some(&node.node), Why::urgent("silent", text, advice)));
    }
    troubles
}

pub(crate) fn uncounted() -> Trouble {
    let text = "the store has not counted its tasks, so queued, sleeping and failed tasks are missing here";
    let why = Why::urgent("uncounted", text, "ask again; if this persists, check the database");
    Trouble { task: None, node: None, why, alike: 0 }
}

/// Makes one of troubles that have the same key, in the order of the first of each.
pub(crate) fn grouped<K: Ord + Clone>(
    troubles: impl IntoIterator<Item = (K, Trouble)>,
) -> Vec<(K, Trouble)> {
    let (mut places, mut groups) = (BTreeMap::new(), Vec::<(K, Trouble)>::new());
    for (key, trouble) in troubles {
        match places.get(&key).and_then(|place: &usize| groups.get_mut(*place)) {
            Some((_, first)) => {
                first.alike = first.alike.saturating_add(trouble.alike).saturating_add(1);
            }
            None => {
                places.insert(key.clone(), groups.len());
                groups.push((key, trouble));
            }
        }
    }
    groups
}
