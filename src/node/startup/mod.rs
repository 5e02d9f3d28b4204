//! From the builder to a running node. This folder builds all the others.

mod announce;
pub(super) mod boot;
pub(super) mod builder;
mod check;
mod config;
mod declare;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod detached;
pub(super) mod environment;
mod listen;
mod location;
mod outdated;
mod paused;
pub(super) mod revision;
pub(super) mod seeds;
mod settings;
mod single;
mod survey;
