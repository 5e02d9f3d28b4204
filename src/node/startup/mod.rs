//! From checked settings to a running control loop: the data directory, the revision, the seeds.

pub(super) mod boot;
pub(super) mod discovery;
pub(super) mod disk;
mod location;
pub(super) mod revision;
pub(super) mod seeds;
