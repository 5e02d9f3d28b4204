//! From checked settings to a running control loop: the data directory, the revision, the seeds.

pub(super) mod boot;
pub(super) mod builder;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod detached;
mod location;
pub(super) mod revision;
pub(super) mod seeds;
