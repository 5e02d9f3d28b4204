//! A task runs, or is parked until it can run.
//!
//! `replicate`, `keep` and `deliver` handle each commit. Every start asks `parked` whether to park
//! the task instead. `elsewhere`, `needs`, `unread` and `versions` cover a task that this node
//! cannot run.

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
