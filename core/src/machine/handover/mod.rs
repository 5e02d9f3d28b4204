//! Handovers: the owner moves a task to another node (Rule 18).
//!
//! `drain`, `balance` or `spreading` decides to move a task. Start at `transfer`, the source's side, where the task
//! goes from `Doing::Running` through `Doing::Stopping` and `Doing::Sealing` to `Doing::Moving`. On the target's side,
//! `incoming`, it is `Doing::Incoming`. A task that no node takes is released through `Doing::Parting` (`parting`).
//!
//! The other files mostly refine the drain: `pacing` limits its offers, `relief` replaces the node's copies,
//! `successor` is the last node's wait for another, and `rehearsal` is a dry run.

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
