//! Explains to operators why a task is not running, as far as this node knows. All methods here are queries.

use std::collections::BTreeSet;

use super::doing::{Doing, Why};
use super::local::Local;
use super::task::Task;
use super::{Env, Machine, Needs};
use crate::claim::{Phase, Spec, Want};
use crate::ids::{Kind, Name, NodeId, RunId, SessionId};
use crate::io::Gone;
use crate::message::Refusal;
use crate::mode::Mode;
use crate::nodes::Nodes;
use crate::placement::Candidate;
use crate::record::NodeState;
use crate::time::Time;

/// The reason why a task is not running normally.
#[derive(Clone, Debug, PartialEq)]
pub enum Holdup {
    /// The task is parked, because no node can run it.
    NoNode(Lack),
    /// The builds that run the task's kind cannot read its state or its arguments.
    Unread(String),
    /// The task's newest state cannot be found. `resume` continues without that state.
    StateLost,
    /// These nodes stopped after this one, and have not returned (Rule 14).
    LastNodes(Vec<NodeId>),
    /// The task waits for its isolated retry (Rule 28).
    Trial {
        /// When the task was parked.
        since: Time,
        /// The retry cannot begin before another node has joined.
        needs_node: bool,
    },
    /// These nodes have not answered yet whether the task may start, or which checkpoints they have.
    Answers(Vec<NodeId>),
    /// The task's checkpoint is being transferred.
    Checkpoint,
    /// The claim lacks a majority of the votes.
    Votes,
    /// The task was asked to stop, and its step has not ended.
    Stops(Stopping),
    /// The task's code did not stop within its grace period.
    Unstoppable,
    /// No live node holds the task.
    Vacant {
        /// Why the last owner is gone, if it is.
        gone: Option<Gone>,
        /// When the task became vacant.
        since: Time,
        /// Why this node does not take the task over.
        bar: Option<Bar>,
    },
}

/// Describes the node that a task needs, and that the cluster lacks.
#[derive(Clone, Debug, PartialEq)]
pub struct Lack {
    /// Why no present node qualifies.
    pub refusal: Refusal,
    /// The task's kind.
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
    /// A pause.
    Pause,
    /// A pause was revoked before the task had stopped, so the task will start again.
    Restart,
    /// A cancellation.
    Cancel,
    /// Another copy or run has won, or branches are to be reconciled.
    Conflict,
}

/// A condition that keeps this node from taking a task over.
#[derive(Clone, Debug, PartialEq)]
pub enum Bar {
    /// This node has self-fenced for the task's mode.
    Fenced(Mode),
    /// No peer echoes this node, so this node may be the isolated one.
    Alone,
    /// Takeovers are paused until this time, because too many nodes fell silent at once (Rule 7).
    Brake(Time),
    /// No node can run the task.
    NoNode(Lack),
}

impl Machine {
    /// Why a task is not running. `None` if it runs, has ended, or only its owner knows the reason.
    pub fn holdup(&self, name: &Name) -> Option<Holdup> {
        let task = self.tasks.get(name)?;
        match task.mine() {
            Some(local) => task.own_holdup(&self.env, local),
            None if task.may_be_stale(&self.env) => Some(Holdup::LastNodes(self.awaited_nodes())),
            None => task.vacancy(&self.env),
        }
    }

    /// The nodes that could run a task if they were not cordoned.
    pub fn cordoned_for(&self, name: &Name, run: RunId) -> Vec<NodeId> {
        let Some(task) = self.tasks.get(name) else { return Vec::new() };
        let Some(spec) = task.spec_of(run) else { return Vec::new() };
        let (Env { config, members, .. }, version) = (&self.env, task.held_version(run));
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

    /// When this node started to run a task or to keep it, or when the task ended here.
    pub fn since(&self, name: &Name) -> Option<Time> {
        let task = self.tasks.get(name)?;
        let local = task.local.as_deref()?;
        match *local.phase() {
            Phase::Running => Some(local.steps.since),
            ref phase if phase.is_kept() => local.parking.as_ref()?.since,
            ref phase if phase.is_terminal() => Some(task.end.as_ref()?.at),
            _ => None,
        }
    }
}

impl Task {
    fn own_holdup(&self, env: &Env, local: &Local) -> Option<Holdup> {
        let nodes = |of: &BTreeSet<SessionId>| of.iter().map(|of| of.node.clone()).collect();
        Some(match &local.doing {
            Doing::Settling(settling) => Holdup::Answers(nodes(&settling.waiting)),
            Doing::Finding(finding) => Holdup::Answers(nodes(&finding.waiting)),
            Doing::Fetching { .. } | Doing::Incoming { .. } => Holdup::Checkpoint,
            Doing::Voting(_) if !env.has_votes(local) => Holdup::Votes,
            Doing::Stopping(_) if local.steps.unstoppable => Holdup::Unstoppable,
            Doing::Stopping(why) => Holdup::Stops(match why {
                Why::Transfer | Why::Release => {
                    Stopping::Move(local.target().map(|to| to.node.clone()))
                }
                Why::Pause if self.desired.as_deref().is_some_and(|it| it.want == Want::Run) => {
                    Stopping::Restart
                }
                Why::Pause => Stopping::Pause,
                Why::Cancel => Stopping::Cancel,
                Why::Yield { .. } | Why::Lost | Why::Reconcile => Stopping::Conflict,
            }),
            _ => match self.needs(env)? {
                Needs::Node(_, version) => Holdup::NoNode(self.lack(env, &local.spec, version)),
                Needs::Build(_) => Holdup::Unread(self.why_kept(env, local)),
                Needs::Trial => Holdup::Trial {
                    since: local.parking.as_ref().and_then(|it| it.since).unwrap_or(env.now.at),
                    needs_node: self.needs_node_for_retry(env),
                },
                Needs::State if local.draft.lost => Holdup::StateLost,
                // The claim's note explains these cases on every node.
                Needs::State | Needs::Quarantine => return None,
            },
        })
    }

    fn vacancy(&self, env: &Env) -> Option<Holdup> {
        let (top, since, _) = self.vacant(env)?;
        let (now, mode) = (env.now.at, self.mode_for(env, &top));
        let version = self.held_version(top.run);
        let lacking =
            |spec: &&Spec| self.candidates(env, spec, version, &BTreeSet::new()).is_empty();
        let bar = match env.members.brake().filter(|until| now < *until) {
            _ if env.fencing.is_fenced(mode) => Some(Bar::Fenced(mode)),
            Some(until) => Some(Bar::Brake(until)),
            None if !env.members.may_take_over(now, mode) => Some(Bar::Alone),
            None => (self.spec_of(top.run).filter(lacking))
                .map(|spec| Bar::NoNode(self.lack(env, spec, version))),
        };
        let gone = env.members.get(&top.session).and_then(|peer| peer.gone).map(|(why, _)| why);
        Some(Holdup::Vacant { gone, since, bar })
    }

    /// Why no node can run the task.
    fn lack(&self, env: &Env, spec: &Spec, version: Option<u32>) -> Lack {
        let refusal = env.why_nobody(spec, version);
        // Mention the state version only if it changes the reason for the refusal.
        let version = version.filter(|_| env.why_nobody(spec, None) != refusal);
        Lack { refusal, kind: spec.kind.clone(), version, nodes: spec.nodes.as_deref().cloned() }
    }
}
