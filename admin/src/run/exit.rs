//! The process's last words and its exit code.
//!
//! `process::exit` also ends blocking closures that never return, for which a runtime would wait.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::process;

use handover::DrainReport;

use super::Failure;

/// Kubernetes mounts this file, and shows its text in `kubectl describe pod`.
const TERMINATION_LOG: &str = "/dev/termination-log";
/// Kubernetes keeps only the end of a longer text.
const MAX_BYTES: usize = 4096;
const CUT: &str = "...";

pub(super) fn before_start() -> ! {
    tracing::info!(target: "handover::admin", "stopped by a signal before the node had started");
    process::exit(0)
}

pub(super) fn failed(failure: &Failure) -> ! {
    let message = format!("cannot start: {failure}");
    // Not through the log, which may be filtered.
    let _ = writeln!(io::stderr(), "{message}");
    write_termination_log(message);
    process::exit(1)
}

pub(super) fn after_drain(report: &DrainReport) -> ! {
    if !report.is_clean() {
        write_termination_log(losses(report));
    }
    process::exit(report.code().into())
}

/// Begins with the counts, because the names may be cut off.
fn losses(report: &DrainReport) -> String {
    if report.unknown {
        return "the node closed before it could drain, so tasks may be lost".to_owned();
    }
    let (lost, unstoppable) = (report.abandoned.len(), report.unstoppable.len());
    let names = report.abandoned.iter().chain(&report.unstoppable);
    let names = names.chain(&report.cut_protected).take(MAX_BYTES);
    let names: Vec<&str> = names.map(|name| name.as_str()).collect();
    let counts = match unstoppable {
        0 => format!("tasks lost: {lost}"),
        _ => format!("tasks lost: {lost}, not stopped: {unstoppable}"),
    };
    let cut = match report.cut_protected.len() {
        0 => String::new(),
        steps => format!(", protected steps interrupted: {steps}"),
    };
    format!("{counts}{cut} ({})", names.join(", "))
}

fn write_termination_log(mut message: String) {
    if message.len() > MAX_BYTES {
        let end = (0..=MAX_BYTES - CUT.len()).rfind(|end| message.is_char_boundary(*end));
        message.replace_range(end.unwrap_or(0).., CUT);
    }
    // Elsewhere the file is absent, and root could create it.
    if let Ok(mut file) = OpenOptions::new().write(true).truncate(true).open(TERMINATION_LOG) {
        let _ = file.write_all(message.as_bytes());
    }
}
