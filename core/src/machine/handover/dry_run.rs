//! A dry run of this node's drain. Changes nothing.

use std::collections::BTreeMap;

use crate::claim::{Phase, Spec};
use crate::ids::{Kind, Name, NodeId, SessionId};
use crate::interface::Gone;
use crate::machine::blocker::MissingNode;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::members::Peer;
use crate::message::Refusal;
use crate::mode::Mode;
use crate::placement::Candidate;
use crate::record::NodeState;

/// The predicted outcome of a drain that would begin now.
#[derive(Clone, Debug, Default)]
pub struct DrainForecast {
    /// Each task that this node owns, with the node that would get it.
    pub moves: Vec<(Name, Option<NodeId>)>,
    /// The first running task that no node would take, the reason, and the number of such tasks.
    pub stranded: Option<(Name, MissingNode, usize)>,
    /// The tasks whose state or output no remaining node is known to have.
    pub only_copies: Vec<Name>,
    /// Whether another node stays that can hold copies.
    pub has_remaining_peer: bool,
    /// Whether a store keeps all of this node's tasks.
    pub is_all_in_store: bool,
    /// Whether this node has a data directory.
    pub has_disk: bool,
    /// Other nodes that are draining, and still run tasks.
    pub draining: Vec<NodeId>,
    /// Other nodes that are joining.
    pub joining: Vec<NodeId>,
    /// The silent nodes, if this node and its reachable peers do not outnumber them.
    pub outnumbered_by: Vec<NodeId>,
    /// If this node is a voter: the other voters that stay, and how many are a majority.
    pub voters: Option<(Vec<NodeId>, usize)>,
}

/// How much detail a dry run computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForecastDetail {
    /// Enough for a verdict: any node with a free slot stands in for the one that the strategy would choose.
    Verdict,
    /// The strategy's target for each task, and all tasks whose only copy is here.
    Full,
}

/// The nodes that could take tasks, as they fill up.
struct DrainTargets<'a> {
    nodes: Vec<Candidate<'a>>,
    /// Task counts by node and limited kind. Peers do not publish their limits, so this node's are assumed.
    tasks_by_kind: BTreeMap<(&'a SessionId, &'a Kind), usize>,
    /// For each node, the number of its tasks that are waiting and so occupy no slot.
    slotless_counts: BTreeMap<&'a SessionId, u32>,
}

impl Machine {
    /// Predicts a drain. Takes time linear in this node's tasks, or with [`ForecastDetail::Full`] in all tasks.
    pub fn forecast_drain(&self, detail: ForecastDetail) -> DrainForecast {
        let env = &self.env;
        let nodes = |which: &dyn Fn(&Peer) -> bool| -> Vec<NodeId> {
            let chosen = env.members.iter().filter(|(_, peer)| which(peer));
            chosen.map(|(session, _)| session.node.clone()).collect()
        };
        let present = nodes(&Peer::is_present);
        let mut silent =
            nodes(&|peer| peer.is_announced && matches!(peer.gone, Some((Gone::Silent, _))));
        silent.retain(|node| !present.contains(node) && *node != env.config.me.node);
        let staying = nodes(&Peer::can_be_replica);
        let mut voters: Vec<NodeId> = env.voters().into_iter().map(|voter| voter.node).collect();
        voters.retain(|voter| staying.contains(voter));
        let drains = |peer: &Peer| peer.is_live() && peer.state == NodeState::Draining;
        let mut forecast = DrainForecast {
            has_remaining_peer: !staying.is_empty(),
            is_all_in_store: !env.config.import.is_importing()
                && env.config.modes().iter().all(|mode| *mode == Mode::External),
            has_disk: env.config.durable,
            draining: nodes(&|peer| drains(peer) && peer.load.running > 0),
            joining: nodes(&Peer::is_joining),
            outnumbered_by: if silent.len() > present.len() { silent } else { Vec::new() },
            voters: (env.config.voters.contains(&env.config.me.node))
                .then(|| (voters, env.config.voters.quorum())),
            ..DrainForecast::default()
        };
        let mut targets = self.drain_targets();
        for own in self.own_tasks().filter(|own| own.claim().phase.holds_name()) {
            let Some(task) = self.tasks.get(&own.claim().name) else { continue };
            let Some(local) = task.local.as_deref() else { continue };
            let (spec, version) = (&local.spec, task.state_version(local));
            let to = match local.phase().is_suspended() {
                // A task that does not run needs no slot, so any node can keep it.
                true => staying.first().cloned(),
                false => targets.assign(env, task, (spec, version), detail),
            };
            if to.is_none() && !local.phase().is_suspended() {
                let lack =
                    || (task.name.clone(), targets.why_no_target(env, task, spec, version), 0);
                forecast.stranded.get_or_insert_with(lack).2 += 1;
            }
            forecast.moves.push((task.name.clone(), to));
        }
        if detail == ForecastDetail::Full || staying.is_empty() {
            let alone = self.tasks.iter().filter(|task| task.is_only_here(env, &staying));
            let mut names = self.failures_only_in_memory();
            names.extend(alone.map(|task| task.name.clone()));
            forecast.only_copies = names.into_iter().collect();
        }
        forecast
    }

    fn drain_targets(&self) -> DrainTargets<'_> {
        let env = &self.env;
        let up = env.members.iter().filter(|(_, peer)| peer.is_up() && peer.passed_readiness());
        let nodes = up.filter_map(|(session, peer)| {
            Some(Candidate { session, record: peer.record.as_ref()?, load: peer.load })
        });
        let nodes: Vec<Candidate<'_>> = nodes.collect();
        let (mut of_kind, mut waiting) = (BTreeMap::new(), BTreeMap::new());
        let mine = env.load_now().running;
        let may_fill =
            |node: &Candidate<'_>| node.running().saturating_add(mine) > node.max_running();
        let is_limited = !env.config.kind_limits.is_empty() || nodes.iter().any(may_fill);
        for task in self.tasks.iter().take_while(|_| is_limited) {
            let runs =
                task.claims.addressee().filter(|c| c.phase.holds_name() && !c.phase.is_suspended());
            let Some((claim, spec)) = runs.and_then(|c| Some((c, task.spec_of(c.run)?))) else {
                continue;
            };
            if task.needs_slot(spec) {
                *of_kind.entry((&claim.session, &spec.kind)).or_default() += 1;
            } else if spec.needs_slot() {
                *waiting.entry(&claim.session).or_default() += 1;
            }
        }
        DrainTargets { nodes, tasks_by_kind: of_kind, slotless_counts: waiting }
    }
}

impl<'a> DrainTargets<'a> {
    fn assign(
        &mut self,
        env: &Env,
        task: &Task,
        (spec, version): (&'a Spec, Option<u32>),
        detail: ForecastDetail,
    ) -> Option<NodeId> {
        let (limit, needs_slot) = (env.config.kind_limits.get(&spec.kind), task.needs_slot(spec));
        let has_slot = |node: &Candidate<'a>| {
            let of_kind =
                || self.tasks_by_kind.get(&(node.session, &spec.kind)).copied().unwrap_or(0);
            let waiting = self.slotless_counts.get(node.session).copied().unwrap_or(0);
            node.running().saturating_sub(waiting) < node.max_running()
                && limit.is_none_or(|limit| of_kind() < *limit)
        };
        let mut able = self.nodes.iter().filter(|node| {
            !env.members.get(node.session).is_some_and(|peer| task.is_peer_full(peer, spec))
                && (!needs_slot || has_slot(node))
                && task.can_run_on(node, spec, version)
        });
        let to = match detail {
            ForecastDetail::Verdict => able.next()?.session,
            ForecastDetail::Full => {
                env.config.strategy.choose(spec, &able.copied().collect::<Vec<_>>())?
            }
        };
        self.nodes.iter_mut().find(|node| node.session == to)?.load.running +=
            u32::from(spec.needs_slot());
        if !needs_slot {
            *self.slotless_counts.entry(to).or_default() += u32::from(spec.needs_slot());
        } else if limit.is_some() {
            *self.tasks_by_kind.entry((to, &spec.kind)).or_default() += 1;
        }
        Some(to.node.clone())
    }

    fn why_no_target(
        &self,
        env: &Env,
        task: &Task,
        spec: &Spec,
        version: Option<u32>,
    ) -> MissingNode {
        let present = env.members.iter().filter(|(_, peer)| peer.is_present());
        let present: Vec<Candidate<'_>> = present
            .filter_map(|(session, peer)| {
                Some(Candidate { session, record: peer.record.as_ref()?, load: peer.load })
            })
            .collect();
        let can_run = |node: &Candidate<'_>| task.can_run_on(node, spec, version);
        let suits = present.iter().any(|node| node.is_eligible(spec));
        let refusal = match () {
            () if self.nodes.iter().any(can_run) => Refusal::Full,
            () if present.iter().any(can_run) => Refusal::NotUp,
            () if !suits
                && present.iter().any(|node| node.record.kinds.contains_key(&spec.kind)) =>
            {
                Refusal::Excluded
            }
            () => Refusal::Incompatible,
        };
        let (kind, nodes) = (spec.kind.clone(), spec.nodes.as_deref().cloned());
        MissingNode { refusal, kind, version: version.filter(|_| suits), nodes }
    }
}

impl Task {
    /// Whether this node has the task's state or output, and no node in `staying` is known to have it.
    fn is_only_here(&self, env: &Env, staying: &[NodeId]) -> bool {
        let owner = self.claims.addressee().filter(|owner| owner.phase != Phase::Cancelled);
        let Some(owner) = owner else { return false };
        let has =
            self.best_position(owner.run).is_some() || self.run_with_output(env) == Some(owner.run);
        let mut holders = owner.replicas.iter().chain([&owner.session.node]);
        has && !holders.any(|node| staying.contains(node))
    }
}
