//! The metrics a node records through the `metrics` facade. Without a recorder they cost next to nothing.

use std::time::Duration;

use metrics::{
    Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
};

use super::drain::DrainReport;
use crate::registry::TaskState;
use crate::rules::archive::Archive;
use crate::rules::ids::Kind;
use crate::rules::interface::Cause;
use crate::rules::machine::ParkedFor;
use crate::rules::mode::Mode;
use crate::rules::overload::Overload;
use crate::rules::reason::StartReason;
use crate::store::Stats;

/// What is known of a task that came to run here after running elsewhere.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Arrival {
    /// It had moved lately.
    pub(crate) again: bool,
    /// How long nobody ran it.
    pub(crate) gap: Option<Duration>,
    /// The share of the run's work so far that has to be done again.
    pub(crate) redone: Option<f64>,
}

/// Describes every metric to the recorder. Doing it again changes nothing.
pub(crate) fn describe() {
    describe_gauge!("handover_tasks", Unit::Count, "Tasks this node holds, by kind and state");
    describe_gauge!(
        "handover_inactive_tasks",
        Unit::Count,
        "Tasks of the whole cluster that wait in the store or the queue, or have ended, by kind and state"
    );
    describe_counter!(
        "handover_runs_ended_total",
        Unit::Count,
        "Runs that finished or failed on this node, by kind and outcome"
    );
    describe_counter!(
        "handover_unread_signals_total",
        Unit::Count,
        "Signals that were unread when their run ended, and started no next run, by kind"
    );
    describe_counter!(
        "handover_failed_attempts_total",
        Unit::Count,
        "Attempts at a step that failed on this node, by kind"
    );
    describe_histogram!(
        "handover_queue_wait_seconds",
        Unit::Seconds,
        "Time for which a run was due before this node took it from the queue, by kind"
    );
    describe_gauge!("handover_peers", Unit::Count, "Peers that this node considers alive");
    describe_gauge!(
        "handover_fenced",
        Unit::Count,
        "1 while this node is self-fenced and runs no tasks of a mode, by mode"
    );
    describe_gauge!(
        "handover_cut_off",
        Unit::Count,
        "1 while no peer acknowledges this node's heartbeats, in any mode"
    );
    describe_gauge!(
        "handover_runtime_blocked",
        Unit::Count,
        "1 while the runtime that this node's tasks share is blocked"
    );
    describe_gauge!(
        "handover_overloaded",
        Unit::Count,
        "1 while this node handles its own events late most of the time"
    );
    describe_gauge!(
        "handover_lag_seconds",
        Unit::Seconds,
        "Longest time that an event of this node waited to be handled, in the last two seconds"
    );
    describe_gauge!(
        "handover_names",
        Unit::Count,
        "Task names this node knows, which count towards `max_names`"
    );
    describe_gauge!(
        "handover_ended_bytes",
        Unit::Bytes,
        "Memory in use for the records of ended tasks, which `max_ended_bytes` limits"
    );
    describe_counter!(
        "handover_ended_evicted_total",
        Unit::Count,
        "Ended tasks that this node forgot early, to stay within `max_ended_bytes`"
    );
    describe_gauge!(
        "handover_registrations",
        Unit::Count,
        "Names registered by all nodes together"
    );
    describe_counter!(
        "handover_registrations_left_out_total",
        Unit::Count,
        "Registered names that this node ignored because their holder exceeds `max_registrations`"
    );
    describe_counter!(
        "handover_registrations_lost_total",
        Unit::Count,
        "Registered names that this node lost in a conflict with another holder"
    );
    describe_counter!(
        "handover_mail_dropped_total",
        Unit::Count,
        "Messages to names that were not delivered, by reason"
    );
    describe_counter!(
        "handover_keys_evicted_total",
        Unit::Count,
        "Keys of calls that a task forgot before they were ten minutes old"
    );
    describe_counter!(
        "handover_dead_letters_total",
        Unit::Count,
        "Messages, starts and alarms that an actor gave up and kept for an operator, by kind"
    );
    describe_gauge!(
        "handover_gossip_one_way",
        Unit::Count,
        "Peers that appear reachable in one direction only: they do not acknowledge this node's heartbeats, or only other nodes receive theirs"
    );
    describe_counter!(
        "handover_moves_total",
        Unit::Count,
        "Tasks that moved to this node, by reason and revisions"
    );
    describe_counter!(
        "handover_task_double_moves_total",
        Unit::Count,
        "Moves of a task that had moved within the last ten minutes"
    );
    describe_counter!(
        "handover_start_reasons_total",
        Unit::Count,
        "Tasks that this node took over or resumed, by reason"
    );
    describe_histogram!(
        "handover_stood_still_seconds",
        Unit::Seconds,
        "Duration of periods in which this process did not run at all"
    );
    describe_histogram!(
        "handover_move_gap_seconds",
        Unit::Seconds,
        "Time in which no node ran a moving task, by reason: from the task's stop, or a crashed owner's last sign of life, until the task is known to run again"
    );
    describe_histogram!(
        "handover_overlap_seconds",
        Unit::Seconds,
        "Time for which two nodes ran the same task, from the later start until one copy stopped; reported by the node that stopped"
    );
    describe_histogram!(
        "handover_checkpoint_age_seconds",
        Unit::Seconds,
        "Age of a task's newest checkpoint, by kind; measured when the next checkpoint is committed, and when a node resumes from it"
    );
    describe_histogram!(
        "handover_work_redone_ratio",
        Unit::Count,
        "Fraction of a run's work that was repeated because of a move, by reason"
    );
    describe_histogram!("handover_step_seconds", Unit::Seconds, "How long steps took, by kind");
    describe_histogram!(
        "handover_drain_seconds",
        Unit::Seconds,
        "How long drains took, by outcome"
    );
    describe_counter!(
        "handover_abandoned_total",
        Unit::Count,
        "Tasks whose last commit no other node held when the drain ended"
    );
    describe_gauge!(
        "handover_parked",
        Unit::Count,
        "Tasks this node keeps parked, by what they need and why"
    );
    describe_gauge!(
        "handover_one_way",
        Unit::Count,
        "Tasks on this node whose newest state a current or recent node cannot read, by kind"
    );
    describe_counter!(
        "handover_unstored_total",
        Unit::Count,
        "Checkpoints, results and commands that could not be stored, by location"
    );
    describe_counter!(
        "handover_unstoppable_total",
        Unit::Count,
        "Tasks whose code had not returned when the grace period ended"
    );
    describe_counter!(
        "handover_steps_cut_total",
        Unit::Count,
        "Steps that a drain of this node interrupted, and that another node repeats"
    );
    describe_counter!(
        "handover_conflicts_total",
        Unit::Count,
        "Tasks that two nodes held at once, by which copy continued"
    );
    describe_counter!(
        "handover_frames_rejected_total",
        Unit::Count,
        "Frames from authenticated peers that were rejected, by reason"
    );
    describe_counter!(
        "handover_records_rejected_total",
        Unit::Count,
        "Gossiped records that were malformed, or that their publisher may not write"
    );
    describe_counter!(
        "handover_messages_dropped_total",
        Unit::Count,
        "Messages to peers that could not be queued on a link; essential messages are sent again"
    );
    describe_counter!(
        "handover_gossip_rejected_total",
        Unit::Count,
        "Datagrams that were rejected, by reason"
    );
    describe_counter!(
        "handover_link_rejected_total",
        Unit::Count,
        "Connections closed before a handshake, by reason"
    );
    describe_counter!(
        "handover_gossip_dropped_total",
        Unit::Count,
        "Gossip dropped because a queue was full, by type; it is sent again"
    );
    describe_counter!(
        "handover_gossip_send_errors_total",
        Unit::Count,
        "Datagrams that the operating system failed to send"
    );
    describe_counter!(
        "handover_link_rejected_total",
        Unit::Count,
        "Connections closed before a handshake, by reason"
    );
    describe_counter!(
        "handover_gossip_restarts_total",
        Unit::Count,
        "Restarts of a gossip component that ended unexpectedly, by component"
    );
    describe_counter!(
        "handover_gossip_foreign_writes_total",
        Unit::Count,
        "Times that a peer wrote gossip data that only this node may write; this node overwrote the data"
    );
}

/// Creates the series of rare events that need an alert. `increase` misses the first event of a
/// series that does not start at zero.
pub(crate) fn create_alert_series() {
    for place in ["here", "replica"] {
        counter!("handover_unstored_total", "where" => place).increment(0);
    }
    for part in ["engine", "runner", "pump"] {
        counter!("handover_gossip_restarts_total", "part" => part).increment(0);
    }
    counter!("handover_unstoppable_total").increment(0);
    let _ = histogram!("handover_stood_still_seconds");
}

pub(crate) fn moved_here(cause: Cause, from_rev: String, to_rev: String, arrival: Arrival) {
    let reason = cause.label();
    counter!("handover_moves_total", "reason" => reason, "from_rev" => from_rev, "to_rev" => to_rev)
        .increment(1);
    if arrival.again {
        counter!("handover_task_double_moves_total").increment(1);
    }
    if let Some(gap) = arrival.gap {
        move_gap(reason, gap);
    }
    if let Some(share) = arrival.redone {
        work_redone(reason, share);
    }
}

pub(crate) fn outcomes(kind: &Kind, stats: &Stats) {
    for (outcome, runs) in [("finished", stats.finished), ("failed", stats.failed)] {
        counter!("handover_runs_ended_total", "kind" => kind.to_string(), "outcome" => outcome)
            .increment(runs);
    }
    counter!("handover_failed_attempts_total", "kind" => kind.to_string())
        .increment(stats.failed_attempts);
}

pub(crate) fn waited(kind: &Kind, time: Duration) {
    histogram!("handover_queue_wait_seconds", "kind" => kind.to_string()).record(time);
}

pub(crate) fn start_reason(reason: StartReason) {
    counter!("handover_start_reasons_total", "reason" => reason.as_str()).increment(1);
}

pub(crate) fn stood_still(lasted: Duration) {
    histogram!("handover_stood_still_seconds").record(lasted);
}

pub(crate) fn move_gap(reason: &'static str, gap: Duration) {
    histogram!("handover_move_gap_seconds", "reason" => reason).record(gap);
}

pub(crate) fn work_redone(reason: &'static str, share: f64) {
    histogram!("handover_work_redone_ratio", "reason" => reason).record(share);
}

pub(crate) fn overlap(seen: Duration) {
    histogram!("handover_overlap_seconds").record(seen);
}

/// The age of the checkpoint from which a task resumes here.
pub(crate) fn checkpoint_age(kind: &Kind, age: Duration) {
    let kind = kind.to_string();
    histogram!("handover_checkpoint_age_seconds", "kind" => kind, "at" => "start").record(age);
}

pub(crate) fn drained(report: &DrainReport) {
    histogram!("handover_drain_seconds", "outcome" => report.outcome()).record(report.elapsed);
    counter!("handover_abandoned_total").increment(report.abandoned.len() as u64);
}

pub(crate) fn conflict(kept_here: bool) {
    let kept = if kept_here { "here" } else { "there" };
    counter!("handover_conflicts_total", "kept" => kept).increment(1);
}

pub(crate) fn tasks(kind: &str, state: &'static str, count: usize) {
    gauge!("handover_tasks", "kind" => kind.to_owned(), "state" => state).set(count as f64);
}

pub(crate) fn parked(needs: &ParkedFor, count: usize) {
    gauge!("handover_parked", "needs" => needs.to_string(), "reason" => needs.reason())
        .set(count as f64);
}

pub(crate) fn one_way(kind: &str, count: usize) {
    gauge!("handover_one_way", "kind" => kind.to_owned()).set(count as f64);
}

pub(crate) fn peers(count: usize) {
    gauge!("handover_peers").set(count as f64);
}

pub(crate) fn fenced(mode: Mode, fenced: bool) {
    gauge!("handover_fenced", "mode" => mode.to_string()).set(f64::from(u8::from(fenced)));
}

pub(crate) fn isolated(is_isolated: bool) {
    gauge!("handover_cut_off").set(f64::from(u8::from(is_isolated)));
}

pub(crate) fn blocked(blocked: bool) {
    gauge!("handover_runtime_blocked").set(f64::from(u8::from(blocked)));
}

pub(crate) fn names(count: usize) {
    gauge!("handover_names").set(count as f64);
}

pub(crate) fn archive(archive: &Archive) {
    gauge!("handover_ended_bytes").set(archive.bytes() as f64);
    counter!("handover_ended_evicted_total").absolute(archive.evicted_count());
}

pub(crate) fn inactive(kind: &Kind, state: TaskState, count: usize) {
    gauge!("handover_inactive_tasks", "kind" => kind.to_string(), "state" => state.as_str())
        .set(count as f64);
}

pub(crate) fn registrations(count: usize) {
    gauge!("handover_registrations").set(count as f64);
}

pub(crate) fn registrations_left_out(count: usize) {
    counter!("handover_registrations_left_out_total").increment(count as u64);
}

pub(crate) fn registrations_lost(count: usize) {
    counter!("handover_registrations_lost_total").increment(count as u64);
}

pub(crate) fn frame_rejected(reason: &'static str) {
    counter!("handover_frames_rejected_total", "reason" => reason).increment(1);
}

pub(crate) fn record_rejected() {
    counter!("handover_records_rejected_total").increment(1);
}

pub(crate) fn unstoppable() {
    counter!("handover_unstoppable_total").increment(1);
}

pub(crate) fn step_interrupted() {
    counter!("handover_steps_cut_total").increment(1);
}

pub(crate) fn unstored(elsewhere: bool) {
    let place = if elsewhere { "replica" } else { "here" };
    counter!("handover_unstored_total", "where" => place).increment(1);
}

pub(crate) fn message_dropped() {
    counter!("handover_messages_dropped_total").increment(1);
}

pub(crate) fn overload(overload: &Overload) {
    gauge!("handover_overloaded").set(u8::from(overload.overload_lag().is_some()));
    gauge!("handover_lag_seconds").set(overload.lag());
}
