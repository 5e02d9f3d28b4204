//! All that the caller's runtime and the control thread share: commands go one way, and the shared state
//! shows the results.

pub(super) mod command;
pub(super) mod control_loop;
pub(super) mod controls;
pub(super) mod drain;
pub(super) mod error;
pub(super) mod event;
pub(super) mod executor;
pub(super) mod explain;
pub(super) mod grace;
pub(super) mod inquiry;
pub(super) mod kinds;
pub(super) mod lanes;
mod last_run;
pub(super) mod local;
mod majority;
pub(super) mod metrics;
pub(super) mod names;
mod recent;
pub(super) mod records;
pub(super) mod routes;
pub(super) mod samples;
pub(super) mod send;
pub(super) mod shared_state;
pub(super) mod status;
pub(super) mod throttled;
pub(super) mod timings;
pub(crate) mod unlinked;
pub(super) mod work;

use uuid::{NoContext, Timestamp, Uuid};

use crate::rules::ids::{InvalidName, Name};
use crate::rules::import::ImportStage;
pub(crate) use crate::rules::queue::KIND as QUEUE;

/// The kind of inboxes. An inbox is named `handover.inbox/RUN`.
pub(crate) const INBOX: &str = "handover.inbox";
/// The kind of the tasks that take signals from run to run.
pub(crate) const FORWARDER: &str = "handover.forwarder";

/// Stands between the read and the unread ids in an inbox's output.
pub(crate) const UNREAD: i64 = i64::MIN;

pub(crate) fn inbox_of(run: Uuid) -> Result<Name, InvalidName> {
    Name::new(format!("{INBOX}/{run}"))
}

/// The ids in the output of an inbox: the read ones, then [`UNREAD`] and the others, if there are any.
pub(crate) fn signal_ids(output: &[u8]) -> Vec<i64> {
    crate::msgpack::decode(output).unwrap_or_default()
}

/// Whether the library has registered a kind by itself, on a node in this stage of an import.
pub(crate) fn is_implicit(kind: &str, stage: ImportStage) -> bool {
    matches!(kind, INBOX | FORWARDER) || (kind == QUEUE && stage > ImportStage::NoStore)
}

/// A version 7 uuid of that time, from the clock seam so that a simulation replays.
pub(crate) fn fresh_uuid(wall_ms: u64) -> Uuid {
    let (seconds, millis) = (wall_ms / 1000, wall_ms % 1000);
    Uuid::new_v7(Timestamp::from_unix(NoContext, seconds, millis as u32 * 1_000_000))
}
