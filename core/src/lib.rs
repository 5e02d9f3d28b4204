//! The rules. Pure: no I/O, no async, no clock, no randomness; events come in, actions go out.

// A library of its own inside the crate: its items are `pub`, and the root chooses what users see.
#![allow(unreachable_pub)]

pub mod absence;
pub mod branch;
pub mod claim;
pub mod claims;
pub mod deaths;
#[cfg(all(test, core_tests))]
mod deaths_tests;
pub mod family;
pub mod ids;
pub mod io;
pub mod later;
#[cfg(all(test, core_tests))]
mod laws;
pub mod lease;
pub mod limits;
pub mod machine;
pub mod members;
pub mod message;
pub mod mode;
pub mod names;
pub mod nodes;
pub mod placement;
pub mod published;
pub mod queue;
pub mod reason;
pub mod reconcile;
pub mod record;
pub mod stored;
pub mod time;
pub mod timing;
#[cfg(all(test, core_tests))]
pub mod view;
pub mod votes;
pub mod window;
