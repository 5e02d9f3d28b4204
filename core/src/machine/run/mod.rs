//! A task that this node owns: it is `Activity::Running`, or `Activity::Kept` while paused, parked or quarantined.
//!
//! - Commits: start at `Task::on_committed` in `replicate`. `deliver` sends, `backpressure` paces, `keep` stores them.
//!   `unacknowledged` handles commits that reach no peer, and `confirmable` those without a majority.
//! - Commands: start at `Task::on_local_command` in `command`. `confirm` answers the caller, `store_commands` takes
//!   commands from the store, `children` passes a cancel on to child tasks, and `undo` runs the undos.
//! - `parked` holds a task that is not to run, and `needs` says why. `unreadable` and `versions` handle mixed builds,
//!   and `declared` the tasks that only some builds declare.
//! - `backoff` records failed attempts, `failing` moves a task that keeps failing, and `asleep` retires a long sleeper.
//!
//! # Entry points
//!
//! The rest of the machine calls only these methods. `tests/entry_points.rs` checks the list.
//!
//! - `asleep.rs`: `Task::{has_sole_claim, has_stale_sleep_tombstone, on_slept}`
//! - `backoff.rs`: `Task::{on_backoff, last_backoff, inherit_backoff}`
//! - `backpressure.rs`: `Machine::{send_waiting_checkpoints, tick_backpressure}`
//! - `children.rs`: `Task::{update_families, follow_parent_cancel}`, `Env::{add_child, remove_child, children_of,
//!   has_children, has_living_parent}`
//! - `command.rs`: `Task::{on_local_command, is_cancelled, write_command, write_command_from, on_peer_command,
//!   send_command_to_next_owner, command_of, merge_command, republish_command, publish_command, store_run_record,
//!   evaluate_command, record_command_version}`
//! - `confirm.rs`: `Task::{on_command_report, on_command_stored}`, `Machine::tick_unconfirmed_commands`
//! - `confirmable.rs`: `Task::{on_end_requested, on_end_request_answered, evaluate_confirmations}`,
//!   `Local::has_been_in_minority`
//! - `declared.rs`: `Task::{needs_declaration, needs_declaring_node, is_kept_undeclared, is_declared_nowhere,
//!   has_declared_end}`, `Env::{declares, has_full_declarer}`
//! - `deliver.rs`: `Task::{deliver_checkpoint, deliver_loaded, resend_checkpoints}`
//! - `failing.rs`: `Task::move_failing_task`
//! - `keep.rs`: `Task::{on_checkpoint, keep_checkpoint, is_stored, on_stored, replace_damaged_checkpoint,
//!   drop_obsolete_copies}`
//! - `needs.rs`: `Task::{why_no_node, is_runnable_elsewhere, needs, state_version}`
//! - `parked.rs`: `Task::{cancel_or_suspend, suspend_if_needed, suspend_as, set_stopped_phase, park, unpark_for,
//!   unpark_if_state_found, evaluate_parked}`, `Env::report_older_version`, `Machine::schedule_kept_and_running`
//! - `replicate.rs`: `Task::{on_committed, replicate_now, replica_targets, on_checkpoint_reply, is_on_disk,
//!   newest_checkpoint, send_obsolete, evaluate_replicas, recheck_withheld}`
//! - `store_commands.rs`: `Task::on_store_command`
//! - `unacknowledged.rs`: `Task::{evaluate_ack_wait, note_unacknowledged_release}`, `Env::mark_state_sent`,
//!   `Machine::runs_from_sent_state`
//! - `undo.rs`: `Task::{final_failure, cancel_before_start, end_or_undo, command_version, is_failed_with_undos,
//!   evaluate_cancelled_failure, start_undoing_failure, delays_next_run}`
//! - `unreadable.rs`: `Task::{can_run_on, has_failed_to_read, is_resumed_since, record_unreadable, retry_unreadable,
//!   why_parked}`
//! - `versions.rs`: `Task::{note_pins, is_rollback_lossy, send_extra_checkpoints}`, `Env::evaluate_readers`,
//!   `Machine::tick_versions`

mod asleep;
mod backoff;
pub(crate) mod backpressure;
pub(crate) mod children;
mod command;
pub(crate) mod confirm;
pub(crate) mod confirmable;
mod declared;
pub(crate) mod deliver;
mod failing;
pub(crate) mod keep;
pub(crate) mod needs;
mod parked;
pub(crate) mod replicate;
mod store_commands;
pub(crate) mod unacknowledged;
mod undo;
mod unreadable;
pub(crate) mod versions;
