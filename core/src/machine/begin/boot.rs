//! A node starts: it reads its disk, joins, and waits for the nodes that were there before (Rule 14).

use std::collections::BTreeSet;
use std::time::Duration;

use crate::ids::{NodeId, SessionId};
use crate::interface::{Gone, Notice};
use crate::machine::activity::Activity;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::message::NameHistory;
use crate::record::{CheckState, NodeState};
use crate::seeds::{self, SeedAnswer};
use crate::time::Time;

/// The progress of this node's startup.
#[derive(Clone, Debug, Default)]
pub(crate) struct Boot {
    starts_cordoned: bool,
    /// The nodes in the saved member list that have not been seen since the start.
    missing_nodes: BTreeSet<NodeId>,
    /// When a missing node last returned, or else when this node came up.
    last_return_at: Time,
    up_since: Option<Time>,
    has_sent_found: bool,
    /// When the peers were last asked whether they still wait for a node of their saved member lists.
    asked_peers_at: Time,
    /// The latest answers of the seeds, while the node waits for its cluster.
    pub(crate) seed_answers: Vec<SeedAnswer>,
    /// When the node last waited for its cluster.
    awaited_cluster_at: Time,
    /// Other nodes cannot reach this one, so it must not join.
    pub(crate) is_unreachable: bool,
    pub(crate) check: CheckState,
}

impl Boot {
    /// When this node finished joining.
    pub(crate) const fn up_since(&self) -> Option<Time> {
        self.up_since
    }

    /// The nodes of the saved member list that have not returned, each with the time at which the wait began.
    pub(crate) fn missing_nodes(&self) -> impl Iterator<Item = (NodeId, Time)> {
        let since = self.up_since.unwrap_or_default();
        self.missing_nodes.iter().map(move |node| (node.clone(), since))
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.missing_nodes.len()
    }

    pub(crate) const fn set_cordoned(&mut self, on: bool) {
        self.starts_cordoned = on;
    }

    /// Treats a node that is stopped while joining as up, so that it can still hand over the runs on its disk.
    pub(crate) fn skip_joining(&mut self, now: Time) {
        if self.up_since.is_none() {
            (self.up_since, self.last_return_at) = (Some(now), now);
        }
    }

    /// How well this node knows the task names from before its start. Once up for `timeout`, it counts as knowing all.
    pub(super) fn name_history(&self, now: Time, timeout: Duration) -> NameHistory {
        let is_new = self.up_since.is_none_or(|up| now.since(up) < timeout);
        match self.missing_nodes.is_empty() {
            _ if !is_new => NameHistory::Known,
            true => NameHistory::Unknown,
            false => NameHistory::Awaited,
        }
    }
}

impl Machine {
    pub(crate) fn load_boot(&mut self) {
        if self.env.config.rollout.has_ready_check {
            self.env.boot.check = CheckState::Pending;
        }
        let me = &self.env.config.me;
        let (own, others): (Vec<_>, Vec<_>) =
            self.env.config.members.iter().cloned().partition(|session| session.node == me.node);
        self.env.boot.missing_nodes = others.into_iter().map(|session| session.node).collect();
        // This process has locked the data directory, so all earlier sessions of this node have ended.
        let before =
            self.env.config.record.predecessor.map(|nonce| SessionId::new(me.node.clone(), nonce));
        for session in own.into_iter().chain(before) {
            self.env.members.mark_gone(self.env.now.at, &session, Gone::Superseded);
        }
        let runs = std::mem::take(&mut self.env.config.stored_runs);
        let isolated_retry = self.env.crashed_retry_task(&runs);
        for stored in runs {
            self.update(&stored.spec.name.clone(), |task, env| {
                task.load_deaths(env, &stored, isolated_retry.as_ref());
                task.load_stored_run(env, stored);
            });
        }
        self.update_all(|task, env| task.report_found_run(env));
        self.update_has_unclaimed();
    }

    /// Brings a joining node up once it has caught up with its peers, or has waited long enough alone.
    pub(crate) fn tick_join(&mut self) {
        if self.env.status.state != NodeState::Joining {
            return;
        }
        let now = self.env.now.at;
        if self.awaits_cluster() {
            self.env.boot.awaited_cluster_at = now;
            return;
        }
        let waited = now.since(self.env.health.started_at);
        // One handshake that fails does not show that a seed has gone.
        let alone_for = waited.min(now.since(self.env.boot.awaited_cluster_at));
        let timing = &self.env.config.timing;
        let mut others = self.env.members.iter().filter(|(_, peer)| peer.gone.is_none()).peekable();
        let has_peers = others.peek().is_some();
        // Do not wait forever for a peer that cannot reach this node, or whose clock is so far ahead that gossip
        // rejects it.
        let is_silent = |since: Time| now.since(since) >= timing.silence_floor;
        let is_ready = if has_peers {
            self.env.members.is_connected(now)
                && others.all(|(_, peer)| {
                    peer.has_synced || is_silent(peer.datagram_at.min(peer.heartbeat_at))
                })
                && waited >= timing.gossip_interval
        } else if self.env.config.rollout.waits_for_cluster {
            // The seeds list no other node, so there is none to wait for.
            true
        } else {
            match self.env.config.has_seeds {
                // A node that would fence itself when alone never starts alone.
                true => self.env.fencing.may_run_alone() && alone_for >= timing.alone_after,
                false => alone_for >= timing.solo_after,
            }
        };
        drop(others);
        if is_ready {
            self.finish_joining();
        }
    }

    fn finish_joining(&mut self) {
        let (now, boot) = (self.env.now.at, &mut self.env.boot);
        (boot.up_since, boot.last_return_at, boot.seed_answers) = (Some(now), now, Vec::new());
        let state = if boot.starts_cordoned { NodeState::Cordoned } else { NodeState::Up };
        self.set_state(state);
        let ends = self.tasks.iter().filter(|task| task.end.is_some());
        self.env.scheduler.dirty.extend(ends.map(|task| task.name.clone()));
    }

    /// Whether this node may neither join nor found a cluster yet (Rule 44).
    pub fn awaits_cluster(&self) -> bool {
        let Env { config, members, boot, fencing, status, .. } = &self.env;
        if status.state != NodeState::Joining {
            return false;
        }
        if boot.is_unreachable || members.outdated_node().is_some() {
            return true;
        }
        if !config.rollout.waits_for_cluster {
            return seeds::has_unmet_rival(&boot.seed_answers, |it| members.has_ever_echoed(it))
                && !members.iter().any(|(_, peer)| peer.has_been_up());
        }
        let has_met = |session: &SessionId| {
            members.get(session).is_some_and(|it| it.has_synced && it.gone.is_none())
        };
        let is_alone = !members.iter().any(|(_, peer)| peer.gone.is_none());
        // In a mode with self-fencing, a node must not run alone, unless it is the only voter.
        let is_only_voter = config.voters.quorum() == 1 && config.voters.contains(&config.me.node);
        let may_found = seeds::may_found_cluster(&boot.seed_answers, has_met)
            && (!is_alone || fencing.may_run_alone() || is_only_voter);
        !may_found && !members.iter().any(|(_, peer)| peer.has_been_up())
    }

    /// Brings the node up on an operator's assurance that the nodes which it has not met run no tasks.
    pub(crate) fn start_without_cluster(&mut self) {
        // The assurance does not cover a node that is known to be there.
        if self.env.members.outdated_node().is_some() {
            return;
        }
        let text = "this node starts without the nodes that it has not met, as an operator has \
                    ordered: if they are running, tasks can run twice";
        self.env.notify(Notice::Warning(text.to_owned()));
        self.finish_joining();
    }

    /// Claims the runs found on disk once the former members, which may have newer states, return or time out.
    pub(crate) fn tick_found_runs(&mut self) {
        let Some(up_since) = self.env.boot.up_since else { return };
        let now = self.env.now.at;
        if !self.env.boot.missing_nodes.is_empty() {
            for (session, peer) in self.env.members.iter() {
                if peer.is_live() && self.env.boot.missing_nodes.remove(&session.node) {
                    self.env.boot.last_return_at = now;
                }
            }
        }
        self.recheck_delayed_claims(up_since);
        if self.env.scheduler.found_on_disk.is_empty() {
            return;
        }
        if !std::mem::replace(&mut self.env.boot.has_sent_found, true) {
            let peers: Vec<SessionId> = self.env.members.live().cloned().collect();
            peers.iter().for_each(|peer| self.send_found_runs(peer));
        }
        if !self.env.is_boot_wait_over() && !self.env.is_drain_out_of_time() {
            return;
        }
        for name in self.env.scheduler.found_on_disk.clone() {
            self.update(&name, |task, env| task.claim_found_run(env, up_since));
        }
    }

    /// Asks the peers again about claims that cannot settle only because a peer was waiting for a former member to
    /// return. That member may be back by now, and each waiting claim occupies a slot.
    fn recheck_delayed_claims(&mut self, up_since: Time) {
        let (now, timing, boot) = (self.env.now.at, &self.env.config.timing, &mut self.env.boot);
        if boot.name_history(now, timing.boot_wait) != NameHistory::Unknown
            || now.since(boot.asked_peers_at) < timing.gossip_interval
        {
            return;
        }
        boot.asked_peers_at = now;
        let end_of_wait = up_since + timing.boot_wait;
        let is_settling = |task: &Task| task.local.as_deref().is_some_and(Local::is_settling);
        self.tasks.update_matching(&mut self.env, is_settling, |task, env| {
            let Some(local) = task.local.as_deref_mut() else { return };
            let Activity::Settling(settling) = &mut local.activity else { return };
            let can_all_answer = !settling.asked.iter().any(|peer| env.members.is_gone(peer));
            if settling.name_history == NameHistory::Awaited
                && settling.awaited.is_empty()
                && can_all_answer
            {
                settling.asked.extend(env.members.peers_to_ask().cloned());
                settling.awaited.clone_from(&settling.asked);
                // A peer that does not answer may still be waiting for a former member.
                (settling.name_history, settling.until) = (NameHistory::Unknown, end_of_wait);
                settling.asked.clone().into_iter().for_each(|to| env.out.ask(to, local));
            }
        });
    }
}

impl Env {
    /// Whether the nodes of the saved member list are back, or the wait for them has timed out.
    pub(super) fn is_boot_wait_over(&self) -> bool {
        let Some(up_since) = self.boot.up_since else { return false };
        let (now, timing) = (self.now.at, &self.config.timing);
        let are_back = self.boot.missing_nodes.is_empty();
        // After a planned stop, `restart.rs` waits for the nodes that stopped last, so `boot_wait` suffices here.
        let may_be_isolated =
            !(are_back || self.members.is_connected(now) || self.config.last_stop.is_planned);
        let timeout = if may_be_isolated { timing.alone_after } else { timing.boot_wait };
        // Wait two gossip intervals after the last node's return, so that its claims have arrived too.
        let settled = now.since(self.boot.last_return_at) >= timing.gossip_interval * 2;
        (are_back && settled) || now.since(up_since) >= timeout
    }

    /// Whether this node drains and is short of time, so that it hands over the runs on its disk without waiting.
    pub(super) fn is_drain_out_of_time(&self) -> bool {
        self.status.state == NodeState::Draining && !self.has_time_to_drain()
    }
}
