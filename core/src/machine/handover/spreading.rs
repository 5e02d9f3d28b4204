//! After a full restart, the node that has resumed the tasks shares them with the nodes that return (Rule 14).
//!
//! Unlike `balance`, this counts sleeping tasks too: idle tasks that serve calls add nothing to a node's load.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::SessionId;
use crate::interface::Cause;
use crate::machine::activity::Activity;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::mode::Mode;
use crate::placement::Candidate;
use crate::record::{Load, NodeState};
use crate::time::Time;

/// A node that returns within this time of the restart is given a share of the tasks.
const SPREADING_WINDOW: Duration = Duration::from_secs(600);
const MAX_CONCURRENT_MOVES: usize = 64;

#[derive(Clone, Debug, Default)]
pub(crate) struct Spreading {
    open_until: Time,
    /// No tasks are offered after this time. It is extended when a node joins or a task moves away.
    active_until: Time,
    next_pass_at: Time,
    own_task_count: u32,
}

/// The number of unfinished tasks of each node.
type TaskCounts = BTreeMap<SessionId, u32>;

impl Env {
    /// Called when this node resumes a run from its disk.
    pub(crate) fn begin_spreading(&mut self) {
        if self.spreading_time_left().is_zero() {
            self.open_spread_window(SPREADING_WINDOW);
            self.restart.informed_peers.clear();
        }
        self.schedule_spreading();
    }

    pub(crate) fn open_spread_window(&mut self, rest: Duration) {
        if self.spreading_time_left().is_zero() {
            self.spreading.open_until = self.now.at + rest.min(SPREADING_WINDOW);
        }
    }

    pub(crate) fn spreading_time_left(&self) -> Duration {
        self.spreading.open_until.since(self.now.at)
    }

    pub(crate) fn schedule_spreading(&mut self) {
        let timing = &self.config.timing;
        // Gossip first has to show which tasks the other nodes have.
        self.spreading.next_pass_at = self.now.at + timing.convergence();
        self.spreading.active_until = self.spreading.next_pass_at + timing.silence_floor;
    }
}

impl Machine {
    pub(crate) fn tick_spreading(&mut self) {
        let (now, env) = (self.env.now.at, &mut self.env);
        let Spreading {
            open_until: window_ends,
            active_until,
            next_pass_at: next_pass,
            own_task_count: last_count,
        } = env.spreading;
        if now < next_pass || now >= window_ends.min(active_until) {
            return;
        }
        env.spreading.next_pass_at = now + env.config.timing.gossip_interval + env.members.lag();
        if env.status.state != NodeState::Up {
            return;
        }
        let mut counts = TaskCounts::new();
        for owner in self.tasks.iter().filter_map(Task::next_owner) {
            *counts.entry(owner.clone()).or_default() += 1;
        }
        env.spreading.own_task_count = counts.get(&env.config.me).copied().unwrap_or(0);
        if env.spreading.own_task_count < last_count {
            env.spreading.active_until = now + env.config.timing.silence_floor;
        }
        let mut moving = self.tasks.locals().filter(|local| local.handover.is_some()).count();
        for name in self.tasks.local_names(may_spread) {
            if moving >= MAX_CONCURRENT_MOVES {
                break;
            }
            moving += usize::from(
                self.update(&name, |task, env| task.offer_to_emptier_node(env, &mut counts)),
            );
        }
    }
}

/// Whether the task may be offered. One that has moved once may move again, when a third node returns.
fn may_spread(local: &Local) -> bool {
    matches!(local.activity, Activity::Running)
        && matches!(local.arrival.cause, Cause::Boot | Cause::Moved)
        && local.handover.is_none()
        && local.draft.terms.mode != Mode::External
        && !local.draft.is_blamed()
        && !local.draft.is_declared
}

impl Task {
    pub(super) fn next_owner(&self) -> Option<&SessionId> {
        let target = self.active_local().and_then(|local| {
            local.postponed_target().or(local.handover.as_deref().map(|it| &it.to))
        });
        target.or_else(|| {
            self.claims.owner().filter(|it| it.phase.holds_name()).map(|it| &it.session)
        })
    }

    /// Returns false if no node has clearly fewer tasks, or the placement strategy keeps the task here.
    fn offer_to_emptier_node(&mut self, env: &mut Env, counts: &mut TaskCounts) -> bool {
        let Some(local) = &self.local else { return false };
        let (spec, version) = (local.spec.clone(), self.state_version(local));
        let load =
            |of: &SessionId| Load { running: *counts.get(of).unwrap_or(&0), ..Load::default() };
        let mine = env.as_candidate(load(&env.config.me));
        let mut others = self.candidates(env, &spec, version, &BTreeSet::new());
        others.iter_mut().for_each(|it| it.load = load(it.session));
        // Skip nodes of other revisions: during a deploy, the drains move the tasks.
        let is_alike = |it: &Candidate<'_>| it.record.revision == mine.record.revision;
        others.retain(|it| is_alike(it) && mine.is_clearly_fuller(it));
        if others.is_empty() {
            return false;
        }
        // The placement strategy may prefer to keep the task here.
        others.push(mine);
        let chosen = env.config.strategy.choose(&spec, &others);
        let Some(to) = chosen.filter(|to| **to != env.config.me).cloned() else { return false };
        *counts.entry(to.clone()).or_default() += 1;
        counts.entry(env.config.me.clone()).and_modify(|count| *count = count.saturating_sub(1));
        let tried = env.members.live().cloned().collect();
        self.offer_to(env, to, tried)
    }
}
