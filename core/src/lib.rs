//! The decisions of `handover`: which node runs which task, and which messages the nodes exchange.
//!
//! The crate is pure. It has no I/O, async code, clock or randomness: events go into
//! [`machine::Machine`], and actions come out. Only `handover` depends on it, at exactly the same
//! version, and only the items that `handover` re-exports are stable.
#![forbid(unsafe_code)]

// Every other crate waits for this one, so the build stops here, before their errors about missing system calls.
#[cfg(not(unix))]
compile_error!(
    "handover needs Linux or macOS. On Windows, build and run it in WSL: `wsl --install` sets that up."
);

pub mod actors;
pub mod archive;
pub mod aside;
pub mod backoff;
pub mod branch;
pub mod claim;
pub mod claims;
pub mod compat;
pub mod controls;
pub mod declared;
pub mod delta;
pub mod family;
pub mod faults;
pub mod forward_compat;
pub mod ids;
pub mod import;
pub mod inbox;
pub mod interface;
#[cfg(test)]
mod laws;
pub mod lease;
pub mod limits;
pub mod location;
pub mod lost;
pub mod machine;
pub mod members;
pub mod message;
pub mod mode;
pub mod names;
pub mod nodes;
pub mod overload;
pub mod pauses;
pub mod placement;
pub mod planted;
pub mod published;
pub mod queue;
pub mod rates;
pub mod reason;
pub mod reconcile;
pub mod record;
pub mod restart;
pub mod roster;
pub mod rows;
pub mod seeds;
pub mod stored;
pub mod suspects;
pub mod time;
pub mod timeline;
pub mod timing;
pub mod trace;
pub mod undo;
#[cfg(test)]
pub mod view;
pub mod votes;
pub mod window;

pub use machine::deaths;
// Exported under the same names as in `handover`, so that examples and links here match what users write.
pub use self::{lease::Epoch, lease::Fence, mode::Mode, timing::Pace, timing::Timing};
