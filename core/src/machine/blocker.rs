//! Explains to operators why a task is not running, as far as this node knows. All methods here are queries.

use std::collections::BTreeSet;

use super::activity::{Activity, StopReason};
use super::local::Local;
use super::task::Task;
use super::{Env, Machine, ParkedFor};
use crate::claim::{Phase, RunCommand, Spec};
use crate::ids::{Kind, Name, NodeId, RunId, SessionId};
use crate::interface::Gone;
use crate::message::Refusal;
use crate::mode::Mode;
use crate::nodes::Nodes;
use crate::placement::Candidate;
use crate::record::NodeState;
use crate::time::Time;

/// The reason why a task is not running normally.
#[derive(Clone, Debug, PartialEq)]
pub enum Blocker {
    /// The task is parked, because no node can run it.
    NoNode(MissingNode),
    /// The builds that run the task's kind cannot read its state or its arguments.
    Unreadable(String),
    /// The task was declared, and no live node declares it now (Rule 49).
    Undeclared,
    /// The task's newest state cannot be found. `resume` continues without that state.
    StateLost,
    /// These nodes stopped after this one, and have not returned (Rule 14).
    AwaitsLastNodes(Vec<NodeId>),
    /// The task waits for its isolated retry (Rule 28).
    AwaitsIsolatedRetry {
        /// When the task was parked.
        since: Time,
        /// The retry cannot begin before another node has joined.
        needs_node: bool,
    },
    /// These nodes have not answered yet whether the task may start, or which checkpoints they have.
    AwaitsAnswers(Vec<NodeId>),
    AwaitsCheckpoint,
    AwaitsVotes,
    /// The task was asked to stop, and its step has not ended.
    AwaitsStop(Stopping),
    /// The task's code did not stop within its grace period.
    Unstoppable,
    /// No live node holds the task.
    Vacant {
        /// Why the last owner is gone, if it is.
        gone: Option<Gone>,
        since: Time,
        obstacle: Option<TakeoverObstacle>,
    },
}

/// Describes the node that a task needs, and that the cluster lacks.
#[derive(Clone, Debug, PartialEq)]
pub struct MissingNode {
    /// Why no present node qualifies.
    pub refusal: Refusal,
    pub kind: Kind,
    /// The task's state version, if some node runs the kind but reads only other versions.
    pub version: Option<u32>,
    /// The task's placement filter.
    pub nodes: Option<Nodes>,
}

/// Why a task is stopping.
#[derive(Clone, Debug, PartialEq)]
pub enum Stopping {
    /// A handover or a release, with the target if one has accepted.
    Move(Option<NodeId>),
    Pause,
    /// A pause was revoked before the task had stopped, so the task will start again.
    Restart,
    Cancel,
    /// Another copy or run has won, or branches are to be reconciled.
    Conflict,
}

/// A condition that keeps this node from taking a task over.
#[derive(Clone, Debug, PartialEq)]
pub enum TakeoverObstacle {
    /// This node has self-fenced for the task's mode.
    Fenced(Mode),
    /// No peer acknowledges this node's datagrams, so this node may be the one that is cut off.
    Alone,
    /// Too many nodes fell silent at once, so takeovers after a crash or silence are paused (Rule 7).
    PausedUntil(Time),
    NoNode(MissingNode),
}

impl Machine {
    /// Why a task is not running. `None` if it runs, has ended, or only its owner knows the reason.
    pub fn blocker(&self, name: &Name) -> Option<Blocker> {
        let task = self.tasks.get(name)?;
        match task.active_local() {
            Some(local) => task.own_blocker(&self.env, local),
            None if task.may_be_stale(&self.env) => {
                Some(Blocker::AwaitsLastNodes(self.awaited_nodes()))
            }
            None => task.vacancy_blocker(&self.env),
        }
    }

    /// The nodes that could run a task if they were not cordoned.
    pub fn cordoned_candidates(&self, name: &Name, run: RunId) -> Vec<NodeId> {
        let Some(task) = self.tasks.get(name) else { return Vec::new() };
        let Some(spec) = task.spec_of(run) else { return Vec::new() };
        let (Env { config, members, .. }, version) = (&self.env, task.best_state_version(run));
        let peers = members.iter().filter(|(_, peer)| peer.is_present());
        let peers = peers.filter_map(|(of, peer)| Some((of, peer.record.as_ref()?, peer.state)));
        let all = peers.chain([(&config.me, &config.record, self.state())]);
        all.filter(|&(session, record, state)| {
            let node = Candidate { session, record, load: Default::default() };
            state == NodeState::Cordoned && node.can_run(spec, version)
        })
        .map(|(session, ..)| session.node.clone())
        .collect()
    }

    /// When the task began to run here, was paused, parked or quarantined here, or ended here.
    pub fn phase_since(&self, name: &Name) -> Option<Time> {
        let task = self.tasks.get(name)?;
        let local = task.local.as_deref()?;
        match *local.phase() {
            Phase::Running => Some(local.loop_state.started_at),
            ref phase if phase.is_suspended() => local.parking.as_ref()?.since,
            ref phase if phase.is_terminal() => Some(task.end.as_ref()?.ended_at),
            _ => None,
        }
    }
}

impl Task {
    fn own_blocker(&self, env: &Env, local: &Local) -> Option<Blocker> {
        let nodes = |of: &BTreeSet<SessionId>| of.iter().map(|of| of.node.clone()).collect();
        Some(match &local.activity {
            Activity::Settling(settling) => Blocker::AwaitsAnswers(nodes(&settling.awaited)),
            Activity::Finding(finding) => Blocker::AwaitsAnswers(nodes(&finding.awaited)),
            Activity::Fetching { .. } | Activity::Incoming { .. } => Blocker::AwaitsCheckpoint,
            Activity::Voting(_) if !env.has_votes(local) => Blocker::AwaitsVotes,
            Activity::Stopping(_) if local.loop_state.is_unstoppable => Blocker::Unstoppable,
            Activity::Stopping(why) => Blocker::AwaitsStop(match why {
                // The task also moves, but begins no step on its next node.
                StopReason::Transfer | StopReason::Release
                    if self.current_command() == RunCommand::Pause =>
                {
                    Stopping::Pause
                }
                StopReason::Transfer | StopReason::Release => {
                    let to = local
                        .accepted_target()
                        .or(local.postponed_target().filter(|_| env.drain.is_none()));
                    Stopping::Move(to.map(|to| to.node.clone()))
                }
                StopReason::Pause
                    if self.command.as_deref().is_some_and(|it| it.command == RunCommand::Run) =>
                {
                    Stopping::Restart
                }
                StopReason::Pause => Stopping::Pause,
                StopReason::Cancel => Stopping::Cancel,
                StopReason::Yield { .. } | StopReason::Lost | StopReason::Reconcile => {
                    Stopping::Conflict
                }
            }),
            _ if self.is_declared_nowhere(env) => Blocker::Undeclared,
            _ => match self.needs(env)? {
                ParkedFor::Node(_, version) => {
                    Blocker::NoNode(self.missing_node(env, &local.spec, version))
                }
                ParkedFor::Build(_) => Blocker::Unreadable(self.why_parked(env, local)),
                ParkedFor::IsolatedRetry => Blocker::AwaitsIsolatedRetry {
                    since: local.parking.as_ref().and_then(|it| it.since).unwrap_or(env.now.at),
                    needs_node: self.needs_node_for_retry(env),
                },
                ParkedFor::State if local.draft.state_lost => Blocker::StateLost,
                // The note in the published claim already gives this reason to every node.
                ParkedFor::State | ParkedFor::Quarantine => return None,
            },
        })
    }

    fn vacancy_blocker(&self, env: &Env) -> Option<Blocker> {
        let (top, since, _) = self.vacant_claim(env)?;
        let (now, mode) = (env.now.at, self.takeover_mode(env, &top));
        let version = self.best_state_version(top.run);
        let lacking =
            |spec: &&Spec| self.candidates(env, spec, version, &BTreeSet::new()).is_empty();
        let obstacle = match env.members.brake_until().filter(|until| now < *until) {
            _ if env.fencing.is_fenced(mode) => Some(TakeoverObstacle::Fenced(mode)),
            Some(until) => Some(TakeoverObstacle::PausedUntil(until)),
            None if !env.members.may_take_over(now, mode) => Some(TakeoverObstacle::Alone),
            None => (self.spec_of(top.run).filter(lacking))
                .map(|spec| TakeoverObstacle::NoNode(self.missing_node(env, spec, version))),
        };
        let gone = env.members.get(&top.session).and_then(|peer| peer.gone).map(|(why, _)| why);
        Some(Blocker::Vacant { gone, since, obstacle })
    }

    fn missing_node(&self, env: &Env, spec: &Spec, version: Option<u32>) -> MissingNode {
        let refusal = match env.why_no_candidate(spec, version) {
            // The nodes that are up may be those that do not declare the task.
            Refusal::Full if self.is_kept_undeclared(env) && !env.has_full_declarer(spec) => {
                Refusal::NotUp
            }
            refusal => refusal,
        };
        // Mention the state version only if it changes the reason for the refusal.
        let version = version.filter(|_| env.why_no_candidate(spec, None) != refusal);
        MissingNode {
            refusal,
            kind: spec.kind.clone(),
            version,
            nodes: spec.nodes.as_deref().cloned(),
        }
    }
}
