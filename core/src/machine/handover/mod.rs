//! Handovers: the owner moves a task to another node (Rule 18).
//!
//! `drain.rs`, `balance.rs` or `spreading.rs` decides to move a task. Start at `transfer.rs`, the source's side, where
//! the task goes from `Doing::Running` through `Doing::Stopping` and `Doing::Sealing` to `Doing::Moving`. On the
//! target's side, `incoming.rs`, it is `Doing::Incoming`. A task that no node takes is released through
//! `Doing::Parting` (`release.rs`).
//!
//! The other files mostly refine the drain: `pacing.rs` limits its offers, `replace_copies.rs` replaces the node's
//! copies, `successor.rs` is the last node's wait for another, and `dry_run.rs` predicts the outcome.

pub(crate) mod balance;
pub(crate) mod cut;
pub(crate) mod drain;
mod failures;
pub(crate) mod incoming;
pub(crate) mod joint;
mod last_steps;
pub(crate) mod newer_build;
pub(crate) mod pacing;
pub(crate) mod parting;
pub(crate) mod postponed;
pub(crate) mod rehearsal;
pub(crate) mod relief;
pub(crate) mod spreading;
mod successor;
pub(crate) mod transfer;
