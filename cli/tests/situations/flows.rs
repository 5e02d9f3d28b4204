//! A flow waits for a signal, fails, or cannot undo its work.

use super::desk::{Site, TASK};

#[test]
fn operator_sees_the_steps_of_a_flow_and_sends_its_signal() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    let b = site.node("b", Some(&a), &[]);
    a.post("/checkout", &[("name", TASK)]).unwrap();
    b.why(&["waits for the signal \"approved\", for at most another", "at step \"approval\""]);
    b.says(
        &["show", TASK],
        &["WHAT NAME TOOK OUTCOME", "step reserve <stock>", "approval current"],
    );
    b.order(&["signal", TASK, "approved", "\"yes\"", "--key", "a&b=c"]);
    b.status(&["1 NEEDS YOU", "its value does not fit the task's type", "a new key"]);
    b.order(&["signal", TASK, "approved", "true"]);
    a.why(&["has finished"]);
    let charge = "done, 3 attempts; last error: the bank is busy";
    b.says(&["show", TASK], &["step reserve <stock>", charge, "read \"approved\""]);
    b.says(&["show", TASK, "--json"], &["\"timeline\"", "\"steps_left_out\""]);
    a.order(&["signal", TASK, "approved", "true", "--key", "a&b=c"]);
    let late = a.post("/api/task/signal", &[("name", TASK), ("signal", "approved")]);
    assert!(late.unwrap_err().contains("has ended"));
}

#[test]
fn operator_retries_a_flow_from_the_step_that_why_names() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    a.post("/checkout", &[("name", TASK)]).unwrap();
    a.why(&["waits for the signal \"approved\""]);
    a.order(&["signal", TASK, "approved", "false"]);
    let said = a.why(&["the order was rejected", "retry from the step \"ship\""]);
    a.status(&["the order was rejected", "handover why import/1"]).without("handover retry");
    let refused = a.post("/api/task/retry", &[("name", TASK)]).unwrap_err();
    assert!(refused.contains("--from ship"), "{refused}");
    said.obey(&a);
    a.why(&["has failed"]);
    a.order(&["retry", TASK, "--from", "approval"]);
    a.why(&["waits for the signal \"approved\""]);
    a.order(&["signal", TASK, "approved", "true"]);
    a.why(&["has finished"]);
}

#[test]
fn operator_cancels_without_an_undo_that_has_given_up() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    let b = site.node("b", Some(&a), &[]);
    a.post("/checkout", &[("name", TASK), ("undo_error", "the store is closed")]).unwrap();
    b.why(&["waits for the signal \"approved\""]);
    b.order(&["cancel", TASK]);
    b.why(&["an undo has given up", "the store is closed", "cancel --without-undo"]);
    b.status(&["1 NEEDS YOU"]);
    assert!(b.order(&["cancel", TASK, "--without-undo"]).has("runs no further undo"));
    a.why(&["was cancelled"]);
    b.calms_down();
}
