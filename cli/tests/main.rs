//! The tests of the program and of the admin page, in one program so that they compile and link once.
//!
//! Tests that need Chromium or Prometheus are ignored, and `.ci/system-tests` runs them.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod browser;
mod console;
mod crowd;
mod demo;
mod monitoring;
mod page;
mod program;
mod situations;
mod support;
