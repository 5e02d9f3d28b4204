//! All that the caller's runtime and the control thread share: commands go one way, and the board
//! shows the results.

pub(super) mod board;
pub(super) mod command;
pub(super) mod drain;
pub(super) mod error;
pub(super) mod event;
pub(super) mod executor;
pub(super) mod explain;
pub(super) mod mail;
pub(super) mod metrics;
mod recent;
pub(super) mod samples;
pub(super) mod status;
pub(super) mod work;
