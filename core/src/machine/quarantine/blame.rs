//! Counts the crashes against a task (Rule 28), from this node's observations, a witness's report or the disk.

use std::time::Duration;

use super::isolated_retries::may_be_running;
use crate::branch::{Branches, Header};
use crate::claim::{Claim, FailedAttempts, InterruptedStep, Phase, Spec};
use crate::deaths::{
    Death, Deaths, MIN_KILL_DELAY, SUSPECT_THRESHOLD, process_hash, revision_hash,
};
use crate::ids::{Name, RunId, SessionId};
use crate::interface::{Cause, Gone};
use crate::lease::Epoch;
use crate::machine::Env;
use crate::machine::activity::Activity;
use crate::machine::begin::recover::transfer_timeout;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::members::Peer;
use crate::message::CrashReport;
use crate::mode::Mode;
use crate::planted::{Bug, planted};
use crate::stored::{RunningProcess, StoredDeaths, StoredRun};
use crate::time::Time;

/// The part of a task's record that is used to count crashes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Blame {
    /// When the owner on another node started the task or last committed, as far as this node knows.
    pub(super) step_began_at: Option<Time>,
    /// The time by which the isolated retry of a suspect that is parked here must have ended.
    pub(super) retry_deadline: Option<Time>,
    /// The run's crashes, as read from the data directory at startup.
    stored_deaths: Option<Box<(RunId, Deaths)>>,
    /// The step that a drain of this node's previous process interrupted.
    pub(crate) interrupted_step: Option<Box<(RunId, InterruptedStep)>>,
    /// The run's failed attempts in this node's previous process.
    pub(crate) failed_attempts: Option<Box<(RunId, FailedAttempts)>>,
    /// The failure that a retry revoked in this node's previous process.
    retried_epoch: Option<Box<(RunId, Epoch)>>,
}

impl Task {
    /// Returns the crash count and the crash record for a run's next claim. They come from its highest claim, or from
    /// the disk if there is no claim.
    pub(crate) fn deaths_for_claim(&self, env: &Env, spec: &Spec, cause: Cause) -> (u8, Deaths) {
        if let Some(top) = self.claims.highest_of(spec.run) {
            return self.deaths_after_claim(env, top, cause);
        }
        let mut deaths = self.deaths_on_disk(spec.run);
        // A quiet run may never have been in gossip. Then only the store shows that its process died.
        let dead = spec.context.as_ref().and_then(|it| it.abandoned_by.as_deref());
        if let Some(dead) = dead.filter(|_| cause == Cause::Start && deaths.is_empty()) {
            deaths.add(Death {
                epoch: Epoch(self.next_epoch(env).0.saturating_sub(1)),
                node: dead.node.clone(),
                lifetime_ms: 0,
                revision: env.revision_hash_of(dead),
                process: process_hash(dead.nonce),
                in_isolated_retry: false,
            });
        }
        (deaths.strikes(), deaths)
    }

    /// Returns the crash count and the crash record for the claim that follows `top`, the run's highest claim.
    pub(crate) fn deaths_after_claim(&self, env: &Env, top: &Claim, cause: Cause) -> (u8, Deaths) {
        // This node's `Incoming` claim never ran the task, so use the claim of the handover's source.
        let source = match &top.phase {
            Phase::Incoming { from } if top.session == env.config.me => self.claims.get(from),
            _ => None,
        };
        let top = source.unwrap_or(top);
        let mut deaths = Deaths::default();
        // Merge the records of all claims, because each may list crashes that the others lack.
        let same = self.claims.iter().filter(|claim| claim.run == top.run);
        same.for_each(|claim| deaths.merge(&claim.deaths));
        if top.strikes == 0 && deaths.count() > 0 {
            deaths.forgive_before(top.epoch, Some(env.revision_hash_of(&top.session)));
        }
        let mut deaths = deaths.with_isolated_retry(false);
        // A draining node also claims a dead owner's task, but with the cause `Drain`.
        let has_died = cause == Cause::Crash || cause == Cause::Drain && env.has_died(&top.session);
        let mut strikes = top.strikes;
        if has_died && env.is_blamed_for_death(top) {
            deaths.add(self.death_record(env, top, deaths.longest_lifetime_ms()));
            strikes = strikes.saturating_add(1);
        }
        // A handover and a takeover can put the task on two nodes. If both die, no single claim lists both crashes.
        let others = self.claims.iter().filter(|claim| claim.run == top.run);
        for claim in others.filter(|claim| claim.session != top.session) {
            let is_new = !deaths.lists_process(process_hash(claim.session.nonce));
            if is_new && env.has_died(&claim.session) && env.is_blamed_for_death(claim) {
                // For a session known only from gossip, the claim may show an isolated retry that had already ended.
                let was_met = env.members.get(&claim.session).is_some_and(Peer::was_met);
                let death = self.death_record(env, claim, deaths.longest_lifetime_ms());
                deaths
                    .add(Death { in_isolated_retry: death.in_isolated_retry && was_met, ..death });
            }
        }
        (strikes.max(deaths.count()), deaths)
    }

    /// Reports the crashes that this node witnessed to a claimant that knows them only from gossip, which lacks how
    /// long a step ran and the last moments of a process. Without the report, a task that only one node can run would
    /// always seem to have crashed at once, and would pass every isolated retry.
    pub(crate) fn crash_report(&self, env: &Env, asker: &Claim) -> Option<CrashReport> {
        let top = self.claims.highest_of(asker.run)?;
        let gone = env.members.get(&top.session)?.gone;
        let has_left = matches!(gone, Some((Gone::Left, _)));
        let is_witness = env.is_void(top) && !has_left && self.has_witnessed_step(env);
        let (strikes, deaths) =
            is_witness.then(|| self.deaths_after_claim(env, top, Cause::Crash))?;
        Some(CrashReport { strikes, deaths })
    }

    /// Whether the task has completed no step under the revision of its last crash: a deploy may have broken it.
    pub(super) fn crashed_on_untried_revision(&self, local: &Local) -> bool {
        let died = local.draft.deaths.last_revision().filter(|_| local.draft.strikes > 0);
        let held = self.branches.get(&local.draft.run).into_iter().flat_map(Branches::iter);
        let mut writers = held
            .chain(local.latest.as_deref())
            .map(|header| revision_hash(&header.revision))
            .peekable();
        writers.peek().is_some() && died.is_some_and(|died| writers.all(|writer| writer != died))
    }

    /// Returns the crashes that the disk lists for a run, unless a node has started the run since.
    pub(crate) fn deaths_on_disk(&self, run: RunId) -> Deaths {
        let begun = |claim: &Claim| claim.run == run && claim.phase.is_active_owner();
        let stored = self.blame.stored_deaths.as_deref().filter(|(of, _)| *of == run);
        let stored = stored.filter(|_| !self.claims.iter().any(begun));
        stored.map(|(_, deaths)| deaths.clone()).unwrap_or_default()
    }

    /// The epoch of the run's last retried failure, according to all known claims and the disk.
    pub(crate) fn last_retried_epoch(&self, run: RunId) -> Option<Epoch> {
        let stored = self.blame.retried_epoch.as_deref().filter(|(of, _)| *of == run);
        self.claims.retried_epoch(run).max(stored.map(|(_, epoch)| *epoch))
    }

    /// Loads a run's crash record from the disk, and adds the crash of this node's previous process if it ran the task.
    pub(crate) fn load_deaths(&mut self, env: &Env, run: &StoredRun, isolated_task: Option<&Name>) {
        if let Some(interrupted) = run.deaths.interrupted_step.filter(|_| run.end.is_none()) {
            self.blame.interrupted_step = Some(Box::new((run.spec.run, interrupted)));
        }
        if let Some(failed) = run.deaths.failed_attempts.as_deref().filter(|_| run.end.is_none()) {
            self.blame.failed_attempts = Some(Box::new((run.spec.run, failed.clone())));
        }
        let is_unsaved = run.end.is_none() && run.checkpoints.is_empty();
        if let Some(epoch) = run.deaths.retried_epoch.filter(|_| is_unsaved) {
            self.claims.raise_epoch(epoch);
            self.blame.retried_epoch = Some(Box::new((run.spec.run, epoch)));
        }
        let mut deaths = run.deaths.earlier.clone().with_isolated_retry(false);
        if let Some(running) = env.previous_process_of(run) {
            deaths.add(Death {
                epoch: running.epoch,
                node: env.config.me.node.clone(),
                lifetime_ms: running.ran_for_ms(env.config.last_alive_ms, env.now.wall_ms),
                revision: running.revision_hash,
                process: process_hash(running.nonce),
                in_isolated_retry: isolated_task == Some(&self.name),
            });
        }
        if !deaths.is_empty() {
            self.blame.stored_deaths = Some(Box::new((run.spec.run, deaths)));
        }
    }

    /// Describes the death of the claim's process. `longest` is the task's longest lifetime in earlier crashes, in ms.
    fn death_record(&self, env: &Env, Claim { session, epoch, .. }: &Claim, longest: u64) -> Death {
        let now = env.now.at;
        let lived =
            env.died_at(session).unwrap_or(now).since(self.blame.step_began_at.unwrap_or(now));
        let lived = u64::try_from(lived.as_millis()).unwrap_or(u64::MAX);
        let isolated_task = env.isolated_retries.on_peers.get(session);
        Death {
            epoch: *epoch,
            node: session.node.clone(),
            // A node that joined during the step cannot measure the lifetime, and assumes the longest earlier one.
            lifetime_ms: if self.has_witnessed_step(env) { lived } else { lived.max(longest) },
            revision: env.revision_hash_of(session),
            process: process_hash(session.nonce),
            in_isolated_retry: isolated_task
                .is_some_and(|(_, tried)| *tried == self.name || planted(Bug::AllBlamed)),
        }
    }

    /// Whether this node was already up when the owner started the task or last committed.
    pub(crate) fn has_witnessed_step(&self, env: &Env) -> bool {
        self.blame.step_began_at.zip(env.boot.up_since()).is_some_and(|(began, up)| began > up)
    }

    /// Lets a task start or wake once the write of its run record has succeeded or failed.
    pub(crate) fn on_run_record_stored(&mut self, env: &mut Env) {
        let waits = |local: &&mut Local| matches!(local.activity, Activity::Voting(_));
        if let Some(local) = self.local.as_deref_mut().filter(waits) {
            local.loop_state.is_start_recorded = true;
            env.scheduler.dirty.insert(self.name.clone());
        }
        self.wake_if_no_replicas(env);
    }

    /// Resets the crash count of a task that was handed over with a state written after its last crash. Otherwise a
    /// task that serves messages in one long step, and so never commits, would add up unrelated crashes for ever.
    pub(super) fn forgive_after_handover(&mut self) {
        let Some(local) = self.local.as_deref_mut() else { return };
        let Some(state) = local.latest.as_deref() else { return };
        let is_handed_over =
            matches!(local.arrival.cause, Cause::Drain | Cause::Moved | Cause::Rollback)
                && local.arrival.from.as_ref() == Some(&state.writer);
        if is_handed_over && local.draft.deaths.are_all_before(state.position.epoch) {
            local.draft.clear_strikes(Some(revision_hash(&state.revision)));
        }
    }
}

impl Env {
    /// Returns the record of this node's previous process, if that process died while it ran this run.
    fn previous_process_of<'a>(&self, run: &'a StoredRun) -> Option<&'a RunningProcess> {
        let before = self.config.record.predecessor;
        let running = run.deaths.running.as_ref().filter(|ran| Some(ran.nonce) == before)?;
        let later = |header: &Header| header.position.epoch > running.epoch;
        (run.end.is_none() && !run.checkpoints.iter().any(later)).then_some(running)
    }

    pub(crate) fn crashed_retry_task(&self, runs: &[StoredRun]) -> Option<Name> {
        let tried = |run: &&StoredRun| {
            run.deaths.earlier.is_in_isolated_retry() && self.previous_process_of(run).is_some()
        };
        runs.iter().find(tried).map(|run| run.spec.name.clone())
    }

    pub(crate) fn deaths_to_store(&self, local: &Local) -> StoredDeaths {
        let is_stopped =
            self.drain.as_ref().is_some_and(|drain| drain.elapsed(self.now.at) >= MIN_KILL_DELAY);
        let runs = local.runs() || matches!(local.activity, Activity::Voting(_));
        let running = (runs && !is_stopped && !local.draft.is_waiting).then(|| {
            let age = if local.runs() {
                self.now.at.since(local.loop_state.woke_at).as_millis()
            } else {
                0
            };
            let since = self.now.wall_ms.saturating_sub(u64::try_from(age).unwrap_or(u64::MAX));
            RunningProcess {
                nonce: self.config.me.nonce,
                epoch: local.draft.epoch,
                revision_hash: revision_hash(&self.config.record.revision),
                since_secs: since / 1000,
                subsec_ms: Some((since % 1000) as u16),
            }
        });
        let failed = local.draft.failed_attempts.clone().filter(|failed| failed.delay.is_some());
        let is_unsaved = !local.draft.checkpointed && local.draft.terms.mode != Mode::External;
        StoredDeaths {
            earlier: local.draft.deaths.clone(),
            running,
            interrupted_step: local.draft.interrupted_step,
            failed_attempts: failed,
            retried_epoch: local.draft.retried_epoch.filter(|_| is_unsaved),
        }
    }

    /// How long the task must have run before a commit of `len` bytes shows that it no longer crashes its process.
    pub(crate) fn min_survival_time(&self, local: &Local, len: u64) -> Duration {
        local
            .draft
            .deaths
            .min_survival_time(transfer_timeout(len), revision_hash(&self.config.record.revision))
    }

    /// Whether an immediate crash would be counted against the task. A node with a disk starts it only once this holds.
    pub(crate) fn would_count_crash(&self, local: &Local) -> bool {
        let known_elsewhere = local.draft.strikes == 0 && self.staying_peer_count() > 0;
        !self.config.durable || local.loop_state.is_start_recorded || known_elsewhere
    }

    fn is_blamed_for_death(&self, claim: &Claim) -> bool {
        let Claim { session, name, .. } = claim;
        let retries_other_task =
            self.isolated_retries.on_peers.get(session).is_some_and(|(_, tried)| tried != name);
        let blocking = self.members.get(session).map(|peer| &peer.blocking);
        let others_block = blocking.is_some_and(|by| !by.is_empty() && !by.contains(name));
        // A suspect that awaits its turn was not running. Any other task was, and may be a second poison task.
        let waits = retries_other_task
            && claim.strikes >= SUSPECT_THRESHOLD
            && claim.phase != Phase::Running;
        let is_innocent = (waits || others_block) && !planted(Bug::AllBlamed);
        may_be_running(&claim.phase)
            && *session != self.config.me
            && !(claim.is_waiting || is_innocent || self.was_killed_in_drain(session))
            && !planted(Bug::DeathsUncounted)
    }

    /// Whether the process was killed because its drain took too long, which is not the fault of its tasks.
    fn was_killed_in_drain(&self, session: &SessionId) -> bool {
        let died = self.died_at(session).unwrap_or(self.now.at);
        let drain_began = self.members.get(session).and_then(|peer| peer.draining_since);
        drain_began.is_some_and(|drain_began| died.since(drain_began) >= MIN_KILL_DELAY)
    }

    /// The last time at which a session that is gone was known to be alive.
    pub(super) fn died_at(&self, session: &SessionId) -> Option<Time> {
        let peer = self.members.get(session)?;
        match peer.gone? {
            (Gone::Silent, _) => Some(peer.last_seen),
            (_, at) => Some(at),
        }
    }

    fn revision_hash_of(&self, session: &SessionId) -> u64 {
        self.record_of(session).map_or(0, |record| revision_hash(&record.revision))
    }
}
