//! After a stop of all nodes, tasks wait for the nodes that stopped last (Rule 14).
//!
//! [`crate::restart`] computes which nodes are missing. This file exchanges the stop records, and applies the result.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{Kind, NodeId, SessionId};
use crate::interface::{Action, CallError, Notice};
use crate::machine::begin::late::UnmergedStates;
use crate::machine::task::Task;
use crate::machine::{Env, Machine, MachineConfig, OnLostState};
use crate::message::Message;
use crate::mode::Mode;
use crate::restart::{self, PresentNodes, RestartStatus, StopRecord, truncated_set};
use crate::time::Time;

/// This node's view of a restart of the whole cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Restart {
    pub own_status: RestartStatus,
    pub peer_statuses: BTreeMap<SessionId, RestartStatus>,
    /// The peers that were sent the current value of `Restart::own_status`.
    pub informed_peers: BTreeSet<SessionId>,
    /// Absent nodes that stopped later than the present ones, and so may have newer states.
    missing_later_nodes: BTreeSet<NodeId>,
    /// Absent nodes that stopped last together, and may have all copies of a task.
    missing_companions: BTreeSet<NodeId>,
    /// Found runs may be claimed from this time on, when the wait for absent nodes is over.
    pub wait_ends_at: Time,
    /// The awaited nodes without which the cluster has resumed.
    skipped_nodes: BTreeSet<NodeId>,
    /// The cluster may have resumed without this node's newer states.
    pub may_be_ahead: bool,
    /// This node stopped last, and the cluster has resumed without it.
    pub was_skipped: bool,
    pub unmerged: Option<UnmergedStates>,
    has_warned: bool,
    /// The last value sent in [`Action::SetResuming`]: lookups may lack runs that are still only on disks.
    is_resuming: bool,
}

impl Restart {
    pub(crate) fn new(config: &MachineConfig) -> Self {
        let record = config.last_stop.clone();
        let peers = config.members.iter().filter(|_| !record.is_planned);
        let peers_at_crash = truncated_set(peers.map(|it| it.node.clone()));
        Self {
            may_be_ahead: record.was_last(),
            own_status: RestartStatus { record, peers_at_crash, ..RestartStatus::default() },
            ..Self::default()
        }
    }

    fn missing_nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.missing_later_nodes.union(&self.missing_companions)
    }
}

impl Machine {
    /// The absent nodes whose data directories this node waits for after a full restart.
    pub fn awaited_nodes(&self) -> Vec<NodeId> {
        self.env.awaited_nodes()
    }

    /// The error for a call that must wait for absent nodes, if any are awaited.
    pub fn restart_wait_error(&self) -> Option<CallError> {
        self.env.restart.missing_nodes().next().map(|_| self.env.awaits_nodes_error())
    }

    /// Tells the peers whether their lookups may still lack runs from this node's disk.
    pub(crate) fn update_has_unclaimed(&mut self) {
        let config = &self.env.config;
        let mut unclaimed = self.tasks_found_on_disk().filter_map(Task::unclaimed_found_run);
        let has_unclaimed = config.last_stop.successors.is_empty()
            && unclaimed.any(|it| !config.is_in_store(&it.kind));
        drop(unclaimed);
        let restart = &mut self.env.restart;
        if std::mem::replace(&mut restart.own_status.has_unclaimed, has_unclaimed) != has_unclaimed
        {
            restart.informed_peers.clear();
        }
    }
}

impl Env {
    pub(crate) fn awaited_nodes(&self) -> Vec<NodeId> {
        self.restart.missing_nodes().cloned().collect()
    }

    /// Whether a new run must wait for an absent node whose disk may have its name. Kinds in the store do not.
    pub(super) fn delays_new_run(&self, kind: &Kind) -> bool {
        self.restart.missing_nodes().next().is_some() && !self.config.is_in_store(kind)
    }

    /// Whether an absent node may have newer states than this node's files.
    fn has_stale_files(&self) -> bool {
        let left_early = !self.config.last_stop.successors.is_empty();
        !self.restart.missing_later_nodes.is_empty()
            || (left_early && !self.restart.missing_companions.is_empty())
    }

    /// Whether this node stopped before other nodes, and the runs on their disks have yet to be claimed.
    pub(crate) fn awaits_successors(&self) -> bool {
        self.restart.is_resuming && !self.config.last_stop.successors.is_empty()
    }

    pub(crate) fn on_restart_status(&mut self, from: &SessionId, status: RestartStatus) {
        if self.members.get(from).is_none() {
            return;
        }
        let was_current = self.restart.peer_statuses.get(from).is_some_and(|it| it.is_current);
        if status.is_current && !was_current {
            self.schedule_spreading();
        }
        self.open_spread_window(status.spreading_time_left);
        // Copy the cluster's id (`origin`) now, so that a peer that leaves early recognizes this disk when it returns.
        if status.is_current {
            let own = &mut self.restart.own_status.record;
            own.origin = own.origin.or(status.record.origin);
        }
        if status.record.skipped.contains(&self.config.me.node) {
            self.restart.may_be_ahead = true;
            self.restart.was_skipped = self.config.last_stop.was_last();
        }
        self.restart.peer_statuses.insert(from.clone(), status);
        self.tick_restart();
    }

    /// Continues without the absent nodes, on the decision of an operator or of `on_lost_state`.
    pub(crate) fn skip_awaited_nodes(&mut self) {
        let missing = truncated_set(self.awaited_nodes());
        if missing.is_empty() {
            return;
        }
        self.notify(Notice::Warning(format!(
            "the cluster continues without {}, so tasks may repeat work or start afresh",
            join_ids(&missing)
        )));
        self.become_current(missing);
        self.restart.own_status.record.companions.clear();
        self.tick_restart();
    }

    pub(crate) fn tick_restart(&mut self) {
        let members = &self.members;
        self.restart.peer_statuses.retain(|peer, _| members.get(peer).is_some());
        self.restart.informed_peers.retain(|peer| members.get(peer).is_some());
        self.update_missing_nodes();
        self.report_resuming();
        let Some(up_since) = self.boot.up_since() else { return self.send_restart_status() };
        if self.has_stale_files() {
            // Give gossip time to bring a returning node's commands and ended runs before any run resumes.
            self.restart.wait_ends_at = self.now.at + self.config.timing.convergence();
        }
        if self.restart.missing_later_nodes.is_empty() {
            self.try_become_current();
        }
        self.send_restart_status();
        let is_overdue = self.now.at.since(up_since) >= self.config.timing.boot_wait;
        if !is_overdue || self.drain.is_some() || self.restart.missing_nodes().next().is_none() {
            return;
        }
        if self.config.on_lost_state != OnLostState::Park {
            self.skip_awaited_nodes();
        } else if !std::mem::replace(&mut self.restart.has_warned, true) {
            self.notify(Notice::Warning(self.awaits_nodes_error().to_string()));
        }
    }

    fn report_resuming(&mut self) {
        // Ignore joining peers: they report the runs on their disks as unclaimed until gossip shows them the owners.
        let counts = |peer| self.members.get(peer).is_some_and(|it| it.is_live());
        let uses_store =
            self.config.mode == Mode::External && !self.config.import.is_before_switch();
        let is_resuming = (self.has_stale_files() && !uses_store)
            || self.restart.own_status.has_unclaimed
            || self
                .restart
                .peer_statuses
                .iter()
                .any(|(peer, status)| status.has_unclaimed && counts(peer));
        if std::mem::replace(&mut self.restart.is_resuming, is_resuming) != is_resuming {
            self.push(Action::SetResuming(is_resuming));
        }
    }

    pub(crate) fn awaits_nodes_error(&self) -> CallError {
        let nodes = join_ids(self.restart.missing_nodes());
        CallError::AwaitsNodes { nodes, here: self.config.me.node.clone() }
    }

    fn present_nodes(&self) -> PresentNodes<'_> {
        // A joining node counts as present, unless its files are awaited: such a node must be up first.
        let is_present = |session: &SessionId| {
            let is_awaited = || self.restart.missing_nodes().any(|node| *node == session.node);
            self.members
                .get(session)
                .is_some_and(|it| it.is_live() || it.is_joining() && !is_awaited())
        };
        let peers = self.restart.peer_statuses.iter().filter(|(session, _)| is_present(session));
        let all = peers.chain([(&self.config.me, &self.restart.own_status)]);
        all.map(|(session, status)| (&session.node, status)).collect()
    }

    fn update_missing_nodes(&mut self) {
        let present = self.present_nodes();
        let missing = (
            restart::missing_later_nodes(&present),
            restart::missing_companions(&present, self.config.replicas),
        );
        let is_skipped = |node: &&NodeId| {
            present.values().any(|it| it.is_current && it.record.skipped.contains(node))
        };
        let skipped =
            self.restart.missing_nodes().filter(is_skipped).chain(&self.restart.skipped_nodes);
        self.restart.skipped_nodes = truncated_set(skipped.cloned());
        (self.restart.missing_later_nodes, self.restart.missing_companions) = missing;
    }

    /// Marks this node as part of the running cluster once a peer is, or the wait ends. No successor may be absent.
    fn try_become_current(&mut self) {
        let own = &self.restart.own_status;
        if own.is_current
            || self.present_nodes().values().any(|it| it.continues_cluster(&own.record))
        {
            self.become_current(BTreeSet::new());
        } else if self.drain.is_some() || self.is_boot_wait_over() {
            let absent = self.boot.missing_nodes().map(|(node, _)| node);
            self.become_current(absent.filter(|it| own.peers_at_crash.contains(it)).collect());
        }
    }

    fn become_current(&mut self, without: BTreeSet<NodeId>) {
        let present = self.present_nodes();
        let origin = present.values().filter_map(|it| it.record.origin).min();
        // A node that the cluster resumed without stays in `skipped` until it has returned and seen itself there.
        let sources = present.values().filter(|_| !self.restart.own_status.is_current).copied();
        let skipped = sources.chain([&self.restart.own_status]).flat_map(|it| &it.record.skipped);
        let has_rejoined = |it: &&RestartStatus| it.is_current && it.record.origin == origin;
        let skipped = skipped.filter(|node| !present.get(node).is_some_and(has_rejoined));
        let record = StopRecord {
            origin: origin.or(Some(self.config.me.nonce)),
            companions: self.restart.missing_companions.clone(),
            skipped: truncated_set(skipped.cloned().chain(without)),
            ..StopRecord::default()
        };
        let own = &mut self.restart.own_status;
        if !own.is_current || own.record != record {
            (own.is_current, own.record) = (true, record);
            own.peers_at_crash.clear();
            self.restart.informed_peers.clear();
        }
    }

    fn send_restart_status(&mut self) {
        let can_relay = |via| self.members.has_record(via);
        let due = self.members.iter().filter(|(session, peer)| {
            peer.has_record()
                && !self.restart.informed_peers.contains(session)
                && (peer.linked || self.relay_to(session).is_some_and(can_relay))
        });
        for to in due.map(|(session, _)| session.clone()).collect::<Vec<_>>() {
            let spreading_time_left = self.spreading_time_left();
            let status =
                Box::new(RestartStatus { spreading_time_left, ..self.restart.own_status.clone() });
            self.send(&to, Message::Restart { status });
            self.restart.informed_peers.insert(to);
        }
    }
}

impl Task {
    /// Whether the run was found on a disk, and an absent node may have a newer state of it.
    pub(crate) fn may_be_stale(&self, env: &Env) -> bool {
        env.has_stale_files() && self.was_found_without_store(env)
    }

    pub(super) fn was_found_without_store(&self, env: &Env) -> bool {
        self.unclaimed_found_run()
            .is_some_and(|it| !env.config.last_stop.kinds_in_store.contains(&it.kind))
    }

    /// Whether an absent node may have a later command or end, which would overrule a command given now.
    pub(crate) fn delays_commands(&self, env: &Env) -> bool {
        let is_held = self.claims.iter().any(|claim| claim.phase.holds_name());
        self.may_be_stale(env) || (env.has_stale_files() && !is_held && !env.config.uses_store())
    }

    /// Reports a run that is about to resume although an awaited node has not returned.
    pub(super) fn report_stale_resume(&self, env: &mut Env) {
        if !env.restart.skipped_nodes.is_empty() && self.was_found_without_store(env) {
            let fallback = format!(
                "continued from a checkpoint that may be older than the one on {}",
                join_ids(&env.restart.skipped_nodes)
            );
            env.notify(Notice::StateLost { name: self.name.clone(), fallback });
        }
    }
}

fn join_ids<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    nodes.into_iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ")
}
