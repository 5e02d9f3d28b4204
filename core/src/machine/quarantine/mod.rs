//! Poison tasks: tasks that crash their process (Rule 28).

pub(crate) mod acquittal;
pub(crate) mod blame;
pub mod deaths;
pub(crate) mod isolation_limit;
pub(crate) mod trials;
pub(crate) mod waits;
