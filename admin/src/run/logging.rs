//! A log in which no mistake in `RUST_LOG` hides the warnings.

use std::io::{self, IsTerminal};

use handover::for_admin::Variables;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Does nothing if the process has a subscriber.
pub(super) fn install() {
    let (filter, is_valid) = match Variables::PROCESS.text("RUST_LOG") {
        Ok(Some(directives)) => parse(&directives),
        unset => (Targets::new().with_default(LevelFilter::INFO), unset.is_ok()),
    };
    let allows_colours = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let format = tracing_subscriber::fmt::layer()
        .with_ansi(allows_colours && io::stdout().is_terminal())
        // Reporting a closed pipe on another closed pipe would panic.
        .log_internal_errors(false);
    let is_installed = tracing_subscriber::registry().with(filter).with(format).try_init().is_ok();
    if is_installed && !is_valid {
        tracing::warn!(target: "handover::admin", "a part of RUST_LOG is invalid, and is ignored: write a level, or pairs such as `warn,handover=debug`");
    }
}

/// Returns the filter of the valid directives, and whether all are valid.
fn parse(directives: &str) -> (Targets, bool) {
    // A misspelt level reads as a target, and would turn all other targets off.
    let mut filter = Targets::new().with_default(LevelFilter::WARN);
    let mut is_valid = true;
    for directive in directives.split(',').map(str::trim).filter(|it| !it.is_empty()) {
        let (target, level) = match directive.split_once('=') {
            Some((target, level)) => (target.trim(), level.trim()),
            None if directive.parse::<LevelFilter>().is_ok() => ("", directive),
            None => (directive, "trace"),
        };
        let is_path = target.chars().all(|c| c.is_alphanumeric() || "_-:.".contains(c));
        match level.parse::<LevelFilter>().ok().filter(|_| is_path && !level.is_empty()) {
            Some(level) if target.is_empty() => filter = filter.with_default(level),
            Some(level) => filter = filter.with_target(target, level),
            None => is_valid = false,
        }
    }
    (filter, is_valid)
}
