//! The store against real servers. They need Debian's `postgresql` and `pgbouncer`, or the same programs on `PATH`.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod booking;
mod bursts;
mod cluster;
mod connections;
mod controls;
mod copies;
mod declared;
mod deltas;
mod erasure;
mod examples;
mod families;
mod faults;
mod forwarding;
mod functions;
mod growth;
mod json;
mod migration;
mod onboarding;
mod operator;
mod poll_claims;
mod proxy;
mod retention;
mod retries;
mod rights;
mod rows;
mod searches;
mod set_trace;
mod sharing;
mod signals;
mod slow_calls;
mod sql;
mod sql_files;
#[path = "../support/mod.rs"]
mod support;
mod tasks;
mod timelines;
mod tls;
mod tokens;
mod transactions;
mod undo;
mod undo_turns;
