//! All that the caller's runtime and the control thread share: commands go one way, and the board
//! shows the results.

pub(super) mod board;
pub(super) mod command;
pub(super) mod control_loop;
pub(super) mod controls;
pub(super) mod drain;
pub(super) mod error;
pub(super) mod event;
pub(super) mod executor;
pub(super) mod explain;
pub(super) mod inquiry;
pub(super) mod kinds;
pub(super) mod lanes;
mod last_run;
pub(super) mod local;
pub(super) mod mail;
pub(super) mod metrics;
pub(super) mod names;
mod recent;
pub(super) mod records;
pub(super) mod samples;
pub(super) mod status;
pub(super) mod throttled;
pub(crate) mod unlinked;
pub(super) mod work;

use uuid::{NoContext, Timestamp, Uuid};

/// The name of the queue's task, and of its kind.
pub(crate) const QUEUE: &str = "handover.queue";
/// The kind of inboxes. An inbox is named `handover.inbox/RUN`.
pub(crate) const INBOX: &str = "handover.inbox";
/// The kind of the tasks that take signals from run to run.
pub(crate) const FORWARDER: &str = "handover.forwarder";

/// A version 7 uuid of that time, from the clock seam so that a simulation replays.
pub(crate) fn fresh_uuid(wall_ms: u64) -> Uuid {
    let (seconds, millis) = (wall_ms / 1000, wall_ms % 1000);
    Uuid::new_v7(Timestamp::from_unix(NoContext, seconds, millis as u32 * 1_000_000))
}
