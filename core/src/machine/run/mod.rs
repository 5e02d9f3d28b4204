//! A task that this node owns: it is `Activity::Running`, or is *kept* (`Activity::Kept`) while paused or parked.
//!
//! - Commits: start at `replicate.rs`, the owner's side. `deliver.rs` sends them, and `keep.rs` stores them.
//! - Commands: start at `command.rs`. `confirm.rs` answers the caller, and `undo.rs` continues a cancelled run.
//! - Parking: every start asks `parked.rs` whether to park the task instead. `failing.rs`, `needs.rs`, `unreadable.rs`
//!   and `versions.rs` cover a task that this node cannot run.

mod asleep;
mod backoff;
pub(crate) mod backpressure;
pub(crate) mod children;
pub(crate) mod command;
pub(crate) mod confirm;
pub(crate) mod deliver;
pub(crate) mod failing;
pub(crate) mod keep;
pub(crate) mod needs;
pub(crate) mod parked;
pub(crate) mod replicate;
mod store_commands;
pub(crate) mod undo;
pub(crate) mod unreadable;
pub(crate) mod versions;
