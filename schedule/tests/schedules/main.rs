//! Schedules on real nodes, in one program so that the tests compile and link once.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod cluster;
mod released;
