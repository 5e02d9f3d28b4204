//! A task that this node owns: it is `Doing::Running`, or is `Doing::Kept` while it is paused or parked.
//!
//! - Commits: start at `replicate`, the owner's side. `deliver` and `backpressure` send them, and `keep` stores them.
//! - Commands: start at `desire`. `confirm` answers the caller, `commanded` takes commands from a store, and `undo` and
//!   `children` continue a cancel.
//! - Parking: every start asks `parked` whether to park the task instead. `elsewhere`, `needs`, `unread` and `versions`
//!   cover a task that this node cannot run.

mod asleep;
mod backoff;
pub(crate) mod backpressure;
pub(crate) mod children;
mod commanded;
pub(crate) mod confirm;
pub(crate) mod deliver;
pub(crate) mod desire;
pub(crate) mod elsewhere;
pub(crate) mod keep;
pub(crate) mod needs;
pub(crate) mod parked;
pub(crate) mod replicate;
pub(crate) mod undo;
pub(crate) mod unread;
pub(crate) mod versions;
