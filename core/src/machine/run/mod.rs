//! A task that this node owns: it is `Activity::Running`, or `Activity::Kept` while paused, parked or quarantined.
//!
//! - Commits: start at `Task::on_committed` in `replicate`. `deliver` sends, `backpressure` paces, `keep` stores them.
//!   `unacknowledged` handles commits that reach no peer, and `confirmable` those without a majority.
//! - Commands: start at `Task::on_local_command` in `command`. `confirm` answers the caller, `store_commands` takes
//!   commands from the store, `children` passes a cancel on to child tasks, and `undo` runs the undos.
//! - `parked` holds a task that is not to run, and `needs` says why. `unreadable` and `versions` handle mixed builds,
//!   and `declared` the tasks that only some builds declare.
//! - `backoff` records failed attempts, `failing` moves a task that keeps failing, and `asleep` retires a long sleeper.

mod asleep;
mod backoff;
pub(crate) mod backpressure;
pub(crate) mod children;
pub(crate) mod command;
pub(crate) mod confirm;
pub(crate) mod confirmable;
mod declared;
pub(crate) mod deliver;
pub(crate) mod failing;
pub(crate) mod keep;
pub(crate) mod needs;
pub(crate) mod parked;
pub(crate) mod replicate;
mod store_commands;
pub(crate) mod unacknowledged;
pub(crate) mod undo;
pub(crate) mod unreadable;
pub(crate) mod versions;
