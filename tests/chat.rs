//! The chat of the examples: three processes that find each other by name.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::process::Command;

use observer::child::example;

#[test]
fn three_processes_talk() {
    let output = Command::new(example("chat")).output().unwrap();
    let said = String::from_utf8(output.stdout).unwrap();
    for line in [
        "[anna] ben is there",
        "[anna] cleo is there",
        "[cleo] ben: hello",
        "[cleo] anna was asked \"how are you?\"",
        "[anna] no process or task serves user/dora: it has not started, waits for a node, has ended, or is paused or quarantined; ask `why` for a task or an actor, and use `Names::call` only for a process",
    ] {
        assert!(said.lines().any(|said| said == line), "{line:?} is not in:\n{said}");
    }
    assert!(output.status.success());
}
