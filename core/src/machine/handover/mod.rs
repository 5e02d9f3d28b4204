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

pub(crate) mod balance;
pub(crate) mod drain;
pub(crate) mod dry_run;
pub(crate) mod even_spread;
mod failures;
pub(crate) mod incoming;
pub(crate) mod interrupted;
pub(crate) mod joint_drain;
mod last_steps;
pub(crate) mod newer_build;
pub(crate) mod pacing;
pub(crate) mod postponed;
pub(crate) mod protected;
pub(crate) mod release;
pub(crate) mod replace_copies;
pub(crate) mod spreading;
mod successor;
pub(crate) mod transfer;
