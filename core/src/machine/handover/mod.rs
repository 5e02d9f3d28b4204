//! Handovers: the owner moves a task to another node (Rule 18).
//!
//! Start at `Task::offer_to` in `transfer.rs`, the source's side, where the task's `Activity` goes from `Running`
//! through `Stopping` and `SendingCheckpoint` to `Transferring`. On the target (`incoming.rs`) it is `Incoming`. A task
//! that no node takes is `Releasing` until a replica has its state (`release.rs`).
//!
//! `drain.rs`, `balance.rs`, `spreading.rs` (after a full restart) and `newer_build.rs` decide to move tasks. The other
//! files refine the drain: its offer rate (`pacing.rs`), its copies (`replace_copies.rs`, `postponed.rs`), the last
//! nodes to stop (`successor.rs`, `joint_drain.rs`, `failures.rs`), its tasks' final steps (`last_steps.rs`,
//! `interrupted.rs`, `protected.rs`), and its forecast (`dry_run.rs`).
//!
//! # Entry points
//!
//! The rest of the machine calls only these methods. `tests/entry_points.rs` checks the list.
//!
//! - `balance.rs`: `Task::{on_move_request, on_forwarded_move, expected_refusal}`, `Env::on_rebalance`,
//!   `Machine::tick_balance`
//! - `drain.rs`: `Task::begin_drain`, `Env::{finishes_here, has_time_to_drain, answer_timeout, record_drain_ack,
//!   may_hold_copies, replica_filter, may_be_dead, has_live_target, resend_goodbye, on_goodbye_acked}`,
//!   `Machine::{on_cordon, on_drain, on_drain_now, tick_drain, finish_drain_if_done, on_leave}`
//! - `even_spread.rs`: `Machine::tick_even_spread`
//! - `incoming.rs`: `Task::{on_offer, on_withdraw, on_transferred, evaluate_incoming}`
//! - `interrupted.rs`: `Task::{record_interrupted_step, last_interrupted_step, evaluate_interrupted_step}`
//! - `joint_drain.rs`: `Task::draining_replicas`
//! - `last_steps.rs`: `Env::drain_internal_tasks`
//! - `pacing.rs`: `Task::track_offer_in_flight`, `Env::{is_short_of_time, resume_deferred_offer, tick_pacing}`
//! - `postponed.rs`: `Task::postpone_copies`, `Env::resume_postponed_copies`
//! - `protected.rs`: `Task::{on_protected, overrule_protection, track_protection}`, `Local::{finishes_step,
//!   postponed_target}`
//! - `release.rs`: `Task::{replicate_and_release, release_if_replicated, evaluate_releasing}`, `Env::{mark_state_saved,
//!   commit_holder_count}`
//! - `replace_copies.rs`: `Task::on_replacement_reply`, `Env::possible_replica_count`,
//!   `Machine::{tick_copy_replacement, continue_copy_replacement}`
//! - `spreading.rs`: `Env::{begin_spreading, open_spread_window, spreading_time_left, schedule_spreading}`,
//!   `Machine::tick_spreading`
//! - `transfer.rs`: `Task::{offer_to_best_node, offer_to, withdraw_offer, on_offer_reply, on_no_target,
//!   send_final_checkpoint, on_final_checkpoint_stored, on_final_checkpoint_refused, resend_transferred, on_taken,
//!   evaluate_handover}`

pub(crate) mod balance;
pub(crate) mod drain;
pub(crate) mod dry_run;
pub(crate) mod even_spread;
mod failures;
pub(crate) mod incoming;
mod interrupted;
mod joint_drain;
mod last_steps;
pub(crate) mod newer_build;
pub(crate) mod pacing;
pub(crate) mod postponed;
pub(crate) mod protected;
mod release;
mod replace_copies;
pub(crate) mod spreading;
mod successor;
mod transfer;
