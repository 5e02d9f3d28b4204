//! Handovers: the owner moves a task to another node (Rule 18).
//!
//! `drain.rs`, `balance.rs` or `spreading.rs` decides to move a task. Start at `transfer.rs`, the source's side, where
//! the task's `Activity` goes from `Running` through `Stopping` and `SendingCheckpoint` to `Transferring`. On the
//! target's side, `incoming.rs`, it is `Incoming`. A task that no node takes is released (`release.rs`).
//!
//! The other files mostly refine the drain: `pacing.rs` limits its offers, `replace_copies.rs` replaces the node's
//! copies, `successor.rs` is the last node's wait for another, and `dry_run.rs` predicts the outcome.

pub(crate) mod balance;
pub(crate) mod drain;
pub(crate) mod dry_run;
mod failures;
pub(crate) mod incoming;
pub(crate) mod interrupted;
pub(crate) mod joint_drain;
mod last_steps;
pub(crate) mod newer_build;
pub(crate) mod pacing;
pub(crate) mod postponed;
pub(crate) mod release;
pub(crate) mod replace_copies;
pub(crate) mod spreading;
mod successor;
pub(crate) mod transfer;
