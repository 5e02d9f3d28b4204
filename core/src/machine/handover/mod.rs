//! The owner moves a task to another node.
//!
//! `drain`, `balance` or `spreading` decides to move it, `transfer` is the source's side and `incoming` the
//! target's. `rehearsal` is the dry run of a drain, and `successor` the last node's wait for another.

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
