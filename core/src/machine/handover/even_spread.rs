//! Spreads each kind's declared tasks evenly over the nodes of one build (Rule 49).
//!
//! Every node counts the tasks in gossip, and makes the same plan. Each carries out only its own moves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::claim::Spec;
use crate::declared::{even_shares, receivers};
use crate::ids::{Kind, Name, SessionId};
use crate::machine::activity::Activity;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::members::Peer;
use crate::placement::{Candidate, of_newest_revision};
use crate::planted::{Bug, planted};
use crate::record::NodeState;
use crate::time::Time;

const COUNT_INTERVAL: Duration = Duration::from_millis(500);
/// Tasks move once the nodes have stayed the same for this long, so a node that crashes at once gets none.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The same while another build runs some of the tasks. The drains of a deploy fill the new nodes without extra moves.
const SETTLE_TIME_IN_DEPLOY: Duration = Duration::from_secs(120);
/// For this long, a task does not return to a node on which it failed, if it has succeeded here at once.
const AVOID_FAILED_NODE: Duration = Duration::from_secs(300);
/// A task counts as failing until its next attempt has run for this long.
const ATTEMPT_TIME: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_MOVES: usize = 64;

/// The number of running tasks of each declared kind on each node, with the tasks that are moving there.
type Counts = BTreeMap<Kind, BTreeMap<SessionId, u32>>;

#[derive(Clone, Debug, Default)]
pub(crate) struct EvenSpread {
    counts: Counts,
    counted_at: Time,
    counts_since: Time,
    /// This node, and the peers that take tasks and have its build.
    group: Vec<SessionId>,
    group_since: Time,
}

impl EvenSpread {
    fn count(&self, kind: &Kind, session: &SessionId) -> u32 {
        self.counts.get(kind).and_then(|counts| counts.get(session)).copied().unwrap_or(0)
    }

    /// Keeps the nodes of the newest build that have the fewest tasks of a kind.
    pub(crate) fn keep_emptiest(&self, spec: &Spec, candidates: &mut Vec<Candidate<'_>>) {
        *candidates = of_newest_revision(candidates);
        let count = |node: &Candidate<'_>| self.count(&spec.kind, node.session);
        let fewest = candidates.iter().map(count).min();
        candidates.retain(|node| Some(count(node)) == fewest);
    }

    /// Counts a placement that gossip does not show yet.
    pub(crate) fn add(&mut self, kind: &Kind, session: &SessionId) {
        *self.counts.entry(kind.clone()).or_default().entry(session.clone()).or_default() += 1;
    }
}

impl Env {
    fn has_same_build(&self, peer: &Peer) -> bool {
        let mine = &self.config.record;
        let record = peer.record.as_ref();
        record.is_some_and(|it| it.revision == mine.revision && it.declared == mine.declared)
    }

    fn spread_group(&self) -> Vec<SessionId> {
        let takes_tasks = |peer: &Peer| {
            peer.is_up()
                && peer.passed_readiness()
                && peer.record.as_ref().is_some_and(|record| record.max_running > 0)
        };
        let peers =
            self.members.iter().filter(|(_, it)| takes_tasks(it) && self.has_same_build(it));
        let mut group: Vec<SessionId> = peers.map(|(session, _)| session.clone()).collect();
        group.push(self.config.me.clone());
        group.sort();
        group
    }

    fn is_spread_due(&self) -> bool {
        let (now, spread) = (self.now.at, &self.even_spread);
        let has_other_build = |session: &SessionId| {
            self.members.get(session).is_some_and(|it| it.is_up() && !self.has_same_build(it))
        };
        let is_in_deploy = spread.counts.values().flat_map(BTreeMap::keys).any(has_other_build);
        let settle_time = if is_in_deploy { SETTLE_TIME_IN_DEPLOY } else { SETTLE_TIME };
        self.status.state == NodeState::Up
            && self.drain.is_none()
            && now.since(spread.group_since) >= settle_time
            && now.since(spread.counts_since)
                >= self.config.timing.convergence() + self.members.lag()
    }

    fn may_spread_to(&self, local: &Local, to: &SessionId) -> bool {
        let delay = local.draft.failed_attempts.as_ref().and_then(|it| it.delay.as_ref());
        let is_failing = delay.filter(|it| !it.is_requested).is_some_and(|it| {
            let age = self.now.wall_ms.saturating_sub(it.began_ms.saturating_add(it.ms));
            Duration::from_millis(age) < ATTEMPT_TIME
        });
        let has_failed_there = local.loop_state.failed_on.contains(&to.node)
            && self.now.at.since(local.loop_state.started_at) < AVOID_FAILED_NODE;
        matches!(local.activity, Activity::Running)
            && local.handover.is_none()
            && !(is_failing || has_failed_there || local.draft.is_blamed())
            && !self.config.finish_on_drain.contains(&local.spec.kind)
    }
}

impl Machine {
    pub(crate) fn tick_even_spread(&mut self) {
        let now = self.env.now.at;
        let is_due = now.since(self.env.even_spread.counted_at) >= COUNT_INTERVAL;
        if self.env.config.declared.is_empty() || !is_due {
            return;
        }
        let (counts, group) = (self.count_declared(), self.env.spread_group());
        let spread = &mut self.env.even_spread;
        spread.counted_at = now;
        if spread.counts != counts {
            (spread.counts, spread.counts_since) = (counts, now);
        }
        if spread.group != group {
            (spread.group, spread.group_since) = (group, now);
        }
        if self.env.is_spread_due() && !planted(Bug::NeverSpread) {
            self.give_away_surplus();
        }
    }

    fn count_declared(&self) -> Counts {
        let mut counts = Counts::new();
        for (name, kind) in &self.env.config.declared {
            let runs =
                |task: &&Task| task.claims.owner().is_some_and(|it| !it.phase.is_suspended());
            if let Some(owner) = self.tasks.get(name).filter(runs).and_then(Task::next_owner) {
                *counts.entry(kind.clone()).or_default().entry(owner.clone()).or_default() += 1;
            }
        }
        counts
    }

    fn give_away_surplus(&mut self) {
        let spread = self.env.even_spread.clone();
        let Some(me) = spread.group.iter().position(|it| *it == self.env.config.me) else { return };
        let row = |kind| spread.group.iter().map(|session| spread.count(kind, session)).collect();
        let counts: Vec<Vec<u32>> = spread.counts.keys().map(row).collect();
        let mut moves_left = MAX_CONCURRENT_MOVES;
        for ((kind, counts), shares) in spread.counts.keys().zip(&counts).zip(even_shares(&counts))
        {
            let targets = receivers(counts, &shares, me);
            let names = if targets.is_empty() { Vec::new() } else { self.longest_running(kind) };
            for to in targets.into_iter().take(moves_left).map(|node| &spread.group[node]) {
                if names.iter().any(|name| self.update(name, |task, env| task.spread_to(env, to))) {
                    moves_left -= 1;
                    // A refusal leaves the counts as they were, so the next offer has to wait too.
                    self.env.even_spread.add(kind, to);
                }
            }
        }
    }

    /// This node's declared tasks of a kind. A task that an operator has just moved here comes last.
    fn longest_running(&self, kind: &Kind) -> Vec<Name> {
        let declared = self.env.config.declared.iter().filter(|(_, of)| *of == kind);
        let started =
            |name: &Name| Some(self.tasks.get(name)?.active_local()?.loop_state.started_at);
        let own = declared.filter_map(|(name, _)| Some((started(name)?, name.clone())));
        own.collect::<BTreeSet<_>>().into_iter().map(|(_, name)| name).collect()
    }
}

impl Task {
    /// Returns whether the task was offered.
    fn spread_to(&mut self, env: &mut Env, to: &SessionId) -> bool {
        let may_move = self.local.as_deref().is_some_and(|local| {
            env.may_spread_to(local, to)
                && !env.unresponsive.is_unresponsive(to)
                && self.expected_refusal(env, to, &local.spec, self.state_version(local)).is_none()
        });
        may_move && {
            let others = env.members.live().cloned().collect();
            self.offer_to(env, to.clone(), others)
        }
    }
}
