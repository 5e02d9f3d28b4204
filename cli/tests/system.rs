//! The tests that need Chromium or Prometheus, and a benchmark of the page.
//!
//! `cargo test` reports them as ignored, and `.ci/system-tests` runs the tests.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod browser;
mod console;
mod crowd;
mod demo;
mod monitoring;
mod page;
mod support;
