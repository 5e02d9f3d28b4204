//! Isolated retries (Rule 28): which suspect runs next, and when a quarantined task is retried.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::branch::Position;
use crate::claim::{Claim, Phase};
use crate::deaths::{CrashStatus, SUSPECT_THRESHOLD};
use crate::ids::{Name, NodeId, SessionId};
use crate::interface::{Gone, Notice};
use crate::machine::activity::Activity;
use crate::machine::local::{Local, Purpose};
use crate::machine::phases::StoppedPhase;
use crate::machine::task::Task;
use crate::machine::tasks::Tasks;
use crate::machine::{Env, Machine};
use crate::members::Peer;
use crate::record::NodeState;
use crate::suspects::{Isolation, SuspectTurns};
use crate::time::Time;

/// When a run's total of deaths reaches this number, or doubles from it, a warning names the worst-hit tasks.
const DEATHS_BEFORE_WARNING: u16 = 5;
/// The warning about frequent deaths is left out if it would name more tasks than this.
const MAX_TASKS_IN_WARNING: usize = 3;

#[derive(Clone, Debug, Default)]
pub(crate) struct IsolatedRetries {
    /// The task that each peer is retrying in isolation, or was retrying when it died, with the number of its claim.
    pub(super) on_peers: BTreeMap<SessionId, (u64, Name)>,
    pub(super) is_next_due: bool,
    /// The suspects that are parked here until their isolated retry, and the one in its retry as of the last tick.
    pub(super) turns: SuspectTurns<Name>,
    /// When the suspect that started last is expected to crash this process. `None` if no other may overlap with it.
    pub(super) expected_crash_at: Option<Time>,
    /// Suspects that started during another task's isolated retry, each with the time at which its own retry begins.
    pub(super) early_starters: VecDeque<(Name, Time)>,
    /// Quarantined tasks on any node, and when this node learned of each. Some may have resumed since.
    pub(super) quarantined_at: BTreeMap<Name, Time>,
    /// This is the last node, and the log has said that suspects wait for another one.
    has_warned_of_wait: bool,
    /// The highest death count that is due for a warning, among the tasks that started here since the last tick.
    deaths_to_report: Option<u16>,
}

impl IsolatedRetries {
    fn observe_claim(&mut self, claim: &Claim, now: Time) {
        let Claim { name, session, number, .. } = claim;
        if claim.phase == Phase::Quarantined {
            self.on_quarantined(name, now);
        }
        let known = self.on_peers.get(session);
        if claim.deaths.is_in_isolated_retry() && claim.phase.holds_name() {
            if known.is_none_or(|(last, _)| last <= number) {
                self.on_peers.insert(session.clone(), (*number, name.clone()));
            }
        } else if known.is_some_and(|(last, tried)| (last, tried) == (number, name)) {
            self.on_peers.remove(session);
        }
    }

    pub(super) fn begin(&mut self, name: &Name, expected: Option<Time>) {
        self.turns.finish_all();
        self.turns.start(name.clone(), Isolation::Alone);
        self.expected_crash_at = expected;
    }

    pub(super) fn current_task(&self) -> Option<&Name> {
        self.turns.running().next()
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.on_peers.len() + self.turns.waiting_count() + self.early_starters.len()
    }

    /// Forgets a claim that has left gossip. Its task may have gone to sleep in the store during its isolated retry.
    pub(crate) fn forget_claim(&mut self, claim: &Claim) {
        if self.on_peers.get(&claim.session).is_some_and(|(_, tried)| *tried == claim.name) {
            self.on_peers.remove(&claim.session);
        }
    }

    pub(crate) fn forget_session(&mut self, session: &SessionId) {
        self.on_peers.remove(session);
    }
}

/// Whether a task's code may be running in this phase. Gossip can lag behind the start.
pub(super) const fn may_be_running(phase: &Phase) -> bool {
    matches!(phase, Phase::Claimed | Phase::Incoming { .. } | Phase::Recovering | Phase::Running)
}

/// The longest time that a suspect of this node has run before a crash.
pub(super) fn longest_lifetime_ms(tasks: &Tasks, name: &Name) -> Option<u64> {
    tasks.local(name).map(|local| local.draft.deaths.longest_lifetime_ms())
}

/// Formats the crash count for operators. After an earlier quarantine, only the crashes since then are counted.
fn describe_crash_count(Claim { strikes, deaths, .. }: &Claim<()>) -> String {
    let (count, more) =
        if deaths.has_uncounted() { (deaths.count(), " more") } else { (*strikes, "") };
    format!("{count}{more} {}", if count == 1 { "process" } else { "processes" })
}

impl Task {
    /// Notes when a step began on another node. Call it before that node's claim is merged.
    pub(crate) fn observe_peer_step(&mut self, env: &mut Env, claim: &Claim) {
        let old = self.claims.get(&claim.session);
        if old.is_some_and(|old| (old.number, old.version) >= (claim.number, claim.version)) {
            return;
        }
        // A new phase restarts the clock, because the task may have waited long before its step began.
        let is_new = |old: &Claim| {
            (old.number, &old.phase, old.is_waiting)
                != (claim.number, &claim.phase, claim.is_waiting)
        };
        if may_be_running(&claim.phase) && old.is_none_or(is_new) {
            (self.blame.step_began_at, self.blame.retry_deadline) = (Some(env.now.at), None);
        }
        env.isolated_retries.observe_claim(claim, env.now.at);
    }

    /// Whether a parked task waits for its isolated retry, rather than for another node.
    pub(crate) fn is_suspect(&self, env: &Env) -> bool {
        self.local.as_deref().is_some_and(Local::is_parked)
            && self.crash_status(env) == CrashStatus::Suspect
    }

    /// How this node treats the task. In a collapsing cluster, one crash can be enough to make it a suspect.
    pub(super) fn crash_status(&self, env: &Env) -> CrashStatus {
        let Some(local) = &self.local else { return CrashStatus::Normal };
        match local.draft.crash_status(&env.config.record.revision) {
            CrashStatus::Normal if local.draft.deaths.is_retry_waived() => CrashStatus::Normal,
            CrashStatus::Normal if local.draft.strikes > 0 && env.is_cluster_collapsing() => {
                CrashStatus::Suspect
            }
            CrashStatus::Normal
                if local.loop_state.is_revision_untried && env.is_alone_without_disk() =>
            {
                CrashStatus::Suspect
            }
            status => status,
        }
    }

    /// Parks a suspect that is ready to run, unless it is its turn or too late for a retry. Returns whether it waits.
    pub(super) fn park_until_retry(&mut self, env: &mut Env) -> bool {
        let Some(local) = &self.local else { return true };
        // Nodes may begin isolated retries at the same moment. If all did, the node with the highest session backs off.
        let before =
            env.peers_in_isolated_retry().filter(|session| **session < env.config.me).count();
        if local.draft.deaths.is_in_isolated_retry()
            && (before < env.staying_peer_count() || env.may_retry_alone())
        {
            let until = env.now.at + local.draft.deaths.retry_duration();
            env.set_alarm(&self.name, until);
            return false;
        }
        self.edit_local(|local| local.set_isolated_retry(false));
        if self.is_too_late_for_retry(env) {
            self.edit_local(|local| local.draft.deaths.waive_retry(local.draft.epoch));
            return false;
        }
        let Some(local) = &self.local else { return true };
        let deaths = &local.draft.deaths;
        let why = match deaths.is_quarantine_lifted() {
            true => "it was quarantined".to_owned(),
            false => {
                format!(
                    "{} died while it was in a step ({})",
                    describe_crash_count(&local.draft),
                    deaths.describe()
                )
            }
        };
        let note = format!(
            "{why}: it waits to be retried in isolation; suspects are retried one at a time, and \
             only while a second node is up"
        );
        self.record_command_version();
        self.set_stopped_phase(env, StoppedPhase::parked(false), note);
        env.queue_for_retry(&self.name);
        true
    }

    /// Checks a starting task's total of deaths: a task may advance a few steps in each process and still crash it.
    pub(super) fn check_total_deaths(&mut self, env: &mut Env) {
        // This start may make the current isolated retry unnecessary, so evaluate that task again.
        env.scheduler.dirty.extend(env.isolated_retries.current_task().cloned());
        let all = self.local.as_deref().map_or(0, |local| local.draft.deaths.total());
        // Warn only when the total doubles. This limits warnings without any record of those by earlier processes.
        if all.is_multiple_of(DEATHS_BEFORE_WARNING)
            && (all / DEATHS_BEFORE_WARNING).is_power_of_two()
        {
            env.isolated_retries.deaths_to_report =
                env.isolated_retries.deaths_to_report.max(Some(all));
        }
    }

    /// Gives a quarantined task another isolated retry, as soon as a node runs a revision on which it has not crashed.
    pub(super) fn retry_on_new_revision(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let kept = local.is_kept_unoffered();
        if !kept || *local.phase() != Phase::Quarantined {
            return;
        }
        let version = self.state_version(local);
        if self.crash_status(env) != CrashStatus::Quarantined
            && self.may_take(env, &local.spec, version)
        {
            let note = "it is tried again: this revision differs from the revisions whose processes \
                 died with it";
            self.set_stopped_phase(env, StoppedPhase::parked(false), note.to_owned());
            return env.queue_for_retry(&self.name);
        }
        let tried = BTreeSet::from([env.config.me.clone()]);
        let tries = |label: &str| {
            local.draft.crash_status(label) != CrashStatus::Quarantined
                && !env.is_older_revision(label)
        };
        let mut candidates = self.candidates(env, &local.spec, version, &tried).into_iter();
        let to = candidates.find(|to| tries(&to.record.revision)).map(|to| to.session.clone());
        if let Some(to) = to {
            self.offer_to(env, to, tried);
        }
    }

    pub(super) fn evaluate_isolated_retry(&mut self, env: &mut Env) {
        env.schedule_retry_turn(&self.name);
        let Some(local) = &self.local else { return };
        if !local.draft.deaths.is_in_isolated_retry()
            || !matches!(local.activity, Activity::Running)
        {
            return;
        }
        let until = local.loop_state.woke_at + local.draft.deaths.retry_duration();
        let until = self.blame.retry_deadline.map_or(until, |deadline| until.min(deadline));
        // End the retry early if the task was a suspect only because few peers were left, and no longer is one.
        let is_pointless = local.draft.strikes > 0
            && !local.draft.deaths.is_retry_waived()
            && self.crash_status(env) == CrashStatus::Normal;
        if env.now.at < until && !is_pointless {
            return env.set_alarm(&self.name, until);
        }
        self.end_isolated_retry(env);
    }

    /// Ends a running task's isolated retry. Its deaths count until it commits, but a move causes no second retry.
    pub(super) fn end_isolated_retry(&mut self, env: &mut Env) {
        self.edit_local(|local| {
            local.set_isolated_retry(false);
            local.draft.deaths.waive_retry(local.draft.epoch);
        });
        self.publish(env);
        // The disk must record the end of this retry before the start of the next one.
        self.store_run_record(env);
        env.isolated_retries.is_next_due = true;
    }

    /// Claims a parked suspect in order to run it. Returns false if it cannot run here.
    pub(super) fn start_suspect(&mut self, env: &mut Env, purpose: Purpose) -> bool {
        let Some(local) = &self.local else { return false };
        let kept = local.is_kept_unoffered();
        let (spec, version) = (local.spec.clone(), self.state_version(local));
        let tries = kept && self.is_suspect(env) && self.may_take(env, &spec, version);
        if tries {
            self.unpark_for(env, spec, purpose);
        }
        tries
    }

    pub(crate) fn why_quarantined(&self, local: &Local) -> String {
        let step = self.newest_checkpoint(local).map_or(0, |newest| newest.position.seq) + 1;
        format!(
            "{} died while it was in step {step} ({}): that step (the first after its \
             checkpoint) or a following step may crash the process, or may take longer than the \
             processes stay up. The task keeps its state and waits for `resume` or another \
             revision: fix the step, or make it shorter",
            describe_crash_count(&local.draft),
            local.draft.deaths.describe(),
        )
    }
}

impl Machine {
    /// Warns of the tasks with clearly more deaths than the rest, which may include innocent ones that moved with the
    /// faulty task. None is quarantined: they make progress, and a long step is also hit by every external kill.
    pub(super) fn warn_of_frequent_deaths(&mut self) {
        let Some(most) = self.env.isolated_retries.deaths_to_report.take() else { return };
        let is_near = |claim: &Claim| claim.deaths.total() > most / 4 * 3;
        let near = self.tasks.iter().filter(|task| task.claims.iter().any(is_near));
        let near: Vec<&str> =
            near.take(MAX_TASKS_IN_WARNING + 1).map(|task| task.name.as_str()).collect();
        if near.len() > MAX_TASKS_IN_WARNING {
            return;
        }
        let names = near.join(", ");
        self.env.notify(Notice::Warning(format!(
            "{most} processes have died during a step of {names}, more than with other tasks: \
             such a task may be crashing them, for example through a leak; `pause` it and see \
             whether the crashes stop"
        )));
    }

    pub(super) fn start_next_suspect(&mut self) {
        self.review_suspects();
        self.pass_isolated_retry_on();
        if !self.has_isolated_retry() {
            self.env.isolated_retries.turns.finish_all();
        }
        if self.env.isolated_retries.turns.waiting_count() == 0
            || self.env.status.state != NodeState::Up
        {
            return;
        }
        if self.env.isolated_retries.current_task().is_some()
            || !self.env.isolated_retries.early_starters.is_empty()
        {
            return self.overlap_retries();
        }
        let may_begin = self.env.may_begin_isolated_retry();
        let is_blocked = self.env.is_last_survivor();
        if is_blocked
            != std::mem::replace(&mut self.env.isolated_retries.has_warned_of_wait, is_blocked)
            && is_blocked
        {
            let names = self.env.isolated_retries.turns.waiting().take(3).map(Name::as_str);
            let names = names.collect::<Vec<_>>().join(", ");
            let more = match self.env.isolated_retries.turns.waiting_count().saturating_sub(3) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            self.env.notify(Notice::Warning(format!(
                "{names}{more}: not started, because processes died during a step of each, and a \
                 retry could crash this process, which is the last one; start another node, or \
                 `resume` a task to run it anyway"
            )));
        }
        if !may_begin || !self.tasks.locals().all(|task| self.env.is_state_safe(task)) {
            return;
        }
        let now = self.env.now.at;
        while let Some((name, _)) = self
            .env
            .isolated_retries
            .turns
            .pop_due(now, |name| longest_lifetime_ms(&self.tasks, name))
        {
            if self.update(&name, |task, env| task.start_suspect(env, Purpose::IsolatedRetry)) {
                let lifetime =
                    self.tasks.local(&name).map(|task| task.draft.deaths.expected_lifetime());
                let expected = lifetime.map(|lifetime| now + lifetime);
                return self.env.isolated_retries.begin(&name, expected);
            }
        }
    }

    pub(super) fn end_current_retry(&mut self) {
        if let Some(name) =
            self.env.isolated_retries.current_task().cloned().filter(|_| self.has_isolated_retry())
        {
            self.update(&name, Task::end_isolated_retry);
        }
    }

    fn has_isolated_retry(&self) -> bool {
        let mine = self.env.isolated_retries.current_task().and_then(|name| self.tasks.local(name));
        mine.is_some_and(|local| {
            local.draft.deaths.is_in_isolated_retry() && local.phase().holds_name()
        })
    }
}

impl Env {
    /// Whether more nodes have just died than one poison task explains, and at most one peer is left. A task with a
    /// single crash could then crash the last node. A node with a data directory takes that risk.
    fn is_cluster_collapsing(&self) -> bool {
        // Count only nodes that this node has met: on joining, it learns of all earlier crashes as if they were new.
        let was_met = |node: &NodeId| {
            self.members.iter().any(|(session, peer)| session.node == *node && peer.was_met())
        };
        let just_now = |(node, at): &(&NodeId, &Time)| {
            self.now.at.since(**at) < self.config.timing.silence_floor && was_met(node)
        };
        !self.config.durable
            && self.staying_peer_count() <= 1
            && self.crashed_nodes().iter().filter(just_now).count() > usize::from(SUSPECT_THRESHOLD)
    }

    fn is_alone_without_disk(&self) -> bool {
        !self.config.durable && self.staying_peer_count() == 0
    }

    /// The nodes that died and have not come back, with the time of each death.
    fn crashed_nodes(&self) -> BTreeMap<NodeId, Time> {
        let crashed = |(session, peer): (&SessionId, &Peer)| match peer.gone? {
            (Gone::Left | Gone::Superseded, _) => None,
            (_, at) => (session.node != self.config.me.node).then(|| (session.node.clone(), at)),
        };
        let mut missing: BTreeMap<_, _> = self.members.iter().filter_map(crashed).collect();
        let staying = self.members.iter().filter(|(_, peer)| peer.can_be_replica());
        staying.for_each(|(session, _)| {
            missing.remove(&session.node);
        });
        missing
    }

    /// Queues a suspect for its isolated retry. The alarm checks whether it is still a suspect.
    pub(super) fn queue_for_retry(&mut self, name: &Name) {
        self.isolated_retries.turns.enqueue(name.clone(), Isolation::Alone, self.now.at);
        self.set_alarm_in(name, self.config.timing.silence_floor);
    }

    fn peers_in_isolated_retry(&self) -> impl Iterator<Item = &SessionId> {
        self.isolated_retries.on_peers.keys().filter(|session| self.is_staying(session))
    }

    pub(super) fn staying_peer_count(&self) -> usize {
        self.members.iter().filter(|(_, peer)| peer.can_be_replica()).count()
    }

    /// Whether an isolated retry may begin here. At least one peer must remain without one.
    pub(super) fn may_begin_isolated_retry(&self) -> bool {
        self.peers_in_isolated_retry().count() < self.staying_peer_count() || self.may_retry_alone()
    }

    /// Whether a suspect may be retried without any peer. Lost nodes first get one failure timeout to return.
    fn may_retry_alone(&self) -> bool {
        let is_given_up = |at: &Time| self.now.at.since(*at) >= self.config.timing.silence_floor;
        self.staying_peer_count() == 0
            && !self.is_last_survivor()
            && self.lost_nodes().values().all(is_given_up)
    }

    /// The nodes that crashed or that the disk lists, and that have not come back, with the time since each is missing.
    pub(super) fn lost_nodes(&self) -> BTreeMap<NodeId, Time> {
        self.crashed_nodes().into_iter().chain(self.boot.missing_nodes()).collect()
    }

    /// Whether a task's state lets an isolated retry begin: a peer has a copy, there is nothing to copy, or no peer has
    /// accepted the copy for a failure timeout.
    fn is_state_safe(&self, local: &Local) -> bool {
        let is_here = matches!(local.activity, Activity::Running | Activity::Kept(_));
        !is_here
            || local.latest.is_none()
            || self.staying_peer_count() == 0
            || local
                .replicas
                .copies
                .holders(Position::default())
                .any(|holder| self.is_staying(holder))
            || self.now.at.since(local.replicas.copies.sent_at) >= self.config.timing.silence_floor
    }
}
