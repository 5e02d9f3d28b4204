//! Poison tasks: tasks that crash their process (Rule 28).
//!
//! A crash counts against each task that was in a step (`blame.rs`, `waits.rs`). A task with repeated crashes is a
//! suspect, and gets an *isolated retry*: a node tests one suspect at a time (`isolated_retries.rs`, `overlap.rs`), for
//! a limited time (`isolation_limit.rs`). If the process crashes then, the task is quarantined, and the other suspects
//! resume (`clear_suspects.rs`). `deaths.rs` has these states (`CrashStatus`) and a claim's crash record (`Deaths`).
//! `crate::suspects` decides whose turn is next, and how long it lasts.
//!
//! Start at `Task::isolate_if_needed`. The rule's state is private to this folder.
//!
//! # Entry points
//!
//! The rest of the machine calls only these methods. `tests/entry_points.rs` checks the list.
//!
//! - `mod.rs`: `Task::{isolate_if_needed, quarantine_by_store, on_row_granted, evaluate_quarantine, queue_if_suspect,
//!   dequeue_suspect, needs_node_for_retry}`, `Machine::{tick_quarantine, start_suspect_if_due}`
//! - `blame.rs`: `Task::{deaths_for_claim, deaths_after_claim, crash_report, deaths_on_disk, last_retried_epoch,
//!   load_deaths, has_witnessed_step, on_run_record_stored}`, `Env::{crashed_retry_task, deaths_to_store,
//!   min_survival_time, would_count_crash}`
//! - `isolated_retries.rs`: `Task::{observe_peer_step, is_suspect, why_quarantined}`
//! - `waits.rs`: `Task::{on_wait_changed, wake}`

mod blame;
mod clear_suspects;
pub mod deaths;
mod isolated_retries;
mod isolation_limit;
mod overlap;
mod waits;

pub(super) use self::blame::Blame;
use self::deaths::{CrashStatus, Death, SUSPECT_THRESHOLD, revision_hash};
pub(super) use self::isolated_retries::IsolatedRetries;
use super::local::Purpose;
use super::phases::StoppedPhase;
use super::task::Task;
use super::{Env, Machine};
use crate::ids::Name;
use crate::interface::Notice;
use crate::time::Time;

impl Task {
    /// Decides whether a task that is ready to start may run. Returns true if the task was
    /// quarantined instead, or was parked until its isolated retry.
    pub(super) fn isolate_if_needed(&mut self, env: &mut Env) -> bool {
        self.forgive_after_handover();
        let untried =
            self.local.as_deref().is_some_and(|local| self.crashed_on_untried_revision(local));
        self.edit_local(|local| local.loop_state.is_revision_untried = untried);
        let has_run =
            self.local.as_deref().is_some_and(|local| local.loop_state.start_epoch.is_some());
        match self.crash_status(env) {
            CrashStatus::Quarantined => {
                self.record_command_version();
                self.suspend_as(env, StoppedPhase::QUARANTINED, String::new());
                return true;
            }
            // A suspect that stopped only to be reconciled has already run here without crashing this process.
            CrashStatus::Suspect if !has_run && self.park_until_retry(env) => return true,
            _ => {}
        }
        self.check_total_deaths(env);
        false
    }

    /// Quarantines a task that the store has found to be a poison task. The task counts as having crashed this
    /// revision in an isolated retry, so `resume` or another revision tries it again.
    pub(super) fn quarantine_by_store(&mut self, env: &mut Env, why: String) {
        let (node, revision) =
            (env.config.me.node.clone(), revision_hash(&env.config.record.revision));
        self.edit_local(|local| {
            let epoch = local.draft.epoch;
            local.draft.deaths.add(Death {
                epoch,
                node,
                lifetime_ms: 0,
                revision,
                process: 0,
                in_isolated_retry: true,
            });
            local.draft.strikes = local.draft.strikes.max(SUSPECT_THRESHOLD);
        });
        self.record_command_version();
        self.set_stopped_phase(env, StoppedPhase::QUARANTINED, why.clone());
        env.isolated_retries.on_quarantined(&self.name, env.now.at);
        env.notify(Notice::Quarantined { name: self.name.clone(), why });
    }

    /// Resets the task's start time. A wait for the store does not show that the task is harmless, and another
    /// node may have put the task to sleep during that wait.
    pub(super) fn on_row_granted(&mut self, env: &Env) {
        self.edit_local(|local| local.loop_state.started_at = env.now.at);
    }

    pub(super) fn evaluate_quarantine(&mut self, env: &mut Env) {
        self.evaluate_isolated_retry(env);
        self.retry_on_new_revision(env);
    }

    /// Returns whether the parked task has to wait for its isolated retry.
    pub(super) fn queue_if_suspect(&mut self, env: &mut Env) -> bool {
        let waits = self.is_suspect(env) && !self.is_too_late_for_retry(env);
        if waits {
            env.queue_for_retry(&self.name);
        }
        waits
    }

    /// Removes the task from the retry queue. A suspect that starts normally needs no retry until its next crash.
    pub(super) fn dequeue_suspect(&mut self, env: &mut Env, purpose: Purpose) {
        env.isolated_retries.turns.dequeue(&self.name);
        if purpose == Purpose::Run && self.is_suspect(env) {
            self.edit_local(|local| local.draft.deaths.waive_retry(local.draft.epoch.next()));
            self.publish(env);
        }
    }

    /// Whether a suspect waits without a deadline, until another node joins.
    pub(super) fn needs_node_for_retry(&self, env: &Env) -> bool {
        env.is_last_survivor() && self.blame.retry_deadline.is_none()
    }
}

impl Machine {
    pub(super) fn tick_quarantine(&mut self) {
        self.start_next_suspect();
        self.warn_of_frequent_deaths();
    }

    /// Tries to start the next suspect if an isolated retry has just ended. Returns whether one had.
    pub(super) fn start_suspect_if_due(&mut self) -> bool {
        let is_due = std::mem::take(&mut self.env.isolated_retries.is_next_due);
        if is_due {
            self.start_next_suspect();
        }
        is_due
    }
}

impl Blame {
    /// Called when a commit arrives from the owner on another node.
    pub(super) const fn on_commit(&mut self, step_began: Time) {
        self.step_began_at = Some(step_began);
    }
}

impl IsolatedRetries {
    /// Called when the task in this node's isolated retry has committed.
    pub(super) const fn on_retry_passed(&mut self) {
        self.is_next_due = true;
    }

    pub(super) fn on_quarantined(&mut self, name: &Name, now: Time) {
        self.quarantined_at.entry(name.clone()).or_insert(now);
    }
}
