//! The read-only queries that the rest of the node makes of the machine.

use std::collections::BTreeMap;

use super::task::Task;
use super::{Env, Machine, MachineConfig, ParkedFor};
use crate::branch::{Header, Position};
use crate::claim::Phase;
use crate::claim::{Claim, Spec};
use crate::ids::{Kind, Name, RunId, SessionId};
use crate::interface::{Cause, Gone};
use crate::members::{Members, Peer};
use crate::mode::Mode;
use crate::record::{NodeRecord, NodeState};

/// A view of a task for which this node publishes a claim.
#[derive(Clone, Copy, Debug)]
pub struct OwnTask<'a> {
    claim: &'a Claim,
    kind: &'a Kind,
    task: &'a Task,
    env: &'a Env,
}

impl<'a> OwnTask<'a> {
    fn of(task: &'a Task, env: &'a Env) -> Option<Self> {
        let kind = &task.local.as_ref()?.spec.kind;
        Some(Self { claim: task.claims.get(&env.config.me)?, kind, task, env })
    }

    pub const fn claim(self) -> &'a Claim {
        self.claim
    }

    pub const fn kind(self) -> &'a Kind {
        self.kind
    }

    /// The requirement that keeps a task parked here from running. `None` if it needs nothing, or only a user's command.
    pub fn needs(self) -> Option<ParkedFor> {
        self.task.needs(self.env)
    }

    /// Whether another live node could run the task.
    pub fn is_runnable_elsewhere(self) -> bool {
        self.task.is_runnable_elsewhere(self.env)
    }

    /// Whether the claim is withheld from gossip (Rule 30).
    pub fn is_quiet(self) -> bool {
        self.task.is_quiet()
    }

    pub fn latest_header(self) -> Option<&'a Header> {
        self.task.local.as_deref()?.latest.as_deref()
    }

    pub fn ended_at(self) -> Option<crate::time::Time> {
        self.task.published_end_at()
    }

    /// The last steps of a flow, by the newest checkpoint that this node has.
    pub fn trail(self) -> Option<std::sync::Arc<crate::branch::Trail>> {
        self.latest_header()?.trail.clone()
    }

    /// The epoch of the run's last failure that was retried.
    pub fn retried_epoch(self) -> Option<crate::lease::Epoch> {
        self.task.claims.retried_epoch(self.claim.run)
    }

    /// Whether this build may run the task even if a build that declares it wrote its checkpoint.
    pub fn ends_declaration(self) -> bool {
        self.task.local.as_deref().is_some_and(|local| local.arrival.ends_declaration)
    }

    /// Whether the run is cancelled, so that its loop may only undo its work.
    pub fn is_cancelled(self) -> bool {
        self.task.is_cancelled(self.claim.run)
    }

    /// The error with which the run will end once its work is undone. `None` if a cancel caused the undo.
    pub fn final_failure(self) -> Option<crate::undo::FinalFailure> {
        self.task.final_failure(self.claim.run)
    }

    /// Whether no other live node claims the name.
    pub fn is_sole_claimant(self) -> bool {
        self.task.has_sole_claim(self.env)
    }

    pub fn cause(self) -> Option<Cause> {
        Some(self.task.local.as_deref()?.arrival.cause)
    }

    /// The previous owner's session, unless that session is merely silent and may still run the task.
    pub fn stopped_predecessor(self) -> Option<&'a SessionId> {
        let arrival = &self.task.local.as_deref()?.arrival;
        arrival.from.as_ref().filter(|from| {
            let gone = self.env.members.get(from).and_then(|peer| peer.gone);
            arrival.cause != Cause::Crash || gone.is_some_and(|(why, _)| why != Gone::Silent)
        })
    }

    /// Whether the task was taken over because its owner's port refused connections. A firewall can cause that too.
    pub fn owner_port_refused(self) -> bool {
        let gone = self.stopped_predecessor().and_then(|from| self.env.members.get(from)?.gone);
        self.cause() == Some(Cause::Crash) && matches!(gone, Some((Gone::Dead, _)))
    }

    /// The mode in a session's claim of this task.
    pub fn mode_of(self, session: &SessionId) -> Option<Mode> {
        Some(self.task.claims.get(session)?.terms.mode)
    }

    /// Whether the newest state is on this node's disk, and so survives the process.
    pub fn is_on_disk(self) -> bool {
        self.task.is_on_disk(self.env)
    }

    /// Whether some current or recent node cannot read the task's newest state, so that a rollback would lose work.
    pub fn is_rollback_lossy(self) -> bool {
        self.task.is_rollback_lossy(self.env)
    }
}

impl Machine {
    pub fn own_task(&self, name: &Name) -> Option<OwnTask<'_>> {
        OwnTask::of(self.tasks.get(name)?, &self.env)
    }

    pub fn own_tasks(&self) -> impl Iterator<Item = OwnTask<'_>> {
        let names = self.env.known.claims.names_of(&self.env.config.me);
        names.into_iter().filter_map(|name| self.own_task(&name))
    }

    pub fn has_own_claims(&self) -> bool {
        self.env.known.claims.has_claims_of(&self.env.config.me)
    }

    /// Whether a session is known to be gone, or has been forgotten.
    pub fn is_gone(&self, session: &SessionId) -> bool {
        self.env.members.is_gone(session) || self.env.is_forgotten(session)
    }

    /// Whether a session has left, was superseded or is forgotten, so that there is no point in dialling it.
    pub fn has_session_ended(&self, session: &SessionId) -> bool {
        self.env
            .members
            .get(session)
            .map_or_else(|| self.env.is_forgotten(session), Peer::has_ended)
    }

    /// Whether the peer was announced to users, and has neither left nor been superseded.
    pub fn is_listed(&self, session: &SessionId) -> bool {
        self.env.members.get(session).is_some_and(Peer::is_shown_to_users)
    }

    pub fn state(&self) -> NodeState {
        self.env.status.state
    }

    /// Whether this node has self-fenced, wholly or in its default mode. It then loses its locks and similar rights.
    pub fn is_fenced(&self) -> bool {
        self.env.status.state.is_fenced() || self.env.fencing.is_fenced(self.env.config.mode)
    }

    pub fn store_claims_of(&self, session: &SessionId) -> Vec<Claim> {
        let names = self.env.known.claims.names_of(session);
        let tasks = names.iter().filter_map(|name| self.tasks.get(name));
        let claims = tasks.filter_map(|task| task.claims.get(session));
        claims.filter(|claim| claim.terms.mode == Mode::External).cloned().collect()
    }

    pub fn claim_of(&self, session: &SessionId, name: &Name) -> Option<&Claim> {
        self.tasks.get(name)?.claims.get(session)
    }

    pub fn count_held_by(&self, session: &SessionId) -> usize {
        let names = self.env.known.claims.names_of(session);
        let has = |name: &&Name| {
            let claim = self.tasks.get(name).and_then(|task| task.claims.get(session));
            claim.is_some_and(|claim| claim.phase.holds_name())
        };
        names.iter().filter(has).count()
    }

    /// False while this node is a voter that is too new to vote. Stopping another voter then would stall tasks.
    pub fn may_vote(&self) -> bool {
        let is_voter = self.env.config.voters.contains(&self.env.config.me.node);
        !is_voter || self.env.now.at >= self.env.ballots.votes_from()
    }

    /// Whether this node's tasks could continue after this process ends, from its disk or on a peer that stays.
    pub fn tasks_survive_exit(&self) -> bool {
        self.env.config.durable || self.env.members.iter().any(|(_, peer)| peer.can_be_replica())
    }

    pub const fn config(&self) -> &MachineConfig {
        &self.env.config
    }

    /// Whether this node runs as many tasks as it may.
    pub fn is_full(&self) -> bool {
        self.env.free_slots() == 0
    }

    /// Whether this node takes a task that wakes in the store. No free slot is needed.
    pub fn accepts_waking_tasks(&self) -> bool {
        let env = &self.env;
        self.state() == NodeState::Up
            && env.drain.is_none()
            && env.health.blocked_by.is_none()
            && !env.config.import.is_before_switch()
            && self.name_count() < env.config.max_names
    }

    /// How many more tasks this node accepts: in total, and for each kind that it runs in `mode`.
    pub fn free_slots_in(&self, mode: Mode) -> (usize, Vec<(Kind, usize)>) {
        let (env, config) = (&self.env, &self.env.config);
        let takes = self.state() == NodeState::Up && env.drain.is_none() && !env.load_now().full;
        let all = if takes && !config.import.is_before_switch() { env.free_slots() } else { 0 };
        let kinds = config.record.kinds.keys().filter(|kind| config.mode_of(kind) == mode);
        // A poll for a kind also brings its sleepers, which need no slot.
        let kinds = kinds.filter(|kind| env.free_names_for(kind) > 0);
        let of_kind = |kind: &Kind| all.min(env.free_slots_of(kind)).min(env.free_names_for(kind));
        (all, kinds.map(|kind| (kind.clone(), of_kind(kind))).collect())
    }

    pub const fn members(&self) -> &Members {
        &self.env.members
    }

    /// The record of a session, even of a forgotten one.
    pub fn record_of(&self, session: &SessionId) -> Option<&NodeRecord> {
        self.env.record_of(session)
    }

    /// The revision of a session, even of a forgotten one.
    pub fn revision_of(&self, session: &SessionId) -> Option<&str> {
        self.env.record_of(session).map(|record| record.revision.as_str())
    }

    /// How many names count against [`MachineConfig::max_names`].
    pub fn name_count(&self) -> usize {
        self.env.known.name_count - self.env.exempt_name_count()
    }

    /// Whether a further actor leaves other tasks enough of [`MachineConfig::max_names`].
    pub fn has_capacity_for_actors(&self) -> bool {
        self.env.free_names_for_actors() > 0
    }

    pub fn kind_of(&self, name: &Name, run: RunId) -> Option<&Kind> {
        self.spec_of(name, run).map(|spec| &spec.kind).or_else(|| self.archived_kind(name, run))
    }

    /// Whether this node has seeds, and has met no peer yet.
    pub fn awaits_seeds(&self) -> bool {
        self.env.config.has_seeds && self.env.members.peers_to_ask().next().is_none()
    }

    /// The run of a name that has a cancel command. The run may not have ended yet.
    pub fn cancelled_run(&self, name: &Name) -> Option<RunId> {
        self.run_with_command(name, crate::claim::RunCommand::Cancel)
    }

    /// The run of a name whose last command is `want`, or a command that implies it.
    pub fn run_with_command(&self, name: &Name, want: crate::claim::RunCommand) -> Option<RunId> {
        let command = self.tasks.get(name)?.command.as_deref()?;
        command.command.fulfils(want).then_some(command.run)
    }

    /// Whether a task is parked only until a node can take it. A `resume` then does not accept a loss of state.
    pub fn waits_for_node(&self, name: &Name) -> bool {
        let owner = self.tasks.get(name).and_then(|task| task.claims.addressee());
        owner.is_some_and(|it| {
            it.phase == (Phase::Parked { until_resumed: false })
                && it.unreadable_by.is_none()
                && !it.is_blamed()
        })
    }

    /// The header of a checkpoint that this node stores, by its [key](Header::key).
    pub fn local_checkpoint(
        &self,
        name: &Name,
        run: RunId,
        key: (Position, &SessionId),
    ) -> Option<&Header> {
        self.tasks.get(name)?.checkpoints(run).find(|held| held.key() == key)
    }

    pub fn spec_of(&self, name: &Name, run: RunId) -> Option<&Spec> {
        self.tasks.get(name)?.spec_of(run)
    }

    /// The sessions that are not gone but have no link to this node, each with its recently confirmed relay.
    pub fn unlinked_peers(&self) -> BTreeMap<SessionId, Option<SessionId>> {
        let (now, timeout) = (self.env.now.at, self.env.config.timing.unreachable_after());
        let is_recent =
            |peer: &Peer| peer.relay.as_ref().is_some_and(|(_, at)| now.since(*at) <= timeout);
        let all = self.env.members.iter().filter(|(_, peer)| peer.gone.is_none() && !peer.linked);
        let relay = |(session, peer): (&SessionId, &Peer)| {
            (session.clone(), self.env.relay_to(session).filter(|_| is_recent(peer)).cloned())
        };
        all.map(relay).collect()
    }

    pub fn relay_to(&self, session: &SessionId) -> Option<&SessionId> {
        self.env.relay_to(session)
    }
}
