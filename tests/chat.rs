//! The chat of the examples: three processes that find each other by name.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::process::Command;

#[test]
fn three_processes_talk() {
    // This test is in target/PROFILE/deps, the examples beside that.
    let test = std::env::current_exe().unwrap();
    let chat = test.ancestors().nth(2).unwrap().join("examples/chat");
    let output = Command::new(chat).output().expect("the example is built with the tests");
    let said = String::from_utf8(output.stdout).unwrap();
    for line in [
        "[anna] ben is there",
        "[anna] cleo is there",
        "[cleo] ben: hello",
        "[cleo] anna was asked \"how are you?\"",
        "[anna] no process or task serves user/dora: it has not started, waits for a node, has ended, or is paused or quarantined; use `Names::call` for a process and `Handle::call` for a task",
    ] {
        assert!(said.lines().any(|said| said == line), "{line:?} is not in:\n{said}");
    }
    assert!(output.status.success());
}
