//! The room of the examples, on three real nodes.

use std::process::Command;

use observer::child::example;

#[test]
fn follower_gets_each_line_once_while_the_room_moves() {
    let output = Command::new(example("room")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let said = String::from_utf8(output.stdout).unwrap();
    let (lines, others): (Vec<_>, Vec<_>) = said.lines().partition(|it| it.starts_with("line"));
    assert_eq!(lines, Vec::from_iter((1..=20).map(|number| format!("line {number}"))));
    assert_eq!(others, ["a worker has stopped, and 1 room has moved"]);
}
