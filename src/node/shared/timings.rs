//! The time limits of a shutdown. With the drain budget, they make up the grace period that a process
//! needs: see "Grace period" in `docs/operations/deploying.md`.

use std::time::Duration;

/// After the drain budget, the last commits and the releases of the remaining tasks get this long.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// Replaces [`RELEASE_TIMEOUT`] after a second stop signal.
pub(crate) const FORCED_RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
/// A node that leaves waits this long for its disk, twice: to write what is left, and to close.
pub(crate) const DISK_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// A process group delivers a stop signal twice, so a repetition within this time is ignored.
pub const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_secs(1);
